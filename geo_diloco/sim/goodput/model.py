"""Inputs and results of a goodput simulation: failure rates, recovery times and systems.

Chips fail independently, at a constant rate while they train. A *slice* is a set of chips that fail and return
together. A *group* is a set that trains synchronously: all chips in data-parallel training, or one learner's chips in
Decoupled DiLoCo. See benchmarks/README.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
YEAR_S = 365 * DAY_S
PLAN_SCALE = 25.0
"""Seconds of cluster time per second of a fault plan (`plans.py`).

A 160 ms step then represents 4 s. This lets a short run see more failures, while a 14 s stall is still longer than a
step.
"""

Kind = Literal["data-parallel", "elastic data-parallel", "decoupled"]


@dataclass(frozen=True, kw_only=True)
class Times:
    """The recovery times of a group, in seconds."""

    downscale_s: float
    """Time for which an elastic group stalls to drop a failed slice."""
    upscale_s: float
    """Time for which an elastic group stalls to restore a slice. For a non-elastic group, the time to restart."""
    return_s: float
    """Mean of the exponentially distributed time from a slice's failure to its return."""
    lost_s: float = 0.0
    """Work that must be redone after a failure, typically half the time between checkpoints."""


RESHAPE_S = 14.0
RETURN_S = 66.0
"""This and `RESHAPE_S` are fitted to the paper's two baselines by `python -m benchmarks.goodput calibrate`."""

FITTED = Times(downscale_s=RESHAPE_S, upscale_s=RESHAPE_S, return_s=RETURN_S)


@dataclass(frozen=True, kw_only=True)
class Group:
    """A set of chips that train synchronously."""

    slices: int
    """Number of equal slices, the smallest units that can be dropped and restored."""
    slice_rate: float
    """Failures of one slice per second of training."""
    elastic: bool

    @property
    def rate(self) -> float:
        """Failures per second of training while no slice is absent."""
        return self.slices * self.slice_rate


@dataclass(frozen=True, kw_only=True)
class System:
    """A training method and its number of chips."""

    kind: Kind
    chips: int
    learners: int = 1
    """Number of groups that train independently. It is 1 unless `kind` is "decoupled"."""

    @property
    def name(self) -> str:
        return f"decoupled M={self.learners}" if self.kind == "decoupled" else self.kind

    def group(self, failures: FailureModel) -> Group:
        """Return one of the system's identical groups, rounded to a whole number of slices."""
        chips = self.chips / self.learners
        slices = max(1, round(chips / failures.slice_chips))
        return Group(slices=slices, slice_rate=chips / slices / failures.mtbi_s, elastic=self.kind != "data-parallel")


@dataclass(frozen=True, kw_only=True)
class FailureModel:
    """Failure and simulation parameters shared by all compared systems."""

    mtbi_s: float = YEAR_S
    """Mean training time between interruptions of one chip."""
    slice_chips: int = 256
    times: Times = FITTED
    step_spread: float = 0.0
    """Coefficient of variation of the slices' fixed step times. A group runs at the speed of its slowest slice."""
    quorum: int = 1
    """K, the number of learners needed to close a round."""
    grace: bool = True
    grace_gamma: float = 0.5
    overlap_steps: int = 2
    days: float = 30.0
    """Days simulated for each seed."""
    seeds: tuple[int, ...] = (0, 1, 2, 3, 4)


@dataclass(frozen=True, kw_only=True)
class GoodputOutcome:
    """A system's results, as fractions averaged over seeds."""

    system: System
    goodput: float
    """Fraction of chip time spent on useful steps, relative to the speed of an average chip."""
    goodput_by_seed: tuple[float, ...]
    uptime: float
    """Fraction of the time in which at least K learners train. K is 1 for a single group."""
    interruptions_per_hour: float
    """Slice failures per hour, over all groups."""
    participants: float
    """Mean number of learners in a round's merge."""
    in_time: float
    """Fraction of the work that is merged in the round for which it was sampled. The rest is merged later."""

    @property
    def spread(self) -> float:
        """The difference in goodput between the best and the worst seed."""
        return max(self.goodput_by_seed) - min(self.goodput_by_seed)
