"""Cache finished results as JSON lines, one per arm and seed, keyed by all their inputs.

A later command with the same folder reuses the results whose keys match, and runs the rest. A key covers the seeded
manifest, the machines, the fault plan and the package version, but not how the arm was spelled: `K=1` and `quorum=1`
are the same arm.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable
from dataclasses import asdict, fields, replace
from pathlib import Path
from typing import Any

from geo_diloco import system
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import stored_form
from geo_diloco.sim.train.arms import Arm
from geo_diloco.sim.train.fleet import TrainingFleet
from geo_diloco.sim.train.results import ArmResult

FILE_NAME = "results.jsonl"
_NUMBER = (int, float)


def key_of(arm: Arm, fleet: TrainingFleet, seed: int, *, version: str) -> str:
    """Return the cache key of one arm and seed, for the given version of the package."""
    arm_fleet = fleet if arm.under_faults else fleet.without_faults()
    plan = asdict(arm_fleet.plan) | {"faults": [fault.model_dump() for fault in arm_fleet.plan.faults]}
    arm_settings = {
        field.name: getattr(arm, field.name) for field in fields(arm) if field.name not in ("text", "manifest")
    }
    inputs = {
        "version": version,
        "arm": arm_settings,
        "manifest": stored_form(arm.seeded(seed)),
        "machines": [stored_form(machine) for machine in arm_fleet.machines],
        "joins": arm_fleet.joins,
        "plan": plan,
        "seed": seed,
    }
    return hashlib.sha256(json.dumps(inputs, sort_keys=True, default=repr).encode()).hexdigest()[:32]


class ResultStore:
    """The cached results in one folder. Several commands may add to it at once."""

    def __init__(self, folder: Path, warn: Callable[[str], None], *, version: str) -> None:
        """Load the folder's results, or raise `ConfigError` if it is not readable and writable.

        `warn` is called for each unreadable line, whose arm then runs again.
        """
        self._version = version
        self._path = folder / FILE_NAME
        self._results: dict[str, ArmResult] = {}
        try:
            folder.mkdir(parents=True, exist_ok=True)
            lines = self._path.read_bytes().splitlines() if self._path.exists() else []
            with self._path.open("ab"):
                pass  # find an unwritable file now, not after hours of training
        except OSError as exc:
            raise ConfigError(f"--out {folder}: {exc.strerror or exc}; choose another folder") from exc
        for number, line in enumerate(lines, 1):
            read = _read(line)
            if read is not None:
                self._results[read[0]] = read[1]
            elif line.strip():
                warn(f"{self._path}, line {number}: unreadable result; its arm will run again")

    def key(self, arm: Arm, fleet: TrainingFleet, seed: int) -> str:
        return key_of(arm, fleet, seed, version=self._version)

    def get(self, key: str, arm: Arm) -> ArmResult | None:
        """Return the cached result, labelled with this arm's spelling, or None."""
        found = self._results.get(key)
        return None if found is None else replace(found, arm=arm.text)

    def add(self, key: str, result: ArmResult) -> None:
        """Append a result on a new line, even after a truncated one, and sync it. Raise `ConfigError` on failure."""
        self._results[key] = result
        line = json.dumps({"key": key} | result.to_json()).encode() + b"\n"
        try:
            with self._path.open("a+b") as file:
                system.lock(file.fileno(), waits=True)
                end = file.seek(0, os.SEEK_END)
                file.seek(max(0, end - 1))
                if end and file.read(1) != b"\n":
                    line = b"\n" + line
                file.write(line)
                file.flush()
                system.sync(file.fileno())
        except OSError as exc:
            raise ConfigError(
                f"--out {self._path.parent}: {exc.strerror or exc}; free some space, and run it again"
            ) from exc


def _read(line: bytes) -> tuple[str, ArmResult] | None:
    """Parse a line into a key and a result. Return None if it is truncated or has the wrong fields."""
    try:
        values = json.loads(line)
    except ValueError, RecursionError:
        return None
    if not isinstance(values, dict) or not isinstance(key := values.pop("key", None), str):
        return None
    for name in ("rejected", "excluded"):  # older results lack these
        values.setdefault(name, [])
    values.setdefault("speedup", None)
    if set(values) != {field.name for field in fields(ArmResult)}:
        return None
    kinds = {field.name: str(field.type) for field in fields(ArmResult)}
    if not all(_has_type(values[name], kind) for name, kind in kinds.items()):
        return None
    values["curve"] = tuple((tokens, ms, loss) for tokens, ms, loss in values["curve"])
    for name in ("curve_accuracy", "rejected", "excluded"):
        values[name] = tuple(values[name])
    return key, ArmResult(**values)


def _has_type(value: Any, kind: str) -> bool:
    """Return whether a JSON value matches the type annotation `kind`."""
    match kind:
        case "str":
            return isinstance(value, str)
        case "str | None":
            return value is None or isinstance(value, str)
        case "bool":
            return isinstance(value, bool)
        case "int":
            return type(value) is int
        case "float":
            return type(value) in _NUMBER
        case "float | None":
            return value is None or type(value) in _NUMBER
        case "dict[str, int]":
            return isinstance(value, dict) and all(type(each) is int for each in value.values())
        case "tuple[float | None, ...]":
            return isinstance(value, list) and all(_has_type(each, "float | None") for each in value)
        case "tuple[int, ...]":
            return isinstance(value, list) and all(type(each) is int for each in value)
        case _:  # the curve
            return isinstance(value, list) and bool(value) and all(_is_point(each) for each in value)


def _is_point(value: Any) -> bool:
    return (
        isinstance(value, list)
        and len(value) == 3
        and type(value[0]) is type(value[1]) is int
        and _has_type(value[2], "float | None")
    )
