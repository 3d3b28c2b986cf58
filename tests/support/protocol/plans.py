"""Plans for short simulated runs, mostly drawn from a seed.

The founder is the only elector, except in `failover_plan`, so these runs test the exchange between a syncer and its
learners. `geo_diloco.sim.protocol.plans` draws plans with elections.
"""

from __future__ import annotations

import random
from dataclasses import replace

from benchmarks.protocol.run import Outcome, Run
from geo_diloco.manifest import ElectionSpec, StopSpec, SyncSpec
from geo_diloco.sim.protocol.plans import FOUNDER, PERMANENT_MS, FaultKind, HostPlan, Odds, Plan, PlannedFault, learners

FOUNDER_ALONE = ElectionSpec(electors=1, lease_seconds=3.0)
KINDS: tuple[FaultKind, ...] = ("crash", "crash", "freeze", "cut", "leave")


def simulate(plan: Plan) -> Outcome:
    return Run(plan).go()


def digest_of(plan: Plan) -> str:
    return simulate(replace(plan, hashes_effects=True)).effects_digest


def hosts(*step_ms: int, num_followers: int = 1) -> tuple[HostPlan, ...]:
    """Return the founder, a learner for each step time, and some followers."""
    return (FOUNDER, *learners(*step_ms), *(HostPlan() for _ in range(num_followers)))


def fault_free_plan(seed: int, **changes: object) -> Plan:
    """Return a plan without faults, with three or four learners of different speeds."""
    rng = random.Random(seed)
    num_fragments = rng.choice((1, 2, 4))
    sync = SyncSpec(
        interval_steps=rng.choice((4, 8, 12)),
        num_fragments=num_fragments,
        overlap_steps=rng.choice((0, 1, 2)),
        quorum=rng.choice((1, 1, 2, 3)),
        grace=rng.random() < 0.8,
        kappa=rng.choice((1.0, 1.0, 0.0)),
        rounds_in_flight_max=rng.choice((1, 2, 8)),
        staleness_max=rng.choice((1, 3, 8)),
    )
    num_elements = tuple(rng.choice((64, 100, 256)) for _ in range(num_fragments))
    step_ms = tuple(rng.choice((60, 100, 150, 400)) for _ in range(rng.choice((3, 4))))
    plan = Plan(
        seed=seed,
        hosts=hosts(*step_ms, num_followers=rng.choice((0, 1))),
        sync=sync,
        stop=StopSpec(minutes=0.6),
        election=FOUNDER_ALONE,
        num_elements=num_elements,
        transfer_ms=rng.choice(((5, 100), (5, 600), (300, 2_500))),
    )
    return replace(plan, **changes)  # type: ignore[arg-type]


def faulty_plan(seed: int, **changes: object) -> Plan:
    """Return a plan with many kinds of fault, after which the run must recover and finish."""
    rng = random.Random(f"storm {seed}")
    plan = fault_free_plan(seed)
    faults = []
    for learner in plan.learners:
        for _ in range(rng.choice((0, 1, 1, 2))):
            kind: FaultKind = rng.choice(KINDS)
            at_ms = rng.randrange(1_000, 22_000)
            longest_ms = 20_000 if kind == "freeze" and rng.random() < 0.3 else 7_000
            for_ms = rng.randrange(longest_ms // 70, longest_ms)
            faults.append(PlannedFault(kind=kind, at_ms=at_ms, for_ms=for_ms, host=learner))
    for _ in range(rng.choice((0, 0, 1, 2))):
        at_ms, for_ms = rng.randrange(1_000, 25_000), rng.randrange(5_000)
        faults.append(PlannedFault(kind="crash", at_ms=at_ms, for_ms=for_ms, host=0))
    odds = Odds(
        update_lost=rng.choice((0.0, 0.05)),
        apply_failed=rng.choice((0.0, 0.02)),
        upload_failed=rng.choice((0.0, 0.1)),
        bad_frame=rng.choice((0.0, 0.1)),
        merge_failed=rng.choice((0.0, 0.1)),
        twice=rng.choice((0.0, 0.1)),
        shrink=rng.choice((0.0, 0.0, 0.2)),
    )
    plan = replace(
        plan,
        stop=StopSpec(minutes=1.2),
        save_every_ms=rng.choice((1_500, 4_000, 9_000)),
        snapshot_every_ms=rng.choice((2_000, 5_000)),
        faults=tuple(faults),
        odds=odds,
        faults_until_ms=max([32_000, *(fault.at_ms + fault.for_ms + 3_000 for fault in faults)]),
        cancels_uploads=rng.random() < 0.5,
        has_hostile_peers=rng.random() < 0.3,
        tokens_per_step=rng.choice((24, 24, 1)),
    )
    return replace(plan, **changes)  # type: ignore[arg-type]


def lost_learner_plan(seed: int = 0) -> Plan:
    """Return a plan with K = 2 in which one of three learners is permanently lost."""
    sync = SyncSpec(interval_steps=8, num_fragments=2, overlap_steps=2, quorum=2)
    return Plan(
        seed=seed,
        hosts=hosts(100, 120, 150),
        sync=sync,
        stop=StopSpec(minutes=1.0),
        election=FOUNDER_ALONE,
        faults=(PlannedFault(kind="crash", at_ms=5_000, for_ms=PERMANENT_MS, host=2),),
        faults_until_ms=5_001,
    )


def lockstep_plan(*, num_fragments: int, overlap_steps: int, num_learners: int = 3, rounds: int = 10) -> Plan:
    """Return a lockstep plan with K = M, whose commits depend only on its rules."""
    sync = SyncSpec(
        interval_steps=8,
        num_fragments=num_fragments,
        overlap_steps=overlap_steps,
        quorum=num_learners,
        lockstep=True,
        kappa=0.0,
        merge="mean",
    )
    return Plan(
        seed=num_fragments * 10 + overlap_steps,
        hosts=hosts(*(30, 70, 110)[:num_learners]),
        sync=sync,
        stop=StopSpec(commits=rounds * num_fragments),
        election=FOUNDER_ALONE,
        num_elements=tuple(100 + p for p in range(num_fragments)),
        save_every_ms=0,
    )


def failover_plan(seed: int) -> Plan:
    """Return a plan in which syncers are cut off with unreplicated commits, and soon serve again.

    It has many fragments, so that each gets few commits in between.
    """
    rng = random.Random(f"fickle {seed}")
    faults = []
    for at_ms in range(15_000, 100_000, 14_000):
        cut_at = at_ms + rng.randrange(1_500)
        faults.append(PlannedFault(kind="cut", at_ms=cut_at, for_ms=7_000))
        faults.append(PlannedFault(kind="hand over", at_ms=cut_at + rng.randrange(7_500, 9_500), for_ms=0))
    standby = HostPlan(serves=True, elects=True)
    return Plan(
        seed=seed,
        hosts=(FOUNDER, standby, standby, *learners(300, 400)),
        sync=SyncSpec(interval_steps=12, num_fragments=6, overlap_steps=2, quorum=1, kappa=1.0),
        stop=StopSpec(minutes=2.2),
        election=ElectionSpec(electors=3, lease_seconds=3.0),
        num_elements=(100,) * 6,
        delay_ms=(100, 250),
        transfer_ms=(5, 100),
        faults=tuple(faults),
        faults_until_ms=112_000,
    )
