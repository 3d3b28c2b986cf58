"""Have learners measure the held-out loss, where the syncer is too slow or they have accelerators for a large model.

One request is open at a time. It goes to three learners, whose median is recorded, or to one if fewer offer. Without
any, the syncer measures as usual. The learners are drawn from those with a record (`lottery.py`). In a large fleet,
more are drawn while their answers disagree.
"""

from __future__ import annotations

import math
from statistics import median_high

from geo_diloco.manifest import EvalSpec, MonoMs, PeerId
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import Effect, HoldWeights, KeepLearnerLoss, Send
from geo_diloco.protocol.messages import (
    EVALUATORS_MAX,
    Audit,
    EvaluationReport,
    EvaluationRequest,
    LearnerLoss,
    Message,
)
from geo_diloco.protocol.rests import Rest
from geo_diloco.protocol.syncer.lottery import SMALL_FLEET, Lottery, preferred_min, suitable
from geo_diloco.protocol.syncer.membership import Member, Membership
from geo_diloco.protocol.syncer.standings import RECORD_CREDIT

REQUEST_TIMEOUT_MS = 300_000
GATHER_MS = 15_000
"""How long a new syncer waits for offers from three learners and half of the fleet, which find it one by one."""
PERIOD_FACTOR = 10
"""The next request follows no sooner than this many times the duration of the last, even if a `Rest` ends early."""
FINAL_ATTEMPTS_MAX = 2
LOSS_MAX = 1e6
AGREEMENT = 0.02
"""Answers agree if they differ by at most this fraction. Honest ones differ when a commit falls between them."""
ASKED_MAX = 9
YOUNG_COMMITS = RECORD_CREDIT
"""So early in a run, a record shows only who came first, and every learner may be drawn."""


class Delegation:
    """Requests and combines the learners' measurements in one term."""

    def __init__(self, ledger: Ledger, membership: Membership, lottery: Lottery) -> None:
        self._lottery = lottery
        self._rest = Rest()
        self._pauses_ms: list[int] = []
        self._ledger = ledger
        self._membership = membership
        self.is_wanted = False
        self.is_model_large = False
        self._accelerated: dict[PeerId, Member] = {}
        self.newest: LearnerLoss | None = None
        self.deadline: MonoMs | None = None
        self._request: EvaluationRequest | None = None
        self._is_abandoned = False
        self._asked: list[Member] = []
        self._asked_at: MonoMs | None = None
        self._first_offer_at: MonoMs | None = None
        self._took_ms = 0
        self._losses: dict[PeerId, float] = {}
        self._measured_commits = -1
        self._final_attempts = 0

    @property
    def is_open(self) -> bool:
        return self._request is not None

    @property
    def is_up_to_date(self) -> bool:
        return self._measured_commits == self._ledger.num_commits

    @property
    def uses_accelerators(self) -> bool:
        """Whether the syncer's CPU is to leave the model alone, even while those learners pause or recover."""
        if not self.is_model_large:
            return False
        needed = preferred_min(len(self._membership.live_peers()))
        return len(self._accelerated) >= needed and any(map(self._is_present, self._accelerated.values()))

    @property
    def is_fleet_large(self) -> bool:
        """Whether there are learners to spare, so that a bare majority of those who were drawn need not decide."""
        return self._membership.num_connected_learners > SMALL_FLEET

    @property
    def knows_devices(self) -> bool:
        """Whether it is known who should run a large model. A learner makes its offer before its first step."""
        return self.uses_accelerators or any(each.step and each.step_time_us for each in self._membership.connected())

    def progressed(self, member: Member) -> None:
        if member.is_accelerated and self._accelerated.get(member.peer) is not member:
            self._accelerated = {peer: each for peer, each in self._accelerated.items() if self._is_present(each)}
            self._accelerated[member.peer] = member

    def auditors(self, audit: Audit) -> list[Member]:
        """Return the learners to ask, the first choice first. One audits its own work only if too few others can."""
        able = list(filter(self._can_measure, self._accelerated.values()))
        audited = {each.peer for each in audit.inputs}
        return sorted(self._lottery.shuffled(able), key=lambda each: (each.missed_audit, each.peer in audited))

    @property
    def is_in_charge(self) -> bool:
        """Whether the syncer need not measure the current Theta itself."""
        if self.is_open or self.is_up_to_date:
            return True
        if not (self.is_wanted or self.uses_accelerators) or self._final_attempts >= FINAL_ATTEMPTS_MAX:
            return False
        return any(map(self._can_measure, self._asked)) or any(map(self._can_measure, self._membership.connected()))

    def request_of(self, peer: PeerId) -> EvaluationRequest | None:
        """Return the open request, if it went to this peer."""
        return self._request if any(each.peer == peer for each in self._asked) else None

    def candidates(self) -> list[Member]:
        """Return the learners that can measure: the most suitable first, and of those the fastest."""

        def rank(member: Member) -> tuple[object, float]:
            token_us = member.step_time_us / max(1, member.batch) or math.inf
            return _drawbacks(member), token_us

        return sorted(filter(self._can_measure, self._membership.connected()), key=rank)

    def _can_measure(self, member: Member) -> bool:
        offers = member.evaluates != "none" and member.is_active
        return offers and self._is_present(member) and (member.is_evaluating or self._is_trusted(member))

    def _is_trusted(self, member: Member) -> bool:
        standings = self._membership.standings
        is_young = self._ledger.num_commits < YOUNG_COMMITS or not standings.has_any_record
        return is_young or standings.has_record(member.peer)

    def _choose(self) -> list[Member]:
        """Return the equally suitable learners, in the order in which they are to be asked."""
        candidates = self.candidates()
        return self._lottery.shuffled(suitable(candidates, _drawbacks, self._membership.num_connected_learners))

    def _is_present(self, member: Member) -> bool:
        is_current = member.connected and self._membership.get(member.peer) is member
        return is_current and self._membership.standings.get(member.peer).state == "accepted"

    def request_if_due(self, spec: EvalSpec, now: MonoMs, *, is_final: bool) -> list[Effect]:
        """Ask learners to measure. Requires `is_in_charge`."""
        if self.is_open or self.is_up_to_date or not (is_final or self._is_due(spec, now)):
            return []
        chosen = self._choose()
        self._asked = chosen[:EVALUATORS_MAX] if len(chosen) >= EVALUATORS_MAX else chosen[:1]
        for member in self._asked:
            member.is_evaluating = True
        self._request = request = EvaluationRequest(
            seq=self._ledger.seq, commits=self._ledger.num_commits, sequences=spec.sequences, is_final=is_final
        )
        self._is_abandoned = False
        self._losses = {}
        self._pauses_ms = []
        self._asked_at = now
        self.deadline = MonoMs(now + REQUEST_TIMEOUT_MS)
        self._final_attempts = self._final_attempts + 1 if is_final else 0
        return [HoldWeights(request), *(self._send(member, request) for member in self._asked)]

    def _is_due(self, spec: EvalSpec, now: MonoMs) -> bool:
        if self._asked_at is None:
            return self._has_gathered(now)
        period_ms = max(1000 * spec.every_seconds, PERIOD_FACTOR * self._took_ms)
        has_rested = self._rest.is_over(now, self._ledger.progress)
        return spec.every_seconds > 0 and has_rested and now - self._asked_at >= period_ms

    def _has_gathered(self, now: MonoMs) -> bool:
        """Whether to stop waiting for offers. The loss before training cannot wait, since the first step changes it."""
        if self._first_offer_at is None:
            self._first_offer_at = now
        is_untrained = self._ledger.num_commits == 0
        has_waited = now - self._first_offer_at >= GATHER_MS
        num_expected = len(self._ledger.recent_contributors()) // 2
        return is_untrained or has_waited or len(self.candidates()) >= max(EVALUATORS_MAX, num_expected)

    def reported(self, member: Member, report: EvaluationReport) -> None:
        if self._request is None or report.seq != self._request.seq or not member.is_evaluating:
            return
        member.is_evaluating = member.missed_evaluation = False
        if member.is_accelerated and self._request.commits == 0:
            member.answers_after_step = member.step
        self._pauses_ms.append(report.paused_ms)
        loss = report.loss
        self._losses[member.peer] = loss if loss is not None and 0 <= loss <= LOSS_MAX else math.inf

    def abandon(self) -> None:
        """Ignore the answers to the open request, because the run is closing or was rolled back."""
        self._is_abandoned = True

    def ask_more_if_disputed(self, now: MonoMs) -> list[Effect]:
        """Once all have answered, ask further learners until those who agree are three more than the others."""
        request = self._request
        if request is None or self._is_abandoned or not self._losses or self._awaited() or not self.is_fleet_large:
            return []
        median = median_high(self._losses.values())
        num_agreeing = sum(math.isclose(each, median, rel_tol=AGREEMENT) for each in self._losses.values())
        lead = 2 * num_agreeing - len(self._losses)
        wanted = min(EVALUATORS_MAX - lead, ASKED_MAX - len(self._asked))
        if wanted <= 0:
            return []
        asked = {each.peer for each in self._asked}
        further = [each for each in self._choose() if each.peer not in asked][:wanted]
        for member in further:
            member.is_evaluating = True
        self._asked += further
        self.deadline = MonoMs(now + REQUEST_TIMEOUT_MS)
        return [self._send(member, request) for member in further]

    def _awaited(self) -> list[Member]:
        return [each for each in self._asked if each.is_evaluating and self._can_measure(each)]

    def conclude(self, now: MonoMs) -> LearnerLoss | None:
        """Close the open request once no more answers are expected, and return its result if it has one."""
        request = self._request
        if request is None or self._asked_at is None or self.deadline is None:
            return None
        awaited = self._awaited()
        if awaited and not self._is_abandoned:
            if now < self.deadline:
                return None
            for member in awaited:
                member.missed_evaluation = True
        for member in self._asked:
            member.is_evaluating = False
        self._request = self.deadline = None
        self._took_ms = now - self._asked_at
        if self._is_abandoned or not self._losses:
            has_other = any(each not in self._asked and not each.missed_evaluation for each in self.candidates())
            lacks_first_loss = self.uses_accelerators and self._ledger.num_commits == 0
            if has_other or lacks_first_loss:
                self._asked_at = None  # the next attempt need not wait
            return None
        pauses_ms = [min(each, self._took_ms) for each in self._pauses_ms]
        self._rest = Rest.after(pauses_ms, now, self._ledger.progress)
        self._measured_commits = request.commits
        loss = median_high(self._losses.values())
        peers = tuple(sorted(self._losses))
        self.newest = LearnerLoss(seq=request.seq, loss=loss if math.isfinite(loss) else None, peers=peers)
        return self.newest

    def announce(self, result: LearnerLoss) -> list[Effect]:
        sends = [send for member in self._membership.connected() for send in self.tell_newest(member)]
        return [KeepLearnerLoss(result), *sends]

    def tell_newest(self, member: Member) -> list[Effect]:
        """Name the newest loss's learners."""
        return [] if self.newest is None else [self._send(member, self.newest)]

    def _send(self, member: Member, message: Message) -> Send:
        return Send(member.peer, self._ledger.branch, self._ledger.term, message)


def _drawbacks(member: Member) -> tuple[bool, bool, bool]:
    """Return what speaks against asking this learner, the gravest first."""
    return member.missed_evaluation, not member.is_accelerated, member.evaluates != "exact"
