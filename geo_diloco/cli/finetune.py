"""`geo-diloco finetune`: plan a run, serve it, and export its model."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from geo_diloco.cli import options
from geo_diloco.cli.gguf import GgufType, add_gguf, converter_for
from geo_diloco.cli.group_run import Detach, result_lines, serving
from geo_diloco.cli.init_advice import Accept, CommandOf, advised
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import answer, flag_words, peer_config, request_words, say
from geo_diloco.cli.wrapping import wrapped
from geo_diloco.common.imports import lasting_imports
from geo_diloco.common.machine_settings import SETTINGS
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.models.prefetch import prefetching
from geo_diloco.planning.data_keys import source_path
from geo_diloco.planning.request import RunRequest
from geo_diloco.system import command_line, quote

if TYPE_CHECKING:
    from geo_diloco.cli.run_view import RunView
    from geo_diloco.groups.folder import GroupFolder
    from geo_diloco.manifest import RunManifest
    from geo_diloco.models.gguf.converter import GgufConverter
    from geo_diloco.serving.attended import AttendedRun
    from geo_diloco.serving.pending import PendingRun

_NOT_FLAGS = (
    *("size", "tokenizer", "choices"),
    *("model", "data", "device", "lora", "public", "from_run", "gpus", "tokens", "schedule", "snapshot"),
    *("factory", "own_data", "script", "maximize", "minimize", "labels"),  # members run no script and lend no files
)
_REQUEST_FLAGS = [name for name in options.REQUEST_OPTIONS if name not in _NOT_FLAGS]
_SETTINGS = [
    *("device", "name", "threads", "volunteer", "max_memory", "max_up"),
    *(name for name, each in SETTINGS.items() if each.group == "Memory and speed" and name != "parallel"),
]
_FOR_FOUNDER = {"name", "log_level", "resource_check", "max_up"}
_ONLY_FOR_JOIN = {"run_dir": None, "data_dir": None, "relay": "", "announce": "", "parallel": "off"}
"""Settings that the environment or a file may give, and that this machine's learner must not take."""


def finetune(
    model: Annotated[str, typer.Argument(help="Hub name or folder of a language model or LoRA adapter.")],
    data: Annotated[
        list[str], typer.Argument(help="Files, folders, globs or URLs of chats or text, or `example` to try it out.")
    ],
    group: Annotated[str | None, typer.Option(help="Also train on the members of this group.")] = None,
    to: Annotated[Path | None, typer.Option(help="Folder for the model. [default: named after model and data]")] = None,
    gguf: GgufType = None,
    detach: Detach = False,
    lora: Annotated[
        bool | None, typer.Option("--lora/--no-lora", help="Train adapters, or all weights. [default: lora]")
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", help="Also print the logs of the run.")] = False,
    private: options.Private = False,
    yes: Accept = False,
    **flags: Any,
) -> None:
    """Fine-tune a model, save it, and say whether to keep it.

    Without --group, this trains on this machine alone, which no other can reach. After Ctrl-C or a crash, the same
    command resumes. It also rejoins a run that a group has gone on with, or collects its model.
    """
    from geo_diloco.cli.run_view import RunView
    from geo_diloco.config import peer_config_from
    from geo_diloco.groups.folder import GroupFolder
    from geo_diloco.planning.plan import check_request
    from geo_diloco.serving.attended import AttendedRun
    from geo_diloco.serving.group_run import GroupRun
    from geo_diloco.serving.pending import PendingRun

    request = RunRequest(model=model, data=data, **{name: flags.pop(name) for name in _REQUEST_FLAGS})
    request = replace(request, lora=not request.from_scratch if lora is None else lora)
    if request.lora_rank is not None and not request.lora:
        raise ConfigError("--lora-rank sizes adapters, and this run trains all weights; leave it out")
    more_words = flag_words({"group": group, "to": to, "gguf": gguf, "detach": detach or None} | flags)
    config = peer_config(flags.pop("config"), log_level="info" if verbose else None, **flags)
    _check_sources([source_path(each) for each in (*data, request.test_data) if each])
    if detach and group is None:
        raise ConfigError("--detach hands the run over to a member of a group; add --group, or leave it out")
    folder = None if group is None else GroupFolder.existing(group)
    if folder is not None and folder.read().public is not None:
        raise ConfigError(
            f"--group: the runs of `finetune` are private, and anybody can join {group} and read its runs",
            remedy=f"name a private group, or use `geo-diloco init --public` and `start --group {group}`",
        )
    check_request(request)
    converter = converter_for(gguf)
    pending = PendingRun.of_finetune(request, group, finetune_command(request, more_words))
    view = RunView()
    founder = peer_config_from(config.model_dump(include=_FOR_FOUNDER, exclude_unset=True))
    kind = AttendedRun if folder is None else partial(GroupRun, folder)
    run = kind(pending, founder, view.say, learner=config.model_copy(update=_ONLY_FOR_JOIN), detaches=detach)
    command_of = partial(finetune_command, more_words=more_words)
    plan = partial(_plan, request, run, command_of, has_group=folder is not None, yes=yes)
    _run(request, run, folder, view, to, converter, plan)


options.add_flags(finetune, request=_REQUEST_FLAGS, settings=_SETTINGS)


def finetune_command(request: RunRequest, more_words: list[str]) -> str:
    words = ["geo-diloco", "finetune", str(request.model), *(request.data or ())]
    words += [] if request.lora else ["--no-lora"]
    return command_line([*words, *request_words(request, _REQUEST_FLAGS), *more_words])


def _run(
    request: RunRequest,
    run: AttendedRun,
    group: GroupFolder | None,
    view: RunView,
    to: Path | None,
    converter: GgufConverter | None,
    plan: Callable[[], RunManifest],
) -> None:
    from geo_diloco.serving.run import RunObserver

    assert request.model and request.data
    names = [_short_name(request.model), _short_name(Path(request.data[0]).stem)]
    pending = run.pending
    choose_target = partial(_target, pending, to, "-".join(names))
    choose_target()
    with serving(run), ExitStack() as stack:
        choose_target()  # the command before this one may have taken it
        if (earlier := pending.folder()) is not None:
            is_saved = pending.saved_model() is not None
            say(
                "resuming for the report of the saved model"
                if is_saved
                else "resuming the unfinished run of this command"
            )
        elif similar := pending.similar_command():
            say("note: this is a new run, since an unfinished one of this model and data has other options", err=True)
            say(f"To resume that one instead, press Ctrl-C and run:\n  {similar}", err=True)
        needs_weights = earlier is None and not request.from_scratch
        show_download = stack.enter_context(prefetching(request.model if needs_weights else None, request.revision))
        with keep_talking("loading the libraries"), lasting_imports():
            from geo_diloco.models.lora import import_libraries
            from geo_diloco.node.folder.rundir import RunDir
            from geo_diloco.serving.report import name_witnesses
            from geo_diloco.serving.result import ModelSaver

            import_libraries()
        source = earlier or plan()
        if converter is not None:
            _check_converts(converter, source)
        show_download()
        saver = ModelSaver(choose_target, view.say)
        with view.showing():
            status = run.serve(source, RunObserver(show=view.show, on_trained=saver.save_early))
        if status is None:
            return
        status = name_witnesses(RunDir(run.folder), status, group)
        to = saver.finish(run.folder)
        pending.end()
    answer("\n".join([*result_lines(status), f"The model is saved. Try it with: geo-diloco chat {quote(str(to))}"]))
    if converter is not None:
        again = ["geo-diloco", "export", str(run.folder), "--to", str(_free_folder(f"{to.absolute()}-gguf"))]
        add_gguf(converter, to, f"run `{command_line([*again, '--gguf', converter.weight_type])}`")


def _check_converts(converter: GgufConverter, source: RunManifest | Path) -> None:
    with keep_talking("checking that llama.cpp knows the model"):
        from geo_diloco.models.gguf.rehearsal import rehearse
        from geo_diloco.node.folder.rundir import RunDir, read_manifest

        rehearse(converter, read_manifest(RunDir(source)) if isinstance(source, Path) else source)


def _plan(request: RunRequest, run: AttendedRun, command_of: CommandOf, *, has_group: bool, yes: bool) -> RunManifest:
    from geo_diloco.cli.plan_text import finetune_lines

    request = replace(request, device="cuda" if run.has_gpus() else "cpu")
    _, plan = advised(request, command_of, yes=yes)
    assert plan.recipe is not None
    say(wrapped("\n".join([*finetune_lines(plan.recipe, has_group=has_group), ""])))
    return plan.as_written()


def _check_sources(sources: list[str]) -> None:
    """Catch a mistyped path before the slow imports, and before a group's members get ready."""
    for source in sources:
        is_path = source != "stdlib" and not re.search(r"[*?\[:#]", source)
        if is_path and not os.path.exists(os.path.expanduser(source)):
            raise DataError(f"{source[:200]}: no such file or folder", remedy="check the path, or try `example`")


def _target(pending: PendingRun, to: Path | None, name: str) -> Path:
    """Return the folder for the model: a free one, or that in which this command has saved it. Raises ConfigError."""
    saved = pending.saved_model()
    if saved is not None and (to is None or saved.is_in(to)):
        return to or saved.folder
    to = to or _free_folder(name)
    _check_target(to)
    return to


def _check_target(to: Path) -> None:
    """Refuse now what `export` would refuse after the training."""
    if to.exists() and (not to.is_dir() or any(to.iterdir())):
        raise ConfigError(f"--to {to}: already there and not an empty folder; name a new one, or leave it out")
    nearest = next(path for path in (to, *to.absolute().parents) if path.exists())
    if not (nearest.is_dir() and os.access(nearest, os.W_OK)):
        raise ConfigError(f"--to {to}: {nearest} is no folder that you can write to; name another")


def _short_name(source: str) -> str:
    name = os.path.basename(os.path.abspath(source))
    return re.sub(r"[^\w.-]+", "-", name).strip(".-")[:60] or "model"


def _free_folder(name: str) -> Path:
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    return next(Path(each) for each in names if not os.path.lexists(each))
