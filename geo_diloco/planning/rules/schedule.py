"""Choose the sync interval and the codecs that bring a job to a good model soonest on given links.

Learners train while they transfer, so the links do not decide how long a run trains, but how often it merges. The best
schedule is therefore the shortest interval that the links carry, with a sparse codec counted as a longer interval.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import product
from math import ceil, inf
from typing import NamedTuple

from geo_diloco.manifest import CodecSpec
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.planning.rules.links import FleetLinks
from geo_diloco.protocol.plan import FleetPlan, IntervalLimit, closing_codec
from geo_diloco.protocol.syncer.pacing import ROUND_TRIPS

INTERVAL_MAX = 1_000_000
LOAD_MAX = 0.7
"""The largest part of the time for which a link or a server should be busy."""
SLOW_SWEEP_S = 4.0
SLOW_FRAGMENT_S = 0.25
"""A sweep that is quicker than either does not show a full link, since round trips and busy processors take as long."""
ROUND_SHARE_MAX = 1 / 2
"""The largest part of the interval between a learner's sample and the arrival of its update."""
OVERHEAD_MAX = 0.05
"""The largest part of a learner's time that rounds should take."""
ROUND_OVERHEAD_S = 0.024
ELEMENT_OVERHEAD_S = 1e-8
"""A learner's processor time for a round: a fixed part, and one for each element of the fragment."""


class SparseCosts(NamedTuple):
    """A sparse direction costs as much loss as an interval that is this many times as long."""

    up: float
    down: float
    both: float

    def of(self, *, is_sparse_up: bool, is_sparse_down: bool) -> float:
        """Return the dense interval that ends at the same loss, over the real one."""
        if is_sparse_up:
            return self.both if is_sparse_down else self.up
        return self.down if is_sparse_down else 1.0


USUAL_SPARSE_COSTS = SparseCosts(up=1.2, down=1.3, both=1.2 * 1.3)


@dataclass(frozen=True, kw_only=True)
class Job:
    """What a run asks of its links, and what may be changed to suit them."""

    num_elements: int
    num_fragments: int
    step_s: float
    preferred_steps: int
    """The interval on perfect links."""
    usual_steps: int
    """The interval that covers as many tokens as the manifest's. Only a full link or server justifies a longer one."""
    ups: tuple[CodecSpec, ...]
    downs: tuple[CodecSpec, ...]
    """The codecs to choose from: the manifest's, and `PLANNED_CODEC` if the run allows it."""
    sparse_costs: SparseCosts = USUAL_SPARSE_COSTS
    upload_load_max: float = LOAD_MAX
    """The largest part of the time for which uploads should keep a link busy."""
    is_interval_fixed: bool = False
    lets_learners_thin: bool = False
    """Whether slow uplinks are left to the learners' own choice of codec."""
    overhead_steps_max: float = inf
    """The longest interval that saving the learners' time can justify."""
    merge_s: float = 0.0
    """The servers' time for merging every fragment once."""
    delay_s: float = 0.0
    """The measured time from a learner's sample to the arrival of its update. Busy machines lengthen it."""

    def codecs(self, choice: Schedule | FleetPlan) -> tuple[CodecSpec, CodecSpec]:
        """Return the chosen codecs of contributions and of updates."""
        return self.ups[-1 if choice.is_sparse_up else 0], self.downs[-1 if choice.is_sparse_down else 0]

    def num_bytes(self, codec: CodecSpec) -> float:
        return self.num_elements * typical_bits(codec.name, codec.density) / 8


class Schedule(NamedTuple):
    interval_steps: int
    limit: IntervalLimit | None
    """What keeps the interval above the preferred one, if anything does."""
    is_at_servers: bool
    is_sparse_up: bool
    is_sparse_down: bool
    cost: float
    """The dense interval that would end at the same loss."""

    @classmethod
    def unmeasured(cls, steps: int, *, is_sparse_up: bool = False, is_sparse_down: bool = False) -> Schedule:
        """Return a schedule that no measurement of the links has decided."""
        return cls(steps, None, False, is_sparse_up, is_sparse_down, cost=steps)


class _Need(NamedTuple):
    sweep_s: float
    limit: IntervalLimit | None
    is_at_servers: bool = False


def best_schedule(job: Job, links: FleetLinks) -> Schedule:
    """Return the schedule of the lowest cost. A direction whose transfers are quick stays dense."""
    slow_s = _slow_s(job)
    ups = job.ups if links.upload(job.num_bytes(job.ups[0])).seconds >= slow_s else job.ups[:1]
    downs = job.downs if links.download(job.num_bytes(job.downs[0])).seconds >= slow_s else job.downs[:1]
    return min((schedule_with(job, links, *pair) for pair in product(ups, downs)), key=lambda each: each.cost)


def schedule_with(job: Job, links: FleetLinks, up: CodecSpec, down: CodecSpec) -> Schedule:
    """Return the shortest interval that the links, the servers and the learners carry with these codecs."""
    upload = links.upload(job.num_bytes(up))
    download = links.download(job.num_bytes(down))
    round_s = ROUND_TRIPS * links.round_trip_s + (upload.seconds + job.merge_s + download.seconds) / job.num_fragments
    loads = [
        _Need(upload.seconds / job.upload_load_max, "uplinks", upload.is_at_servers),
        _Need(download.seconds / LOAD_MAX, "downlinks", download.is_at_servers),
        _Need(job.merge_s / LOAD_MAX, "merging", True),
    ]
    overhead = _Need(min(overhead_s(job) / OVERHEAD_MAX, job.overhead_steps_max * job.step_s), "overhead")
    wishes = [*loads, _Need(max(round_s, job.delay_s) / ROUND_SHARE_MAX, "latency"), overhead]
    usual_s = job.usual_steps * job.step_s
    needs = [_Need(job.preferred_steps * job.step_s, None)]
    needs += [each._replace(sweep_s=min(each.sweep_s, usual_s)) for each in sorted(wishes, key=_seconds, reverse=True)]
    for each in loads:
        is_left_to_learners = each.limit == "uplinks" and job.lets_learners_thin
        if LOAD_MAX * each.sweep_s >= _slow_s(job) or _is_thinned(job, each, up, down):
            needs += [] if is_left_to_learners else [each]
    need = max(needs, key=_seconds)
    steps = _steps(need.sweep_s, job.step_s)
    is_sparse_up = up != job.ups[0]
    is_sparse_down = down != job.downs[0]
    cost = steps * job.sparse_costs.of(is_sparse_up=is_sparse_up, is_sparse_down=is_sparse_down)
    if job.is_interval_fixed:
        return Schedule(job.preferred_steps, None, need.is_at_servers, is_sparse_up, is_sparse_down, cost)
    return Schedule(steps, need.limit, need.is_at_servers, is_sparse_up, is_sparse_down, cost)


def shortest_interval(busy_s: float, step_s: float) -> int:
    """Return the shortest interval that a link or a server carries, if a sweep keeps it busy for `busy_s`."""
    return _steps(busy_s / LOAD_MAX, step_s)


def overhead_s(job: Job) -> float:
    """Return the processor time that a sweep takes from a learner."""
    return job.num_fragments * ROUND_OVERHEAD_S + job.num_elements * ELEMENT_OVERHEAD_S


def closing_s(job: Job, links: FleetLinks, schedule: Schedule) -> float:
    """Return the time from the last step to the final model: an update on its way, and the dense closing rounds."""
    up = closing_codec(job.ups[0])
    _, down = job.codecs(schedule)
    return links.download(job.num_bytes(down)).seconds / job.num_fragments + links.upload(job.num_bytes(up)).seconds


def _is_thinned(job: Job, need: _Need, up: CodecSpec, down: CodecSpec) -> bool:
    """Return whether the need is that of a direction which is known to be slow, because it was made sparse."""
    return (need.limit == "uplinks" and up != job.ups[0]) or (need.limit == "downlinks" and down != job.downs[0])


def _steps(sweep_s: float, step_s: float) -> int:
    return min(INTERVAL_MAX, ceil(round(sweep_s / step_s, 6)))


def _slow_s(job: Job) -> float:
    return max(SLOW_SWEEP_S, SLOW_FRAGMENT_S * job.num_fragments)


def _seconds(need: _Need) -> float:
    return need.sweep_s
