"""Write a finished fine-tune's report: its figures, some answers, the verdict, and what to change."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import zip_longest

from geo_diloco.common.scoring import FORM_NAMES, interval_text
from geo_diloco.monitoring.outlook import exact_text
from geo_diloco.monitoring.verdict import FineTuneResult, Verdict, result_of, verdict_of
from geo_diloco.monitoring.witnesses import witness_text
from geo_diloco.runtime.wire.samples import SamplesInfo
from geo_diloco.runtime.wire.status import RunStatus

RATE_FACTOR_MAX = 100
RATE_MAX = {True: 1e-3, False: 5e-5}
"""The highest rate to advise: for an adapter, and for all weights."""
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
    measured_by: str
    """Sentences that name who measured. Unlike the facts, they hold members' own words."""


def report_of(status: RunStatus) -> FineTuneReport | None:
    """Return the report, or None unless the run is a finished fine-tune with comparable first and final losses."""
    result = result_of(status)
    if result is None:
        return None
    verdict = verdict_of(result)
    summary, advice = _words(verdict, status, result)
    if result.decisive is not None and result.has_few_answers:
        summary += f" This rests on only {_counted(result.decisive.total, 'tool call' if result.calls else 'answer')}."
    facts = [*_exact_facts(status, result), *_loss_facts(result), *_snapshot_facts(status, result)]
    facts += _answer_facts(result)
    if result.samples.continues_fine_tune:
        facts.append("The run began with a fine-tuned model, and did not measure what is left of that model's task.")
    examples = _examples(result.samples, set() if result.samples.is_narrow else result.known - result.kept)
    losses = result.losses
    measured_by = witness_text(status, result.samples)
    return FineTuneReport(verdict, summary, advice, facts, examples, losses.first, losses.final, measured_by)


def report_lines(report: FineTuneReport) -> list[str]:
    """Return the report as plain text. The caller must make the lines printable."""
    lines = [*report.facts, *filter(None, [report.measured_by])]
    for each in report.examples:
        parts = {"prompt": each.prompt, "right": each.expected, "before": each.before, "after": each.after}
        lines += ["", *(f"  {name + ':':8}{_shortened(text)}" for name, text in parts.items() if text)]
    return [*lines, "", f"Verdict: {report.summary}", *filter(None, [report.advice])]


def _shortened(text: str, length: int = 200) -> str:
    line = " ".join(text.split())
    return line if len(line) <= length else f"{line[: length - 3]}..."


def _counted(count: int, noun: str) -> str:
    return f"{count:,} held-out {noun}{'s' * (count != 1)}"


def _words(verdict: Verdict, status: RunStatus, result: FineTuneResult) -> tuple[str, str]:
    """Return what the verdict means, and the change to try with what it may cost."""
    losses = result.losses
    if verdict == "learned_little":
        return "The model learned little.", _faster(status, result)
    if verdict == "undertrained":
        kind = "tool calls" if result.calls else "answers"
        state = f"still gets most {kind} wrong" if result.exact else "does not know your answers yet"
        more_rows = "It knows its training rows already, so add more rows. Training then takes longer."
        advice = more_rows if losses.knows_training_rows else f"Train again {_for_longer(status)}"
        return f"The model has begun to learn, but {state}.", advice
    if verdict == "got_worse":
        return "The model got worse.", _slower(status, 0.2)
    if verdict == "unstable":
        summary = "Training was unstable: the loss went up and down, and ended well above its lowest."
        return summary, _slower(status, 0.4)
    if verdict == "overfitted":
        share = losses.lowest_share if losses.has_risen else 1 / 3
        epochs = max(0.1, round(share * (status.epoch or 1), 1))
        summary = "The model overfitted: it learned its training rows by heart, at the cost of new ones."
        return summary, f"Train again for fewer epochs, with `--epochs {epochs:g}`. It will recall your rows less well."
    if verdict == "forgot":
        summary = "The model does better on your data, but forgot much of what its base knew."
        return summary, _milder(status) if result.samples.has_adapter else _slower(status, 0.3)
    if verdict == "uncertain":
        return _doubt(status, result)
    return _praise(status, result), ""


def _doubt(status: RunStatus, result: FineTuneResult) -> tuple[str, str]:
    if result.samples.continues_fine_tune:
        return (
            "The model does better on your new data, but may have lost the task that it was taught before.",
            "Score it on rows of that task with `evaluate`. To keep both tasks, train on the rows of both, which takes "
            "longer.",
        )
    if not result.is_mostly_wrong:
        return (
            "The model does better on your data, but may still get most answers wrong.",
            f"Score it on more rows with `evaluate`. If too many are wrong, train again {_for_longer(status)}",
        )
    return (
        "The model does better on your data, but few of its answers are exactly those in your rows.",
        "If a prompt has many good answers, as in a conversation, that is no fault, so try it with `chat`. Otherwise "
        f"train again {_for_longer(status)}",
    )


def _praise(status: RunStatus, result: FineTuneResult) -> str:
    if result.exact is None and result.has_recurring_answers and result.samples.recites_nothing:
        doubt = "It does better on your data, but none of its sampled answers is the one in your rows"
        return f"Keep this model only if you like its answers. {doubt}; to teach those, train {_for_longer(status)}"
    if result.samples.is_narrow and result.has_forgotten:
        return "Keep this model for its task. It may answer anything else in the same form, so ask the base for that."
    if not result.has_checked_forgetting:
        return "Keep this model. It does better on your data. Whether it got worse at anything else was not measured."
    return "Keep this model. It does better on your data, and these checks found little or no harm."


def _rate(status: RunStatus) -> float | None:
    rule = status.rules.get("learning_rate")
    return rule.value if rule is not None and isinstance(rule.value, float) else None


def _rate_flag(status: RunStatus, factor: float) -> str:
    rate = _rate(status)
    return "another `--learning-rate`" if rate is None else f"`--learning-rate {factor * rate:.1g}`"


def _for_longer(status: RunStatus) -> str:
    epochs = max(3, round(3 * (status.epoch or 1)))
    return f"for longer, with `--epochs {epochs}`. That takes more time, and the model may forget more."


def _faster(status: RunStatus, result: FineTuneResult) -> str:
    rate = _rate(status)
    factor = min(RATE_FACTOR_MAX, RATE_MAX[result.samples.has_adapter] / rate) if rate else RATE_FACTOR_MAX
    if factor < 2:
        return f"Train again {_for_longer(status)}"
    return f"Train again at a higher rate, with {_rate_flag(status, factor)}. The model may then forget more."


def _slower(status: RunStatus, factor: float) -> str:
    return f"Train again at a lower rate, with {_rate_flag(status, factor)}. It may then need more epochs."


def _milder(status: RunStatus) -> str:
    command = f"geo-diloco export {status.run[:8]} --adapter-scale 0.5 --merge --to milder-model"
    return (
        "An adapter at half its strength forgets less, but can lose most of your answers, so score it with `evaluate` "
        f"before you use it: `{command}`"
    )


def _exact_facts(status: RunStatus, result: FineTuneResult) -> list[str]:
    samples = result.samples
    facts = [exact_text(status)] if result.exact else []
    if (calls := result.calls) is not None:
        facts.append(
            f"{calls.share:.0%} of {_counted(calls.total, 'tool call')} have the right name and arguments "
            f"({interval_text(*calls)})."
        )
    valid = samples.after.valid if samples.after else []
    for name in (name for form, name in FORM_NAMES.items() if form == samples.form):
        unchecked = f"Whether its answers are valid {name} was not checked; `evaluate` does that."
        facts.append(f"{sum(valid)} of {len(valid)} sampled answers are valid {name}." if valid else unchecked)
    return facts


def _loss_facts(result: FineTuneResult) -> list[str]:
    samples = result.samples
    rows = _counted(samples.num_rows, "row" if samples.is_chat else "sequence")
    facts = [f"The loss on {rows} went from {result.losses.first:.3f} to {result.losses.final:.3f}."]
    if samples.is_chat and samples.num_rows < FEW_ROWS:
        facts.append("Fewer than ten rows give only a rough figure. For a better one, give more as `--test-data`.")
    if samples.repeated_answers >= REPEATED_SHARE and not samples.is_narrow:
        facts.append(
            f"{samples.repeated_answers:.0%} of their answers are also in training rows, so this shows how well the "
            "model recalls those, and not how it writes new ones."
        )
    return facts


def _snapshot_facts(status: RunStatus, result: FineTuneResult) -> list[str]:
    """The best snapshot has the lowest loss. It is not advised if it gets fewer answers right."""
    if result.samples.best_snapshot is None:
        return []
    commit, loss = result.samples.best_snapshot
    if not commit or round(loss, 3) >= round(result.losses.final, 3):
        return ["No earlier snapshot was better."] if result.losses.was_measured_midway else []
    if result.samples.has_fewer_right(commit):
        return []
    score = result.scores.get(commit)
    figures = f"{loss:.3f}" + (f" and {score.share:.0%} exactly right" if score else "")
    flags = f"--snapshot best{' --merge' * result.samples.has_adapter} --to best-model"
    return [f"An earlier snapshot was better, with {figures}: `geo-diloco export {status.run[:8]} {flags}`"]


def _answer_facts(result: FineTuneResult) -> list[str]:
    samples = result.samples
    if samples.after is None:
        return ["The model's answers could not be sampled, so forgetting was not checked."]
    facts = []
    if ends := [each for each in samples.after.ends if each is not None]:
        facts.append(f"{sum(ends)} of {len(ends)} sampled answers end by themselves.")
    if samples.before is None:
        return [*facts, "The base's answers were not sampled, so forgetting was not checked."]
    known = f"The base answers {len(result.known)} of {len(samples.before.general)} general questions rightly"
    if not result.has_checked_forgetting:
        return [*facts, f"{known}, too few to check forgetting."]
    return [*facts, f"{known}, and the model keeps {len(result.kept)} of them."]


def _examples(samples: SamplesInfo, lost: set[str]) -> list[ReportExample]:
    before, after = ([] if each is None else each.answers for each in (samples.before, samples.after))
    rows = zip_longest(samples.prompts, samples.expected, before, after, fillvalue="")
    examples = [ReportExample(prompt, right, first, last) for prompt, right, first, last in rows if prompt]
    if lost and samples.before is not None and samples.after is not None:
        question = next(each for each in samples.before.general if each in lost)
        answers = samples.before.general[question], samples.after.general.get(question, "")
        examples.append(ReportExample(question, "", *answers, is_general=True))
    return examples
