"""`geo-diloco chat`: talk to an export, an adapter or a run."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from typing import TYPE_CHECKING, Annotated

import typer

from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import answer, check_number, say
from geo_diloco.cli.runs import locate
from geo_diloco.common.model_names import refuse_gguf
from geo_diloco.common.observability import stderr_log
from geo_diloco.common.scoring import tool_calls, without_reasoning
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.planning.data_keys import with_line_breaks
from geo_diloco.system.temporary import temporary_folder
from geo_diloco.system.terminal import own_keyboard

if TYPE_CHECKING:
    from geo_diloco.models.conversation import ChatModel

_INVITE_OR_HUB_NAME = re.compile(r"\s*(gd\d+-|env:)|\w[\w.-]*/[\w.-]+$")
_YOU = "you:   "

MaxTokensFlag = Annotated[int, typer.Option(help="The longest answer.")]
DeviceFlag = Annotated[str, typer.Option(help="auto, cpu, cuda[:N], xpu[:N] or mps.")]


def chat(
    model: Annotated[
        str | None,
        typer.Argument(
            metavar="[MODEL_OR_RUN]", help="An export, an adapter, a hub model or a run. [default: the only run here]"
        ),
    ] = None,
    compare: Annotated[bool, typer.Option("--compare", help="Also show the answers of the model's base.")] = False,
    max_tokens: MaxTokensFlag = 256,
    device: DeviceFlag = "auto",
    system: Annotated[
        str | None, typer.Option(metavar="TEXT", help="The system turn, or '' for none. [default: as in training]")
    ] = None,
) -> None:
    """Talk to a model.

    Answers are greedy. A paste is one message, and Ctrl-D ends the conversation. From a pipe, each line is a question
    of its own.
    """
    is_typed = sys.stdin is not None and sys.stdin.isatty()
    keyboard = own_keyboard() if is_typed else nullcontext()
    with keyboard, temporary_folder("geo-diloco-chat-") as scratch:
        check_number("--max-tokens", max_tokens, 1, 1 << 20)
        source = model_source(model)
        with keep_talking("loading the model"):
            from geo_diloco.tools.answers.models import ChatOpener

            found = ChatOpener(device, scratch, stderr_log(None, level="info")).find(source, with_base=compare)
            models = found.load(system=system and with_line_breaks(system))
        if found.prompting.calls_tools and not found.prompting.tools:
            say("note: the model's rows shared no list of tools, so it is asked without one", err=True)
        if is_typed:
            _converse(models, max_tokens)
        else:
            _answer_lines(models, max_tokens)


def model_source(model: str | None) -> str:
    """Resolve a model's argument, and refuse what can't be one before the slow imports."""
    source = locate(model, newest=True)
    refuse_gguf(source)
    if not (os.path.exists(os.path.expanduser(source)) or _INVITE_OR_HUB_NAME.match(source)):
        raise ConfigError(f"{source[:200]}: no such folder or run; `geo-diloco runs` lists this machine's runs")
    return source


def _converse(models: Mapping[str, ChatModel], max_tokens: int) -> None:
    from geo_diloco.cli.chat_editor import typed_questions

    prompting = models["model"].prompting
    if prompting.system:
        say(f"System turn: {prompting.system[:200]!r}{'...' * (len(prompting.system) > 200)}", err=True)
    if prompting.form:
        say(f"The model learned prompts of the form {prompting.form!r}, and sees each message alone.", err=True)
    if prompting.tools or prompting.calls_tools:
        say("No tool is run, so a call is only shown, and the next message begins a new conversation.", err=True)
    histories: dict[str, list[dict[str, str]]] = {}
    for question in typed_questions(_YOU):
        try:
            for name, model in models.items():
                history = [] if prompting.form else histories.setdefault(name, [])
                history.append({"role": "user", "content": question})
                _show(f"{name + ':':7}")
                history.append({"role": "assistant", "content": model.answer(history, max_tokens, _show)})
                _show("\n")
                if tool_calls(without_reasoning(history[-1]["content"])):
                    history.clear()
        except DataError as error:
            histories.clear()
            say(f"\nerror {error.code}: {error}. The next message begins a new conversation.", err=True)


def _answer_lines(models: Mapping[str, ChatModel], max_tokens: int) -> None:
    has_labels = len(models) > 1
    for question in _piped_questions():
        _show(f"{_YOU}{question}\n" * has_labels)
        for name, model in models.items():
            _show(f"{name + ':':7}" * has_labels)
            model.answer([{"role": "user", "content": question}], max_tokens, _show)
            _show("\n")


def _piped_questions() -> Iterator[str]:
    for line in sys.stdin.buffer if sys.stdin is not None else ():
        if question := line.decode("utf-8-sig", "replace").strip():
            yield question


def _show(text: str) -> None:
    """Print at once, without the control characters by which a model could drive the terminal."""
    shown = "".join(each if each.isprintable() or each in "\n\t" else "?" for each in text)
    encoding = sys.stdout.encoding or "utf-8"
    try:
        print(shown.encode(encoding, "replace").decode(encoding), end="", flush=True)
    except BrokenPipeError:
        answer("")  # discards the rest of the output
        raise typer.Exit from None
