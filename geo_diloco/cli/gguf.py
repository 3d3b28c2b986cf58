"""The flag `--gguf [TYPE]` of `finetune` and `export`."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import answer, say
from geo_diloco.common.observability import printable, size_text
from geo_diloco.errors import ModelError
from geo_diloco.models.gguf import fetch
from geo_diloco.models.gguf.converter import (
    CONVERTER_TYPES,
    DEFAULT_TYPE,
    GGUF_FILE,
    QUANTIZER,
    QUANTIZER_TYPES,
    GgufConverter,
    why_unfaithful,
)
from geo_diloco.system import command_line

GgufType = Annotated[
    str | None,
    typer.Option(
        "--gguf",
        metavar="[TYPE]",
        help=f"Also write a file for llama.cpp, Ollama and LM Studio: {', '.join(CONVERTER_TYPES)}, or with "
        f"{QUANTIZER} {', '.join(QUANTIZER_TYPES)}. Without TYPE, {DEFAULT_TYPE}.",
    ),
]
_LIKE_A_TYPE = re.compile(r"([it]?q|b?f|fp|b?float|int)\d+(_\w{1,3})*", re.IGNORECASE)


def with_gguf_type(words: Sequence[str]) -> list[str]:
    """Give a bare `--gguf` its default, because typer has no options whose value is optional."""
    completed = list(words)
    for index, word in enumerate(words):
        if word == "--":
            break
        if word == "--gguf" and not any(map(_is_meant_as_type, words[index + 1 : index + 2])):
            completed[index] = f"--gguf={DEFAULT_TYPE}"
    return completed


def _is_meant_as_type(word: str) -> bool:
    is_known = word.lower() in CONVERTER_TYPES + QUANTIZER_TYPES
    return is_known or (_LIKE_A_TYPE.fullmatch(word) is not None and not os.path.exists(word))


def converter_for(weight_type: str | None) -> GgufConverter | None:
    from geo_diloco.config import state_root

    if weight_type is None:
        return None
    with keep_talking("downloading the converter"):
        return GgufConverter(weight_type, state_root() / fetch.FOLDER, partial(say, err=True))


def add_gguf(converter: GgufConverter, folder: Path, retry: str) -> None:
    """Convert a finished export, and print the command that runs it. `retry` says how to try again."""
    from geo_diloco.models.gguf.launch import prepare_launch, why_ollama_lacks_tools

    outcome = f"the model in {folder} is complete without {GGUF_FILE}"
    if why := why_unfaithful(folder):
        raise ModelError(f"--gguf: {why}", remedy=f"{outcome}; load it with transformers or `geo-diloco chat`")
    remedy = f"{outcome}; to try again, {retry}"
    try:
        with keep_talking("converting to GGUF"):
            converter.convert(folder)
        command = prepare_launch(folder)
    except (ModelError, OSError) as error:
        raise ModelError(f"--gguf: {error}", remedy=remedy) from error
    except KeyboardInterrupt:
        say(f"stopped; {remedy}", err=True)
        raise
    if why := why_ollama_lacks_tools(folder):
        remedy = "for Ollama, train it again with `finetune --chat-template chatml`"
        say(printable(f"warning: the Modelfile can't pass tools to this model, because {why}; {remedy}"), err=True)
    file = folder / GGUF_FILE
    size = size_text(file.stat().st_size)
    ollama = command_line(["ollama", "create", "my-model", "--file", str(folder / "Modelfile")])
    answer(
        f"wrote {file} ({converter.weight_type}, {size}); add it to Ollama with:\n  {ollama}\n"
        f"or run it in llama.cpp with:\n  {command_line(command)}"
    )
