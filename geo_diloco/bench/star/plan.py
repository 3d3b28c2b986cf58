"""Turn the flags of `bench star` into a manifest and link settings."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from geo_diloco.config.quantities import bytes_per_s, parse_flag
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import CodecSpec, DataSpec, ElectionSpec, EvalSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.runtime.transfer.context import CONTROLS

NUM_TENSORS = 48
"""The model's number of equal tensors. Any divisor of it gives fragments of equal size."""
ROW = 256
HEADROOM, ROUND_TRIPS = 1.5, 3
"""The default sync interval allows each fragment `HEADROOM` times its transfer time, plus `ROUND_TRIPS` round trips.

The round trips are for announcing, starting and confirming an upload.
"""
SLOW_LINK_HEADROOM = 1.2
"""The default sync interval is at least this multiple of the slow link's transfer time.

A learner that cannot download updates as fast as they appear soon contributes nothing.
"""
_BYTES_PER_PARAM = 0.47
"""Encoded size with int4 in blocks of 64, used to choose the interval."""
LEARNER_BYTES = 25
"""A learner's memory per parameter."""
_FACTORY = "geo_diloco.bench.star.learner:noise"
_FACTORS = {"k": 10**3, "M": 10**6, "G": 10**9}


@dataclass(frozen=True, kw_only=True)
class Site:
    """One learner's step time and link."""

    pace_ms: int
    spread: float = 0.0
    """Relative random variation of the step time."""
    up_bytes_per_s: float
    down_bytes_per_s: float
    round_trip_s: float


@dataclass(frozen=True, kw_only=True)
class RigPlan:
    """The manifest, peers and duration of a measured run."""

    run: RunManifest
    sites: tuple[Site, ...]
    """One site for each learner, starting with `learner-1`."""
    warm_up_s: float
    """Time for which all learners train before the measurement."""
    seconds: float
    """Length of the measurement."""
    mirrors: int = 0
    congestion: str = "auto"


@dataclass(frozen=True, kw_only=True)
class StarPlan:
    """The options of `bench star`."""

    learners: int
    parameters: int
    bytes_per_s: float
    """Rate of a learner's link, in each direction."""
    round_trip_s: float
    pace_ms: int
    quorum: int
    fragments: int
    interval: int
    """H, or 0 to fit it to the links."""
    slow_one: float
    """Factor by which the last learner's link is slower than the others."""
    mirrors: int
    choices: bool
    """Whether learners may choose their codec."""
    congestion: str
    warm_up_s: float
    seconds: float

    def link_bytes_per_s(self, number: int) -> float:
        """Return the link rate of learner `number`, counted from 1."""
        return self.bytes_per_s / (self.slow_one if number == self.learners else 1.0)

    @property
    def sites(self) -> tuple[Site, ...]:
        rates = [self.link_bytes_per_s(number) for number in range(1, self.learners + 1)]
        return tuple(
            Site(pace_ms=self.pace_ms, up_bytes_per_s=rate, down_bytes_per_s=rate, round_trip_s=self.round_trip_s)
            for rate in rates
        )

    @property
    def interval_steps(self) -> int:
        if self.interval:
            return self.interval
        bytes_ms = 1000 * self.parameters * _BYTES_PER_PARAM / (self.fragments * self.bytes_per_s)
        wanted_ms = (
            max(HEADROOM, SLOW_LINK_HEADROOM * self.slow_one) * bytes_ms + ROUND_TRIPS * 1000 * self.round_trip_s
        )
        return max(1, math.ceil(wanted_ms / self.pace_ms)) * self.fragments


def num_rows_for(num_parameters: int) -> int:
    return max(1, round(num_parameters / (NUM_TENSORS * ROW)))


def parse_parameters(text: str) -> int:
    """Parse a parameter count such as `30.8M` or `200k`. Raise ConfigError if it is invalid."""
    factor = _FACTORS.get(text[-1:], 1)
    try:
        number = float(text.removesuffix(text[-1:]) if factor > 1 else text) * factor
    except ValueError:
        number = 0.0
    if not NUM_TENSORS * ROW <= number <= 1e9:
        raise ConfigError(
            f"--parameters {text[:40]!r}: expected a number from {NUM_TENSORS * ROW} to 1G, such as 30.8M"
        )
    return round(number)


def parse_link(rate: str, round_trip: str) -> tuple[float, float]:
    """Parse a rate and round trip, such as `50mbit` and `80ms`, into bytes per second and seconds."""
    per_s = parse_flag("--rate", rate, bytes_per_s)
    try:
        wait_ms = float(round_trip.removesuffix("ms")) if round_trip.endswith("ms") else -1.0
    except ValueError:
        wait_ms = -1.0
    if not 0.0 <= wait_ms <= 10_000.0:
        raise ConfigError(f"--rtt {round_trip[:40]!r}: expected milliseconds up to 10000ms, such as 80ms")
    return per_s, wait_ms / 1000


def rig_plan(plan: StarPlan) -> RigPlan:
    """Turn the options into a `RigPlan`. Raise ConfigError if they are invalid."""
    return RigPlan(
        run=star_manifest(plan),
        sites=plan.sites,
        warm_up_s=plan.warm_up_s,
        seconds=plan.seconds,
        mirrors=plan.mirrors,
        congestion=plan.congestion,
    )


def check_fragments(number: int, named: str) -> None:
    """Raise ConfigError, naming the setting `named`, unless the model splits into `number` equal fragments."""
    if NUM_TENSORS % number:
        fit = ", ".join(str(n) for n in range(1, NUM_TENSORS + 1) if NUM_TENSORS % n == 0)
        raise ConfigError(
            f"{named} {number}: the model does not split into that many equal fragments; choose from {fit}"
        )


def star_manifest(plan: StarPlan) -> RunManifest:
    """Build the run's manifest. Raise ConfigError if the options are invalid."""
    check_fragments(plan.fragments, "--fragments")
    if plan.slow_one > 1.0 and plan.learners < 2:
        raise ConfigError("--slow-one slows down one learner among several; use at least two learners")
    if plan.congestion not in CONTROLS:
        raise ConfigError(f"--congestion {plan.congestion!r} is unknown; choose from {', '.join(CONTROLS)}")
    return paced_manifest(
        "star",
        plan.parameters,
        SyncSpec(interval_steps=plan.interval_steps, num_fragments=plan.fragments, quorum=plan.quorum),
        num_learners=plan.learners,
        codec_up_choices=(CodecSpec(name="int8"), CodecSpec(name="int4", block=256)) if plan.choices else (),
    )


def paced_manifest(
    name: str,
    num_parameters: int,
    sync: SyncSpec,
    *,
    num_learners: int,
    codec: CodecSpec | None = None,
    codec_up_choices: tuple[CodecSpec, ...] = (),
) -> RunManifest:
    """Build the manifest of a run with simulated steps.

    `codec` applies to both directions. Electors are chosen as if each peer had its own machine.
    """
    return RunManifest(
        name=name,
        model=ModelSpec(factory=_FACTORY, factory_arguments={"num_parameters": num_parameters}),
        data=DataSpec(num_shares=num_learners),
        sync=replace(sync, defences=False),  # the deltas are noise
        codec_up=codec or CodecSpec(),
        codec_down=codec or CodecSpec(),
        codec_up_choices=codec_up_choices,
        stop=StopSpec(minutes=600.0),
        evaluation=EvalSpec(every_seconds=0.0),
        election=ElectionSpec(one_machine=True),
    )
