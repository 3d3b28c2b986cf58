"""Screen the contributions of a round that is about to close."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median_low
from typing import Protocol

from geo_diloco.manifest import FragmentId, MonoMs, PeerId
from geo_diloco.protocol.effects import Audit
from geo_diloco.protocol.events import ContributionChecked
from geo_diloco.protocol.messages import Contribution, Grade
from geo_diloco.protocol.screening.audits import Auditor
from geo_diloco.protocol.screening.conduct import CLAIM_SLACK, Conduct
from geo_diloco.protocol.screening.evidence import GROUP_MIN, DeltaEvidence, FragmentEvidence, TypicalDelta

SIGNAL_MIN = 0.15
SIGNALS_KEPT = 16
"""Directions count only while the typical cosine reaches SIGNAL_MIN in at least half of this many recent rounds."""
MINOR_RATE = 1 / 8
"""Below this share of the typical token rate, a learner's deltas are too noisy to judge and weigh very little."""


class Reputation(Protocol):
    """What screening needs to know of the learners' standings."""

    def is_suspect(self, peer: PeerId) -> bool: ...

    def has_record(self, peer: PeerId) -> bool: ...


class Screen:
    """Holds one term's evidence. Contributions that came without measurements pass unchanged."""

    def __init__(self, standings: Reputation, rate: Callable[[PeerId], int], *, interval_tokens: int) -> None:
        """`rate` returns a learner's claimed token rate, or 0 if it is not live."""
        self._standings, self._rate, self._interval_tokens = standings, rate, interval_tokens
        self.fragments: defaultdict[FragmentId, FragmentEvidence] = defaultdict(FragmentEvidence)
        self.conduct: dict[PeerId, Conduct] = {}
        self.auditor = Auditor()
        self._signals: deque[bool] = deque(maxlen=SIGNALS_KEPT)

    def observe(self, claim: Contribution, event: ContributionChecked) -> None:
        if event.cosines is not None:
            self.fragments[claim.id.fragment].add(claim, event)
            self.conduct.setdefault(claim.id.peer, Conduct())

    def forget(self, peer: PeerId) -> None:
        """Clear the findings against a pardoned learner."""
        if peer in self.conduct:
            self.conduct[peer] = Conduct()

    def grade(
        self, fragment: FragmentId, peers: Sequence[PeerId], now: MonoMs
    ) -> tuple[dict[PeerId, tuple[Grade, str]], list[Audit]]:
        """Grade the newest contributions of these learners, each only once."""
        evidence, standings = self.fragments[fragment], self._standings
        grades: dict[PeerId, tuple[Grade, str]] = {peer: ("neutral", "") for peer in peers if not evidence.get(peer)}
        deltas = [each for each in map(evidence.get, peers) if each is not None and not each.is_graded]
        if not deltas:
            return grades, []
        known = evidence.advance(lambda peer: self._rate(peer) > 0 or peer in peers)
        self.conduct = {
            peer: each for peer, each in self.conduct.items() if any(kept.get(peer) for kept in self.fragments.values())
        }
        trusted = [each for each in known if not standings.is_suspect(each.peer)] or deltas
        recent = [each for each in trusted if evidence.is_recent(each)] or trusted
        recorded = [each for each in recent if standings.has_record(each.peer)]
        group = recorded if len(recorded) >= GROUP_MIN - 1 else recent
        typical, everyone = TypicalDelta.of(group), TypicalDelta.of(trusted)
        jury = typical if len(group) >= GROUP_MIN or len(recent) > GROUP_MIN else TypicalDelta.of(recent)
        if not self._has_signal(jury, recent):
            jury, everyone = (replace(each, agreement=None, momentum_cosine=None) for each in (jury, everyone))
        minor_rate = MINOR_RATE * median_low(self._rate(each.peer) for each in group)
        evidence.typical_norm = typical.norm
        for delta in deltas:
            conduct, has_record = self.conduct[delta.peer], standings.has_record(delta.peer)
            is_exempt = 0 < self._rate(delta.peer) < minor_rate or (has_record and _is_only(delta, recorded))
            grade, reason = conduct.judge(delta, jury, has_record=has_record, is_exempt=is_exempt)
            if _is_only(delta, trusted):
                grade, reason = "good", ""
            conduct.clip(delta, jury, has_record=has_record)
            conduct.believe(delta, everyone, interval_tokens=self._interval_tokens)
            if _is_only(delta, trusted):
                conduct.allowance = float("inf")  # slower learners have not delivered anything to compare with
            if grade in ("good", "neutral"):
                delta.accepted_norm = delta.norm * delta.scale
            grades[delta.peer], delta.is_graded = (grade, reason), True
        return grades, self.auditor.request(deltas, self.conduct, now) if len(known) > 1 else []

    def _has_signal(self, typical: TypicalDelta, recent: Sequence[DeltaEvidence]) -> bool:
        """One round may agree by chance. The momentum counts half, because it contains the learners' own deltas."""
        if len(typical.peers) > 1:
            has_pairs = any(
                each.peer in typical.peers and not typical.peers.isdisjoint(each.cosines) for each in recent
            )
            cosine = (typical.agreement or 0) if has_pairs else (typical.momentum_cosine or 0) / 2
            self._signals.append(cosine >= SIGNAL_MIN)
        return 2 * sum(self._signals) >= len(self._signals)

    def credence(self, peer: PeerId, batch: float, slack: float = CLAIM_SLACK) -> float:
        """The share of a claimed batch size that is believed. Weights get slack, because early evidence is weak."""
        conduct = self.conduct.get(peer)
        if conduct is None or conduct.batch_max is None:
            return 1.0
        return min(1.0, slack * conduct.batch_max / max(1.0, batch))

    def believed(self, claim: Contribution) -> Contribution:
        """The claim with its token counts cut to what the evidence supports."""
        delta = self.fragments[claim.id.fragment].get(claim.id.peer)
        if delta is None or delta.tokens_max is None:
            return claim
        share = self.credence(delta.peer, delta.batch, slack=1.0)
        unmerged = max(1, min(delta.tokens_max, round(claim.tokens_unmerged * share)))
        fresh = max(1, min(delta.tokens_max, round(claim.tokens * self.credence(delta.peer, delta.batch))))
        return replace(claim, tokens=fresh, tokens_unmerged=unmerged)


def _is_only(delta: DeltaEvidence, group: Sequence[DeltaEvidence]) -> bool:
    return len(group) == 1 and group[0] is delta
