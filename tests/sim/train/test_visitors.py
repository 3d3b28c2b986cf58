"""Honest learners that come and go, in simulated training with real deltas and audits."""

import random
from dataclasses import replace
from functools import partial

import pytest

from geo_diloco.manifest import StopSpec
from geo_diloco.protocol.events import StopRequested
from geo_diloco.sim.train.run import Simulation
from tests.support.simulated_training import fleet, small_manifest

NUM_LEARNERS = 50
STEP_MS = 100
LEAVE_MS = 600


def visits(seed: int) -> list[tuple[int, int]]:
    """Return arrival and departure times: three founders, then visitors alone or in overlapping groups."""
    rng, spans = random.Random(seed), [(10, 4000)] * 3
    while len(spans) < NUM_LEARNERS:
        empty_at = max(end for _, end in spans) + LEAVE_MS
        for _ in range(rng.choice([1, 1, 1, 2, 4])):
            begin = empty_at + rng.randrange(1000)
            spans.append((begin, begin + rng.randrange(1100, 2400)))
    return sorted(spans[:NUM_LEARNERS])


class Visited(Simulation):
    """A simulation in which every other learner submits its work when it leaves, and the rest crash."""

    def _start_learners(self) -> None:
        clock = self.world.clock
        for index, (learner, (begin, end)) in enumerate(zip(self.learners, visits(self.seed), strict=True)):
            clock.at(begin, learner.start)
            if index % 2:
                clock.at(end, partial(learner.handle, StopRequested("the visit is over", within_ms=LEAVE_MS)))
            clock.at(end + index % 2 * LEAVE_MS, learner.crash)


def visited(seed: int) -> Visited:
    manifest = small_manifest(tokens=1)
    manifest = replace(
        manifest,
        inner=replace(manifest.inner, learning_rate=0.02),
        data=replace(manifest.data, seed=seed),
        stop=StopSpec(minutes=max(end for _, end in visits(seed)) / 60_000),
    )
    return Visited(manifest, fleet(*[STEP_MS] * NUM_LEARNERS), seed, num_points=1)


@pytest.mark.costly
@pytest.mark.parametrize("seed", [0, 1])
def test_honest_visitors_are_never_rejected(seed: int) -> None:
    outcome = visited(seed).run()
    assert not outcome.syncer.rejected
    assert len(outcome.syncer.core.ledger.contributors) == NUM_LEARNERS
    assert outcome.curve[-1].heldout < 0.6 * outcome.curve[0].heldout
