"""A run from scratch fits its rates, its schedule and its budget to its usual fleet and its links."""

from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import pytest

from geo_diloco.manifest import Cooldown, StopSpec
from geo_diloco.monitoring.outlook import share_done
from geo_diloco.protocol.amendments import Changes, rules_after
from geo_diloco.protocol.plan import planned_weight_decay
from geo_diloco.protocol.syncer.timing import MergeTiming
from geo_diloco.runtime.wire.plan_text import plan_fields, worth_text
from geo_diloco.runtime.wire.status import schedule_info
from tests.support.tuned_fleet import PARAMETERS, Fleet, Sites
from tests.support.tuned_fleet import PRETRAINING_RATE as RATE
from tests.support.tuned_fleet import pretraining_rules as rules_of

HOME = {"bytes_per_s": 37_000, "down_factor": 5}
"""The proportions of a 135M model with steps of a second, on links of 20 Mbit/s up and 100 down."""
BUDGET = 1024 * 10_000


def settled(ranks, rules=None, **links):
    fleet = Sites(ranks, rules or rules_of(), **links)
    fleet.work(BUDGET // 5, sweeps=20)
    return fleet


def learner_status(step_s=1, is_volunteer=False):
    step = {"step_tokens": 1024, "step_time_us": step_s * 10**6}
    return SimpleNamespace(peer="", connected=True, is_volunteer=is_volunteer, **step)


def status_of(fleet, num_elements=10**6):
    learners = [learner_status()] * len(fleet.speeds)
    return SimpleNamespace(
        plan=fleet.plan, rules=fleet.rules, learners=learners, is_limit_at_servers=False, num_elements=num_elements
    )


def test_one_machine_trains_as_the_manifest_says():
    fleet = settled([1])
    assert fleet.rules == fleet.manifest_rules
    assert planned_weight_decay(fleet.rules) is None


@pytest.mark.parametrize(("ranks", "factor"), [([1] * 2, 1.41), ([1] * 4, 2), ([4], 2), ([1] * 8, 2.5)])
def test_on_fast_links_muon_takes_the_rate_of_data_parallel_training(ranks, factor):
    rules = settled(ranks).rules
    assert rules.inner.learning_rate == pytest.approx(factor * RATE, rel=0.1)
    assert (rules.inner.betas, rules.inner.warmup_steps) == ((0.9, 0.95), 100)
    assert (rules.codec_up.name, rules.codec_down.name) == ("int4", "int4")


def test_home_links_get_sparse_contributions_a_short_interval_and_a_rate_to_suit_it():
    rules = settled([1] * 8, **HOME).rules
    assert (rules.codec_up.name, rules.codec_down.name, rules.sync.interval_steps) == ("sparse", "int4", 9)
    assert RATE <= rules.inner.learning_rate < 1.5 * RATE
    assert rules.outer.mu == pytest.approx(0.5, abs=0.08)


@pytest.mark.parametrize(("ranks", "factor"), [([1] * 8, 1), ([4] * 8, 2)])
def test_over_a_long_interval_the_rate_suits_a_learners_own_step(ranks, factor):
    rules = settled(ranks, bytes_per_s=10_000, down_factor=5).rules
    assert rules.inner.learning_rate == pytest.approx(factor * RATE, rel=0.1)


def test_a_slow_link_at_the_syncer_makes_the_updates_sparse_too():
    assert settled([1] * 8, bytes_per_s=37_000).rules.codec_down.name == "sparse"


def test_the_momentum_follows_more_than_eight_learners():
    assert settled([1] * 32, **HOME).rules.outer.mu > settled([1] * 8, **HOME).rules.outer.mu + 0.08


def test_a_fleet_that_gathers_in_the_first_sweeps_gets_its_momentum_at_once():
    fleet = Fleet([1], rules_of())
    fleet.commits = 1
    fleet.speeds = {0: 1, 1: 1}
    for _ in range(20):
        fleet.review(1)
        assert fleet.plan.mu > 0.1
    assert fleet.plan.merge == "mean"


def test_neither_adamw_nor_a_rate_that_the_owner_has_set_follows_the_step():
    adamw = settled([1] * 8, rules_of(optimizer="adamw")).rules
    assert adamw.inner.learning_rate == RATE
    assert adamw.outer.mu == pytest.approx(0.646, abs=0.08)
    held = settled([1] * 8, rules_after(rules_of(), Changes(learning_rate=0.001)))
    held.speeds = {0: 1}
    assert {each.inner.learning_rate for each in held.work(BUDGET // 2)} == {0.001}


def test_a_run_without_an_end_is_planned_for_the_usual_budget_also_in_its_cooldown():
    planned = replace(rules_of(), stop=StopSpec(tokens=20 * PARAMETERS))
    endless = replace(planned, stop=StopSpec(), is_open_ended=True)
    cooling = rules_after(endless, Changes(tokens=50_000))
    timed = replace(planned, stop=StopSpec(minutes=60))
    (plan,) = {Sites([1] * 4, each).plan for each in (planned, endless, cooling, timed)}
    assert plan.interval_steps < planned.sync.interval_steps
    assert plan.mu > 0


def test_a_quiet_spell_shortens_the_outer_step_and_changes_nothing_else():
    fleet = settled([1] * 6, rules_of(is_exact=False), **HOME)
    usual = fleet.rules
    fleet.speeds = {0: 1}
    quiet = fleet.work(BUDGET // 200)[-1]
    assert quiet.outer.eta == pytest.approx(1 / 6, rel=0.1)
    assert replace(quiet, outer=replace(quiet.outer, eta=1.0)) == usual
    fleet.speeds = dict.fromkeys(range(6), 1)
    assert fleet.work(BUDGET // 200)[-1] == usual


def test_an_interval_that_follows_the_volunteers_pace_moves_neither_the_rate_nor_the_budget():
    fleet = settled([1] * 6, rules_of(is_exact=False), **HOME)
    usual = fleet.rules
    fleet.step_s *= 1.6
    brief = fleet.work(BUDGET // 200)[-1]
    assert brief.sync.interval_steps < 0.7 * usual.sync.interval_steps
    assert (brief.inner, brief.stop) == (usual.inner, usual.stop)


def test_the_rate_falls_soon_if_the_links_become_much_slower():
    fleet = settled([1] * 8)
    fleet.bytes_per_s = 10_000
    assert fleet.work(BUDGET // 200, sweeps=25)[-1].inner.learning_rate == pytest.approx(RATE, rel=0.1)


def test_a_new_syncer_keeps_the_plan_of_a_quiet_spell():
    fleet = settled([1] * 6, **HOME)
    fleet.speeds = {0: 1}
    quiet = fleet.work(BUDGET // 200)[-1]
    fleet.new_term()
    assert fleet.work(BUDGET // 200)[-1] == quiet


def test_newcomers_count_only_once_they_train():
    fleet = settled([1] * 6, **HOME)
    fleet.speeds = {0: 1}
    eta = fleet.work(BUDGET // 200)[-1].outer.eta
    fleet.speeds = dict.fromkeys(range(7), 1)
    view = fleet.view()
    loading = [replace(each, step_tokens=0, proven_rate=0) for each in view.learners[1:]]
    assert fleet.tuner.plan(replace(view, learners=(view.learners[0], *loading)), fleet.now).eta == eta


@pytest.mark.parametrize(("before", "after"), [(8, 2), (1, 8)])
def test_the_rate_moves_gradually_to_a_fleet_that_stays_and_says_why(before, after):
    fleet = settled([1] * before)
    fleet.speeds = dict.fromkeys(range(after), 1)
    history = [fleet.rules, *fleet.work(2 * BUDGET, sweeps=80)]
    rates = [each.inner.learning_rate for each in history]
    assert max(max(pair) / min(pair) for pair in pairwise(rates)) < 1.11
    assert rates[-1] == pytest.approx(min(2.5, after**0.5) * RATE, rel=0.1)
    assert history[-1].outer.eta == 1
    assert ("rises" if after > before else "falls") in fleet.tuner.keeper.rate_note
    assert f"to {rates[-1]:g}, to suit the recent average of" in fleet.tuner.keeper.rate_note


def test_a_run_without_an_end_follows_its_fleet_beyond_the_usual_budget():
    fleet = Sites([1], replace(rules_of(), stop=StopSpec(), is_open_ended=True))
    fleet.work(40 * PARAMETERS)
    fleet.speeds = dict.fromkeys(range(4), 1)
    assert fleet.work(10 * PARAMETERS)[-1].outer.mu > 0.3


def test_a_cooldown_keeps_its_peak_rate():
    fleet = settled([1] * 8)
    fleet.manifest_rules = replace(fleet.manifest_rules, cooldown=Cooldown(cooldown_from=5))
    fleet.speeds = {0: 1}
    assert len({each.inner.learning_rate for each in fleet.work(BUDGET // 2)}) == 1


def test_progress_does_not_fall_when_the_plan_lengthens_the_budget():
    rules = rules_of(is_exact=False)
    longer = replace(rules, stop=StopSpec(tokens=2 * BUDGET))
    assert share_done(schedule_info(longer), BUDGET // 4, progress=0.25) == 0.25
    amended = rules_after(rules, Changes(tokens=2 * BUDGET))
    assert share_done(schedule_info(amended), BUDGET // 4, progress=0.25) == 0.125


def test_the_interval_stays_long_where_more_merges_would_not_pay():
    assert Sites([1] * 2, rules_of(steps=10**8)).rules.sync.interval_steps == 96
    assert 16 < Sites([1] * 8, rules_of(), step_s=0.02).rules.sync.interval_steps <= 96


def test_late_updates_lengthen_the_interval():
    fleet = Sites([1] * 8, rules_of())
    fleet.timing = MergeTiming(4, 3.5)
    fleet.train()
    assert (fleet.plan.interval_steps, fleet.plan.interval_limit) == (7, "latency")


def test_a_small_site_beside_large_ones_trains_and_counts_for_its_size():
    fleet = Sites([8, 4, 1], rules_of(10**5, is_exact=False))
    assert not fleet.plan.resting
    assert fleet.rules.outer.mu <= 0.293  # that of two equal learners


def test_a_thinner_link_gives_a_longer_interval():
    thick, thin, thinner = (Sites([1] * 8, rules_of(), bytes_per_s=rate).plan for rate in (120_000, 60_000, 30_000))
    assert thick.interval_steps < thin.interval_steps < thinner.interval_steps


def test_a_default_budget_grows_more_for_a_short_run_and_an_exact_one_stays():
    def factor(steps, **options):
        fleet = Sites([1] * 4, rules_of(steps, **options))
        fleet.work(1024 * 20, sweeps=5)
        return fleet.rules.stop.tokens / (1024 * steps)

    assert 1 <= factor(10**6, is_exact=False) < 1.1 < 1.3 < factor(2000, is_exact=False) < 2
    assert factor(2000) == 1


def test_the_status_says_what_the_fleet_is_worth():
    status = status_of(settled([1] * 8, rules_of(8000), **HOME))
    fields = plan_fields(status)
    assert f"The 8 learners train the model about {fields['worth']} times as fast as an average one" in fields["text"]
    assert "extrapolation" not in fields["text"]
    status.learners[4:] = [learner_status(step_s=3)] * 4
    assert plan_fields(status)["worth"] < 0.9 * 8 / plan_fields(status)["token_factor"]
    status.learners = status.learners[:1]
    assert (worth_text(status), plan_fields(status)["worth"]) == ("", None)


def test_the_worth_of_volunteers_is_within_a_quarter_whether_they_stay_or_not():
    """In benchmarks/volunteers, short visits were worth 0.73 to 0.76 of the estimate for learners that stay."""
    status = status_of(settled([1] * 8, rules_of(8000), **HOME))
    staying = plan_fields(status)["worth"]
    status.learners = [learner_status(is_volunteer=True)] * 8
    assert 0.75 * staying < plan_fields(status)["worth"] < 1.25 * 0.73 * staying


def test_a_run_without_an_end_has_the_worth_of_one_with_the_usual_budget():
    planned = replace(rules_of(), stop=StopSpec(tokens=20 * PARAMETERS))
    endless = replace(planned, stop=StopSpec(), is_open_ended=True)
    worths = [plan_fields(status_of(Sites([1] * 4, each, **HOME), PARAMETERS))["worth"] for each in (planned, endless)]
    assert 1 < worths[0] == worths[1] < 4


@pytest.mark.parametrize(
    ("learners", "rules", "size", "reason"),
    [
        (8, rules_of(), 10**8, "so large a model"),
        (40, rules_of(10**6), 10**6, "so many learners"),
        (8, rules_of(1000), 10**6, "so short a run"),
        (8, rules_of(optimizer="adamw"), 10**6, "this optimizer"),
    ],
)
def test_a_worth_beyond_the_measured_runs_is_called_an_extrapolation(learners, rules, size, reason):
    text = worth_text(status_of(Sites([1] * learners, rules, **HOME), size))
    assert text.endswith(f"(an extrapolation: we have not measured {reason})")
