"""A run from scratch that 0.14.0 founded keeps its last plan."""

from dataclasses import replace

import pytest

from geo_diloco.config import manifest_from_toml
from geo_diloco.planning.rules.sharing import with_resting
from geo_diloco.protocol.plan import planned_weight_decay
from tests.support.tuned_fleet import Sites, pretraining_rules


def reopened_fleet():
    fleet = Sites([1] * 8, pretraining_rules())
    fleet.manifest_rules = replace(fleet.manifest_rules, plans_for_usual_fleet=False)
    fleet.new_term()
    return fleet


def test_the_last_plan_stays_when_the_fleet_changes_but_nobody_rests():
    fleet = reopened_fleet()
    last = fleet.plan
    fleet.plan = with_resting(last, ["1"])
    fleet.speeds = {0: 1, 1: 1}
    fleet.bytes_per_s = 30_000
    fleet.train()
    assert fleet.plan == last


def test_the_weight_decay_moves_theta_no_further_than_without_outer_momentum():
    rules = reopened_fleet().rules
    assert planned_weight_decay(rules) / (1 - rules.outer.mu) == pytest.approx(rules.inner.weight_decay)
    assert rules.outer.mu > 0


def test_a_run_without_an_adaptive_momentum_keeps_its_plan():
    text = """
    model = { pretrained = "some/model", from_scratch = true }
    inner = { optimizer = "muon" }
    sync = { num_fragments = 4, interval_steps = 96 }
    stop = { tokens = 100_000_000 }
    adaptive = { interval_steps = 96, codec_up = "int4", codec_down = "int4" }
    """
    fleet = Sites([1] * 8, manifest_from_toml(text).rules())
    assert fleet.rules == fleet.manifest_rules
    assert planned_weight_decay(fleet.rules) is None
