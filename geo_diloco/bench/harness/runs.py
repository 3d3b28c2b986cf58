"""Start a benchmark's run, and read its tapes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.demo.processes import READY_S, Child, Children
from geo_diloco.manifest import RunManifest, StopSpec
from geo_diloco.tape import read_tape


def long_demo(**model_config: int) -> RunManifest:
    """Return the demo's manifest, with a stop rule that no benchmark reaches and these model settings.

    The run is open, because simulated learners and probes have no invite. It holds nothing of the user's.
    """
    from geo_diloco.planning.recipes.presets import demo_manifest

    demo = demo_manifest()
    model = replace(demo.model, config={**(demo.model.config or {}), **model_config})
    return replace(demo, model=model, stop=StopSpec(minutes=600.0), admission="open")


def start_founder(
    children: Children, folder: Path, manifest: RunManifest, *extra_flags: str, limit_s: float = READY_S
) -> tuple[Child, dict[str, Any]]:
    """Start a run on loopback in `folder / "founder"`. Return the process and the output of `start --json`."""
    (folder / "run.toml").write_text(toml_from_manifest(manifest), encoding="utf-8")
    flags = ("--run-dir", str(folder / "founder"), "--host", "127.0.0.1", "--port", "0", "--json")
    founder = children.start("founder", "start", str(folder / "run.toml"), *flags, *extra_flags)
    return founder, children.wait_ready(founder, "invite", limit_s=limit_s)


def json_lines(path: Path) -> list[Any]:
    """Parse a file of JSON lines, ignoring a last line that is still being written."""
    return [json.loads(line) for line in path.read_text("utf-8").split("\n")[:-1]]


def tape_events[E](kind: type[E], *tapes: Path) -> Iterator[tuple[int, E]]:
    """Yield each event of one type with its time in milliseconds, across restarts."""
    records = (record for tape in tapes for boot in read_tape(tape) for record in boot.events)
    return ((record.at, record.event) for record in records if isinstance(record.event, kind))
