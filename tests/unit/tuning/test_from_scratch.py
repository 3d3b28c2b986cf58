"""A run from scratch fits its rates, its interval and its budget to its fleet and links."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from geo_diloco.config import manifest_from_toml
from geo_diloco.manifest import StopSpec
from geo_diloco.protocol.amendments import Changes, rules_after
from geo_diloco.protocol.plan import planned_weight_decay
from geo_diloco.protocol.syncer.timing import MergeTiming
from geo_diloco.runtime.wire.plan_text import plan_fields, worth_text
from geo_diloco.tuning.fitting import job_of
from geo_diloco.tuning.links import FleetLinks
from geo_diloco.tuning.schedule import best_schedule
from geo_diloco.tuning.sharing import manifest_plan
from tests.support.tuned_fleet import Fleet

RATE = 0.002
PARAMETERS = 10**7
FAST = 10**9


def rules_of(steps=10_000, optimizer="muon", *, is_exact=True):
    text = f"""
    model = {{ pretrained = "some/model", from_scratch = true }}
    data = {{ batch_size = 8, sequence_length = 128 }}
    inner = {{ optimizer = "{optimizer}", learning_rate = {RATE}, warmup_steps = 100 }}
    sync = {{ num_fragments = 4, interval_steps = 96 }}
    outer = {{ eta = 1.0, mu = 0.0 }}
    stop = {{ tokens = {1024 * steps} }}
    [adaptive]
    batch_size = 8
    learning_rate = {RATE}
    warmup_steps = 100
    interval_steps = 96
    merge = "rda"
    mu = 0.0
    codec_up = "int4"
    codec_down = "int4"
    """
    return manifest_from_toml(text if is_exact else f"{text}tokens = {1024 * steps}").rules()


class Sites(Fleet):
    """Learners with these numbers of ranks, which never split their step. Each transfers `bytes_per_s`."""

    def __init__(self, ranks, rules, *, step_s=5.0, bytes_per_s=FAST):
        self.step_s = step_s
        self.bytes_per_s = bytes_per_s
        super().__init__(ranks, rules)
        self.train()

    def view(self):
        view = replace(super().view(), num_elements=PARAMETERS)
        if not self.commits:
            return view
        rates = {"upload_bytes_per_s": self.bytes_per_s, "download_bytes_per_s": self.bytes_per_s}
        learners = [replace(each, step_tokens=1024 * self.speeds[int(each.peer)], **rates) for each in view.learners]
        return replace(view, learners=tuple(learners), pace_us=round(1e6 * self.step_s))


def test_one_machine_trains_as_the_manifest_says():
    fleet = Sites([1], rules_of())
    assert fleet.rules == fleet.manifest_rules
    assert planned_weight_decay(fleet.rules) == fleet.rules.inner.weight_decay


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


def test_neither_adamw_nor_a_rate_that_the_owner_has_set_follows_the_step():
    adamw = Sites([1] * 8, rules_of(optimizer="adamw")).rules
    assert (adamw.inner.learning_rate, adamw.outer.mu) == (RATE, 0.646)
    assert Sites([1] * 8, rules_after(rules_of(), Changes(learning_rate=0.001))).rules.inner.learning_rate == 0.001


def test_a_run_without_an_end_is_planned_for_the_usual_budget_also_in_its_cooldown():
    planned = replace(rules_of(), stop=StopSpec(tokens=20 * PARAMETERS))
    endless = replace(planned, stop=StopSpec(), is_open_ended=True)
    cooling = rules_after(endless, Changes(tokens=50_000))
    assert Sites([1] * 4, endless).plan == Sites([1] * 4, cooling).plan == Sites([1] * 4, planned).plan
    assert Sites([1] * 4, endless).plan.learning_rate > RATE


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
    job = job_of(rules, manifest_plan(rules), learners=8, num_elements=PARAMETERS, step_s=5.0, step_tokens=1024)
    for links in (FleetLinks(learners=8, learner_up=30_000), FleetLinks(learners=8, learner_down=30_000)):
        schedule = best_schedule(job, links)
        assert not schedule.is_sparse_up and not schedule.is_sparse_down


def test_the_interval_stays_long_where_more_merges_would_not_pay():
    assert Sites([1] * 2, rules_of(steps=10**8)).rules.sync.interval_steps == 96
    assert 16 < Sites([1] * 8, rules_of(), step_s=0.02).rules.sync.interval_steps <= 96


def test_late_updates_lengthen_the_interval():
    fleet = Sites([1] * 8, rules_of())
    fleet.timing = MergeTiming(4, 3.5)
    fleet.train()
    assert (fleet.plan.interval_steps, fleet.plan.interval_limit) == (7, "latency")


def test_the_weight_decay_moves_theta_no_further_than_without_outer_momentum():
    rules = Sites([1] * 8, rules_of()).rules
    assert planned_weight_decay(rules) / (1 - rules.outer.mu) == pytest.approx(rules.inner.weight_decay)
    assert rules.outer.mu > 0


def test_a_default_budget_grows_more_for_a_short_run_and_an_exact_one_stays():
    def factor(steps, **options):
        return Sites([1] * 4, rules_of(steps, **options)).rules.stop.tokens / (1024 * steps)

    assert 1 <= factor(10**6, is_exact=False) < 1.1 < 1.3 < factor(2000, is_exact=False) < 2
    assert factor(2000) == 1


def test_a_small_site_beside_large_ones_trains_and_counts_for_its_size():
    fleet = Sites([8, 4, 1], rules_of(10**5, is_exact=False))
    assert not fleet.plan.resting
    assert fleet.rules.outer.mu <= 0.293  # that of two equal learners


@pytest.mark.parametrize("is_exact", [True, False])
def test_the_status_says_what_the_fleet_is_worth(is_exact):
    fleet = Sites([1] * 8, rules_of(is_exact=is_exact))
    learner = SimpleNamespace(peer="", connected=True, step_tokens=1024, step_time_us=10**6)
    status = SimpleNamespace(plan=fleet.plan, rules=fleet.rules, learners=[learner] * 8, is_limit_at_servers=False)
    text = plan_fields(status)["text"]
    assert "The 8 learners reach a given loss about 5.5 times as soon" in text
    assert ("as one would from 69% of it" in text) == is_exact
    status.learners = [learner]
    assert worth_text(status) == ""


def test_the_worth_of_a_run_with_few_merges_is_only_a_bound():
    fleet = Sites([1] * 8, rules_of(), bytes_per_s=30_000)
    learner = SimpleNamespace(peer="", connected=True, step_tokens=1024, step_time_us=10**6)
    text = worth_text(SimpleNamespace(plan=fleet.plan, rules=fleet.rules, learners=[learner] * 8))
    assert "at most" in text
    assert text.endswith("may gain far less with under 100 merges")


def test_a_thinner_link_gives_a_longer_interval():
    thick, thin, thinner = (Sites([1] * 8, rules_of(), bytes_per_s=rate).plan for rate in (120_000, 60_000, 30_000))
    assert thick.interval_steps < thin.interval_steps < thinner.interval_steps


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
