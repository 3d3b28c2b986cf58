"""`geo-diloco chat`: talk to an export, an adapter or a run."""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import answer, check_number
from geo_diloco.cli.runs import locate
from geo_diloco.errors import ConfigError

if TYPE_CHECKING:
    from geo_diloco.training.models.conversation import ChatModel

_INVITE_OR_HUB_NAME = re.compile(r"\s*(gd\d+-|env:)|\w[\w.-]*/[\w.-]+$")


def chat(
    model: Annotated[
        str | None,
        typer.Argument(
            metavar="[MODEL_OR_RUN]", help="An export, an adapter, a hub model or a run. [default: the only run here]"
        ),
    ] = None,
    compare: Annotated[bool, typer.Option("--compare", help="Also show the answers of the model's base.")] = False,
    max_tokens: Annotated[int, typer.Option(help="The longest answer.")] = 256,
    device: Annotated[str, typer.Option(help="auto, cpu, cuda[:N], xpu[:N] or mps.")] = "auto",
) -> None:
    """Talk to a model.

    Answers are greedy. An empty line ends the conversation. From a pipe, each line is a question of its own.
    """
    check_number("--max-tokens", max_tokens, 1, 1 << 20)
    source = locate(model, newest=True)
    if not (os.path.exists(os.path.expanduser(source)) or _INVITE_OR_HUB_NAME.match(source)):  # before the slow imports
        raise ConfigError(f"{source[:200]}: no such folder or run; `geo-diloco runs` lists this machine's runs")
    with tempfile.TemporaryDirectory(prefix="geo-diloco-chat-") as scratch:
        with keep_talking("loading the model"):
            from geo_diloco.common.observability import stderr_log
            from geo_diloco.tools.admin.chat import ChatOpener

            models = ChatOpener(device, Path(scratch), stderr_log(None, level="info")).open(source, with_base=compare)
        _converse(models, max_tokens)


def _converse(models: Mapping[str, ChatModel], max_tokens: int) -> None:
    is_typed = sys.stdin is not None and sys.stdin.isatty()
    has_labels = is_typed or len(models) > 1
    histories: dict[str, list[dict[str, str]]] = {name: [] for name in models}
    for question in _typed_questions() if is_typed else _piped_questions():
        if has_labels and not is_typed:
            _show(f"you:   {question}\n")
        for name, model in models.items():
            history = histories[name] if is_typed else []
            history.append({"role": "user", "content": question})
            _show(f"{name + ':':7}" * has_labels)
            history.append({"role": "assistant", "content": model.answer(history, max_tokens, _show)})
            _show("\n")


def _typed_questions() -> Iterator[str]:
    with suppress(EOFError):
        while question := input("you:   ").strip():
            yield question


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
