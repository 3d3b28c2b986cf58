"""Measure round rate and participation by running the production core with a fleet's timings.

No formula captures whom a round waits for: that depends on quorum, grace, learners' past lateness, skipped rounds on
slow links and the election's round trips. So the core itself runs in the protocol simulator (`sim/protocol/world.py`),
with a syncer that does not train, one learner per machine and no failures. Only the handler times (`Fleet.shell`) are
measured elsewhere.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import compress

from geo_diloco.manifest import ElectionSpec, EvalSpec, PeerId, StopSpec, SyncSpec
from geo_diloco.protocol.effects import Effect
from geo_diloco.protocol.events import Event
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.syncer.cadence import pace_index
from geo_diloco.sim.goodput.fleet import BLOB_S, Fleet, Machine, Shift, Timing, by_rates, shifts_of
from geo_diloco.sim.goodput.replay import Phase, ReplayedRounds, RoundObserver
from geo_diloco.sim.protocol.disk import SignedEntry
from geo_diloco.sim.protocol.plans import HandlerTimes, HostPlan, Plan
from geo_diloco.sim.protocol.process import Process
from geo_diloco.sim.protocol.world import Watch, World

JOIN_MS = 20_000
"""Simulated time for all learners to join and for the electors to be chosen."""
STEP_MS_MAX = 2_000
"""Longest simulated step at the run's pace. Slower fleets are sped up, since only ratios of times matter."""
WARM_UP_SWEEPS, SWEEPS, ROUNDS = 2, 4, 100
"""The number of warm-up sweeps, the minimum number of measured sweeps, and the target number of measured rounds.

A sweep merges every fragment once.
"""
STEPS = 3_000
"""Limit on the total inner steps of all machines. It may end a measurement before `ROUNDS` rounds are done."""
SEEDS = (0, 1, 2, 3)
"""Seeds that offset the machines' steps from each other. Large fleets vary less by seed, so they use fewer."""
COST_MAX = 60_000
"""Limit on simulated steps and deltas over all seeds, or about half a minute of one core."""
AHEAD_BYTES = 64 << 10
"""Bytes of an upload that the kernel accepts ahead of the link: 32 KiB unsent, and as much again in flight."""
NEVER = 10**9
"""An interval between invariant checks that is so long that none runs. `benchmarks/protocol` runs those checks."""
SHIFTS_MAX = 3
"""Maximum number of shifts (parts of the day with the same machines on) to simulate.

Each takes about as long as a simulation of the whole fleet.
"""
LEARNERS_MAX = 24
"""Number of machines to simulate. In a larger fleet, every n-th machine by speed represents n machines."""


def time_rounds(fleet: Fleet, *, seeds: Sequence[int] = SEEDS) -> Timing:
    """Simulate the fleet's rounds with all machines on. The result is deterministic.

    If H or P is so large that the simulation would take minutes, the rounds are estimated with `by_rates` instead.
    """
    chosen, stride = _representatives(fleet.machines)
    quorum = max(1, round(fleet.quorum / stride))
    cost = _cost(fleet, chosen, quorum)
    if cost > COST_MAX:
        return by_rates(fleet)
    counts = [_simulate(fleet, chosen, quorum, seed) for seed in seeds[: max(1, int(COST_MAX / cost))]]
    rounds = sum(each.rounds for each in counts)
    seconds = sum(each.seconds for each in counts)
    joins = [sum(each.joins[i] for each in counts) / max(1, rounds) for i in range(len(chosen))]
    fresh = [sum(each.fresh[i] for each in counts) / max(1, rounds) for i in range(len(chosen))]
    representative = [min(rank // stride, len(chosen) - 1) for rank in _ranks(fleet.machines)]
    scale = _scale(chosen)
    return Timing(
        rounds_per_s=rounds / seconds,
        joins=tuple(joins[i] for i in representative),
        fresh=tuple(fresh[i] for i in representative),
        phases_ms={phase: scale * ms for phase, ms in _phases(counts).items()},
        is_followed=True,
    )


def time_shifts(fleet: Fleet) -> dict[Shift, Timing]:
    """Simulate the rounds of the day's longest shifts, except the one in which all machines are on."""
    found = {}
    for shift in shifts_of(fleet)[:SHIFTS_MAX]:
        if any(shift) and not all(shift):
            timing = time_rounds(replace(fleet, machines=tuple(compress(fleet.machines, shift))))
            joins, fresh = iter(timing.joins), iter(timing.fresh)
            found[shift] = replace(
                timing,
                joins=tuple(next(joins) if is_on else 0.0 for is_on in shift),
                fresh=tuple(next(fresh) if is_on else 0.0 for is_on in shift),
            )
    return found


def _phases(counts: Sequence[_Counts]) -> dict[Phase, float]:
    combined = ReplayedRounds()
    for each in counts:
        for phase, dated in each.observer.rounds.phases.items():
            combined.phases[phase] += dated
    return combined.medians()


def _ranks(machines: Sequence[Machine]) -> list[int]:
    """Return each machine's rank by step time, and then by uplink rate."""
    order = sorted(range(len(machines)), key=lambda i: (machines[i].pace_s, -machines[i].up_mbit, i))
    ranks = [0] * len(machines)
    for rank, i in enumerate(order):
        ranks[i] = rank
    return ranks


def _representatives(machines: Sequence[Machine]) -> tuple[list[Machine], int]:
    """Return every n-th machine in order of speed, and n. The selection includes the machine that sets the pace."""
    stride = -(-len(machines) // LEARNERS_MAX)
    by_rank = sorted(zip(_ranks(machines), machines, strict=True), key=lambda each: each[0])
    first = _ranks(machines)[_pace_setter(machines)] % stride
    return [machine for _, machine in by_rank[first::stride]], stride


def _cost(fleet: Fleet, machines: Sequence[Machine], quorum: int) -> float:
    """Estimate the number of inner steps and deltas in one simulation."""
    seconds = _scale(machines) * JOIN_MS / 1000 + (WARM_UP_SWEEPS + SWEEPS) * _sweep_s(fleet, machines, quorum)
    steps = sum(seconds / machine.pace_s for machine in machines)
    return steps + len(machines) * (WARM_UP_SWEEPS + SWEEPS) * fleet.fragments


@dataclass
class _Counts(Watch):
    """Count the commits, and each learner's part in them."""

    peers: list[PeerId]
    rounds: int = 0
    seconds: float = 0.0
    observer: RoundObserver = field(default_factory=RoundObserver)

    def __post_init__(self) -> None:
        self.joins = [0] * len(self.peers)
        self.fresh = [0] * len(self.peers)
        self._indices = {peer: i for i, peer in enumerate(self.peers)}

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        if process.host.index == 0:
            self.observer.observe(event, effects, process.clock.now)

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        if isinstance(signed.entry, Commit):
            self.rounds += 1
            for each in signed.entry.participants:
                self.joins[self._indices[each.peer]] += 1
                self.fresh[self._indices[each.peer]] += each.base_version == signed.entry.version - 1


def _simulate(fleet: Fleet, machines: Sequence[Machine], quorum: int, seed: int) -> _Counts:
    sweep_s, scale = _sweep_s(fleet, machines, quorum), _scale(machines)
    world = World(plan_from_fleet(fleet, machines, quorum=quorum, seed=seed, scale=scale))
    world.events_per_check = NEVER
    counts = _Counts([host.peer for host in world.hosts[1:]])
    begins_ms = round(JOIN_MS + 1000 * WARM_UP_SWEEPS * sweep_s / scale)
    affordable = STEPS / (fleet.interval_steps * len(machines))
    sweeps = max(SWEEPS, min(ROUNDS / fleet.fragments, affordable))
    ends_ms = begins_ms + round(1000 * sweeps * sweep_s / scale)
    world.begin()
    world.clock.run(begins_ms)
    world.watches = (counts,)
    world.clock.run(ends_ms)
    counts.seconds = scale * (ends_ms - begins_ms) / 1000
    return counts


def _pace_setter(machines: Sequence[Machine]) -> int:
    return pace_index([machine.pace_s for machine in machines], [1 / machine.pace_s for machine in machines])


def _pace_s(machines: Sequence[Machine]) -> float:
    return machines[_pace_setter(machines)].pace_s


def _scale(machines: Sequence[Machine]) -> float:
    """Return the real seconds that one simulated second represents."""
    return max(1.0, 1000 * _pace_s(machines) / STEP_MS_MAX)


def _sweep_s(fleet: Fleet, machines: Sequence[Machine], quorum: int) -> float:
    """Estimate the time to merge every fragment once, as limited by the schedule or the K-th fastest machine."""
    kth = min(quorum, len(machines)) - 1
    step_s = sorted(machine.pace_s for machine in machines)[kth]
    upload_s = sorted(fleet.model_up_s(machine) for machine in machines)[kth]
    return max(
        fleet.interval_steps * _pace_s(machines), upload_s, step_s * fleet.fragments / SyncSpec().rounds_in_flight_max
    )


def plan_from_fleet(fleet: Fleet, machines: Sequence[Machine], *, quorum: int, seed: int, scale: float = 1.0) -> Plan:
    """Build a protocol simulation with a syncer that does not train and one learner per machine."""
    sync = SyncSpec(
        interval_steps=fleet.interval_steps,
        num_fragments=fleet.fragments,
        overlap_steps=fleet.overlap_steps,
        quorum=quorum,
    )
    return Plan(
        seed=seed,
        hosts=(HostPlan(serves=True, elects=True), *(_host(fleet, machine, scale) for machine in machines)),
        sync=sync,
        stop=StopSpec(),
        evaluation=EvalSpec(every_seconds=0.0),
        election=ElectionSpec(one_machine=True),
        num_elements=(100,) * fleet.fragments,
        save_every_ms=0,
        is_checked=False,
        times=_scaled(fleet.shell, scale),
        step_spread=(-round(100 * fleet.step_spread), round(100 * fleet.step_spread)),
        reports_step_times=True,
    )


def _scaled(times: HandlerTimes, scale: float) -> HandlerTimes:
    """Divide handler times by `scale`, as the machines' times are."""
    disk, codec, check, merge = (
        (round(least / scale), round(most / scale))
        for least, most in (times.disk, times.codec, times.check, times.merge)
    )
    return HandlerTimes(disk=disk, codec=codec, check=check, merge=merge)


def _host(fleet: Fleet, machine: Machine, scale: float) -> HostPlan:
    def ms(seconds: float) -> int:
        return max(1, round(1000 * seconds / scale))

    up_s, down_s = (each / fleet.fragments for each in (fleet.model_up_s(machine), fleet.model_down_s(machine)))
    return HostPlan(
        step_ms=ms(machine.pace_s),
        upload_ms=ms(BLOB_S + machine.rtt_s / 2),
        uplink_ms=ms(up_s),
        ahead_ms=ms(8e-6 * AHEAD_BYTES / machine.up_mbit),
        download_ms=ms(down_s),
        delay_ms=ms(machine.rtt_s / 2),
        elects=True,
    )
