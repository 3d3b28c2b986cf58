"""Rates and histories stay correct and bounded over bursts, stalls, long runs and compaction."""

from types import SimpleNamespace

import pytest

from geo_diloco.node.services.activity import HISTORY_MAX, ActivityMeter
from geo_diloco.protocol.chain import ledger as ledgers
from geo_diloco.protocol.chain.base import base_of, ledger_from
from geo_diloco.protocol.chain.series import CURVE_ROWS_MAX, loss_curve
from geo_diloco.protocol.events import Totals
from tests.support.protocol.chains import ANN, ChainBuilder, participant
from tests.support.protocol.churn import churn


def metered(times, backlog=0, shortage_at=None):
    """Commit 100 tokens to two fragments in turn."""
    chain, meter = ChainBuilder.opened(), ActivityMeter(0.0)
    ledger = chain.ledger()
    meter.backlog_seq = ledger.seq + backlog
    for n, at in enumerate(times):
        if shortage_at and shortage_at < at:
            meter.observe_shortage(shortage_at)
        event = chain.commit(n % 2, participant(ANN, chain.bases[n % 2], n // 2, n, n + 1))
        ledger.apply(event.entry, event.digest)
        meter.observe(ledger, at)
    return meter


def test_catching_up_is_not_throughput():
    meter = metered([0] * 20 + [10, 20, 30], backlog=20)
    assert meter.activity(31).tokens_per_s == 5
    assert list(meter.commit_ages(31).values()) == [21, 11, 1]


def test_a_stall_has_no_rate_and_does_not_lower_the_next():
    assert metered([10, 20, 30]).throughput(500) == [(470, 5), (0, 0)]
    assert metered([10, 20, 30, 9000, 9010, 9020]).activity(9020).tokens_per_s == 5


def test_the_work_of_an_outage_is_not_taken_for_speed():
    assert metered([10, 20, 30, 40, 140, 141, 142, 143]).activity(143).tokens_per_s == 5


def test_a_past_stall_stays_in_the_history():
    assert metered([10, 20, 30, 40, 120, 130]).throughput(130) == [(90, 5.83), (20, 0), (0, 5)]  # before each was timed


def test_a_pause_shorter_than_a_round_is_a_stall():
    meter = metered([100, 200, 300, 470, 570], shortage_at=370)
    assert meter.throughput(570) == [(270, 0.5), (200, 0), (0, 0.5)]
    meter.observe_shortage(575)
    assert meter.throughput(576)[-1] == (0, 0) and meter.activity(576).shortage_age_s == 1


def test_rates_are_steady_with_unequal_fragments_that_commit_in_bursts_and_out_of_order():
    sizes, tokens, timeline, meter = [6_400_000] * 2 + [65_000] * 22, [0] * 24, [], ActivityMeter(0.0)
    meter.backlog_seq, rates = 0, []
    for cycle in range(12):
        order = [0, 2, 3, 4, 1, *range(5, 24)] if cycle % 2 else range(24)
        for place, fragment in enumerate(order):
            now = 50.0 * cycle + place / 2
            tokens[fragment] = int(200 * now)
            timeline.append(SimpleNamespace(seq=len(timeline) + 1, fragment=fragment))
            total = sum(size * count for size, count in zip(sizes, tokens, strict=True)) // sum(sizes)
            facts = {"num_commits": len(timeline), "timeline": timeline[-64:], "heads": sizes, "num_elements": sizes}
            meter.observe(SimpleNamespace(tokens_total=lambda total=total: total, **facts), now)
            rates.append(meter.activity(now))
    assert [each.tokens_per_s for each in rates[24:]] == pytest.approx([200] * 264, rel=0.01)
    assert [each.commits_per_s for each in rates[24:]] == pytest.approx([24 / 50] * 264, rel=0.01)
    assert [rate for _, rate in meter.throughput(now)][1:] == pytest.approx([200] * 10, rel=0.01)


def test_the_time_without_a_syncer_does_not_include_the_idle_time_before_it():
    meter = metered([10, 20, 30])
    for has_syncer, now in ((False, 40), (True, 45), (False, 200), (False, 205)):
        meter.observe_syncer(has_syncer, now)
    assert (meter.activity(207).idle_s, meter.activity(207).no_syncer_s) == (177, 7)


def test_history_spans_a_long_run():
    rows = metered(range(0, 600_000, 200)).throughput(600_000)
    assert len(rows) <= HISTORY_MAX and rows[0][0] > 590_000 and rows[-1][0] < 10_000
    assert {rate for _, rate in rows} == {0.25}


def test_the_curve_interpolates_thinned_totals():
    totals = [Totals(n + 2, n, 10 * n, 0.0) for n in range(1, 100_002, 100)]
    curve = loss_curve([(seq, 1.0) for seq in range(2, 100_003, 50)], totals)
    assert (len(curve), curve[0][1], curve[-1][1]) == (CURVE_ROWS_MAX, 0, 100_000)
    assert all(tokens == 10 * commits == 10 * (seq - 2) for seq, commits, tokens, _ in curve)


def test_contributions_are_bounded_and_survive_compaction(monkeypatch):
    monkeypatch.setattr(ledgers, "CONTRIBUTORS_MAX", 8)
    rows = ledger_from(base_of(churn(40).ledger(), staleness_max=2), gain_max=0, only=None).contributors
    assert len(rows) == 8 and rows[ANN].rounds == 40 and rows[ANN].tokens == pytest.approx(2000, abs=40)
