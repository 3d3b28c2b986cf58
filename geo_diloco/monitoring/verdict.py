"""Decide whether to keep a finished fine-tune's model (docs/guides/finetune.md). `report.py` puts that into words."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import accumulate
from statistics import median
from typing import Literal, NamedTuple

from geo_diloco.common.general_prompts import answered_rightly
from geo_diloco.common.scoring import share_interval
from geo_diloco.monitoring.outlook import exact_scores, sequences_amended_at
from geo_diloco.runtime.wire.samples import ExactScore, SamplesInfo
from geo_diloco.runtime.wire.status import RunStatus

Verdict = Literal[
    "good", "learned_little", "undertrained", "got_worse", "overfitted", "unstable", "forgot", "uncertain"
]

LITTLE_SHARE = {True: 0.1, False: 0.02}
"""A model has learned little if its loss fell by less than this share: on chats, and on text."""
RISE_SHARE = 0.1
RISE_MIN = 0.05
"""A loss has risen from its lowest if it did by both this share and this amount."""
SPIKE_SHARE = 0.5
"""The last rise is a spike if the loss has recovered from one of at least this share of its size."""
MEMORISED_SHARE = 0.1
MEMORISED_LOSS_MIN = 0.5
"""A model has memorised its rows if their loss is below this share of a held-out loss that is at least this high."""
RECALL_SHARE = 0.8
RECALL_LOSS_MAX = 1.2
"""If this share of the held-out answers is in the training rows, a model that knows them has a loss below this."""
KNOWN_MIN = 5
KEPT_SHARE = 0.7
"""A model has forgotten if its base knew this many general answers, and it keeps less than this share."""
EXACT_ENOUGH = 0.5
EXACT_TELLING = 0.2
"""Below this share, exact answers may be rare only because a prompt has many good ones."""
EXACT_SLACK = 0.03
"""A share this far below its highest has not fallen."""
FEW_ANSWERS = 30
"""Fewer leave a share uncertain by more than about a sixth."""


class RightAnswers(NamedTuple):
    right: int
    total: int

    @property
    def share(self) -> float:
        return self.right / self.total


@dataclass(frozen=True, kw_only=True)
class LossCourse:
    first: float
    final: float
    lowest: float
    lowest_share: float
    """The share of the run's tokens after which the loss was lowest."""
    training: float | None
    """The training loss at the end, if rows were trained on more than once."""
    largest_spike: float
    """The largest rise before the lowest loss, or 0."""
    was_measured_midway: bool

    @property
    def has_risen(self) -> bool:
        return _has_risen(self.lowest, self.final)

    @property
    def knows_training_rows(self) -> bool:
        return self.training is not None and self.training < MEMORISED_SHARE * self.final


@dataclass(frozen=True, kw_only=True)
class FineTuneResult:
    """What was measured."""

    samples: SamplesInfo
    losses: LossCourse
    scores: dict[int, ExactScore]
    """By commit."""
    exact: ExactScore | None
    """The final model's."""
    known: set[str]
    kept: set[str]
    """The general questions that the base answers rightly, and those of them that the final model does."""

    @property
    def calls(self) -> RightAnswers | None:
        """The final model's tool calls: by value if some were generated, and otherwise token for token."""
        if self.samples.after is not None and (generated := self.samples.after.right_calls):
            return RightAnswers(sum(generated), len(generated))
        return RightAnswers(self.exact.right_calls, self.exact.calls) if self.exact and self.exact.calls else None

    @property
    def decisive(self) -> RightAnswers | None:
        """The answers by which the model is judged. Where it calls tools, the words around the calls do not decide."""
        answers = None if self.exact is None else RightAnswers(self.exact.right, self.exact.rows)
        return self.calls or answers

    @property
    def is_mostly_wrong(self) -> bool:
        return self.decisive is not None and self.decisive.share < EXACT_ENOUGH

    @property
    def has_few_answers(self) -> bool:
        return self.decisive is not None and self.decisive.total < FEW_ANSWERS

    @property
    def may_be_mostly_wrong(self) -> bool:
        """Whether its few answers, of which some are wrong, can't show that most are right."""
        if (answers := self.decisive) is None or not self.has_few_answers or answers.right == answers.total:
            return False
        return share_interval(*answers)[0] < EXACT_ENOUGH

    @property
    def has_recurring_answers(self) -> bool:
        return self.samples.repeated_answers >= RECALL_SHARE

    @property
    def has_checked_forgetting(self) -> bool:
        return len(self.known) >= KNOWN_MIN

    @property
    def has_forgotten(self) -> bool:
        return self.has_checked_forgetting and len(self.kept) < KEPT_SHARE * len(self.known)


def result_of(status: RunStatus) -> FineTuneResult | None:
    """Return None unless the run is a finished fine-tune with comparable first and final losses."""
    samples = status.samples
    losses = _losses(status)
    if not status.finished or samples is None or not samples.num_rows or losses is None:
        return None
    if samples.after is not None and samples.after.commits != status.commits:  # the run was extended since
        samples = samples.model_copy(update={"after": None, "best_snapshot": None})
    known: set[str] = set()
    kept: set[str] = set()
    if samples.before is not None and samples.after is not None:
        known = answered_rightly(samples.before.general)
        kept = known & answered_rightly(samples.after.general)
    scores = {each.commit: each for each in exact_scores(status)}
    exact = scores.get(status.commits or 0)
    return FineTuneResult(samples=samples, losses=losses, scores=scores, exact=exact, known=known, kept=kept)


def verdict_of(result: FineTuneResult) -> Verdict:
    """The answers decide where they can, and the loss elsewhere."""
    losses = result.losses
    has_better_answers = _has_better_answers(result)
    if not has_better_answers and (alarm := _loss_alarm(losses)):
        return alarm
    if _has_worse_answers(result):
        return "got_worse"
    has_learned = has_better_answers or losses.final <= (1 - LITTLE_SHARE[result.samples.is_chat]) * losses.first
    if has_learned and _lacks_answers(result):
        return "undertrained"
    if result.has_forgotten and not result.samples.is_narrow:
        return "forgot"
    if not has_learned:
        return "learned_little"
    is_doubtful = result.is_mostly_wrong or result.may_be_mostly_wrong or result.samples.continues_fine_tune
    return "uncertain" if is_doubtful else "good"


def _loss_alarm(losses: LossCourse) -> Verdict | None:
    if losses.final >= MEMORISED_LOSS_MIN and losses.knows_training_rows:
        return "overfitted"
    if losses.lowest < losses.first and losses.has_risen:
        is_spike = losses.largest_spike >= SPIKE_SHARE * (losses.final - losses.lowest)
        return "unstable" if is_spike else "overfitted"
    return "got_worse" if _has_risen(losses.first, losses.final) else None


def _has_better_answers(result: FineTuneResult) -> bool:
    """Whether the final model answers clearly better than the first, and as well as any on the way."""
    exact = result.exact
    if exact is None or exact.share < EXACT_TELLING:
        return False
    lowest_likely, _ = share_interval(exact.right, exact.rows)
    has_risen = 0 not in result.scores or lowest_likely > result.scores[0].share
    return has_risen and exact.share >= max(each.share for each in result.scores.values()) - EXACT_SLACK


def _has_worse_answers(result: FineTuneResult) -> bool:
    if result.exact is None or 0 not in result.scores:
        return False
    _, highest_likely = share_interval(result.exact.right, result.exact.rows)
    return highest_likely < result.scores[0].share - EXACT_SLACK


def _lacks_answers(result: FineTuneResult) -> bool:
    if result.exact is None:
        return result.has_recurring_answers and result.losses.final > RECALL_LOSS_MAX
    has_one_right_answer = result.has_recurring_answers or result.samples.is_narrow or result.calls is not None
    return result.is_mostly_wrong and (has_one_right_answer or result.exact.share >= EXACT_TELLING)


def _losses(status: RunStatus) -> LossCourse | None:
    if not status.curve:
        return None
    first_loss = _first_loss(status)
    later = status.curve if status.curve[0].commits else status.curve[1:]
    rows = [row for row in later if row.seq >= status.rollback]
    if first_loss is None or not rows or rows[-1].commits != status.commits:
        return None
    lowest = min(reversed(rows), key=lambda row: row.loss)
    recent = [loss for _, loss, _ in status.training[len(status.training) * 4 // 5 :]]
    has_repeated_rows = (status.epoch or 0) >= 1.5
    return LossCourse(
        first=first_loss,
        final=rows[-1].loss,
        lowest=lowest.loss,
        lowest_share=lowest.tokens / max(1, status.tokens_total),
        training=median(recent) if recent and has_repeated_rows else None,
        largest_spike=_largest_rise([row.loss for row in rows if row.tokens <= lowest.tokens]),
        was_measured_midway=any(0 < row.commits < rows[-1].commits for row in later),
    )


def _first_loss(status: RunStatus) -> float | None:
    """Return the loss before training, if it was measured on the same sequences as the others."""
    first = status.curve[0]
    if first.seq < sequences_amended_at(status):
        return None
    if first.commits == 0:
        return first.loss
    return None if status.samples is None else status.samples.base_loss


def _largest_rise(losses: list[float]) -> float:
    pairs = zip(accumulate(losses, min), losses, strict=True)
    return max((loss - lowest for lowest, loss in pairs if _has_risen(lowest, loss)), default=0.0)


def _has_risen(lowest: float, final: float) -> bool:
    return final - lowest > max(RISE_MIN, RISE_SHARE * lowest)
