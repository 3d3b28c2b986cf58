"""The race's fixed method, each tool's tuning trials, and the stored results."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from benchmarks.race.referee import time_to_target

Record = Mapping[str, Any]
RESULTS = Path(__file__).parent / "results"

TARGET = 2.39
LIMIT_S = 360.0
STEP_S = 0.25
MBIT_PER_S = 1.1
"""Sending the float32 model and receiving it back takes about 24 steps at this rate."""
ROUND_TRIP_MS = 50.0
RESTART_S = 5.0
STANDBY_HOSTS = (2, 3)
TUNING_SEED, FINAL_SEEDS = 0, (1, 2, 3)
LATE_SHARE_MAX = 0.05
"""A heat in which more of the steps missed their pace was limited by the processor, and does not count."""

OURS = "geo_diloco"
PROGRAMS = {
    OURS: "benchmarks.race.tools.ours",
    "hivemind": "benchmarks.race.tools.with_hivemind",
    "torchft": "benchmarks.race.tools.with_torchft",
    "Flower": "benchmarks.race.tools.with_flower",
}
NEED_EXTRA = ("torchft", "Flower")


@dataclass(frozen=True, kw_only=True)
class Condition:
    title: str
    tuned_in: str
    """The condition whose best trial gives the settings."""
    speeds: tuple[float, ...] = (1.0, 1.0, 1.0, 1.0)
    victim: str = ""
    kills_s: tuple[float, ...] = ()


CONDITIONS = {
    "steady": Condition(title="Steady", tuned_in="steady"),
    "unequal": Condition(
        title="Unequal speeds and kills",
        tuned_in="unequal",
        speeds=(1.0, 1.0, 0.5, 0.2),
        victim="learner-1",
        kills_s=tuple(range(30, int(LIMIT_S), 60)),
    ),
    "failover": Condition(title="Coordinator killed", tuned_in="steady", victim="coordinator-0", kills_s=(50,)),
}

_HIVEMIND = {"epoch_steps": 144, "matchmaking_s": 3.0, "bits": 16}
_TORCHFT = {
    "interval_steps": 24,
    "fragments": 2,
    "delay_steps": 6,
    "alpha": 0.5,
    "lr": 1.0,
    "momentum": 0.5,
    "timeout_s": 10,
}
_FLOWER = {"interval_steps": 60, "lr": 1.0, "momentum": 0.0}
TRIALS: dict[str, list[tuple[str, dict[str, Any]]]] = {
    OURS: [
        ("steady", {}),
        ("steady", {"outer.eta": 0.8}),
        ("steady", {"sync.interval_steps": 16, "outer.eta": 0.6, "outer.mu": 0.3}),
        ("unequal", {}),
    ],
    "hivemind": [
        ("steady", _HIVEMIND),
        ("steady", _HIVEMIND | {"epoch_steps": 96, "bits": 8}),
        ("steady", _HIVEMIND | {"epoch_steps": 128, "preschedule": True}),
        ("unequal", _HIVEMIND | {"epoch_steps": 108}),
    ],
    "torchft": [
        ("steady", _TORCHFT),
        ("steady", _TORCHFT | {"interval_steps": 32, "fragments": 4, "delay_steps": 4}),
        ("steady", _TORCHFT | {"interval_steps": 28, "delay_steps": 7, "momentum": 0.3}),
        ("unequal", _TORCHFT | {"lr": 1.8, "momentum": 0.0, "timeout_s": 6}),
    ],
    "Flower": [
        ("steady", _FLOWER),
        ("steady", _FLOWER | {"interval_steps": 96, "momentum": 0.3}),
        ("steady", _FLOWER | {"interval_steps": 112, "lr": 1.1, "momentum": 0.3}),
        ("unequal", _FLOWER | {"interval_steps": 96, "momentum": 0.3}),
    ],
}
"""Each tool's trials, as a condition and settings."""


@dataclass(frozen=True, kw_only=True)
class Heat:
    """One run of one tool."""

    tool: str
    condition: str
    seed: int
    settings: dict[str, Any]
    target: float = TARGET
    limit_s: float = LIMIT_S

    def result(self, records: Iterable[Record]) -> Record | None:
        """Return the first record of this heat that counts."""
        own = (each for each in records if all(each[key.name] == getattr(self, key.name) for key in fields(self)))
        return next((each for each in own if each["late_share"] <= LATE_SHARE_MAX), None)


def read_records(folder: Path) -> list[Record]:
    paths = [path for stage in ("trials", "finals") if (path := folder / f"{stage}.jsonl").exists()]
    return [json.loads(line) for path in paths for line in path.read_text("utf-8").splitlines()]


def seconds_of(record: Record) -> float:
    """Return a heat's time to the target, or infinity if it was not reached."""
    seconds = time_to_target(record["curve"], record["target"])
    return math.inf if seconds is None else seconds


def best_loss(record: Record) -> float:
    return min((loss for _, loss in record["curve"]), default=math.inf)


def trial_heats() -> list[Heat]:
    """Return every tool's first trial, then every tool's second, and so on."""
    numbered = [
        (number, Heat(tool=tool, condition=condition, seed=TUNING_SEED, settings=settings))
        for tool, trials in TRIALS.items()
        for number, (condition, settings) in enumerate(trials)
    ]
    return [heat for _, heat in sorted(numbered, key=lambda each: each[0])]


def best_settings(tool: str, condition: str, records: list[Record]) -> dict[str, Any] | None:
    """Return the settings of the tool's fastest trial for a condition, or None while a trial is missing."""
    wanted = tool, CONDITIONS[condition].tuned_in
    results = [heat.result(records) for heat in trial_heats() if (heat.tool, heat.condition) == wanted]
    if not results or None in results:
        return None
    return dict(min(filter(None, results), key=lambda each: (seconds_of(each), best_loss(each)))["settings"])


def final_heats(records: list[Record]) -> list[Heat]:
    """Return the finals whose settings are known, seed by seed, with the tools interleaved."""
    return [
        Heat(tool=tool, condition=condition, seed=seed, settings=settings)
        for seed in FINAL_SEEDS
        for condition in CONDITIONS
        for tool in PROGRAMS
        if (settings := best_settings(tool, condition, records)) is not None
    ]
