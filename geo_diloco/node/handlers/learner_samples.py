"""Combine what learners send beside a held-out loss, so that one of three decides nothing.

Where two disagree, the one that speaks against the trained model counts, as it does for the loss.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from statistics import median_high, median_low

from geo_diloco.common.general_prompts import GENERAL_QUESTIONS, answered_rightly
from geo_diloco.learner.evaluation.scores import BITS_PER_BYTE
from geo_diloco.manifest import PeerId
from geo_diloco.protocol.messages import EvaluationRequest
from geo_diloco.runtime.wire.samples import ExactScore, MeasuredDetails, MeasuredScores, Sample, SampledAnswers, recites


@dataclass
class SentSamples:
    """What the learners of one request have sent. Each has one sample of each kind."""

    request: EvaluationRequest
    scores: dict[PeerId, ExactScore] = field(default_factory=dict)
    details: dict[PeerId, MeasuredDetails] = field(default_factory=dict)
    before: dict[PeerId, SampledAnswers] = field(default_factory=dict)
    after: dict[PeerId, SampledAnswers] = field(default_factory=dict)
    named: dict[PeerId, MeasuredScores] = field(default_factory=dict)

    def add(self, peer: PeerId, sample: Sample) -> bool:
        """Return whether the sample belongs to the request. Answers from before the training belong to any."""
        match sample:
            case ExactScore() if sample.commit == self.request.commits:
                self.scores[peer] = sample
            case MeasuredDetails() if sample.at_commit == self.request.commits:
                self.details[peer] = sample
            case MeasuredScores() if sample.scored_commit == self.request.commits:
                self.named[peer] = sample
            case SampledAnswers() if sample.commits == 0:
                self.before[peer] = sample
            case SampledAnswers() if sample.commits == self.request.commits:
                self.after[peer] = sample
            case _:
                return False
        return True

    def of(self, peers: Sequence[PeerId]) -> SentSamples:
        """Return the samples of these learners."""

        def chosen[T](samples: Mapping[PeerId, T]) -> dict[PeerId, T]:
            return {peer: samples[peer] for peer in peers if peer in samples}

        return SentSamples(
            self.request,
            chosen(self.scores),
            chosen(self.details),
            chosen(self.before),
            chosen(self.after),
            chosen(self.named),
        )


def median_score(scores: Sequence[ExactScore]) -> ExactScore:
    """Return the median of scores that have the same commit and rows."""
    first = scores[0]
    median = median_low if first.commit else median_high
    counts = {name: median(getattr(each, name) for each in scores) for name in ("right", "calls", "right_calls")}
    return first.model_copy(update=counts)


def median_values(sent: Sequence[MeasuredScores | None], names: Sequence[str]) -> dict[str, float]:
    """Return those of the run's scores that at least half of the learners have sent."""
    medians = {}
    for name in names:
        values = [None if each is None else each.values.get(name) for each in sent]
        is_share = name != BITS_PER_BYTE
        value = _median_of_known(values, median_low if is_share else median_high)
        if value is not None and not (is_share and value > 1):
            medians[name] = value
    return medians


def median_details(sent: Sequence[MeasuredDetails]) -> MeasuredDetails:
    texts = _columns([each.texts for each in sent])
    losses = _columns([each.by_source for each in sent])
    return MeasuredDetails(
        at_commit=sent[0].at_commit,
        texts=list(map(_typical_text, texts)),
        by_source=[_median_of_known(each, median_high) for each in losses],
    )


def median_answers(sent: Sequence[SampledAnswers], expected: Sequence[str]) -> SampledAnswers:
    """Return for each prompt an answer that is right only if most are. `expected` has the right held-out answers."""
    if len(sent) == 1:
        return sent[0]
    commits = sent[0].commits
    median = median_low if commits else median_high

    def choose(texts: list[str], is_right: Callable[[str], bool]) -> str:
        are_most_right = median(map(is_right, texts))
        return _typical_text([each for each in texts if is_right(each) == are_most_right])

    answers = []
    for place, texts in enumerate(_columns([each.answers for each in sent])):
        right = expected[place] if place < len(expected) else ""
        answers.append(choose(texts, partial(recites, right=right)))
    general = {}
    for prompt in _general_prompts(sent):
        general[prompt] = choose([each.general.get(prompt, "") for each in sent], partial(_is_right, prompt))
    return SampledAnswers(
        commits=commits,
        answers=answers,
        ends=[_median_of_known(each, median_low) for each in _columns([each.ends for each in sent])],
        general=general,
        valid=list(map(median_low, _columns([each.valid for each in sent]))),
        right_calls=list(map(median_low, _columns([each.right_calls for each in sent]))),
    )


def _general_prompts(sent: Sequence[SampledAnswers]) -> Iterator[str]:
    """Yield the general prompts that at least half of the learners have answered."""
    for question in GENERAL_QUESTIONS:
        for prompt in (question.question, question.beginning):
            if median_high(prompt in each.general for each in sent):
                yield prompt


def _is_right(prompt: str, answer: str) -> bool:
    return bool(answered_rightly({prompt: answer}))


def _columns[T](rows: Sequence[Sequence[T]]) -> list[list[T]]:
    """Return the rows' values at each place that at least half of them have."""
    length = median_high(map(len, rows))
    return [[row[place] for row in rows if place < len(row)] for place in range(length)]


def _median_of_known[T](values: Sequence[T | None], median: Callable[[list[T]], T]) -> T | None:
    known = [each for each in values if each is not None]
    return median(known) if 2 * len(known) >= len(values) else None


def _typical_text(texts: Sequence[str]) -> str:
    """Return the commonest text, or else the one that begins most like the others, as those of two devices do."""

    def support(text: str) -> tuple[int, int]:
        shared = sum(_common_length(text, other) for other in texts if other != text)
        return texts.count(text), shared

    return max(texts, key=support)


def _common_length(first: str, second: str) -> int:
    """Return the length of the beginning that two texts share."""
    shorter = min(len(first), len(second))
    return next((place for place in range(shorter) if first[place] != second[place]), shorter)
