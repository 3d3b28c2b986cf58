"""The model of the links, in the proportions of an 8B model with LoRA on home links."""

from dataclasses import replace
from math import inf

import pytest

from geo_diloco.manifest import CodecSpec
from geo_diloco.planning.rules.links import FleetLinks
from geo_diloco.planning.rules.schedule import Job, best_schedule
from geo_diloco.protocol.plan import PLANNED_CODEC

MBIT = 1e6 / 8
CODECS = (CodecSpec(), PLANNED_CODEC)
JOB = Job(
    num_elements=42_000_000, num_fragments=8, step_s=0.34, preferred_steps=11, usual_steps=176, ups=CODECS, downs=CODECS
)
HOME = FleetLinks(
    learners=8, learner_up=20 * MBIT, learner_down=100 * MBIT, server_up=20 * MBIT, server_down=100 * MBIT
)


def test_the_servers_uplink_carries_a_copy_for_each_learner_unless_a_relay_caches_it():
    assert HOME.download(20e6) == (pytest.approx(64), True)
    assert replace(HOME, has_cache=True).download(20e6) == (pytest.approx(8), True)
    assert replace(HOME, server_up=inf).download(20e6) == (pytest.approx(1.6), False)


def test_a_cache_lets_a_fleet_merge_twice_as_often():
    direct = best_schedule(JOB, HOME)
    cached = best_schedule(JOB, replace(HOME, has_cache=True))
    assert (direct.limit, direct.is_at_servers, direct.is_sparse_down) == ("downlinks", True, True)
    assert 2 * cached.interval_steps < direct.interval_steps


def test_fast_links_stay_dense():
    schedule = best_schedule(JOB, FleetLinks(learners=8))
    assert not schedule.is_sparse_up and not schedule.is_sparse_down


def test_equal_rates_are_shares_of_the_servers_link_and_unequal_ones_are_the_learners_own():
    assert FleetLinks.measured([10.0] * 4, [5.0] * 4).server_up == 20
    unequal = FleetLinks.measured([10.0] * 4, [5.0, 5.0, 50.0, 90.0])
    assert (unequal.server_up, unequal.learner_down) == (inf, 5)


def test_a_minority_of_slow_learners_does_not_decide():
    assert FleetLinks.measured([1.0, inf, inf], [1.0, inf, inf]).download(1e9).seconds == 0
