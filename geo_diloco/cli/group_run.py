"""What `finetune`, and `start` and `extend` with a group, share: serving the run, and saying how it was left."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from geo_diloco.cli.options import answer, say
from geo_diloco.cli.wrapping import wrapped
from geo_diloco.common.machine_settings import flag_of
from geo_diloco.errors import ConfigError
from geo_diloco.system import quote, raise_on_signals

if TYPE_CHECKING:
    from geo_diloco.config import PeerConfig
    from geo_diloco.manifest import RunManifest
    from geo_diloco.node import FounderInfo
    from geo_diloco.runtime.wire.status import RunStatus
    from geo_diloco.serving.attended import AttendedRun

Detach = Annotated[
    bool, typer.Option("--detach", help="Hand the run to a standby or trusted member, and return. Repeat to collect.")
]
_GROUPS_ADDRESS = ("relay", "announce", "host", "port", "bootstraps")


@contextmanager
def serving(run: AttendedRun, resume: str = "") -> Iterator[None]:
    """If the body ends before the run does, say what becomes of the run. `resume` is the command, if it is another."""
    from geo_diloco.serving.attended import RESUME

    try:
        with run:
            yield
    except (KeyboardInterrupt, SystemExit):
        if run.learner_config and (saved := run.pending.saved_model()) is not None and saved.digests:
            say(f"stopped; the model is saved in {saved.folder}. For its report, run the same command", err=True)
        elif run.successor is None and run.pending.folder() is not None:
            say(f"stopped; resume with `{resume}`" if resume else f"stopped; {RESUME}", err=True)
        raise
    finally:
        if run.successor is not None:
            _say_handed_over(run.successor, resume, is_detached=run.detaches)


def _say_handed_over(member: str, resume: str, *, is_detached: bool) -> None:
    from geo_diloco.common.observability import printable

    again = f"run `{resume}`" if resume else f"repeat this command{' without --detach' * is_detached}"
    say(
        f"{printable(member)} goes on with the run, and keeps the model for you. To follow the run or "
        f"collect the model, {again}.",
        err=not is_detached,
    )


def result_lines(status: RunStatus) -> list[str]:
    from geo_diloco.common.observability import printable
    from geo_diloco.monitoring.outlook import loss_trend, setback_lines
    from geo_diloco.monitoring.report import report_lines, report_of

    report = report_of(status)
    lines = [loss_trend(status).text] if report is None else report_lines(report)
    return ["", *(wrapped(printable(line)) for line in [*lines, *setback_lines(status.setbacks)]), ""]


def serve_to_group(
    source: Path,
    group: str,
    settings: PeerConfig,
    on_ready: Callable[[FounderInfo], None],
    *,
    detach: bool,
    is_extension: bool,
) -> None:
    """Serve a manifest's new run, or the run in a folder, until it has finished. This machine does not train."""
    from geo_diloco.cli.run_view import RunView
    from geo_diloco.groups.consent import check_is_public
    from geo_diloco.groups.folder import GroupFolder
    from geo_diloco.node.folder.rundir import RunDir, export_command
    from geo_diloco.serving.group_run import GroupRun
    from geo_diloco.serving.pending import PendingRun
    from geo_diloco.serving.report import name_witnesses
    from geo_diloco.serving.run import RunObserver

    folder = GroupFolder.existing(group)
    manifest = _checked_manifest(source)
    if folder.read().public is not None:
        check_is_public(manifest, group, source if source.is_dir() else None)
        if settings.publish or settings.public_url:
            remedy = f"leave it out, or give it to `geo-diloco group create {group}`"
            raise ConfigError("--publish: all runs of a public group share one location", remedy=remedy)
    pending = PendingRun.of_start(source, group, settings.run_dir)
    raise_on_signals()
    view = RunView(counts_tokens=True)

    def introduce(info: FounderInfo) -> None:
        view.run = info.run[:8]
        view.say(f"run {info.name} ({view.run}) has the folder `{quote(str(info.run_dir))}`")
        view.say(f"to see more of it, run `geo-diloco status {view.run}`")
        on_ready(info)

    run = GroupRun(folder, pending, settings, view.say, detaches=detach)
    with serving(run, f"geo-diloco start {quote(str(source))}" if is_extension else ""):
        earlier = pending.folder()
        if earlier is not None and source.is_file():
            say("resuming the unfinished run of this command")
        with view.showing():
            status = run.serve(earlier or manifest, RunObserver(on_ready=introduce, show=view.show))
        if status is None:
            return
        status = name_witnesses(RunDir(run.folder), status, folder)
        pending.end()
    command = export_command(run.folder, has_adapter=status.has_adapter)
    answer("\n".join([*result_lines(status), f"The run is finished. Export the model with: {command}"]))


def refuse_addresses(flags: dict[str, object]) -> None:
    for name in (each for each in _GROUPS_ADDRESS if flags[each] not in (None, [], ())):
        raise ConfigError(f"{flag_of(name)}: members find a group's run at the group's address; leave it out")


def _checked_manifest(source: Path) -> RunManifest:
    from geo_diloco.config import load_manifest
    from geo_diloco.groups.consent import check_suits_group, needs_copy
    from geo_diloco.node.folder.rundir import RunDir, read_manifest

    manifest = read_manifest(RunDir(source)) if source.is_dir() else load_manifest(source)
    check_suits_group(manifest)
    if manifest.data.own or needs_copy(manifest):
        holding = "their own data" if manifest.data.own else "a copy of the corpus"
        say(f"only members that have joined with --data-dir, for {holding}, can train in this run", err=True)
    return manifest
