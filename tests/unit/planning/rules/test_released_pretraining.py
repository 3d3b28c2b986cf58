"""A run from scratch that 0.14.0 founded keeps its plan."""

from dataclasses import replace

import pytest

from geo_diloco.config import manifest_from_toml
from geo_diloco.manifest import USUAL_FLEET_ASSET, AdaptiveSpec, Asset, RunManifest
from geo_diloco.planning.rules.kinds import kind_of
from geo_diloco.planning.rules.links import FleetLinks
from geo_diloco.planning.rules.pretraining import Pretraining
from geo_diloco.planning.rules.released import ReleasedPretraining
from geo_diloco.planning.rules.schedule import best_schedule
from geo_diloco.planning.rules.sharing import manifest_plan
from geo_diloco.protocol.plan import planned_weight_decay
from tests.support.tuned_fleet import PARAMETERS, Sites, pretraining_rules
from tests.support.tuned_fleet import PRETRAINING_RATE as RATE


def rules_of(*arguments, **options):
    return replace(pretraining_rules(*arguments, **options), plans_for_usual_fleet=False)


def test_only_the_mark_of_a_newer_founder_selects_the_newer_rules():
    unfounded = RunManifest(adaptive=AdaptiveSpec(mu=0.0))
    founded = replace(unfounded, founder="ab" * 32)
    marked = replace(founded, assets=(Asset(name=USUAL_FLEET_ASSET, digest="", size=0),))
    kinds = [type(kind_of(each.rules())) for each in (unfounded, founded, marked)]
    assert kinds == [Pretraining, ReleasedPretraining, Pretraining]


@pytest.mark.parametrize(
    ("ranks", "factor"), [([1] * 2, 1.41), ([1] * 4, 2), ([4], 2), ([1] * 8, 2.83), ([8] * 3, 2.83)]
)
def test_muon_takes_the_rate_of_data_parallel_training_up_to_a_limit(ranks, factor):
    inner = Sites(ranks, rules_of()).rules.inner
    assert inner.learning_rate == pytest.approx(factor * RATE, rel=0.01)
    assert (inner.betas, inner.warmup_steps) == ((0.9, 0.95), 100)


@pytest.mark.parametrize(("ranks", "factor"), [([1] * 8, 1), ([4] * 8, 2)])
def test_on_slow_links_the_rate_suits_a_learners_own_step(ranks, factor):
    rules = Sites(ranks, rules_of(), bytes_per_s=30_000).rules
    assert rules.inner.learning_rate == pytest.approx(factor * RATE, rel=0.01)


def test_the_rate_falls_again_when_learners_leave():
    fleet = Sites([1] * 8, rules_of())
    fleet.speeds = {0: 1, 1: 1}
    fleet.train()
    assert fleet.rules.inner.learning_rate == pytest.approx(1.41 * RATE, rel=0.01)


def test_the_interval_follows_fast_links_down_and_the_momentum_follows_it():
    fast = Sites([1] * 8, rules_of()).rules
    slow = Sites([1] * 8, rules_of(), bytes_per_s=30_000).rules
    assert (fast.sync.interval_steps, fast.sync.merge, fast.outer.mu) == (4, "mean", 0.369)
    assert slow.outer.mu == pytest.approx(0.6, abs=0.03)
    busy_s = PARAMETERS * 3.7 / 8 / 30_000
    assert busy_s / (5.0 * slow.sync.interval_steps) == pytest.approx(0.7, abs=0.02)
    assert (slow.codec_up.name, slow.codec_down.name) == ("int4", "int4")


def test_one_slow_direction_stays_dense_too():
    rules = rules_of()
    job = kind_of(rules).job(manifest_plan(rules), learners=8, num_elements=PARAMETERS, step_s=5.0, step_tokens=1024)
    for links in (FleetLinks(learners=8, learner_up=30_000), FleetLinks(learners=8, learner_down=30_000)):
        schedule = best_schedule(job, links)
        assert not schedule.is_sparse_up and not schedule.is_sparse_down


def test_the_weight_decay_moves_theta_no_further_than_without_outer_momentum():
    rules = Sites([1] * 8, rules_of()).rules
    assert planned_weight_decay(rules) / (1 - rules.outer.mu) == pytest.approx(rules.inner.weight_decay)
    assert rules.outer.mu > 0


def test_a_default_budget_grows_more_for_a_short_run_and_an_exact_one_stays():
    def factor(steps, **options):
        return Sites([1] * 4, rules_of(steps, **options)).rules.stop.tokens / (1024 * steps)

    assert 1 <= factor(10**6, is_exact=False) < 1.1 < 1.3 < factor(2000, is_exact=False) < 2
    assert factor(2000) == 1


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
