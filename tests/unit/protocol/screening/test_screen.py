"""Screening and weights in the real syncer core, given the measurements of each delta."""

from __future__ import annotations

from dataclasses import replace

import pytest

from geo_diloco.protocol.chain.plausibility import WEIGHT_FACTOR
from tests.support.protocol.screened import ODD, PEERS, Rounds, Work


@pytest.mark.parametrize("work", [Work(norm=80, signal=0.2), Work(signal=-0.6), Work(signal=0), Work(norm=0, signal=0)])
def test_bad_work_misses_even_the_first_merge_and_does_not_shrink_it(work: Work) -> None:
    merged = Rounds().play(work)
    assert {peer: each.weight for peer, each in merged.items()} == pytest.approx(dict.fromkeys(PEERS[1:4], 1 / 3))


def test_a_long_delta_is_clipped_and_a_short_one_loses_weight() -> None:
    assert Rounds().play(Work(norm=6))[ODD].norm == pytest.approx(2)
    assert Rounds().play(Work(norm=0.01))[ODD].weight < 0.02


def test_a_large_batch_counts_only_if_its_deltas_show_it() -> None:
    liar = Rounds().play(Work(tokens=80), times=8)[ODD]
    honest = Rounds().play(Work(tokens=80, norm=1.4, signal=0.8), times=8)[ODD]
    assert (liar.tokens_unmerged, liar.weight) == (10, pytest.approx(4 / 7))
    assert honest.tokens_unmerged == 80 and honest.weight > 0.7


@pytest.mark.parametrize(("norm", "ratio"), [(1, WEIGHT_FACTOR), (2, 4 * WEIGHT_FACTOR)])
def test_claimed_speed_counts_only_as_far_as_the_norm_shows_it(norm: float, ratio: float) -> None:
    rounds = Rounds(others_us=20_000_000)
    rounds.peers.reverse()
    merged = rounds.play(Work(norm=norm), times=6)
    assert merged[ODD].weight / merged[PEERS[1]].weight == pytest.approx(ratio)


@pytest.mark.parametrize("size", [2, 4])
def test_audits_find_harm_where_directions_say_nothing_and_clear_it_again(size: int) -> None:
    rounds, quiet = Rounds(size), Work(signal=0)
    assert ODD not in rounds.play(replace(quiet, loss=2.4), quiet, times=3)
    assert ODD in rounds.play(quiet, quiet, times=5)


@pytest.mark.parametrize(("signal", "loss", "is_merged"), [(-0.4, 2.001, False), (0, 2.001, True), (-0.4, 1.999, True)])
def test_of_two_opposed_learners_the_one_that_raises_the_loss_is_withheld(signal, loss, is_merged):
    merged = Rounds(2).play(Work(signal=signal, loss=loss), Work(loss=1.999), times=8)
    assert PEERS[1] in merged and (ODD in merged) == is_merged


@pytest.mark.parametrize("size", [1, 4])
def test_nobody_is_starved_when_all_look_bad(size: int) -> None:
    work = Work(signal=0, loss=3)
    assert len(Rounds(size).play(work, work, times=8)) == size


def test_occasional_agreement_among_the_others_does_not_lock_a_learner_out() -> None:
    rounds = Rounds()
    for signal in (0.2, 0.2, 0.2, 0.8, 0.8, 0.2):
        assert ODD in rounds.play(Work(signal=-0.05), Work(signal=signal))


def test_newcomers_share_a_third_and_cannot_vote_out_the_established_learner() -> None:
    rounds = Rounds(1)
    rounds.play(Work(), times=4)
    rounds.peers = PEERS
    for peer in PEERS[1:]:
        rounds.syncing.join(peer)
    assert rounds.play(Work(), Work(signal=-0.6))[ODD].weight == pytest.approx(2 / 3)


def test_one_clean_audit_does_not_clear_a_learner_that_opposes_the_majority() -> None:
    rounds, others = Rounds(3), Work(signal=0.25, loss=1.999)
    assert ODD not in rounds.play(Work(signal=-0.9, loss=2.001), others, times=8)
    harmless = Work(signal=-0.9, loss=1.999)
    assert ODD not in rounds.play(harmless, others, times=2)
    assert ODD in rounds.play(harmless, others)
