"""Judge a finished fine-tune: whether to keep its model, and what to change if not (docs/guides/judging.md)."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import accumulate, zip_longest
from statistics import median
from typing import Literal

from geo_diloco.common.general_prompts import answered_rightly
from geo_diloco.monitoring.outlook import sequences_amended_at
from geo_diloco.runtime.wire.samples import SamplesInfo
from geo_diloco.runtime.wire.status import RunStatus

Verdict = Literal["good", "learned_little", "undertrained", "got_worse", "overfitted", "unstable", "forgot"]

LITTLE_SHARE = {True: 0.1, False: 0.02}
"""A model has learned little if its loss fell by less than this share: on chats, and on text."""
RATE_FACTOR_MAX = 100
RATE_MAX = {True: 1e-3, False: 5e-5}
"""The highest rate to advise: for an adapter, and for all weights."""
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
REPEATED_SHARE = 0.2
FEW_ROWS = 10


@dataclass(frozen=True)
class ReportExample:
    """A held-out or a general prompt. A text is empty where it is unknown."""

    prompt: str
    expected: str
    before: str
    after: str
    is_general: bool = False


@dataclass(frozen=True)
class FineTuneReport:
    verdict: Verdict
    summary: str
    advice: str
    """The one change to try. Empty if the model is good."""
    facts: list[str]
    examples: list[ReportExample]
    first_loss: float
    final_loss: float


@dataclass(frozen=True)
class _Losses:
    first: float
    final: float
    lowest: float
    lowest_share: float
    """The share of the run's tokens after which the loss was lowest."""
    training: float | None
    """The training loss at the end, if rows were trained on more than once."""
    largest_spike: float
    """The largest rise before the lowest loss, or 0."""


def report_of(status: RunStatus) -> FineTuneReport | None:
    """Return the report, or None unless the run is a finished fine-tune with comparable first and final losses."""
    samples = status.samples
    losses = _losses(status)
    if not status.finished or samples is None or not samples.num_rows or losses is None:
        return None
    if samples.after is not None and samples.after.commits != status.commits:  # the run was extended since
        samples = samples.model_copy(update={"after": None, "best_snapshot": None})
    known, kept = _general_answers(samples)
    verdict = _verdict(losses, samples, len(known), len(kept))
    summary, advice = _words(verdict, status, samples, losses)
    facts = [*_loss_facts(status, samples, losses), *_answer_facts(samples, len(known), len(kept))]
    return FineTuneReport(verdict, summary, advice, facts, _examples(samples, known - kept), losses.first, losses.final)


def report_lines(report: FineTuneReport) -> list[str]:
    """Return the report as plain text. The caller must make the lines printable."""
    lines = list(report.facts)
    for each in report.examples:
        parts = {"prompt": each.prompt, "right": each.expected, "before": each.before, "after": each.after}
        lines += ["", *(f"  {name + ':':8}{_shortened(text)}" for name, text in parts.items() if text)]
    return [*lines, "", f"Verdict: {report.summary}", *filter(None, [report.advice])]


def _shortened(text: str, length: int = 200) -> str:
    line = " ".join(text.split())
    return line if len(line) <= length else f"{line[: length - 3]}..."


def _losses(status: RunStatus) -> _Losses | None:
    if not status.curve or status.curve[0][1] or status.curve[0][0] < sequences_amended_at(status):
        return None
    rows = [row for row in status.curve[1:] if row[0] >= status.rollback]
    if not rows or rows[-1][1] != status.commits:
        return None
    _, _, tokens, lowest = min(reversed(rows), key=lambda row: row[3])
    recent = [loss for _, loss, _ in status.training[len(status.training) * 4 // 5 :]]
    has_repeated_rows = (status.epoch or 0) >= 1.5
    training = median(recent) if recent and has_repeated_rows else None
    spike = _largest_rise([row[3] for row in rows if row[2] <= tokens])
    return _Losses(status.curve[0][3], rows[-1][3], lowest, tokens / max(1, status.tokens_total), training, spike)


def _largest_rise(losses: list[float]) -> float:
    pairs = zip(accumulate(losses, min), losses, strict=True)
    return max((loss - lowest for lowest, loss in pairs if _has_risen(lowest, loss)), default=0.0)


def _general_answers(samples: SamplesInfo) -> tuple[set[str], set[str]]:
    """Return the general questions that the base answers rightly, and those of them that the final model does."""
    if samples.before is None or samples.after is None:
        return set(), set()
    known = answered_rightly(samples.before.general)
    return known, known & answered_rightly(samples.after.general)


def _has_risen(lowest: float, final: float) -> bool:
    return final - lowest > max(RISE_MIN, RISE_SHARE * lowest)


def _fails_to_recall(losses: _Losses, samples: SamplesInfo) -> bool:
    return samples.repeated_answers >= RECALL_SHARE and losses.final > RECALL_LOSS_MAX


def _recites_nothing(samples: SamplesInfo) -> bool:
    """Whether no sampled answer begins as the right one, although the model has trained on those."""
    answers = samples.after.answers if samples.after is not None else []
    pairs = [(own.strip(), right.strip()) for own, right in zip(answers, samples.expected, strict=False) if right]
    matches = (own and right.startswith(own[: len(right)]) for own, right in pairs)
    return samples.repeated_answers >= RECALL_SHARE and bool(pairs) and not any(matches)


def _verdict(losses: _Losses, samples: SamplesInfo, known: int, kept: int) -> Verdict:
    is_high = losses.final >= MEMORISED_LOSS_MIN
    has_memorised = is_high and losses.training is not None and losses.training < MEMORISED_SHARE * losses.final
    has_improved = losses.lowest < losses.first
    has_learned = losses.final <= (1 - LITTLE_SHARE[samples.is_chat]) * losses.first
    if has_memorised:
        return "overfitted"
    if has_improved and _has_risen(losses.lowest, losses.final):
        is_spike = losses.largest_spike >= SPIKE_SHARE * (losses.final - losses.lowest)
        return "unstable" if is_spike else "overfitted"
    if _has_risen(losses.first, losses.final):
        return "got_worse"
    if _fails_to_recall(losses, samples) and has_learned:
        return "undertrained"
    if known >= KNOWN_MIN and kept < KEPT_SHARE * known:
        return "forgot"
    return "good" if has_learned else "learned_little"


def _words(verdict: Verdict, status: RunStatus, samples: SamplesInfo, losses: _Losses) -> tuple[str, str]:
    """Return what the verdict means, and the change to try."""
    rule = status.rules.get("learning_rate")
    rate = rule.value if rule is not None and isinstance(rule.value, float) else None

    def with_rate(factor: float) -> str:
        return "another `--learning-rate`" if rate is None else f"`--learning-rate {factor * rate:.1g}`"

    for_longer = f"for longer, with `--epochs {round(3 * max(1, status.epoch or 1))}`"
    if verdict == "learned_little":
        factor = min(RATE_FACTOR_MAX, RATE_MAX[samples.has_adapter] / rate) if rate else RATE_FACTOR_MAX
        change = f"at a higher rate, with {with_rate(factor)}"
        if factor < 2:
            change = for_longer
        return "The model learned little.", f"Train again {change}."
    if verdict == "undertrained":
        return "The model has begun to learn, but does not know your answers yet.", f"Train again {for_longer}."
    if verdict == "got_worse":
        return "The model got worse.", f"Train again at a lower rate, with {with_rate(0.2)}."
    if verdict == "unstable":
        summary = "Training was unstable: the loss went up and down, and ended well above its lowest."
        return summary, f"Train again at a lower rate, with {with_rate(0.4)}."
    if verdict == "overfitted":
        share = losses.lowest_share if _has_risen(losses.lowest, losses.final) else 1 / 3
        epochs = max(0.1, round(share * (status.epoch or 1), 1))
        summary = "The model overfitted: it learned its training rows by heart, at the cost of new ones."
        return summary, f"Train again for fewer epochs, with `--epochs {epochs:g}`."
    if verdict == "forgot":
        summary = "The model does better on your data, but forgot much of what its base knew."
        if not samples.has_adapter:
            return summary, f"Train again at a lower rate, with {with_rate(0.3)}."
        command = f"geo-diloco export {status.run[:8]} --adapter-scale 0.5 --merge --to milder-model"
        return summary, f"Export the adapter at half its strength, and try that with `chat`: `{command}`"
    if _recites_nothing(samples):
        doubt = "It does better on your data, but none of its sampled answers is the one in your rows"
        return f"Keep this model only if you like its answers. {doubt}; to teach those, train {for_longer}.", ""
    return "Keep this model. It does better on your data, and these checks found little or no harm.", ""


def _loss_facts(status: RunStatus, samples: SamplesInfo, losses: _Losses) -> list[str]:
    rows = f"{samples.num_rows:,} held-out {'row' if samples.is_chat else 'sequence'}{'s' * (samples.num_rows != 1)}"
    facts = [f"The loss on {rows} went from {losses.first:.3f} to {losses.final:.3f}."]
    if samples.is_chat and samples.num_rows < FEW_ROWS:
        facts.append("Fewer than ten rows give only a rough figure. For a better one, give more as `--test-data`.")
    if samples.repeated_answers >= REPEATED_SHARE:
        facts.append(
            f"{samples.repeated_answers:.0%} of their answers are also in training rows, so this loss shows how well "
            "the model recalls those, and not how it writes new ones."
        )
    commit, loss = samples.best_snapshot or (0, losses.final)
    if commit and round(loss, 3) < round(losses.final, 3):
        command = (
            f"geo-diloco export {status.run[:8]} --snapshot best{' --merge' * samples.has_adapter} --to best-model"
        )
        return [*facts, f"An earlier snapshot was better, with {loss:.3f}: `{command}`"]
    was_measured_midway = any(0 < row[1] < (status.commits or 0) for row in status.curve)
    return [*facts, "No earlier snapshot was better."] if samples.best_snapshot and was_measured_midway else facts


def _answer_facts(samples: SamplesInfo, known: int, kept: int) -> list[str]:
    if samples.after is None:
        return ["The model's answers could not be sampled, so forgetting was not checked."]
    facts = []
    if ends := [each for each in samples.after.ends if each is not None]:
        facts.append(f"{sum(ends)} of {len(ends)} sampled answers end by themselves.")
    if samples.before is None:
        return [*facts, "The base's answers were not sampled, so forgetting was not checked."]
    total = len(samples.before.general)
    if known < KNOWN_MIN:
        return [*facts, f"The base answers {known} of {total} general questions rightly, too few to check forgetting."]
    return [
        *facts,
        f"The base answers {known} of {total} general questions rightly, and the model keeps {kept} of them.",
    ]


def _examples(samples: SamplesInfo, lost: set[str]) -> list[ReportExample]:
    before, after = ([] if each is None else each.answers for each in (samples.before, samples.after))
    rows = zip_longest(samples.prompts, samples.expected, before, after, fillvalue="")
    examples = [ReportExample(*row) for row in rows if row[0]]
    if lost and samples.before is not None and samples.after is not None:
        question = next(each for each in samples.before.general if each in lost)
        answers = samples.before.general[question], samples.after.general.get(question, "")
        examples.append(ReportExample(question, "", *answers, is_general=True))
    return examples
