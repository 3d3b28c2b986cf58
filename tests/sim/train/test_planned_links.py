"""A simulated learner measures its links, so that a run from scratch gets the plan that a real one would."""

from dataclasses import replace

import pytest

from geo_diloco.manifest import AdaptiveSpec, OuterSpec
from geo_diloco.models.builder import build_model
from geo_diloco.protocol.messages import PlanChange
from geo_diloco.sim.clock import EventQueue
from geo_diloco.sim.train.run import Simulation
from geo_diloco.sim.train.shared_link import SharedLink
from tests.support.simulated_training import TOKENS_PER_STEP, fleet, small_manifest

LEARNERS = 3


def last_plan(*, syncer_links=0):
    """The links are those of a 135M model at home. The syncer's is as fast as `syncer_links` uplinks."""
    manifest = small_manifest(tokens=70 * LEARNERS * TOKENS_PER_STEP, interval_steps=12, overlap_steps=0)
    manifest = replace(
        manifest,
        model=replace(manifest.model, continues_pretraining=True),
        outer=OuterSpec(eta=1.0, mu=0.0),
        adaptive=AdaptiveSpec(interval_steps=12, mu=0.0, codec_up="int4", codec_down="int4"),
    )
    up_mbit = 20 * sum(each.numel() for each in build_model(manifest.model).parameters()) / 135e6
    learners = fleet(*[1000] * LEARNERS, up_mbit=up_mbit, down_mbit=5 * up_mbit)
    outcome = Simulation(manifest, replace(learners, syncer_mbit=syncer_links * up_mbit), 0, num_points=1).run()
    return [each.entry.plan for each in outcome.syncer.chain if isinstance(each.entry, PlanChange)][-1]


@pytest.mark.slow
def test_only_a_slow_direction_becomes_sparse():
    home = last_plan()
    assert (home.is_sparse_up, home.is_sparse_down) == (True, False)
    narrow = last_plan(syncer_links=LEARNERS)
    assert (narrow.is_sparse_up, narrow.is_sparse_down) == (True, True)


def test_transfers_share_the_syncers_link_equally_and_keep_to_their_own():
    clock = EventQueue(0)
    link = SharedLink(clock, mbit=8)
    ends = {}

    def carry(name, num_bytes, own_ms=0):
        link.carry(num_bytes, own_ms, lambda: ends.setdefault(name, clock.now))

    carry("long", 300_000)
    clock.after(100, lambda: carry("short", 50_000))
    clock.after(400, lambda: carry("on a slow link", 10_000, own_ms=500))
    clock.run(10_000)
    assert ends == {"short": 200, "long": 350, "on a slow link": 900}
