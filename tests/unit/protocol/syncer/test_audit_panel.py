"""Learners with accelerators audit a large model for the syncer, and one of them cannot decide alone."""

from dataclasses import replace

import pytest

from geo_diloco.protocol.events import EvaluationTimed
from geo_diloco.protocol.messages import Audit, Audited, AuditReport, AuditRequest, Progress
from geo_diloco.protocol.reasons import Why
from geo_diloco.protocol.syncer.audit_panel import PATIENCE_MS_MIN
from tests.support.protocol.screened import ODD, PEERS, Rounds, Work
from tests.support.protocol.single import Syncing, only, said

QUIET = Work(signal=0)
HARMFUL = replace(QUIET, loss=2.4)


class GpuRounds(Rounds):
    """`verdict` is what the odd learner says of a delta. It may be None, for a learner that never answers."""

    def __init__(self, size, verdict=lambda peer, loss: loss, with_gpu=PEERS, paused_ms=0):
        self._paused_ms = paused_ms
        syncing = Syncing.founding(tokens_per_step=10)
        hear = syncing.hear

        def hear_offers(message, sender):
            if isinstance(message, Progress):
                message = replace(message, evaluates="exact", is_accelerated=sender in with_gpu)
            return hear(message, sender)

        syncing.hear = hear_offers
        syncing.give(EvaluationTimed(is_slow=False, is_large=True))
        super().__init__(size, syncing=syncing)
        self._verdict = verdict
        self.requests = []
        self.own_audits = []

    def deliver(self, asked, works):
        effects = super().deliver(asked, works)
        self.own_audits += only(effects, Audit)
        if self._paused_ms and said(effects, AuditRequest, ODD):
            effects += self.syncing.pass_time(self._paused_ms)
        for peer in self.peers:
            for request in said(effects, AuditRequest, peer):
                self.requests.append(request)
                if verdict := (self._verdict if peer == ODD else lambda _, loss: loss):
                    losses = 2.0, *(verdict(each.peer, works[each.peer].loss) for each in request.audit.inputs)
                    result = Audited(request.audit.fragment, losses, self._paused_ms)
                    report = AuditReport(result=result, number=request.number)
                    self.syncing.hear(report, peer)
        return effects


def blame_the_next(peer, loss):
    return None if peer == PEERS[1] else 1.9


@pytest.mark.parametrize(("size", "num_gpus"), [(2, 0), (2, 1), (2, 2), (8, 8)])
def test_harmful_work_is_withheld_and_the_syncer_audits_only_without_gpus(size, num_gpus):
    rounds = GpuRounds(size, with_gpu=PEERS[:num_gpus])
    assert set(rounds.play(HARMFUL, QUIET, times=3)) == set(PEERS[1:size])
    assert bool(rounds.own_audits) == (num_gpus == 0)


@pytest.mark.parametrize("size", [2, 3])
def test_an_auditor_cannot_blame_another_learner(size):
    assert len(GpuRounds(size, blame_the_next).play(QUIET, QUIET, times=4)) == size


def test_audits_take_half_a_percent_of_the_time_until_one_finds_harm():
    rounds = GpuRounds(3, paused_ms=100)

    def share_of_time(work):
        began = rounds.syncing.now
        rounds.requests.clear()
        while rounds.syncing.now < began + 100_000:
            merged = rounds.play(work, QUIET)
        return (len(rounds.requests) / 3 - 1) * 100 / (rounds.syncing.now - began), set(merged)

    share, merged = share_of_time(QUIET)
    assert 0.002 < share <= 0.005
    assert merged == set(PEERS[:3])
    share, merged = share_of_time(HARMFUL)
    assert 0.01 < share <= 0.1
    assert merged == set(PEERS[1:3])


def test_one_of_three_auditors_cannot_clear_itself():
    assert set(GpuRounds(3, blame_the_next).play(HARMFUL, QUIET, times=3)) == set(PEERS[1:3])


def test_a_lone_auditor_cannot_overrule_a_learner_that_agrees_with_the_others():
    assert len(GpuRounds(4, blame_the_next, with_gpu=[ODD]).play(Work(), times=8)) == 4


def test_the_deltas_are_kept_until_a_silent_auditor_is_given_up():
    rounds = GpuRounds(3, verdict=None)
    rounds.play(QUIET, QUIET)
    audit = rounds.requests[0].audit
    rounds.syncing.hear(AuditReport(result=Audited(audit.fragment, ()), number=7), ODD)
    assert rounds.syncing.core.is_audited(audit.inputs[0].blob)
    rounds.syncing.pass_time(PATIENCE_MS_MIN)
    assert not rounds.syncing.core.is_audited(audit.inputs[0].blob)


def test_a_collector_is_not_asked_to_audit_on_its_cpu():
    syncer = GpuRounds(2).syncing.core._syncer
    syncer._inbox.collector_of[0] = PEERS[7]
    assert not syncer._route([Audit(0, ())], 0)
    assert sorted(each.to for each in syncer._route([Audit(1, ())], 0)) == PEERS[:2]


def test_an_auditor_does_not_count_as_silent():
    rounds = GpuRounds(2, verdict=None)
    rounds.play(QUIET, QUIET)
    rounds.syncing.pass_time(PATIENCE_MS_MIN - 1000)
    auditor, other = rounds.syncing.core.status(rounds.syncing.now).learners
    assert (auditor.doing, other.doing) == (Why.TRAINING(), Why.SILENT())
