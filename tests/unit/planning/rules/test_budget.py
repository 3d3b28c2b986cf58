"""A fine-tune's plan keeps one machine's quality: by its steps, its rates, its budget, and who rests."""

from dataclasses import replace

import pytest

from geo_diloco.config import manifest_from_toml
from geo_diloco.planning.rules.fine_tunes import adapter_rate
from geo_diloco.planning.rules.quality import FACTOR_MAX
from geo_diloco.protocol.amendments import Changes, rules_after
from geo_diloco.protocol.plan import planned_batch_size
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming
from tests.support.tuned_fleet import BUDGET, RATE, TEXT, Fleet


def test_one_machine_keeps_the_manifest():
    fleet = Fleet([1])
    fleet.train()
    assert fleet.rules == fleet.manifest_rules
    assert fleet.step_of(0) == 1024


def test_more_learners_split_sequences_and_train_longer_at_a_lower_rate():
    fleets = [Fleet([1] * count) for count in (2, 4, 8)]
    budgets = [each.rules.stop.tokens for each in fleets]
    assert [each.step_of(0) for each in fleets] == [512, 256, 128]
    assert BUDGET < budgets[0] < budgets[1] < budgets[2] <= FACTOR_MAX * BUDGET
    assert [each.rules.outer.mu for each in fleets] == [0.293, 0.5, 0.646]
    for fleet, budget in zip(fleets, budgets, strict=True):
        assert fleet.rules.inner.learning_rate == pytest.approx(RATE * (BUDGET / budget) ** 0.5, rel=0.01)


def test_a_slow_learner_takes_a_smaller_step_and_a_release_reads_whole_sequences():
    fleet = Fleet([1, 1, 0.1])
    fleet.train()
    assert fleet.step_of(2) == pytest.approx(1024 / 21, abs=1)
    assert [planned_batch_size(fleet.rules, fleet.plan, peer) for peer in "012"] == [1, 1, 1]
    assert fleet.rules.outer.mu == 0.293


def test_steps_that_cannot_be_split_cost_more_tokens():
    fine = Fleet([1] * 4)
    coarse = Fleet([1] * 4, smallest_step=1024)
    for each in (fine, coarse):
        each.train()
    assert coarse.rules.stop.tokens > 1.2 * fine.rules.stop.tokens


@pytest.mark.parametrize(("late_share", "mu", "is_longer"), [(0.5, 0.5, False), (0.875, 0.125, True), (1.0, 0.0, True)])
def test_late_merges_lower_the_momentum_and_lengthen_the_budget_while_they_last(late_share, mu, is_longer):
    fleet = Fleet([1] * 4)
    fleet.train()
    calm = fleet.rules
    sweep = fleet.plan.interval_steps
    fleet.timing = MergeTiming(sweep, late_share * sweep)
    fleet.train()
    assert fleet.rules.outer.mu == mu
    assert (fleet.rules.stop.tokens > calm.stop.tokens) == is_longer
    fleet.timing = ON_TIME
    fleet.train()
    assert fleet.rules.outer == calm.outer
    assert fleet.rules.stop.tokens == pytest.approx(calm.stop.tokens, abs=1)


def test_a_delay_of_sparse_updates_is_not_counted_twice():
    fleet = Fleet([1] * 8, manifest_from_toml(f'{TEXT}codec_down = "int4"').rules())
    fleet.train()
    before = fleet.plan
    assert before.is_sparse_down
    fleet.timing = MergeTiming(16, 15)
    fleet.train()
    assert fleet.plan == before


def test_work_from_an_outage_is_trained_again_once_and_within_the_limit():
    fleet = Fleet([1] * 4)
    fleet.train()
    calm = fleet.rules
    interval = fleet.plan.interval_steps
    fleet.merge_sweep(3 * interval)
    overdue = 2 * interval * 1024 * 3 / 4
    assert fleet.rules.stop.tokens == pytest.approx(calm.stop.tokens + 2 * overdue, abs=1)
    assert fleet.rules.inner == calm.inner
    longer = fleet.rules
    fleet.merge_sweep(interval)
    assert fleet.rules == longer
    fleet.merge_sweep(100 * interval)
    assert fleet.rules.stop.tokens == FACTOR_MAX * BUDGET


@pytest.mark.parametrize(
    ("learners", "text", "sweeps", "held_back"),
    [
        pytest.param(1, TEXT, 5, 0, id="alone"),
        pytest.param(4, TEXT, 1.4, 0, id="a little late"),
        pytest.param(4, TEXT, 1, BUDGET, id="the rest of sparse deltas"),
        pytest.param(4, TEXT.replace(str(BUDGET), str(100 * BUDGET)), 5, 0, id="a long run"),
        pytest.param(4, TEXT.replace(f"\ntokens = {BUDGET}", ""), 5, 0, id="an exact budget"),
    ],
)
def test_other_long_deltas_leave_the_budget_alone(learners, text, sweeps, held_back):
    fleet = Fleet([1] * learners, manifest_from_toml(text).rules())
    fleet.train()
    before = fleet.rules.stop
    for _ in range(10):
        fleet.merge_sweep(int(sweeps * fleet.plan.interval_steps), held_back=held_back)
    assert fleet.rules.stop == before


def test_a_syncer_that_has_slept_keeps_the_plan_while_the_learners_return():
    fleet = Fleet([1] * 6)
    fleet.train()
    before = fleet.plan
    for _ in range(2):
        fleet.now += 600_000
        for count in (1, 3, 5, 6):
            fleet.speeds = dict.fromkeys(range(count), 1)
            fleet.review(9)
            assert fleet.plan == before
    fleet.speeds = {0: 1}
    fleet.train()
    assert fleet.rules.outer.mu == 0
    assert fleet.rules.stop.tokens == pytest.approx(BUDGET, abs=1)


def test_a_delay_that_varies_a_little_changes_no_plan():
    fleet = Fleet([1] * 4)
    fleet.timing = MergeTiming(16, 14)
    fleet.train()
    before = fleet.plan
    fleet.timing = MergeTiming(16, 14.8)
    fleet.train()
    assert fleet.plan == before


def test_a_new_fleet_changes_only_the_rest_of_the_budget():
    whole = Fleet([1] * 4)
    whole.train()
    late = Fleet([1])
    late.plan = replace(late.plan, interval_steps=whole.plan.interval_steps)
    late.train()
    late.merged = BUDGET // 2
    late.speeds = whole.speeds
    late.train()
    assert late.rules.stop.tokens - BUDGET == pytest.approx((whole.rules.stop.tokens - BUDGET) / 2, rel=0.01)


def test_a_new_syncer_keeps_the_budget_while_the_learners_return():
    fleet = Fleet([1] * 4)
    fleet.train()
    before = fleet.rules.stop.tokens
    fleet.speeds = {0: 1}
    fleet.new_term()
    fleet.review(20)
    assert fleet.rules.stop.tokens == before
    fleet.train()
    assert fleet.rules.stop.tokens == pytest.approx(BUDGET, abs=1)


def test_in_a_large_fleet_the_slowest_rest_and_the_first_in_line_trains_next():
    fleet = Fleet([1 + number / 300 for number in range(300)], smallest_step=512)
    fleet.train()
    line = [int(peer) for peer in fleet.plan.resting_in_order]
    assert 200 < len(line) < 300
    assert line == list(range(len(line)))[::-1]
    fleet.speeds = {number: fleet.speeds[number] for number in line}
    fleet.review(1)
    assert not fleet.plan.resting


def test_of_equal_learners_the_latest_rest_whatever_their_ids():
    fleet = Fleet([], smallest_step=512)
    fleet.speeds = dict.fromkeys(range(900, 970), 1)
    fleet.train()
    working = {str(number) for number in fleet.speeds} - fleet.plan.resting
    fleet.speeds = dict.fromkeys(range(100, 130), 1) | fleet.speeds
    fleet.train()
    assert not working & fleet.plan.resting
    assert fleet.plan.resting_in_order[-30:] == tuple(map(str, range(100, 130)))


def test_learners_that_would_cost_quality_rest_until_they_are_needed():
    fleet = Fleet([1] * 24, smallest_step=512)
    fleet.train()
    resting = fleet.plan.resting
    assert 12 <= len(resting) < 22
    assert fleet.rules.stop.tokens <= FACTOR_MAX * BUDGET
    fleet.train()
    assert fleet.plan.resting == resting
    fleet.speeds = {int(peer): 1 for peer in resting}
    fleet.review(1)
    assert not fleet.plan.resting


def test_no_site_with_its_own_data_rests():
    fleet = Fleet([1] * 24, replace(manifest_from_toml(TEXT).rules(), unlike_data=True), smallest_step=512)
    fleet.train()
    assert not fleet.plan.resting


@pytest.mark.parametrize("how", ["edited", "amended", "released"])
def test_a_budget_that_the_owner_has_set_stays_exact_and_nobody_rests(how):
    rules = {
        "edited": manifest_from_toml(TEXT.replace(f"{{ tokens = {BUDGET}", "{ tokens = 100000")).rules(),
        "amended": rules_after(manifest_from_toml(TEXT).rules(), Changes(tokens=100_000)),
        "released": manifest_from_toml(TEXT.replace(f"mu = 0.0\ntokens = {BUDGET}", "")).rules(),
    }[how]
    fleet = Fleet([1] * 24, rules, smallest_step=512)
    fleet.train()
    assert fleet.rules.stop == rules.stop
    assert not fleet.plan.resting
    assert bool(fleet.plan.step_samples) == (how != "released")


@pytest.mark.parametrize(
    ("steps", "parameters", "rate"), [(20, 2e6, 1.5e-3), (400, 1e8, 7.5e-4), (20, 1e8, 1e-3), (10**6, 8e9, 4e-4)]
)
def test_an_adapters_rate_follows_its_steps_within_safe_limits(steps, parameters, rate):
    assert adapter_rate(steps, parameters) == pytest.approx(rate)
