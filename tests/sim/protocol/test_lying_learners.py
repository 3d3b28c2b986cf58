"""Three of sixty learners lie about the loss, in audits and about their speed. Two of them have new keys."""

from dataclasses import replace

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.manifest import ElectionSpec, EvalSpec, StopSpec, SyncSpec
from geo_diloco.protocol.messages import Commit, LeaseChange, Record
from geo_diloco.sim.protocol.handlers import TRUE_LOSS
from geo_diloco.sim.protocol.plans import FOUNDER, HostPlan, Plan, PlannedFault, learners
from tests.support.tiers import weekly

SERVERS = (FOUNDER,) * 3
LIAR = HostPlan(step_ms=500, lies=True)
FIRST_LIAR = len(SERVERS)


def damage(seed, hardware, *, deliver):
    """Return the false losses, the number of all losses, and the honest learners that lost their standing."""
    newcomer = replace(LIAR, never_submits=not deliver)
    plan = Plan(
        seed=seed,
        hosts=(*SERVERS, LIAR, newcomer, newcomer, *learners(*range(500, 785, 5))),
        sync=SyncSpec(interval_steps=6, num_fragments=2, overlap_steps=1),
        stop=StopSpec(minutes=2),
        evaluation=EvalSpec(every_seconds=1.0),
        election=ElectionSpec(lease_seconds=3.0, electors=3),
        faults=(
            PlannedFault(kind="join", host=FIRST_LIAR + 1, at_ms=10_000, for_ms=0),
            PlannedFault(kind="join", host=FIRST_LIAR + 2, at_ms=10_000, for_ms=0),
            PlannedFault(kind="crash", at_ms=60_000, for_ms=10_000),
        ),
        faults_until_ms=70_000,
        measured_on=hardware,
        is_checked=False,
    )
    run = Run(plan)
    world = run.world
    world.begin()
    world.clock.run(200_000, run.is_finished)
    assert run.is_finished()
    entries = [each.entry for each in world.entries.values()]
    assert len({each.header.term for each in entries if isinstance(each, Commit)}) > 1
    losses = [each.heldout_loss for each in entries if isinstance(each, Record)]
    rows = [row for each in entries if isinstance(each, Commit | LeaseChange) for row in each.standings]
    blamed = {row.peer for row in rows if row.state != "accepted" and not world.by_peer[row.peer].plan.lies}
    return [each for each in losses if each != TRUE_LOSS], len(losses), blamed


@pytest.mark.costly
@pytest.mark.parametrize("seed", [6, *weekly(*range(6))])
@pytest.mark.parametrize(("hardware", "deliver"), [("accelerators", True), ("accelerators", False), ("cpus", True)])
def test_the_loss_stays_true_and_no_honest_learner_is_blamed(seed, hardware, deliver):
    false_losses, num_losses, blamed = damage(seed, hardware, deliver=deliver)
    assert num_losses > 10
    assert not false_losses
    assert not blamed
