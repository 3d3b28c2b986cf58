"""`geo-diloco join`: take part in a run as a learner, as a standby, as both, or as a follower."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from geo_diloco.cli import options
from geo_diloco.cli.monitor.dashboard import DashboardFlag, DashboardListen, optional_dashboard
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import peer_config, say
from geo_diloco.common.imports import lasting_imports
from geo_diloco.common.machine_settings import SETTINGS, UNSUPERVISED_VARIABLE
from geo_diloco.errors import ConfigError, GeoDilocoError
from geo_diloco.runtime.discovery.availability import require_dht_for_standby
from geo_diloco.runtime.wire.invite_source import FROM_ENVIRONMENT, invite_text

if TYPE_CHECKING:
    from geo_diloco.config import PeerConfig
    from geo_diloco.node import Peer
    from geo_diloco.runtime.wire.invite import Invite

NoTrain = Annotated[
    bool,
    typer.Option(
        "--no-train",
        help="Follow the run without training. With --announce or --relay, act as a standby for the syncer.",
    ),
]


def join(
    invite: Annotated[
        str, typer.Argument(help="The invite of a group or a run, a file that holds it, or env:NAME.")
    ] = FROM_ENVIRONMENT,
    no_train: NoTrain = False,
    at_login: Annotated[bool, typer.Option("--at-login", help="Also start at every login.")] = False,
    dashboard: DashboardFlag = False,
    dashboard_listen: DashboardListen = None,
    exit_with_run: Annotated[
        bool,
        typer.Option("--exit-with-run", help="For a group: exit when its run ends, or after 30 minutes without one."),
    ] = False,
    **flags: Any,
) -> None:
    """Lend this machine to a group, run after run, or train in one run until it is finished.

    Press Ctrl-C to leave; join again to resume. After a crash, the learner starts again by itself. With --announce or
    --relay, this machine can take over if the syncer fails. In a group, the owner must trust it for that, and the
    group's relay needs no flag.
    """
    from geo_diloco.config import default_root
    from geo_diloco.node.processes.login import LoginEntry
    from geo_diloco.runtime.wire.group import GroupInvite
    from geo_diloco.runtime.wire.invite import Invite
    from geo_diloco.serving.supervised import supervise

    text = invite_text(invite)
    parsed = GroupInvite.parse(text) or Invite.parse(text)
    settings = peer_config(flags.pop("config"), **flags)
    is_job = "SLURM_JOB_ID" in os.environ
    is_rank = "TORCHELASTIC_RUN_ID" in os.environ
    if at_login and is_rank:
        raise ConfigError("--at-login can't start torchrun; leave it out, and start this command from your scheduler")
    if isinstance(parsed, GroupInvite):
        from geo_diloco.cli.group import join_group

        for_runs = {"--no-train": no_train, "--dashboard": dashboard or dashboard_listen}
        join_group(parsed, settings, for_runs, at_login=at_login, is_job=is_job, exit_with_run=exit_with_run)
        return
    parsed.check_role(trains=not no_train, serves=settings.can_serve)
    _check_flags(flags, settings, no_train)
    if settings.can_serve:
        require_dht_for_standby()
    if at_login:
        entry = LoginEntry.of_run(parsed.run).add(parsed.to_string(), settings, *["--no-train"] * no_train)
        until = f"the run ends or you run `geo-diloco remove {parsed.run[:8]}`"
        say(f"this peer now starts at every login, until {until}; see {entry}", err=True)
    with optional_dashboard(dashboard, dashboard_listen) as page:
        if page is not None:
            page.watch_on_demand(settings.run_dir or default_root(parsed.run), parsed, settings.contacts)
        if is_rank or settings.parallel in ("ddp", "fsdp") or UNSUPERVISED_VARIABLE in os.environ:
            raise typer.Exit(take_part(parsed, settings, not no_train))  # the launcher restarts all ranks together
        raise typer.Exit(supervise(parsed, settings, partial(say, err=True), trains=not no_train, is_job=is_job))


options.add_flags(join, settings=list(SETTINGS))


def _check_flags(flags: dict[str, object], settings: PeerConfig, no_train: bool) -> None:
    if flags["keep_contributions"] and not settings.can_serve:
        raise ConfigError("--keep-contributions: only applies to a peer that can be syncer; give --announce or --relay")
    for name in ("backup", "publish"):
        if flags[name] and getattr(settings, name) and not settings.can_serve:
            raise ConfigError(f"--{name}: only applies to a peer that can be syncer; give --announce or --relay")
    if flags["pace_ms"] and no_train:
        raise ConfigError(f"--pace {settings.pace_ms}: only a peer that trains has inner steps; leave out --no-train")
    if no_train and (flags["hours"] or flags["when_idle"] or flags["pause_on_battery"]):
        raise ConfigError("--hours, --when-idle and --pause-on-battery pause training; leave them out with --no-train")
    if no_train and (parallel := flags["parallel"]) not in (None, "off"):
        raise ConfigError(f"--parallel {parallel} applies only to training; leave it out with --no-train")


def take_part(invite: Invite, settings: PeerConfig, trains: bool) -> int:
    """Be the peer in this process. One that does not train is a standby if it has an address, and else a follower."""
    if trains:
        with keep_talking("preparing to train") as stop_talking:
            _train(invite, settings, stop_talking)
        return 0
    with lasting_imports():
        from geo_diloco.node import run_follower, run_standby

    return run_standby(invite, settings) if settings.can_serve else run_follower(invite, settings)


def _train(invite: Invite, settings: PeerConfig, on_training: Callable[[], None]) -> None:
    """Run the built-in training loop. If all ranks raise the same error, only the first on each machine reports it."""
    with lasting_imports():
        from geo_diloco.learner.distributed.calls import is_shared
        from geo_diloco.learner.distributed.group import launched_ranks
        from geo_diloco.node.api.builtin import join_and_train

    reports = os.environ.get("LOCAL_RANK", "0") == "0"
    if settings.parallel is None and launched_ranks() > 1:
        settings = settings.model_copy(update={"parallel": "off"})
        if reports:
            typer.echo("warning: each rank joins as a separate learner; --parallel ddp or fsdp makes one", err=True)
    try:
        join_and_train(invite, settings, _refuse_script_run, lambda peer: on_training())
    except GeoDilocoError as error:
        if reports or not is_shared(error):  # the others exit with 0, or torchrun would cut the report short
            raise


def _refuse_script_run(peer: Peer) -> None:
    if peer.manifest.data.own == "script":
        raise ConfigError(
            "this run is trained by a script that has the data: set GEO_DILOCO_INVITE to the invite "
            "and run that script (see docs/guides/post-training.md). "
            "To act as a standby or follower, add --no-train"
        )
