"""Judge one learner's deltas by their norm, direction and audited loss, and decide which claims to believe."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median_high

from geo_diloco.protocol.messages import Grade
from geo_diloco.protocol.reasons import Text, Why
from geo_diloco.protocol.screening.evidence import COSINE_MIN, DeltaEvidence, TypicalDelta

CLIP_FACTOR = 2.0
NORM_BAD = 10.0
NORM_SHORT = 0.25
"""Thresholds as multiples of the typical norm. A delta is clipped above `CLIP_FACTOR`, is bad above `NORM_BAD`, and
loses weight below `NORM_SHORT`.
"""
NORM_GROWTH = 1.25
AGREES = 0.5
UNRELATED = 0.15
OPPOSED = -0.7
"""`AGREES`, `UNRELATED` and `OPPOSED` are thresholds on a delta's cosine, as multiples of the typical cosine."""
SPARSER_FACTOR = 2.0
"""The divisor of the `UNRELATED` threshold for a delta that is sparser than usual, and so overlaps the others less."""
FIRST_OR_LAST_COSINE_MIN = 0.3
"""The lowest expected cosine at which a learner's first or last delta can be judged unrelated to the others.

Those two deltas are noisier than the rest.
"""
MOMENTUM_COSINE_MIN = 0.03
CONFLICT_COSINE = -0.08
HARM_WITHHELD = 0.06
HARM_BAD = 0.25
HARM_DECAY = 0.99
"""The factor by which `Conduct.harm` shrinks with each contribution, so that old audit results fade."""
STRIKES_PER_AUDIT = 4
PROBATION_AUDITS = 8
PASSES_TO_CLEAR = 2.0
CLAIM_SLACK = 2.0
MERIT_POWER = 10
"""The power to which `Conduct.merit` is raised to estimate a learner's batch size, as a multiple of the typical one.

The value is empirical: 8 times the batch size gives a merit of 1.2 early in a run, and over 2 later.
"""
UNVERIFIED_BATCH_MAX = 8.0
UNCHECKED: tuple[Grade, Text] = ("withheld", Why.NOT_CLEARED())


@dataclass(slots=True)
class Conduct:
    """The findings about one learner's recent deltas, across all fragments."""

    harm: float = 0.0
    """Moving average of the audited relative loss increase, beyond that of the other learners."""
    lowers_loss: bool = False
    """Whether the learner's last audited delta lowered the loss, and by more than the others' did."""
    raises_loss: bool = False
    """Whether the learner's last audited delta raised the loss at all, and far more than the others' did."""
    raised_loss_before: bool = False
    """The previous value of `raises_loss`. One audit of one fragment may miss the harm."""
    cosine: float = 0.0
    """The moving average of the cosine between this learner's deltas and the others'."""
    bad_grades_left: int = 0
    """How many more bad grades the last audit may cause. One audit must not exclude a learner."""
    audited: int = -1
    """The sequence number of the last audit that included this learner; -1 if none has."""
    probation: int = 0
    """For how many more audits a suspect's work is withheld, because this syncer lacks the evidence that made it
    suspect.

    A clean audit resets this to 0.
    """
    passes_needed: float = 0.0
    """How many direction checks the learner must pass before its work is merged again."""
    misses: float = 0.0
    """Recent failed direction checks. A learner with a record may fail one in three."""
    alignment: float = 0.0
    """The slow moving average of the deltas' cosine with the momentum, clamped so that no fragment dominates."""
    is_unusual: bool = False
    merit: float = 1.0
    """The moving average of the deltas' length along the other learners' direction, as a multiple of the typical
    length.
    """
    batch_max: float | None = None
    """The largest batch size that the learner's deltas make plausible.

    None unless the learner claims a far larger one.
    """
    allowance: float = 1.0
    """The factor by which the learner's weight cap is raised, because its deltas show more work than is typical."""

    @property
    def is_opposed(self) -> bool:
        return self.cosine < CONFLICT_COSINE

    @property
    def awaits_audit(self) -> bool:
        """Whether the learner is new or under suspicion, so that an audit is worth the other learners' time."""
        seems_harmful = self.harm > HARM_WITHHELD / 2 or (self.raises_loss and self.is_opposed)
        return self.audited < 0 or self.probation > 0 or seems_harmful

    def judge(
        self, delta: DeltaEvidence, typical: TypicalDelta, *, has_record: bool, is_exempt: bool, is_first_or_last: bool
    ) -> tuple[Grade, Text]:
        """Grade a delta, and return the grade with its reason.

        With `is_exempt`, only the learner's audits count, not the delta's norm or direction. `is_first_or_last` marks a
        learner's first delta after joining, or its last one before leaving.
        """
        agreement = _agreement(delta, typical)
        agrees = agreement is not None and agreement >= AGREES
        self.is_unusual = agreement is not None and not agrees
        self.harm *= HARM_DECAY
        harmful = Why.RAISES_LOSS(self.harm)
        if self.harm > HARM_BAD and self.bad_grades_left > 0:
            self.bad_grades_left -= 1
            return "bad", harmful
        finding = None
        if not is_exempt and typical.has_majority_over(delta.peer):
            expected = max(typical.norm * max(1.0, delta.steps / typical.steps), delta.accepted_norm / CLIP_FACTOR)
            if delta.norm > NORM_BAD * expected > 0 and not agrees:
                return "bad", Why.NORM_TOO_LARGE(delta.norm / typical.norm)
            if not (is_first_or_last and _is_inconclusive(delta, typical, agreement)) or self.passes_needed:
                finding = self._direction(delta, typical, agreement, has_record)
            self.alignment += (max(-COSINE_MIN, min(COSINE_MIN, delta.momentum_cosine)) - self.alignment) / 8
            if self.alignment < -MOMENTUM_COSINE_MIN and self.harm > HARM_WITHHELD / (2 if finding else 1):
                return "bad", Why.UNDOES_PROGRESS(harmful)
        if finding is None and self.harm > (HARM_BAD if agrees else HARM_WITHHELD):
            return "withheld", harmful
        if self._is_in_conflict(delta, typical) and agreement is None and finding is None and not is_exempt:
            return "withheld", Why.OPPOSED_AND_HARMFUL()
        if finding is None and self.probation and not agrees:
            return UNCHECKED
        return finding or ("neutral" if self.is_unusual else "good", "")

    def _is_in_conflict(self, delta: DeltaEvidence, typical: TypicalDelta) -> bool:
        """Update the average cosine, and return whether the learner both opposes the others and raises the loss.

        Without a majority direction, only the audit shows which of two opposed learners is wrong.
        """
        raises_loss = self.raises_loss or (self.raised_loss_before and typical.has_majority_over(delta.peer))
        was_in_conflict = raises_loss and self.is_opposed
        if delta.cosines:
            change = median_high(delta.cosines.values()) - self.cosine
            # Opposition fades once the others no longer have to undo its work, so recovery is slow.
            self.cosine += change / (256 if was_in_conflict and change > 0 else 8)
        return raises_loss and self.is_opposed

    def _direction(
        self, delta: DeltaEvidence, typical: TypicalDelta, agreement: float | None, has_record: bool
    ) -> tuple[Grade, Text] | None:
        along = None if typical.momentum_cosine is None else delta.momentum_cosine / typical.momentum_cosine
        score = along if agreement is None else agreement
        # Work on other data drifts away from the rest as the model converges, but stays aligned with the momentum.
        is_aligned = delta.momentum_cosine >= max(MOMENTUM_COSINE_MIN, 2 * UNRELATED * (typical.momentum_cosine or 0))
        is_ahead = (
            self.lowers_loss and min(delta.steps / typical.steps, delta.norm / (typical.norm or 1)) >= CLIP_FACTOR
        )
        is_sparser = delta.density < typical.density
        unrelated = UNRELATED / SPARSER_FACTOR if is_sparser else UNRELATED
        if score is None:
            self.passes_needed = max(0.0, self.passes_needed - 0.5)
        elif score >= unrelated or is_ahead or ((has_record or is_sparser) and is_aligned and score > OPPOSED):
            self.passes_needed = max(0.0, self.passes_needed - 1)
            self.misses = max(0.0, self.misses - 0.5)
        elif has_record and score > OPPOSED and not self.misses:
            self.misses, self.is_unusual = 1.0, True
        else:
            self.misses, self.passes_needed = 1.0, PASSES_TO_CLEAR
            if agreement is not None and agreement <= OPPOSED and delta.momentum_cosine <= 0:
                return "bad", Why.OPPOSED()
        return ("withheld", Why.UNRELATED()) if self.passes_needed else None

    def clip(self, delta: DeltaEvidence, typical: TypicalDelta, *, has_record: bool) -> None:
        """Scale down a delta whose norm is too large.

        Lower the weight of one with a small norm, which would dilute the merge.
        """
        if typical.norm == 0:
            return
        steps = delta.steps / typical.steps
        limit = CLIP_FACTOR * typical.norm * max(1.0, steps if has_record else min(steps, CLIP_FACTOR))
        if has_record and not typical.has_majority_over(delta.peer):  # the other learner may be the faulty one
            limit = max(limit, delta.accepted_norm * (NORM_GROWTH if self.lowers_loss or self.audited < 0 else 1.0))
        elif has_record:
            limit = max(limit, delta.accepted_norm / NORM_GROWTH)
        delta.scale = limit / max(limit, delta.norm)
        delta.weight_factor = min(1.0, max(1e-3, delta.norm / (NORM_SHORT * typical.norm * min(1.0, steps))))

    def limit_claims(self, delta: DeltaEvidence, typical: TypicalDelta, *, interval_tokens: int) -> None:
        """Limit the tokens and weight that a delta can claim to what its measurements support.

        A claim of more steps needs a larger norm. A claim of larger batches also needs closer agreement with the
        direction of the other deltas.
        """
        length = delta.norm * delta.scale / typical.norm if typical.norm else 1.0
        agreement, batch = _agreement(delta, typical), max(1.0, delta.batch / typical.batch)
        if agreement is not None:
            merit = max(0.0, agreement) * min(length, CLIP_FACTOR if agreement >= 1 else 1.0)
            self.merit += (merit - self.merit) / 4
            supported = max(1.0, self.merit**MERIT_POWER, (length / CLIP_FACTOR) ** 2)
            self.batch_max = supported * typical.batch if batch > CLAIM_SLACK * supported else None
        elif self.batch_max is not None:
            self.batch_max /= HARM_DECAY if self.batch_max < delta.batch else 1.0
        if self.batch_max is not None:
            batch = max(1.0, min(batch, self.batch_max / typical.batch))
        speed = max(1.0, length) ** 2
        self.allowance = speed * (min(batch, UNVERIFIED_BATCH_MAX) if agreement is None else batch**2)
        delta.tokens_max = round(CLAIM_SLACK**2 * speed * batch * max(typical.tokens, interval_tokens))


def _is_inconclusive(delta: DeltaEvidence, typical: TypicalDelta, agreement: float | None) -> bool:
    """Return whether a first or last delta is too noisy for a direction check.

    A short delta agrees less with the others, and the momentum favours the learners whose work it contains.
    """
    expected = (typical.agreement or 0.0) * min(1.0, delta.steps / typical.steps)
    return agreement is None or (agreement > OPPOSED and expected < FIRST_OR_LAST_COSINE_MIN)


def _agreement(delta: DeltaEvidence, typical: TypicalDelta) -> float | None:
    own = delta.agreement(typical.peers, 2)
    return None if own is None or typical.agreement is None else own / typical.agreement
