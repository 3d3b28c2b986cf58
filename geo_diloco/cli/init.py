"""`geo-diloco init`: writes a commented run manifest to start from."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from geo_diloco.cli import options
from geo_diloco.cli.init_advice import Accept, advised
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import flag_words, has_terminal, say
from geo_diloco.cli.runs import SERVERS, locate
from geo_diloco.common.observability import printable
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunManifest
from geo_diloco.planning.request import RunRequest
from geo_diloco.system import command_line, quote, rename

if TYPE_CHECKING:
    from geo_diloco.planning.plan import RunPlan

_Device = Literal["cpu", "cuda"]
_PUBLIC_TEXT = (
    "this run is public: without an invite, anyone who reaches it can train, and can download the model, a local\n"
    "base model, any served corpus, the status with its held-out rows, and the manifest with its paths"
)


def init(
    path: Annotated[Path, typer.Argument(help="File to write.")] = Path("run.toml"),
    force: Annotated[bool, typer.Option("--force", help="Overwrite the file if it exists.")] = False,
    private: options.Private = False,
    yes: Accept = False,
    **flags: Any,
) -> None:
    """Write a run manifest: the model, data and settings of a run.

    With --model, --size, --data or a fleet, choose settings to suit them and print what each role needs.
    Otherwise write a commented template that trains 0.2 million parameters on Python's source code for ten minutes.
    """
    from geo_diloco.planning.plan import check_request

    asked = RunRequest(**flags)
    if private and asked.public:
        raise ConfigError("--private and --public contradict each other; give one of them")
    _check_path(path, force=force)
    check_request(asked)

    def command_of(other: RunRequest) -> str:
        other = replace(other, model=asked.model, from_run=asked.from_run, snapshot=asked.snapshot)
        other = replace(other, size=asked.size, tokenizer=asked.tokenizer, from_scratch=asked.from_scratch)
        words = flag_words({"force": force or None}) + options.request_words(other)
        return command_line(["geo-diloco", "init", str(path), *words])

    folder = _folder_of(asked.from_run, asked.snapshot) if asked.from_run else None
    request = asked
    if asked.needs_recipe and asked.device is None and not asked.gpus:
        device = _learners_device(lambda each: command_of(replace(asked, device=each)), yes=yes)
        request = replace(asked, device=device)
    earlier = None
    if folder is not None:
        request, earlier = _next_stage(request, folder, path)
    if request.size is not None:
        from geo_diloco.cli.init_size import plan_with_new_model

        request, plan = plan_with_new_model(request, path, command_of, yes=yes)
    else:
        request, plan = advised(request, command_of, earlier, yes=yes)
    _write_manifest(path, plan.text)
    lines = []
    if plan.recipe or plan.parameters:
        from geo_diloco.cli.plan_text import init_lines

        lines = [*init_lines(request, plan), ""]
    if earlier is not None and plan.recipe is not None:
        lines += [*_stage_lines(earlier, plan), ""]
    if request.public:
        lines += [_PUBLIC_TEXT, ""]
    options.answer("\n".join([*lines, _next_steps(path, request)]))


options.add_flags(init, request=options.REQUEST_OPTIONS)


def _next_steps(path: Path, request: RunRequest) -> str:
    advice = "start the run" if request.script else "edit it if you like, then start the run"
    suits_group = not (request.script or request.factory or request.own_data)
    routes = "--group NAME, --relay ADDRESS" if suits_group else "--relay ADDRESS"
    if request.public and suits_group:
        from geo_diloco.groups.folder import public_groups

        if groups := public_groups():
            name = groups[0] if len(groups) == 1 else "NAME"
            command = command_line(["geo-diloco", "start", str(path), "--group", name])
            return f"wrote {path}; {advice} for the volunteers of your public group:\n  {command}"
        return (
            f"wrote {path}; {advice} for a public group, whose volunteers stay for your later runs:\n"
            "  geo-diloco group create NAME --public --announce HOST\n"
            f"  geo-diloco start {quote(str(path))} --group NAME\n"
            "For a single run, give `start` --relay ADDRESS, or --host 0.0.0.0 --announce HOST, in place of --group."
        )
    if request.gpus and suits_group:
        return f"wrote {path}; {advice} for your group:\n  geo-diloco start {quote(str(path))} --group NAME"
    return (
        f"wrote {path}; {advice} for learners on this machine:\n"
        f"  geo-diloco start {quote(str(path))}\n"
        f"For other machines, add {routes}, or --host 0.0.0.0 --announce HOST if they reach this one."
    )


def _write_manifest(path: Path, text: str) -> None:
    from geo_diloco.runtime.storage.disk import atomic_write

    try:
        atomic_write(path, text.encode())
    except OSError as exc:
        raise ConfigError(f"{path}: {exc.strerror or exc}; choose a file that you can write") from exc


def _check_path(path: Path, *, force: bool) -> None:
    if path.is_dir():
        raise ConfigError(f"{path}: is a folder; name a file in it, such as {path / 'run.toml'}")
    if path.exists() and not force:
        raise ConfigError(f"{path}: already exists; choose another name, or replace it with --force")
    if path.exists() and not path.is_file():
        raise ConfigError(f"{path}: is not a regular file; choose another name")


def _folder_of(run: str, snapshot: str | None) -> Path:
    """Only servers have snapshots."""
    found = locate(run, SERVERS, takes_invite=False) if snapshot else locate(run, takes_invite=False, newest=True)
    return Path(found)


def _next_stage(asked: RunRequest, folder: Path, path: Path) -> tuple[RunRequest, RunManifest]:
    """Return the request that names the earlier run's model, and that run's settings."""
    from geo_diloco.node.folder.rundir import RunDir
    from geo_diloco.tools.admin.stages import amended_manifest, names_data, with_earlier_data

    earlier = amended_manifest(RunDir(folder), _note, keeps_data=not names_data(asked))
    request = with_earlier_data(asked, earlier)
    if request != asked:
        _note("without --data, this run reads the earlier one's corpus from its beginning; `extend` would go on in it")
    model = _model_of_run(folder, asked.snapshot, path)
    return replace(request, model=str(model), from_run=None, snapshot=None), earlier


def _note(text: str) -> None:
    say(f"note: {text}", err=True)


def _stage_lines(earlier: RunManifest, plan: RunPlan) -> list[str]:
    from geo_diloco.tools.admin.stages import differences

    changes = [f"  {printable(each)}" for each in differences(earlier, plan.as_written())]
    if plan.recipe is not None and plan.recipe.earlier is None:
        heading = "this run is planned anew, since only full training on plain text keeps the earlier settings"
    else:
        heading = "this stage has the earlier run's optimizer and settings, and warms up again"
    return [f"{heading}. What differs:" if changes else heading, *changes]


def _model_of_run(folder: Path, snapshot: str | None, manifest: Path) -> Path:
    """Export an earlier run's model to a folder beside the new manifest, and return that folder.

    A LoRA adapter is merged into the base weights.
    """
    from geo_diloco.node import export
    from geo_diloco.node.folder.rundir import RunDir, read_manifest

    earlier = read_manifest(RunDir(folder))
    if earlier.model.factory is not None:
        raise ConfigError(
            "--from: that run's model is built by a factory function, which --from does not support; export the "
            "model, and load its weights in a new factory"
        )
    to = manifest.with_name(f"{manifest.stem}-from-{earlier.run_id()[:8]}")
    merge = earlier.model.lora is not None
    with keep_talking("exporting the earlier run's model"):
        if not (to / "geo_diloco.json").is_file():
            return export(folder, to, merge=merge, snapshot=snapshot)
        # An earlier `init` left that export. It may be out of date, but another manifest may still name it.
        with tempfile.TemporaryDirectory(prefix=".export-", dir=to.parent) as scratch:
            fresh = export(folder, Path(scratch, "model"), merge=merge, snapshot=snapshot)
            if _exported_commit(fresh) != _exported_commit(to):
                to = to.with_name(f"{to.name}-{_exported_commit(fresh)}")
            if not to.exists():
                rename(fresh, to)
    return to


def _exported_commit(export: Path) -> object:
    return json.loads((export / "geo_diloco.json").read_bytes()).get("commit")


def _learners_device(command_for: Callable[[_Device], str], *, yes: bool) -> _Device:
    """Ask whether the learners have GPUs. Without a terminal, a GPU here shows that they do, but its lack nothing."""
    if has_terminal():
        return "cuda" if typer.confirm("Will the learners train on GPUs?", default=True, err=True) else "cpu"
    from geo_diloco.node.machine.hardware import pick_device

    if pick_device("auto").type != "cpu":
        return "cuda"
    if yes:
        return "cpu"
    commands = f"\nIf they have GPUs:\n  {printable(command_for('cuda'))}\nIf not:\n  {printable(command_for('cpu'))}"
    problem = "this machine has no GPU, but the learners may. There is no terminal to ask on, so nothing was done."
    refusal = ConfigError(problem + commands)
    refusal.commands = commands
    raise refusal
