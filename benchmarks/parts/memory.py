"""`python -m benchmarks.parts memory`: resident memory of every role in a real run on this machine."""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.parts.launch import PYTHON_MODULE
from geo_diloco.bench.harness.folder import kept_folder
from geo_diloco.bench.harness.sizes import llama_config
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.demo.processes import Child, Children, LoggedFailure
from geo_diloco.errors import ResourceError
from geo_diloco.manifest import DataSpec, ElectionSpec, EvalSpec, InnerSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.models.builder import run_layout
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.machine.memory import available_memory, resident_memory
from geo_diloco.node.resources.estimates import Role, estimate
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.wire.signed import Signed, open_entry

_PROBE = "benchmarks.parts.memory_learner"
_BARE_STEPS = 10
_POLL_S = 0.1
_STALL_S = 1800.0


@dataclass(frozen=True, kw_only=True)
class MemoryPlan:
    """The options of `benchmarks.parts memory`."""

    size: str
    commits: int
    learners: int
    sequence_length: int
    simulated: bool
    all_roles: bool
    pace_ms: int

    def manifest(self) -> RunManifest:
        """Build the run's manifest. Raise ConfigError for an unknown size."""
        return RunManifest(
            name="bench-memory",
            model=ModelSpec(config=llama_config(self.size)),
            data=DataSpec(sequence_length=self.sequence_length, batch_size=1),
            inner=InnerSpec(learning_rate=3e-4),
            sync=SyncSpec(defences=not self.simulated),  # simulated deltas are noise
            stop=StopSpec(commits=self.commits),
            evaluation=EvalSpec(sequences=8),
            election=ElectionSpec(electors=1),
        )

    def check_fits(self) -> None:
        """Raise ResourceError unless all peers fit in memory together.

        The peers' own memory checks are not enough, because each counts only that peer's needs.
        """
        manifest = self.manifest()
        layout = run_layout(manifest)
        counts: dict[Role, int] = {"syncer": 1 + self.all_roles, "follower": self.all_roles, "learner": self.learners}
        needed = sum(count * estimate(manifest, layout, role).memory_bytes for role, count in counts.items())
        if needed > (available := available_memory()):
            raise ResourceError(
                f"this benchmark needs about {needed / 1e9:.1f} GB of memory, and {available / 1e9:.1f} GB are "
                "available; choose fewer --learners or a smaller --size"
            )


@dataclass
class Usage:
    """A process's peak resident bytes, and its samples as (commits so far, resident bytes)."""

    peak: int = 0
    samples: list[tuple[int, int]] = field(default_factory=list)

    def growth_mb(self, commits: int) -> float | None:
        """Return the growth of median resident memory in MB from the run's second quarter to its last.

        The first quarter is skipped as warm-up. Returns None if either quarter has no samples.
        """
        early, late = ([size for at, size in self.samples if 4 * at // commits == quarter] for quarter in (1, 3))
        return (statistics.median(late) - statistics.median(early)) / 1e6 if early and late else None


class _Monitor:
    """Starts processes and samples their memory while it waits."""

    def __init__(self, children: Children, chain: Path, say: Callable[[str], None]) -> None:
        self._children, self._chain, self._say = children, chain, say
        self._processes: dict[str, Child] = {}
        self._offset = 0
        self.usage: dict[str, Usage] = {}
        self.commits = 0

    def start(self, name: str, *arguments: object) -> Child:
        self._say(f"starting {name}")
        self._processes[name] = self._children.start(name, *map(str, arguments), ends_by_itself=True)
        self.usage[name] = Usage()
        return self._processes[name]

    def wait(self, is_done: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + _STALL_S
        while not is_done():
            self._children.check()
            if self._read_commits():
                deadline = time.monotonic() + _STALL_S
            elif time.monotonic() > deadline:
                raise LoggedFailure(f"no progress for {_STALL_S:.0f} s in {what}; see {self._chain.parent.parent}")
            for name, process in self._processes.items():
                current, peak = resident_memory(process.pid) if process.status is None else (0, 0)
                if current:
                    self.usage[name].peak = max(self.usage[name].peak, peak)
                    self.usage[name].samples.append((self.commits, current))
            time.sleep(_POLL_S)
        self._children.check()

    def wait_ended(self, processes: Sequence[Child], what: str) -> None:
        self.wait(lambda: all(each.status is not None for each in processes), what)

    def _read_commits(self) -> bool:
        if not self._chain.exists():
            return False
        with self._chain.open("rb") as file:
            file.seek(self._offset)
            lines = file.read().split(b"\n")[:-1]
        self._offset += sum(len(line) + 1 for line in lines)
        before = self.commits
        self.commits += sum(isinstance(open_entry(Signed.from_line(line)), Commit) for line in lines)
        if self.commits // 25 > before // 25:
            self._say(f"{self.commits} commits")
        return self.commits > before


def measure_memory(plan: MemoryPlan, *, keep: Path | None, say: Callable[[str], None]) -> dict[str, Any]:
    """Start, join, train and export a run, then run the same training loop without a peer."""
    plan.check_fits()
    with kept_folder(keep, prefix="geo-diloco-memory-") as folder, Children(folder, program=PYTHON_MODULE) as children:
        return _measure(plan, folder, children, say)


def _has_final_evaluation(log: Path) -> bool:
    """Return whether the syncer has logged the outcome of its final evaluation."""
    try:
        lines = log.read_bytes().split(b"\n")[:-1]  # the last line may be incomplete
    except FileNotFoundError:  # the log is being rotated
        return False
    return any(record["topic"] == "evaluation" and record.get("is_final") for record in map(json.loads, lines))


def _measure(plan: MemoryPlan, folder: Path, children: Children, say: Callable[[str], None]) -> dict[str, Any]:
    manifest = folder / "run.toml"
    manifest.write_text(toml_from_manifest(plan.manifest()), "utf-8")
    founder = RunDir(folder / "syncer")
    monitor = _Monitor(children, founder.chain, say)
    compute = ["--simulated"] if plan.simulated else []

    def start(name: str, *arguments: object) -> Child:
        return monitor.start(name, "geo_diloco", *arguments, "--device", "cpu", "--run-dir", folder / name)

    peers = [syncer := start("syncer", "start", manifest, "--port", 0, "--json")]
    monitor.wait(syncer.last_json, "founding")
    invite = syncer.last_json()["invite"]
    if plan.all_roles:
        peers.append(start("standby", "join", invite, "--no-train", "--announce", "127.0.0.1", "--port", 0))
        peers.append(start("follower", "join", invite, "--no-train"))
    learners = [
        monitor.start(name, _PROBE, "learner", invite, "--run-dir", folder / name, "--pace-ms", plan.pace_ms, *compute)
        for name in (f"learner{number + 1}" for number in range(plan.learners))
    ]
    monitor.wait_ended(learners, "training")
    monitor.wait(lambda: _has_final_evaluation(founder.log) or syncer.status is not None, "evaluation")
    for peer in peers:
        peer.process.terminate()
    monitor.wait_ended(peers, "leaving")
    monitor.wait_ended(
        [monitor.start("export", "geo_diloco", "export", founder.root, "--to", folder / "model")], "export"
    )
    bare = monitor.start("bare", _PROBE, "bare", founder.manifest, "--steps", _BARE_STEPS, *compute)
    monitor.wait_ended([bare], "the bare loop")

    losses = [loss for _, loss, _ in json.loads(founder.summary.read_bytes())["heldout"]]
    return _figures(monitor, bare.last_json(), [each.last_json() for each in learners]) | {
        "evaluations": len(losses),
        "heldout_first": losses[0] if losses else None,
        "heldout_final": losses[-1] if losses else None,
        "exported_mb": sum(file.stat().st_size for file in (folder / "model").glob("*.safetensors")) / 1e6,
    }


def _figures(monitor: _Monitor, bare: dict[str, Any], learners: list[dict[str, Any]]) -> dict[str, Any]:
    count = bare["parameters"]
    figures = {"parameters": count, "commits": monitor.commits}
    for number, report in enumerate(learners, 1):  # learners reset the kernel's peak, so use their reports
        monitor.usage[f"learner{number}"].peak = max(report["peak_bytes"], report["checkpoint_peak_bytes"])
    for name, usage in monitor.usage.items():
        figures[f"{name}_peak_gb"] = usage.peak / 1e9
        if (growth := usage.growth_mb(monitor.commits)) is not None:
            figures[f"{name}_growth_mb"] = growth
    for name, key in (("learner", "peak_bytes"), ("checkpoint", "checkpoint_peak_bytes")):
        figures[f"{name}_bytes_per_param"] = (max(each[key] for each in learners) - bare["peak_bytes"]) / count
    return figures
