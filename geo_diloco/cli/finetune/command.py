"""`geo-diloco finetune`: `init`, `start`, `join` and `export` in one command."""

from __future__ import annotations

import inspect
import itertools
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from geo_diloco.cli import options
from geo_diloco.cli.data_text import LEGEND, example_text, source_lines
from geo_diloco.cli.init import init, private_planner
from geo_diloco.cli.init_advice import InitCommand
from geo_diloco.cli.init_data import source_path
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import answer, peer_config, say
from geo_diloco.common.machine_settings import SETTINGS, flag_of
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.system import command_line, quote

if TYPE_CHECKING:
    from geo_diloco.config import PeerConfig
    from geo_diloco.manifest import RunManifest
    from geo_diloco.runtime.wire.status import RunStatus
    from geo_diloco.tools.finetune.pending import PendingRun
    from geo_diloco.tools.group.folder import GroupFolder
    from geo_diloco.training.planning.recipe import Recipe

_INIT = inspect.signature(init, eval_str=True).parameters
_NOT_FROM_INIT = (
    *("path", "force", "model", "data", "device", "lora", "private", "from_run"),
    *("factory", "own_data", "script", "maximize", "minimize", "labels"),  # members run no script and lend no files
)
_INIT_FLAGS = [name for name in _INIT if name not in _NOT_FROM_INIT]
_SETTINGS = [
    *("device", "name", "threads", "volunteer", "max_memory"),
    *(name for name, each in SETTINGS.items() if each.group == "Memory and speed" and name != "parallel"),
]
_ONLY_FOR_JOIN = {"run_dir": None, "data_dir": None, "relay": "", "announce": ""}
"""Settings that the environment or a file may give, and that this machine's learner must not take."""


class FinetuneCommand(InitCommand):
    """The call of `init` that a call of `finetune` implies. It is written out as the latter."""

    def __init__(self, chosen: Mapping[str, Any], more_words: list[str]) -> None:
        super().__init__(init, {name: each.default for name, each in _INIT.items()} | dict(chosen))
        self._more_words = more_words

    def __str__(self) -> str:
        given = self.options
        words = ["geo-diloco", "finetune", given["model"], *given["data"]]
        words += [] if given["lora"] else ["--no-lora"]
        words += self.flag_words({name: given[name] for name in _INIT_FLAGS})
        return command_line([*words, *self._more_words])


def finetune(
    model: Annotated[str, typer.Argument(help="Hub name or folder of a language model or LoRA adapter.")],
    data: Annotated[
        list[str], typer.Argument(help="Files, folders, globs or URLs of chats or text, or `example` to try it out.")
    ],
    group: Annotated[str | None, typer.Option(help="Also train on the members of this group.")] = None,
    to: Annotated[Path | None, typer.Option(help="Folder for the model. [default: named after model and data]")] = None,
    lora: Annotated[
        bool | None, typer.Option("--lora/--no-lora", help="Train adapters, or all weights. [default: lora]")
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", help="Also print the logs of the run.")] = False,
    private: Annotated[bool, typer.Option("--private", help="Accepted as for `init`; the run always is.")] = False,
    **flags: Any,
) -> None:
    """Fine-tune a model, save it, and say whether to keep it.

    Without --group, this trains on this machine alone, and opens no port. After Ctrl-C or a crash, the same command
    resumes.
    """
    from geo_diloco.tools.finetune.pending import PendingRun
    from geo_diloco.tools.group.folder import GroupFolder

    chosen = {name: flags.pop(name) for name in _INIT_FLAGS}
    chosen |= {"model": model, "data": data, "lora": not chosen["from_scratch"] if lora is None else lora}
    command = FinetuneCommand(chosen, _other_words({"group": group, "to": to} | flags))
    config = peer_config(flags.pop("config"), log_level="info" if verbose else None, **flags)
    config = config.model_copy(update=_ONLY_FOR_JOIN)
    sources = [source_path(each) for each in (*data, chosen["test_data"]) if each]
    _check_sources(sources)
    _check_target(to or _free_folder("model"))
    folder = None if group is None else GroupFolder.existing(group)
    files = [model, *sources, *filter(None, [chosen["chat_template"]])]
    _run(command, PendingRun(chosen | {"group": group}, files), folder, config, to)


_own_parameters = list(inspect.signature(finetune, eval_str=True).parameters.values())
finetune.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
    [*_own_parameters[:-1], *(_INIT[name] for name in _INIT_FLAGS), _own_parameters[-1]]
)
options.add_settings(finetune, _SETTINGS)


def _run(
    command: FinetuneCommand, pending: PendingRun, group: GroupFolder | None, config: PeerConfig, to: Path | None
) -> None:
    from geo_diloco.cli.finetune.view import FineTuneView
    from geo_diloco.runtime.discovery.availability import require_dht
    from geo_diloco.tools.finetune.session import RESUME, FineTune

    require_dht("a fine-tune's founder")
    plan = private_planner(command)
    names = [_short_name(each) for each in (command.options["model"], Path(command.options["data"][0]).stem)]
    view = FineTuneView()
    try:
        with FineTune(pending, group, config, view.say) as job:
            _check_target(to)  # the command before this one may have taken it
            source: Path | RunManifest | None = job.earlier_folder
            if source is None:
                with keep_talking("loading the libraries"):
                    on_gpu = job.has_gpus()
                recipe, source = plan(on_gpu)
                say(_plan_text(recipe, has_group=group is not None))
            else:
                say("resuming the unfinished run of this command")
            with view.showing():
                status = job.train(source, names[0], view.show)
            to = to or _free_folder("-".join(names))
            job.export(to)
    except (KeyboardInterrupt, SystemExit):
        if pending.folder() is not None:
            say(f"stopped; {RESUME}", err=True)
        raise
    answer(_result_text(status, to))


def _other_words(flags: Mapping[str, Any]) -> list[str]:
    words = []
    for name, value in flags.items():
        flag = flag_of(name) if name in SETTINGS else f"--{name}"
        if isinstance(value, bool):
            words.append(flag if value else f"--no-{flag.removeprefix('--')}")
        elif value is not None:
            words += [flag, str(value)]
    return words


def _check_sources(sources: list[str]) -> None:
    """Catch a mistyped path before the slow imports, and before a group's members get ready."""
    for source in sources:
        is_path = source != "stdlib" and not re.search(r"[*?\[:#]", source)
        if is_path and not os.path.exists(os.path.expanduser(source)):
            raise DataError(f"{source[:200]}: no such file or folder", remedy="check the path, or try `example`")


def _check_target(to: Path | None) -> None:
    """Refuse now what `export` would refuse after the training."""
    if to is None:
        return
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


def _plan_text(recipe: Recipe, *, has_group: bool) -> str:
    from geo_diloco.training.planning.manifest_text import epochs_text
    from geo_diloco.tuning.quality import FACTOR_MAX

    manifest = recipe.manifest
    trained = "LoRA adapters with" if manifest.model.lora else "all"
    epochs = epochs_text(manifest.stop.tokens / recipe.corpus_tokens)
    lines = [
        *([f"an example, {LEGEND}:", example_text(recipe.example, 200), ""] if recipe.example else ()),
        *(source_lines(manifest, recipe.sources) if recipe.sources else ()),
        f"plan: train {trained} {recipe.parameters:,} parameters for {epochs}, at a rate of "
        f"{manifest.inner.learning_rate:g}, on {'GPUs' if recipe.on_gpu else 'CPUs'}",
    ]
    if has_group and recipe.is_fine_tune and not recipe.has_own_budget:
        lines.append(f"  to reach the same quality, a group trains up to {FACTOR_MAX:g} times as many, at a lower rate")
    return "\n".join(lines) + "\n"


def _result_text(status: RunStatus, to: Path) -> str:
    from geo_diloco.common.observability import printable
    from geo_diloco.monitoring.outlook import loss_trend, setback_lines
    from geo_diloco.monitoring.report import report_lines, report_of

    report = report_of(status)
    lines = [loss_trend(status).text] if report is None else report_lines(report)
    lines += setback_lines(status.setbacks)
    lines += ["", f"The model is saved. Try it with: geo-diloco chat {quote(str(to))}"]
    return "\n".join(["", *map(printable, lines)])
