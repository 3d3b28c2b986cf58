"""`geo-diloco evaluate`: answer the rows of a file, and score the answers."""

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
from geo_diloco.errors import DataError
from geo_diloco.system.temporary import temporary_folder
from geo_diloco.tools.planning.data_keys import OPTION_OF_KEY
from geo_diloco.tools.planning.request import RunRequest, option_flag

if TYPE_CHECKING:
    from geo_diloco.tools.answers.evaluation import AnswerTotals
    from geo_diloco.tools.answers.predictions import WriteRecord
    from geo_diloco.tools.answers.questions import QuestionFile
    from geo_diloco.training.chat.prompting import Prompting
    from geo_diloco.training.models.conversation import ChatModel

READING_OPTIONS = (
    *("prompt", "answer", "system", "each", "best", "answer_if", "keep_rows", "ignore_field"),
    *("messages_field", "prompt_field", "answer_field", "encoding"),
)
LOG_EVERY_S = 30.0
"""How often the progress is printed where there is no terminal for a bar."""


def evaluate(
    model: Annotated[str, typer.Argument(metavar="MODEL", help="An export, an adapter, a hub model or a run.")],
    file: Annotated[str, typer.Argument(metavar="FILE", help="Rows with questions and, if known, their answers.")],
    predictions: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write each row's answer to this .jsonl or .csv file.")
    ] = None,
    compare: Annotated[bool, typer.Option("--compare", help="Also score the model's base.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the scores as JSON.")] = False,
    max_tokens: MaxTokensFlag = 256,
    device: DeviceFlag = "auto",
    **flags: Any,
) -> None:
    """Score a model's answers to the rows of a file.

    The file is read as the model's training data was, unless flags say otherwise. Answers are greedy.
    """
    check_number("--max-tokens", max_tokens, 1, 1 << 20)
    source = model_source(model)
    request = RunRequest(**flags)
    with temporary_folder("geo-diloco-evaluate-") as scratch, ExitStack() as stack:
        with keep_talking("loading the model"):
            from geo_diloco.tools.answers.models import ChatOpener
            from geo_diloco.tools.answers.predictions import prediction_writer

            found = ChatOpener(device, scratch, stderr_log(None, level="info")).find(source, with_base=compare)
            questions = _read(file, found.prompting, request)
            target = predictions and Path(os.path.expanduser(predictions))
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


def _read(file: str, trained: Prompting, request: RunRequest) -> QuestionFile:
    from geo_diloco.tools.answers.questions import QuestionFile

    try:
        questions = QuestionFile(file, trained, request, _note)
    except DataError as error:
        message = str(error)
        for key, name in OPTION_OF_KEY.items():  # this command has no manifest
            message = message.replace(f"data.{key}", option_flag(name if name in READING_OPTIONS else "prompt_field"))
        raise DataError(message) from error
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
    with _progress(questions.count * len(models)) as advance:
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
def _progress(total: int) -> Iterator[Callable[[int], None]]:
    from rich.console import Console
    from rich.progress import MofNCompleteColumn, Progress

    console = Console(stderr=True)
    columns = (*Progress.get_default_columns(), MofNCompleteColumn())
    bar = Progress(*columns, console=console, transient=True, refresh_per_second=2, speed_estimate_period=3600)
    task = bar.add_task("answering", total=total)
    bar.advance(task, 0)  # the estimate of the time left counts from here
    logged_at = time.monotonic()

    def advance(count: int) -> None:
        nonlocal logged_at
        bar.advance(task, count)
        if not console.is_interactive and time.monotonic() - logged_at >= LOG_EVERY_S:
            logged_at = time.monotonic()
            _note(f"answered {bar.tasks[0].completed:,.0f} of {total:,}")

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
    if unscored := summary["rows"] - summary["scored"] - summary["skipped"]:
        yield f"Not scored: {unscored:,} row(s) without a right answer"
    if summary["skipped"]:
        yield f"Skipped: {summary['skipped']:,} of {summary['rows']:,} rows"
    if predictions is not None:
        yield f"The predictions are in {predictions}"
    elif unscored:
        yield "To save the model's answers, add --predictions answers.csv"


def _score_lines(totals: AnswerTotals, max_tokens: int) -> Iterator[str]:
    summary = totals.summary()
    if scored := summary["scored"]:
        right = summary["right"]
        yield f"Exact match: {right / scored:.1%} ({right:,} of {scored:,} rows; {interval_text(right, scored)})"
    if totals.has_long_answers:
        yield f"Word overlap: {summary['word_overlap']:.1%}"
    for form, counts in summary["forms"].items():
        yield f"Valid {FORM_NAMES[form]}: {counts['valid']:,} of {counts['rows']:,}"
    if summary["cut_off"]:
        yield f"Cut off: {summary['cut_off']:,} answer(s) reached --max-tokens {max_tokens} or the context's end"
