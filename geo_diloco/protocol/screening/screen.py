"""Screen the contributions of a round that is about to close."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median_high, median_low
from typing import Protocol

from geo_diloco.manifest import FragmentId, MonoMs, PeerId, RunRules
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.plausibility import LENGTH_FACTOR, LENGTHS_MIN
from geo_diloco.protocol.effects import Audit
from geo_diloco.protocol.events import ContributionChecked
from geo_diloco.protocol.messages import Contribution, Grade
from geo_diloco.protocol.reasons import Text
from geo_diloco.protocol.screening.audits import Auditor
from geo_diloco.protocol.screening.conduct import (
    CLAIM_SLACK,
    CLIP_FACTOR,
    NORM_GROWTH,
    PROBATION_AUDITS,
    UNCHECKED,
    Conduct,
)
from geo_diloco.protocol.screening.evidence import GROUP_MIN, DeltaEvidence, FragmentEvidence, TypicalDelta

SIGNAL_MIN = 0.15
SIGNALS_KEPT = 16
"""The number of recent rounds that decide whether deltas are judged by direction.

They are if the typical cosine reached `SIGNAL_MIN` in at least half of those rounds.
"""
MINOR_RATE = 1 / 8
"""Below this share of the typical token rate, a learner's deltas are too noisy to judge and weigh very little."""
SUSPECT_SCREENINGS = 2
"""For how many screenings of each fragment a new syncer withholds the work of a suspect that it cannot compare.

This gives the other learners time to reconnect.
"""


class StandingsView(Protocol):
    """What screening needs to know of the learners' standings."""

    def is_suspect(self, peer: PeerId) -> bool: ...

    def has_record(self, peer: PeerId) -> bool: ...


@dataclass(frozen=True, slots=True)
class ComparisonGroup:
    """The deltas that others are compared with."""

    recent: list[DeltaEvidence]
    recorded: list[DeltaEvidence]
    """The recent deltas of learners with a record."""
    typical: TypicalDelta
    """The medians of `recorded` if it has at least two deltas, else of `recent`."""
    majority: TypicalDelta
    """Like `typical`, but a single newcomer is included if that makes a majority possible."""


class Screen:
    """Holds one term's evidence. Contributions that came without measurements pass unchanged."""

    def __init__(
        self, rules: RunRules, ledger: Ledger, standings: StandingsView, rate: Callable[[PeerId], int]
    ) -> None:
        """`rate` returns a learner's claimed token rate, or 0 if it is not live."""
        self._ledger, self._standings, self._rate = ledger, standings, rate
        self._has_unlike_data = rules.unlike_data
        self._is_script_run = rules.script is not None
        self.set_interval(rules)
        self.fragments: defaultdict[FragmentId, FragmentEvidence] = defaultdict(FragmentEvidence)
        self.conduct: dict[PeerId, Conduct] = {}
        self.auditor = Auditor(lambda peer: rate(peer) > 0, lambda: self._ledger.progress)
        self._signals: deque[bool] = deque(maxlen=SIGNALS_KEPT)

    def set_interval(self, rules: RunRules) -> None:
        self._interval_steps = rules.sync.interval_steps
        self._interval_tokens = rules.sync.interval_steps * rules.tokens_per_step

    def observe(self, claim: Contribution, event: ContributionChecked) -> None:
        if event.cosines is None:
            return
        fragment, peer = claim.id.fragment, claim.id.peer
        rollback = self._ledger.heads[fragment].rollback
        if self.fragments[fragment].rollback != rollback:
            self.fragments[fragment] = FragmentEvidence(rollback, self._ledger.lengths.get(fragment, ()))
        self.fragments[fragment].add(claim, event)
        is_suspect = self._standings.is_suspect(peer)
        self.conduct.setdefault(peer, Conduct(probation=PROBATION_AUDITS if is_suspect else 0))

    def lacks_comparison(self, fragment: FragmentId) -> bool:
        """Whether a round should wait for more deltas, because nothing is known of the fragment yet."""
        return self.fragments[fragment].lacks_comparison

    def forget(self, peer: PeerId) -> None:
        """Clear the findings against a pardoned learner."""
        if peer in self.conduct:
            self.conduct[peer] = Conduct()

    def grade(
        self, fragment: FragmentId, peers: Sequence[PeerId], now: MonoMs
    ) -> tuple[dict[PeerId, tuple[Grade, Text]], list[Audit]]:
        """Grade the newest contributions of these learners, each only once."""
        evidence, standings = self.fragments[fragment], self._standings
        grades: dict[PeerId, tuple[Grade, Text]] = {peer: ("neutral", "") for peer in peers if not evidence.get(peer)}
        deltas = [each for each in map(evidence.get, peers) if each is not None and not each.is_graded]
        if not deltas:
            return grades, []
        known = self._advance(evidence, peers)
        reliable = [each for each in known if not standings.is_suspect(each.peer)]
        if self._is_script_run:
            self._clip_to_peaks(evidence, deltas, reliable)
            grades.update((delta.peer, ("good", "")) for delta in deltas)
            return grades, []
        trusted = reliable or deltas
        # Learners that have left still bound the norm, but reject nothing.
        history = self._comparison_group(evidence, trusted)
        present = [each for each in trusted if not each.has_left]
        current = history if len(present) == len(trusted) else self._comparison_group(evidence, present or deltas)
        majority, everyone = current.majority, TypicalDelta.of(trusted)
        if self._has_unlike_data or not self._has_signal(majority, current.recent):
            majority, everyone = (replace(each, agreement=None, momentum_cosine=None) for each in (majority, everyone))
        minor_rate = MINOR_RATE * median_low(map(self._rate, current.typical.peers))
        evidence.typical_norm = history.typical.norm
        for delta in deltas:
            conduct, has_record = self.conduct[delta.peer], standings.has_record(delta.peer)
            rate = self._rate(delta.peer)
            is_exempt = 0 < rate < minor_rate or (has_record and _is_only(delta, current.recorded))
            is_first_or_last = delta.is_first or rate == 0
            grade, reason = conduct.judge(
                delta, majority, has_record=has_record, is_exempt=is_exempt, is_first_or_last=is_first_or_last
            )
            if _is_only(delta, trusted):
                is_unchecked = conduct.probation and evidence.earlier_norms(SUSPECT_SCREENINGS)
                grade, reason = UNCHECKED if is_unchecked else ("good", "")
            reference = history.majority
            if (not reliable or _is_only(delta, reliable)) and len(norms := evidence.earlier_norms()) >= LENGTHS_MIN:
                reference = replace(reference, norm=_typical_norm(norms), steps=self._interval_steps)
                evidence.typical_norm = min(evidence.typical_norm, reference.norm)
            conduct.clip(delta, reference, has_record=has_record)
            conduct.limit_claims(delta, everyone, interval_tokens=self._interval_tokens)
            if _is_only(delta, trusted):
                conduct.allowance = float("inf")  # slower learners have not delivered anything to compare with
            if grade in ("good", "neutral"):
                delta.accepted_norm = delta.norm * delta.scale
            grades[delta.peer], delta.is_graded = (grade, reason), True
        can_audit = len(known) > 1 and not self._has_unlike_data
        return grades, self.auditor.request(deltas, self.conduct, now) if can_audit else []

    def _clip_to_peaks(
        self, evidence: FragmentEvidence, deltas: Sequence[DeltaEvidence], reliable: Sequence[DeltaEvidence]
    ) -> None:
        """Scale down the deltas of a script run that dwarf the largest recent ones of the other learners.

        Nothing else tells bad work from honest reinforcement learning, whose deltas are nearly orthogonal, and zero
        while all rewards are equal.
        """
        ranked = sorted((each for each in reliable if each.peak_norm > 0), key=lambda each: each.peak_norm)
        earlier = max(evidence.earlier_norms(), default=0.0)
        evidence.typical_norm = median_low([each.peak_norm for each in ranked] or [earlier])
        for delta in deltas:
            others = [each.peak_norm for each in ranked if each is not delta]
            limit = LENGTH_FACTOR * max(earlier, median_high(others or [0.0]))
            delta.scale = limit / delta.norm if 0 < limit < delta.norm else 1.0
            delta.is_graded = True
            self.conduct[delta.peer].allowance = float("inf")

    def _advance(self, evidence: FragmentEvidence, peers: Sequence[PeerId]) -> list[DeltaEvidence]:
        """Record which learners have left, drop the evidence of those that left long ago, and return the rest."""
        in_round = frozenset(peers)
        known = evidence.advance(lambda peer: self._rate(peer) > 0 or peer in in_round)
        for each in known:
            each.has_left |= self._rate(each.peer) == 0 and each.peer not in in_round
        self.conduct = {
            peer: each
            for peer, each in self.conduct.items()
            if any(kept.get(peer) for kept in self.fragments.values()) or self._rate(peer)
        }
        return known

    def _comparison_group(self, evidence: FragmentEvidence, deltas: list[DeltaEvidence]) -> ComparisonGroup:
        recent = [each for each in deltas if evidence.is_recent(each)] or deltas
        recorded = [each for each in recent if self._standings.has_record(each.peer)]
        group = recorded if len(recorded) >= GROUP_MIN - 1 else recent
        typical = TypicalDelta.of(group)
        majority = typical if len(group) >= GROUP_MIN or len(recent) > GROUP_MIN else TypicalDelta.of(recent)
        return ComparisonGroup(recent, recorded, typical, majority)

    def _has_signal(self, typical: TypicalDelta, recent: Sequence[DeltaEvidence]) -> bool:
        """Return whether directions have agreed in enough recent rounds to judge by. One round may agree by chance.

        A cosine with the momentum counts half, because the momentum contains the learners' own deltas.
        """
        if len(typical.peers) > 1:
            has_pairs = any(
                each.peer in typical.peers and not typical.peers.isdisjoint(each.cosines) for each in recent
            )
            cosine = (typical.agreement or 0) if has_pairs else (typical.momentum_cosine or 0) / 2
            self._signals.append(cosine >= SIGNAL_MIN)
        return 2 * sum(self._signals) >= len(self._signals)

    def believed_fraction(self, peer: PeerId, batch: float, slack: float = CLAIM_SLACK) -> float:
        """Return the fraction of the learner's claimed batch size that its deltas support, at most 1.

        `slack` multiplies the supported size. The default is lenient, for merge weights, because early evidence is
        weak.
        """
        conduct = self.conduct.get(peer)
        if conduct is None or conduct.batch_max is None:
            return 1.0
        return min(1.0, slack * conduct.batch_max / max(1.0, batch))

    def limited_claim(self, claim: Contribution) -> Contribution:
        """Return the contribution with its token counts cut to what the evidence supports."""
        delta = self.fragments[claim.id.fragment].get(claim.id.peer)
        if delta is None or delta.tokens_max is None:
            return claim
        share = self.believed_fraction(delta.peer, delta.batch, slack=1.0)
        unmerged = max(1, min(delta.tokens_max, round(claim.tokens_unmerged * share)))
        fresh = max(1, min(delta.tokens_max, round(claim.tokens * self.believed_fraction(delta.peer, delta.batch))))
        return replace(claim, tokens=fresh, tokens_unmerged=unmerged)


def _typical_norm(norms: Sequence[float]) -> float:
    """Return the median norm, raised if necessary so that the largest one can grow by `NORM_GROWTH` unclipped."""
    return max(median_high(norms), max(norms) * NORM_GROWTH / CLIP_FACTOR)


def _is_only(delta: DeltaEvidence, group: Sequence[DeltaEvidence]) -> bool:
    return len(group) == 1 and group[0] is delta
