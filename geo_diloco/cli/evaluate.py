"""`geo-diloco evaluate`: score a model's answers to the rows of a file, or its loss on plain text."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from geo_diloco.cli.chat import DeviceFlag, MaxTokensFlag, model_source
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import add_flags, answer, check_number, say
from geo_diloco.common.observability import printable, stderr_log
from geo_diloco.common.scoring import FORM_NAMES, interval_text
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.planning.data_keys import OPTION_OF_KEY
from geo_diloco.planning.request import RunRequest, option_flag
from geo_diloco.system.temporary import temporary_folder

if TYPE_CHECKING:
    from geo_diloco.data.chat.prompting import Prompting
    from geo_diloco.learner.evaluation.text import TextFiles
    from geo_diloco.models.conversation import ChatModel
    from geo_diloco.tools.answers.evaluation import AnswerTotals
    from geo_diloco.tools.answers.models import FoundModel
    from geo_diloco.tools.answers.predictions import WriteRecord
    from geo_diloco.tools.answers.questions import QuestionFile

QUESTION_OPTIONS = (
    *("prompt", "answer", "system", "each", "best", "answer_if", "ignore_field"),
    *("messages_field", "prompt_field", "answer_field"),
)
READING_OPTIONS = (*QUESTION_OPTIONS, "keep_rows", "encoding", "text", "token_dtype", "special_tokens")
LOG_EVERY_S = 30.0
"""How often the progress is printed where there is no terminal for a bar."""


def evaluate(
    model: Annotated[str, typer.Argument(metavar="MODEL", help="An export, an adapter, a hub model or a run.")],
    file: Annotated[str, typer.Argument(metavar="FILE", help="Questions, with answers if known; or text or tokens.")],
    predictions: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write each row's answer to this .jsonl or .csv file.")
    ] = None,
    compare: Annotated[bool, typer.Option("--compare", help="Also score the model's base.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the scores as JSON.")] = False,
    likelihood: Annotated[
        bool | None,
        typer.Option("--likelihood/--generate", help="How multiple-choice rows are answered.", show_default=False),
    ] = None,
    max_tokens: MaxTokensFlag = 256,
    device: DeviceFlag = "auto",
    **flags: Any,
) -> None:
    """Score a model's answers to the rows of a file, or its loss on text.

    The file is read as the model's training data was, unless flags say otherwise. Answers are greedy.
    Multiple-choice rows are scored by likelihood, as lm_eval does, unless the model learnt to write their answers.
    Plain text and token files give the loss and the bits per byte.
    """
    check_number("--max-tokens", max_tokens, 1, 1 << 20)
    source = model_source(model)
    request = RunRequest(**flags)
    with temporary_folder("geo-diloco-evaluate-") as scratch, ExitStack() as stack:
        with keep_talking("loading the model"):
            from geo_diloco.tools.answers.models import ChatOpener
            from geo_diloco.tools.answers.predictions import prediction_writer

            found = ChatOpener(device, scratch, stderr_log(None, level="info")).find(source, with_base=compare)
            target = predictions and Path(os.path.expanduser(predictions))
            path = Path(os.path.expanduser(file))
            has_choices = _wants_likelihood(path, found.prompting, request, likelihood=likelihood)
            wants_answers = predictions is not None or likelihood is False
            text = None if has_choices else _find_text(file, found.prompting, request, wants_answers=wants_answers)
        if has_choices:
            _score_choices(found, path, stack.enter_context(prediction_writer(target, [path])), as_json=as_json)
            return
        if text is not None:
            _measure_text(found, text, as_json=as_json)
            return
        with keep_talking("loading the model"):
            questions = _read(file, found.prompting, request)
            write = stack.enter_context(prediction_writer(target, questions.paths))
            models = found.load(system=None if request.system is None else "")  # the rows then have their own
        by_model = _score(models, questions, max_tokens, write)
    if as_json:
        answer(json.dumps(by_model["model"].summary() | ({"base": by_model["base"].summary()} if compare else {})))
    else:
        answer("\n".join(_report(by_model, max_tokens, predictions)))


add_flags(evaluate, request=READING_OPTIONS)


def _note(text: str) -> None:
    say(printable(text), err=True)


def _with_flags(message: str) -> str:
    """This command has no manifest."""
    for key, name in OPTION_OF_KEY.items():
        message = message.replace(f"data.{key}", option_flag(name if name in READING_OPTIONS else "prompt_field"))
    return message


def _wants_likelihood(path: Path, trained: Prompting, request: RunRequest, *, likelihood: bool | None) -> bool:
    """A model that has learnt to write the right choice is asked as in its training."""
    from geo_diloco.data.multiple_choice import has_choices

    stated = [name for name in READING_OPTIONS if getattr(request, name) != getattr(RunRequest(), name)]
    if likelihood and stated:
        raise ConfigError(f"--likelihood finds the fields by their names; leave out {option_flag(stated[0])}")
    if likelihood is not None:
        return likelihood
    return not stated and not any(each.option_fields or each.prompt for each in trained.rows) and has_choices(path)


def _score_choices(found: FoundModel, path: Path, write: WriteRecord, *, as_json: bool) -> None:
    from geo_diloco.data.multiple_choice import read_questions
    from geo_diloco.learner.evaluation.likelihood import count_right
    from geo_diloco.tools.answers.evaluation import choice_records, choose_with

    questions = read_questions(path)
    first = questions[0]
    total = len(questions)
    _note(f"scoring {total:,} multiple-choice question(s) by likelihood; to have answers written, add --generate")
    _note(f"first prompt: {first.prompt[:200]!r}")
    _note(f"right answer: {first.choices[first.answer][:200]!r}")
    with keep_talking("loading the model"):
        models = found.load(needs_tokenizer=False)
    with _progress(total * len(models), "scoring", "scored") as advance:
        answers = {name: choose_with(each, questions, advance) for name, each in models.items()}
    for record in choice_records(questions, answers):
        write(record)
    counts = {name: count_right(questions, each) for name, each in answers.items()}
    chance = sum(1 / len(each.choices) for each in questions) / total
    if as_json:
        shares = {name: {key: right / total for key, right in each.items()} for name, each in counts.items()}
        answer(json.dumps({"scored": total, "chance": chance} | shares.pop("model") | shares))
        return
    for name, each in counts.items():
        label = f"{name + ':':7}" if len(counts) > 1 else ""
        for title, right in (("Accuracy", each["acc"]), ("Length-normalised accuracy", each["acc_norm"])):
            answer(f"{label}{title}: {right / total:.1%} ({right:,} of {total:,} rows; {interval_text(right, total)})")
    answer(f"Guessing would give {chance:.1%}")


def _find_text(file: str, trained: Prompting, request: RunRequest, *, wants_answers: bool) -> TextFiles | None:
    """Return None if questions are meant. Without --text, a table has those if the model was trained on some."""
    from geo_diloco.tools.answers.text import find_text

    has_questions = wants_answers or any(getattr(request, name) is not None for name in QUESTION_OPTIONS)
    if has_questions and request.text is not None:
        raise ConfigError("--text measures a loss, and the other flags are for questions; give only one kind")
    try:
        text = None if has_questions else find_text(file, request)
    except DataError as error:
        if request.text is None and request.token_dtype is None:
            return None  # the reader of questions knows more forms, and reports the same faults
        raise DataError(_with_flags(str(error))) from error
    is_guessed_table = text is not None and request.text is None and text.files[0].is_table
    return None if is_guessed_table and trained.rows else text


def _measure_text(found: FoundModel, text: TextFiles, *, as_json: bool) -> None:
    for line in text.notes:
        _note(_with_flags(line))
    _note(f"measuring the loss on {len(text.files):,} file(s), beginning with {text.files[0].path}")
    if text.files[0].is_table:
        _note("its rows are read as plain text; to score answers, name their fields with --prompt and --answer")
    with keep_talking("loading the model"):
        models = found.load(needs_tokenizer=False)
    with _progress(text.extent, "measuring", "read") as advance:
        summaries = {name: each.summary() for name, each in text.measure(models, found.context, advance).items()}
    if as_json:
        answer(json.dumps(summaries.pop("model") | summaries))
        return
    for name, each in summaries.items():
        label = f"{name + ':':7}" if len(summaries) > 1 else ""
        tokens = f"{each['tokens']:,} tokens, in sequences of {each['sequence_length']:,}"
        answer(f"{label}Loss: {each['loss']:.4f} ({tokens})")
        if each["bits_per_byte"] is None:
            answer(f"{label}Bits per byte: unknown, since the model has no tokenizer to decode the tokens")
        else:
            answer(f"{label}Bits per byte: {each['bits_per_byte']:.4f} ({each['bytes']:,} bytes)")


def _read(file: str, trained: Prompting, request: RunRequest) -> QuestionFile:
    from geo_diloco.tools.answers.questions import QuestionFile

    try:
        questions = QuestionFile(file, trained, request, _note)
    except DataError as error:
        raise DataError(_with_flags(str(error))) from error
    _note(f"first prompt: {questions.first.text[:200]!r}")
    if questions.first.answer is not None and (expected := questions.first.answer["content"]):
        _note(f"right answer: {expected[:200]!r}")
    return questions


def _score(
    models: Mapping[str, ChatModel], questions: QuestionFile, max_tokens: int, write: WriteRecord
) -> dict[str, AnswerTotals]:
    from geo_diloco.tools.answers.evaluation import AnswerTotals, predict

    by_model = {name: AnswerTotals(name) for name in models}
    first_skip = ""
    with _progress(questions.count * len(models), "answering", "answered") as advance:
        for prediction in predict(models, questions, max_tokens, advance):
            write(prediction.record(models))
            for totals in by_model.values():
                totals.add(prediction)
            if prediction.skipped and not first_skip:
                first_skip = f"row {prediction.row:,} was skipped: {prediction.skipped}"
    if by_model["model"].summary()["skipped"] == questions.count:
        raise DataError(f"no row could be asked ({printable(first_skip)})", remedy="correct the rows or the flags")
    if first_skip:
        _note(first_skip)
    return by_model


@contextmanager
def _progress(total: int, doing: str, done: str) -> Iterator[Callable[[int], None]]:
    from rich.console import Console
    from rich.progress import MofNCompleteColumn, Progress

    console = Console(stderr=True)
    columns = (*Progress.get_default_columns(), MofNCompleteColumn())
    bar = Progress(*columns, console=console, transient=True, refresh_per_second=2, speed_estimate_period=3600)
    task = bar.add_task(doing, total=total)
    bar.advance(task, 0)  # the estimate of the time left counts from here
    logged_at = time.monotonic()

    def advance(count: int) -> None:
        nonlocal logged_at
        bar.advance(task, count)
        if not console.is_interactive and time.monotonic() - logged_at >= LOG_EVERY_S:
            logged_at = time.monotonic()
            _note(f"{done} {bar.tasks[0].completed:,.0f} of {total:,}")

    with bar if console.is_interactive else ExitStack():
        yield advance


def _report(by_model: Mapping[str, AnswerTotals], max_tokens: int, predictions: Path | None) -> Iterator[str]:
    for name, totals in by_model.items():
        label = f"{name + ':':7}" if len(by_model) > 1 else ""
        yield from (label + line for line in _score_lines(totals, max_tokens))
    summary = by_model["model"].summary()
    if summary["confusions"]:
        yield "Commonest confusions (right answer -> the model's):"
        yield from (
            f"{each['rows']:6,}  {each['expected']!r} -> {each['prediction']!r}" for each in summary["confusions"]
        )
    if unscored := summary["turns"] - summary["scored"] - summary["skipped"]:
        yield f"Not scored: {unscored:,} row(s) without a right answer"
    if summary["skipped"]:
        yield f"Skipped: {summary['skipped']:,} of {summary['turns']:,} {_unit(summary)}"
    if predictions is not None:
        yield f"The predictions are in {predictions}"
    elif unscored:
        yield "To save the model's answers, add --predictions answers.csv"


def _unit(summary: Mapping[str, Any]) -> str:
    return "rows" if summary["turns"] == summary["rows"] else "turns"


def _score_lines(totals: AnswerTotals, max_tokens: int) -> Iterator[str]:
    summary = totals.summary()
    for title, counts, unit in (("Exact match", summary, _unit(summary)), ("Right calls", summary["calls"], "turns")):
        if scored := counts["scored"]:
            right = counts["right"]
            yield f"{title}: {right / scored:.1%} ({right:,} of {scored:,} {unit}; {interval_text(right, scored)})"
    if totals.has_long_answers:
        yield f"Word overlap: {summary['word_overlap']:.1%}"
    for form, counts in summary["forms"].items():
        yield f"Valid {FORM_NAMES[form]}: {counts['valid']:,} of {counts['rows']:,}"
    if summary["cut_off"]:
        yield f"Cut off: {summary['cut_off']:,} answer(s) reached --max-tokens {max_tokens} or the context's end"
