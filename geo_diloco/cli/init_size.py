"""`init --size`: make a model's folder beside the manifest, and plan the run that pretrains it."""

from __future__ import annotations

import shutil
from dataclasses import replace
from itertools import count
from pathlib import Path

from geo_diloco.cli.init_advice import CommandOf, advised
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import say
from geo_diloco.cli.wrapping import wrapped
from geo_diloco.common.observability import printable
from geo_diloco.config.quantities import tokens_text
from geo_diloco.data.tokenizer_files import open_tokenizer
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.models.new_model import train_tokenizer, vocabulary_for, write_model
from geo_diloco.planning.plan import RunPlan, parameters_of, sources_of
from geo_diloco.planning.request import RunRequest


def plan_with_new_model(
    asked: RunRequest, manifest: Path, command_of: CommandOf, *, yes: bool
) -> tuple[RunRequest, RunPlan]:
    """Like `advised`. After a failure, no folder is left."""
    parameters = parameters_of(asked)
    folder = _new_folder(manifest.with_name(f"{manifest.stem}-{tokens_text(parameters)}"))
    request = replace(asked, model=str(folder), from_scratch=True, size=None, tokenizer=None)

    def write(request: RunRequest) -> str:
        if asked.tokenizer is not None:
            tokenizer = open_tokenizer(asked.tokenizer)
        else:
            with keep_talking("training the tokenizer"):
                tokenizer = train_tokenizer(sources_of(request), vocabulary_for(parameters))
        config = write_model(folder, parameters, tokenizer, request.sequence_length)
        shape = f"{config['num_hidden_layers']} layers of width {config['hidden_size']}"
        return f"a Qwen3 model with {shape}, and a tokenizer of {len(tokenizer):,} tokens"

    try:
        write_model(folder, parameters, train_tokenizer([], 0), request.sequence_length)  # to list the data with
        try:
            made = write(request)
        except DataError:
            if asked.tokenizer is None:
                _refuse_unreadable(request, command_of)
            raise
        chosen, plan = advised(request, command_of, yes=yes)
        if chosen != request:  # the user has chosen other columns or files
            made = write(chosen)
            chosen, plan = advised(chosen, command_of, yes=True)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    other = f"To change it, edit its config.json, and repeat `init` with --model {folder} --from-scratch --force"
    say(wrapped(printable(f"note: {folder} has {made}. {other}"), err=True), err=True)
    return chosen, plan


def _refuse_unreadable(request: RunRequest, command_of: CommandOf) -> None:
    """If the data can't be listed, raise the refusal that offers other commands."""
    try:
        sources_of(request)
    except DataError:
        advised(request, command_of, yes=True)


def _new_folder(wanted: Path) -> Path:
    """Never reuse a folder: its config may be edited, and another manifest may name it."""
    names = (wanted if number == 1 else wanted.with_name(f"{wanted.name}-{number}") for number in count(1))
    folder = next(each for each in names if not each.exists())
    try:
        folder.mkdir()
    except OSError as exc:
        raise ConfigError(f"{folder}: {exc.strerror or exc}; choose a manifest in a folder that you can write") from exc
    return folder
