"""Screening when the evidence is missing or outdated: in a new term, after a rollback, and after learners have left."""

from __future__ import annotations

from dataclasses import replace

import pytest

from geo_diloco.protocol.effects import Merge
from geo_diloco.protocol.events import RollbackAsked
from geo_diloco.protocol.messages import BlobRef, Decision, Goodbye, LeaseChange, Standing
from geo_diloco.protocol.screening.conduct import PROBATION_AUDITS
from geo_diloco.protocol.screening.screen import SUSPECT_SCREENINGS
from geo_diloco.sim.protocol.disk import fake_digest
from tests.support.protocol.chains import SYNC, ChainBuilder, participant
from tests.support.protocol.screened import ODD, PEERS, Rounds, Work
from tests.support.protocol.single import Syncing, only, said

OPPOSED = Work(norm=9, signal=-0.6)
QUIET = Work(signal=0)
SUSPECT = Standing(peer=ODD, state="suspect", has_record=True, penalty=32, rejected=4, last_was_rejected=True)


def new_term(size: int, *standings: Standing) -> Rounds:
    """A restarted syncer, whose chain has merged deltas of norm 1 from four learners."""
    chain = ChainBuilder.opened()
    base = chain.ledger().heads[1].base
    chain.commit(1, *(replace(participant(peer, base, 0, 0, 1), weight=0.25) for peer in PEERS[:4]))
    chain.add(LeaseChange(header=chain.header(), leases=(), standings=standings))
    syncing = Syncing.resuming(chain, tokens_per_step=10)
    while not syncing.core.serves:
        syncing.pass_time(500)
    rounds = Rounds(size, syncing=syncing)
    rounds.step = 1
    return rounds


def rolled_back() -> Rounds:
    rounds = Rounds()
    rounds.play(Work(norm=50), Work(norm=50), times=4)
    digests = (fake_digest("first"), fake_digest("second"))
    rounds.syncing.give(RollbackAsked(7, tuple(BlobRef(each, 10) for each in digests), digests, digests))
    return rounds


@pytest.mark.parametrize("begin", [lambda: new_term(4), rolled_back, Rounds], ids=["new term", "rollback", "new run"])
def test_a_lone_first_delta_waits_for_others_and_is_rejected(begin):
    rounds = begin()
    asked = rounds.syncing.asked()
    effects = rounds.deliver(asked, {ODD: OPPOSED}) + rounds.wait(SYNC.interval_steps // 2)
    assert not only(effects, Merge)
    effects = rounds.deliver(asked, dict.fromkeys(PEERS[1:4], Work()), earlier={ODD: OPPOSED})
    (merge,) = (each for each in only(effects, Merge) if each.fragment == asked.fragment)
    assert ODD not in [each.peer for each in merge.inputs]
    assert said(effects, Decision, ODD)[-1].verdict == "rejected"


def test_the_wait_ends_after_one_interval_and_the_chain_limits_the_norm():
    rounds = new_term(4)
    effects = rounds.deliver(rounds.syncing.asked(), {ODD: OPPOSED}) + rounds.wait(SYNC.interval_steps + 1)
    (merge,) = only(effects, Merge)
    assert merge.inputs[0].scale == pytest.approx(2 / 9)


@pytest.mark.parametrize(("norm", "merged"), [(9, 2), (1.5, 1.5)])
def test_the_first_learner_to_reconnect_is_clipped_by_the_chain(norm, merged):
    assert new_term(1).play(Work(norm=norm))[ODD].norm == pytest.approx(merged)


def test_a_suspect_stays_withheld_in_a_new_term_until_an_audit_clears_it():
    rounds = new_term(3, SUSPECT)
    for _ in range(3):
        assert ODD not in rounds.play(replace(QUIET, loss=2.001), QUIET)
    rounds.play(QUIET, QUIET)
    assert ODD in rounds.play(QUIET, QUIET)


def test_a_suspect_is_not_withheld_for_ever_if_audits_measure_nothing():
    rounds = new_term(3, SUSPECT)
    rounds.can_audit = False
    assert ODD not in rounds.play(QUIET, QUIET, times=PROBATION_AUDITS)
    assert ODD in rounds.play(QUIET, QUIET)


def test_a_suspect_that_reconnects_first_is_withheld_but_not_starved():
    rounds = new_term(1, SUSPECT)
    asked = rounds.syncing.asked()
    for _ in range(SUSPECT_SCREENINGS):
        assert said(rounds.deliver(asked, {ODD: Work()}), Decision, ODD)[-1].verdict == "rejected"
        rounds.step += 1
    assert only(rounds.deliver(asked, {ODD: Work()}), Merge)


def test_learners_that_have_left_limit_the_norm_but_reject_nothing():
    rounds = Rounds()
    rounds.play(Work(), times=5)
    for peer in rounds.peers:
        rounds.syncing.hear(Goodbye(reason="the visit is over"), peer)
    rounds.peers = [visitor := PEERS[4]]
    rounds.syncing.join(visitor)
    for _ in range(3):
        assert rounds.play(Work(), Work(norm=3, signal=-0.1, loss=2.4))[visitor].norm == pytest.approx(2)


@pytest.mark.parametrize(("signal", "is_merged"), [(0, True), (-0.45, False)])
def test_under_weak_agreement_a_first_delta_is_rejected_only_if_it_is_opposed(signal, is_merged):
    assert (ODD in Rounds().play(Work(signal=signal), Work(signal=0.45))) == is_merged
