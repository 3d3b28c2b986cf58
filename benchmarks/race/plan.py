"""The race's fixed method, each tool's tuning trials, and the stored results."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from benchmarks.race.referee import time_to_target

Record = Mapping[str, Any]
Trials = Mapping[str, Sequence[tuple[str, dict[str, Any]]]]
"""Each tool's trials, as a condition and settings."""
RESULTS = Path(__file__).parent / "results"

STEP_S = 0.25
ROUND_TRIP_MS = 50.0
RESTART_S = 5.0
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
        kills_s=tuple(range(30, 900, 60)),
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
_MODERATE_TRIALS: Trials = {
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

_THIN_HIVEMIND = {"epoch_steps": 480, "matchmaking_s": 4.0, "bits": 8, "timeout_s": 60, "report_s": 4.0}
_THIN_TORCHFT = _TORCHFT | {"interval_steps": 108, "fragments": 6, "delay_steps": 17, "bits": 8, "timeout_s": 20}
_THIN_FLOWER = _FLOWER | {"interval_steps": 240, "bits": 8, "transfers_s": 120}
_QUARTER = {
    "codec.up.name": "sparse",
    "codec.down.name": "sparse",
    "codec.down.density": 0.25,
    "codec.up.density": 0.25,
    "codec.up_choices": [],
    "outer.eta": 0.5,
}
_THIN_TRIALS: Trials = {
    OURS: [
        ("steady", {"adaptive": {}, "sync.interval_steps": 108}),
        ("steady", {"adaptive": {}, "sync.interval_steps": 36} | _QUARTER),
        ("steady", {}),
    ],
    "hivemind": [
        ("steady", _THIN_HIVEMIND),
        ("steady", _THIN_HIVEMIND | {"epoch_steps": 640}),
        ("unequal", _THIN_HIVEMIND | {"epoch_steps": 360, "checkpoint": True}),
    ],
    "torchft": [
        ("steady", _THIN_TORCHFT),
        ("steady", _THIN_TORCHFT | {"momentum": 0.0}),
        ("unequal", _THIN_TORCHFT | {"lr": 1.6, "momentum": 0.0, "timeout_s": 8, "checkpoint": True}),
    ],
    "Flower": [
        ("steady", _THIN_FLOWER),
        ("steady", _THIN_FLOWER | {"interval_steps": 400}),
        ("unequal", _THIN_FLOWER | {"interval_steps": 400}),
    ],
}


@dataclass(frozen=True, kw_only=True)
class Track:
    """A model and a link. Its results are in the folder of its name."""

    task: str
    mbit_per_s: float
    setup_mbit_per_s: float
    """The rate until the clock starts. Only our peers download the initial weights; the rivals' build them."""
    target: float
    limit_s: float
    conditions: tuple[str, ...]
    trials: Trials
    standby_hosts: tuple[int, ...] = ()
    """Where our standbys run. Only a track that kills the coordinator needs any."""


TRACKS = {
    # Sending the float32 model and receiving it back takes about 400 steps.
    "thin": Track(
        task="large",
        mbit_per_s=0.59,
        setup_mbit_per_s=20.0,
        target=2.22,
        limit_s=360.0,
        conditions=("steady", "unequal"),
        trials=_THIN_TRIALS,
    ),
    # Here it takes about 24 steps.
    "moderate": Track(
        task="small",
        mbit_per_s=1.1,
        setup_mbit_per_s=1.1,
        target=2.39,
        limit_s=360.0,
        conditions=tuple(CONDITIONS),
        trials=_MODERATE_TRIALS,
        standby_hosts=(2, 3),
    ),
}


@dataclass(frozen=True, kw_only=True)
class Heat:
    """One run of one tool."""

    tool: str
    condition: str
    seed: int
    settings: dict[str, Any]
    target: float
    limit_s: float

    def attempts(self, records: Iterable[Record]) -> list[Record]:
        """Return the records of this heat. The time limit does not matter to one that reached the target."""
        names = [each.name for each in fields(self) if each.name != "limit_s"]
        own = (each for each in records if all(each[name] == getattr(self, name) for name in names))
        return [each for each in own if each["limit_s"] == self.limit_s or seconds_of(each) <= self.limit_s]

    def result(self, records: Iterable[Record]) -> Record | None:
        """Return the first record of this heat that counts."""
        return next((each for each in self.attempts(records) if each["late_share"] <= LATE_SHARE_MAX), None)

    def trial_result(self, records: Sequence[Record]) -> Record | None:
        """Return the result, or else an attempt with late steps. Those can only have made its settings look worse."""
        return self.result(records) or next(iter(self.attempts(records)), None)


def read_records(folder: Path) -> list[Record]:
    paths = [path for stage in ("trials", "finals") if (path := folder / f"{stage}.jsonl").exists()]
    return [json.loads(line) for path in paths for line in path.read_text("utf-8").splitlines()]


def seconds_of(record: Record) -> float:
    """Return a heat's time to the target, or infinity if it was not reached."""
    seconds = time_to_target(record["curve"], record["target"])
    return math.inf if seconds is None else seconds


def best_loss(record: Record) -> float:
    return min((loss for _, loss in record["curve"]), default=math.inf)


def trial_heats(track: Track) -> list[Heat]:
    """Return every tool's first trial, then every tool's second, and so on."""
    numbered = [
        (number, _heat(track, tool, condition, TUNING_SEED, settings))
        for tool, trials in track.trials.items()
        for number, (condition, settings) in enumerate(trials)
    ]
    return [heat for _, heat in sorted(numbered, key=lambda each: each[0])]


def best_settings(track: Track, tool: str, condition: str, records: list[Record]) -> dict[str, Any] | None:
    """Return the settings of the tool's fastest trial for a condition, or None while a trial is missing."""
    wanted = tool, CONDITIONS[condition].tuned_in
    results = [heat.trial_result(records) for heat in trial_heats(track) if (heat.tool, heat.condition) == wanted]
    if not results or None in results:
        return None
    return dict(min(filter(None, results), key=lambda each: (seconds_of(each), best_loss(each)))["settings"])


def final_settings(track: Track, tool: str, condition: str, records: list[Record]) -> dict[str, Any] | None:
    """Return a rival's best settings. We race with the defaults, whatever our trials show."""
    return {} if tool == OURS else best_settings(track, tool, condition, records)


def final_heats(track: Track, records: list[Record]) -> list[Heat]:
    """Return the finals whose settings are known, seed by seed, with the tools interleaved."""
    return [
        _heat(track, tool, condition, seed, settings)
        for seed in FINAL_SEEDS
        for condition in track.conditions
        for tool in PROGRAMS
        if (settings := final_settings(track, tool, condition, records)) is not None
    ]


def _heat(track: Track, tool: str, condition: str, seed: int, settings: dict[str, Any]) -> Heat:
    return Heat(
        tool=tool, condition=condition, seed=seed, settings=settings, target=track.target, limit_s=track.limit_s
    )
