"""`geo-diloco start`: founds a run from a manifest, or resumes one from its folder in the next term.

The process is the run's syncer and does not train; learners join with the invite that it prints. `restore` rebuilds
a lost folder from a backup.
"""

from __future__ import annotations

import dataclasses
import json
import os
import sys
import threading
import time
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from geo_diloco.cli import options
from geo_diloco.cli.group_run import Detach, refuse_addresses, serve_to_group
from geo_diloco.cli.monitor.dashboard import DASHBOARD_FILE, DashboardListen, optional_dashboard
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import peer_config, say
from geo_diloco.cli.runs import OWNER, locate
from geo_diloco.common.join_command import join_commands
from geo_diloco.common.machine_settings import SETTINGS
from geo_diloco.errors import GeoDilocoError, ManifestError, RunDirError
from geo_diloco.system import quote

if TYPE_CHECKING:
    from geo_diloco.config import PeerConfig
    from geo_diloco.node import FounderInfo
    from geo_diloco.tools.admin.dashboard import Dashboard

GroupFlag = Annotated[
    str | None, typer.Option(help="Train on the members of this group. [default: the run's group, if it had one]")
]


def start(
    source: Annotated[
        Path, typer.Argument(help="A manifest from `init` to start a run, or a run's name or folder to resume one.")
    ],
    group: GroupFlag = None,
    detach: Detach = False,
    device: Annotated[
        str | None,
        typer.Option(help="Device that measures held-out loss: cpu, cuda[:N], xpu[:N] or mps. [default: cpu]"),
    ] = None,
    dashboard: Annotated[
        bool | None, typer.Option("--dashboard/--no-dashboard", help="Serve a web page that shows the run.")
    ] = None,
    dashboard_listen: DashboardListen = None,
    hide_invite: Annotated[
        bool,
        typer.Option(
            "--hide-invite", envvar="GEO_DILOCO_HIDE_INVITE", help="Print each invite's file name instead, for logs."
        ),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the invite and addresses as one JSON object.")] = False,
    **flags: Any,
) -> None:
    """Start a run and print its invite, or resume a run.

    This process is the syncer: it merges learners' work and does not train. Add learners with `join`, or lend it a
    group's with --group. The group then decides this process's addresses and ports.
    """
    settings = peer_config(flags.pop("config"), device=device, **flags)
    source = Path(locate(source, OWNER, takes_invite=False))
    group = _group_for(source, group, has_address=settings.can_serve or as_json)
    if group is not None:
        refuse_addresses(flags)
    elif source.is_file():
        source = _source_to_serve(source, settings.run_dir)
    if dashboard is None and dashboard_listen is None and (source / DASHBOARD_FILE).is_file():
        dashboard, dashboard_listen = True, (source / DASHBOARD_FILE).read_text("utf-8") or None
    elif source.is_dir():
        (source / DASHBOARD_FILE).unlink(missing_ok=True)
    with optional_dashboard(bool(dashboard), dashboard_listen) as page:
        _serve(source, group, settings, page, detach=detach, as_json=as_json, hide_invite=hide_invite)


options.add_flags(start, settings=[name for name, setting in SETTINGS.items() if "start" in setting.commands])


def extend(
    run: Annotated[
        Path | None, typer.Argument(help="The run's name, or the founder's folder. [default: the only run here]")
    ] = None,
    *,
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="NAME=VALUE",
            help="A new total of tokens, minutes or commits, and anything else that `amend` takes. Repeatable.",
        ),
    ] = None,
    group: GroupFlag = None,
    detach: Detach = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the invite and addresses as one JSON object.")] = False,
    yes: options.Yes = False,
) -> None:
    """Reopen a finished run and serve it, as `start` does (owner only).

    After `finish --cooldown`, it goes on from before the cooldown, at the full rate.
    Learners join again with their old invites. For new data, use `init --from` instead.
    """
    from geo_diloco.node import extend as extend_run

    folder = Path(locate(run, OWNER, takes_invite=False))
    group = _group_for(folder, group, has_address=as_json)
    if group is not None:
        from geo_diloco.groups.folder import GroupFolder

        GroupFolder.existing(group)
    with keep_talking("waiting for the founder to leave") as stop_talking:
        confirm = options.confirmer("Extend the run anyway?", stop_talking, yes=yes)
        stop = extend_run(folder, settings or (), confirm=confirm)
    limits = [
        f"{value:,g} {name}" if name == "minutes" else f"{value:,} {name}"
        for name, value in vars(stop).items()
        if value
    ]
    say(f"the run now stops after {' or '.join(limits)} in all" if limits else "the run now has no limit", err=True)
    hide = bool(os.environ.get("GEO_DILOCO_HIDE_INVITE"))
    _serve(folder, group, peer_config(None), None, detach=detach, as_json=as_json, hide_invite=hide, is_extension=True)


def _group_for(source: Path, group: str | None, *, has_address: bool) -> str | None:
    """A run returns to its group, unless the command gives an address of its own or asks for its invite."""
    from geo_diloco.serving.pending import group_of

    return group if group is not None or has_address else group_of(source)


def _serve(
    source: Path,
    group: str | None,
    settings: PeerConfig,
    page: Dashboard | None,
    *,
    detach: bool,
    as_json: bool,
    hide_invite: bool,
    is_extension: bool = False,
) -> None:
    """With `as_json`, the standard output has only that object."""
    from geo_diloco.common.observability import printable
    from geo_diloco.serving.run import RunObserver, ServedRun

    stdout = sys.stdout

    def on_ready(info: FounderInfo) -> None:
        shown = _as_files(info) if hide_invite else info
        if as_json:
            with redirect_stdout(stdout):
                say(json.dumps(dataclasses.asdict(shown), default=str))
        elif group is None:
            _print_text(shown, detach=detach)
        if group is None and info.finished is None:
            threading.Thread(target=_warn_if_unreachable, args=(info,), name="reachability", daemon=True).start()
        if page is not None:
            page.watch_on_demand(info.run_dir)
            with suppress(OSError):
                (info.run_dir / DASHBOARD_FILE).write_text(page.listen, "utf-8")

    if group is not None:
        with redirect_stdout(sys.stderr if as_json else stdout):
            serve_to_group(source, group, settings, on_ready, detach=detach, is_extension=is_extension)
        return
    run = ServedRun(settings, detaches=detach)
    with keep_talking("preparing the run") as stop_talking:

        def on_prepared(info: FounderInfo) -> None:
            stop_talking()
            on_ready(info)

        run.serve(source, RunObserver(on_ready=on_prepared))
    if run.successor is not None:
        again = f"to rejoin it as a standby, run `geo-diloco start {quote(str(run.folder))}`"
        say(f"{printable(run.successor)} goes on with the run, and its folder gets the model; {again}", err=as_json)


def _warn_if_unreachable(info: FounderInfo) -> None:
    from geo_diloco.tools.doctor.founder import unreachable_finding

    if (found := unreachable_finding(info)) is None:
        return
    start = f"geo-diloco start {quote(str(info.run_dir))}"
    verdict = "nobody outside can" if found.state == "error" else "machines outside this network may not"
    say(
        f"warning ({found.code}): {verdict} reach this founder: {found.detail}. The ways out:\n"
        f"  - {found.fix}\n"
        f"  - Run the bootstrap with --relay, press Ctrl-C here, and resume with `{start} --relay ADDRESS`.\n"
        "  - Use an SSH tunnel or Tailscale, as docs/guides/networks.md shows.\n"
        "A new address needs the new invite that `start` then prints.",
        err=True,
    )


def _source_to_serve(manifest: Path, run_dir: Path | None) -> Path:
    """Return `run_dir` if it holds the run that was founded from this manifest, and else the manifest.

    Raises RunDirError if it holds another run.
    """
    from geo_diloco.node.folder.rundir import RunDir, disk_failures

    if run_dir is None:
        _warn_if_name_in_use(manifest)
        return manifest
    folder = RunDir(run_dir)
    with disk_failures(run_dir):
        if folder.identity_key.exists():  # founding refuses it
            return manifest
        if not (folder.chain.is_file() and folder.chain.stat().st_size):
            _warn_if_name_in_use(manifest)
            return manifest
        origin = folder.origin.read_bytes() if folder.origin.is_file() else None
    if origin in _origins_of(manifest):
        say(f"{run_dir} holds the run that was founded from {manifest}; resuming it", err=True)
        return run_dir
    difference = "" if origin is None else f" with other settings than {manifest} has"
    raise RunDirError(
        f"{run_dir} already holds a run{difference}; resume it with `geo-diloco start {quote(str(run_dir))}`, "
        "or give another --run-dir for a new run"
    )


def _origins_of(path: Path) -> list[bytes]:
    """Return the origins of the runs that a manifest file can have founded."""
    from geo_diloco.config import load_manifest
    from geo_diloco.config.validation import read_toml
    from geo_diloco.node.folder.rundir import origin_digest

    manifest = load_manifest(path)
    if "admission" in read_toml(path, ManifestError):
        return [origin_digest(manifest)]
    # A stored run may be open although its file does not say so.
    return [origin_digest(manifest), origin_digest(dataclasses.replace(manifest, admission="open"))]


def _export_command(root: Path) -> str:
    from geo_diloco.node.folder.rundir import RunDir, export_command, read_manifest

    try:
        has_adapter = read_manifest(RunDir(root)).model.lora is not None
    except RunDirError:  # `export` reports it
        has_adapter = False
    return export_command(root, has_adapter=has_adapter)


def _warn_if_name_in_use(manifest: Path) -> None:
    from geo_diloco.config import load_manifest
    from geo_diloco.tools.admin.runs import local_runs

    try:
        name = load_manifest(manifest).name
    except GeoDilocoError:  # founding reports it
        return
    for each in local_runs():
        if each.name == name and each.folders[0].role == "founder" and not each.position()[0]:
            instead = (
                "it is running" if each.folders[0].is_running else f"resume it with `geo-diloco start {each.run[:8]}`"
            )
            say(
                f"warning: this begins a new run, and run {each.run[:8]} of the same name is unfinished; {instead}",
                err=True,
            )


def restore(
    url: Annotated[str, typer.Argument(help="The location that was given to `start --backup`.")],
    key: Annotated[Path, typer.Option(help="The owner's key.pem.")],
    run_dir: Annotated[Path | None, options.option("run_dir")] = None,
    force: Annotated[bool, typer.Option("--force", help="Restore despite a live peer or a damaged policy.")] = False,
    use_revoked: Annotated[
        bool | None,
        typer.Option("--use-revoked/--skip-revoked", help="Use or skip backups that a revoked standby signed."),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")] = False,
) -> None:
    """Rebuild a run's folder from its backup.

    Use this when the founder and all standbys are gone, then resume with `start`.
    """
    from geo_diloco.node import restore as restore_run

    result = restore_run(url, key, run_dir=run_dir, force=force, use_revoked=use_revoked)
    if as_json:
        say(json.dumps(dataclasses.asdict(result), default=str))
        return
    folder, when = quote(str(result.run_dir)), time.strftime("%F %R %Z", time.localtime(result.created_at))
    say(f"restored run {result.run} at commit {result.commits}, saved {when}")
    if result.finished:
        say(f"the run is finished; export the model with\n  {_export_command(result.run_dir)}")
        return
    if result.invites_valid:
        say("old invites stay valid; if the address changes, peers join again with --contact HOST:PORT")
    else:
        say("the run's token could not be recovered and was replaced: every peer needs a new invite")
    say(
        "resume with this command, plus --relay or this machine's --host, --announce and --bootstrap, and any --port "
        f"that the run had\n  geo-diloco start {folder}"
    )


def _as_files(info: FounderInfo) -> FounderInfo:
    from geo_diloco.node.folder.credentials import LEARNER_INVITE_FILE

    learner = info.learner_invite and str(info.run_dir / LEARNER_INVITE_FILE)
    return dataclasses.replace(info, invite=str(info.run_dir / "invite.txt"), learner_invite=learner)


def _print_text(info: FounderInfo, *, detach: bool) -> None:
    from geo_diloco.config import is_loopback
    from geo_diloco.runtime.wire.urls import is_relayed

    folder = quote(str(info.run_dir))
    if info.finished is not None:
        say(f"run {info.run} is finished ({info.finished}): this process only informs peers that missed the end")
        say("press Ctrl-C to stop; export the model with")
        say(f"  {_export_command(info.run_dir)}")
        say(f"or train it further with\n  geo-diloco extend {folder} --set tokens=TOTAL")
        return
    say(f"run {info.run} {_run_state(info)}; its files are in {info.run_dir}")
    if is_loopback(info.http) and is_relayed(info.http):
        say("\njoin from this machine (the relay's address is loopback; for others, start it with --announce HOST):\n")
    elif is_loopback(info.http):
        others = "--relay ADDRESS, or --host 0.0.0.0 --announce HOST"
        say(f"\njoin from this machine (it listens on loopback only; for others: {others}):\n")
    elif is_relayed(info.http):
        say("\njoin from any machine:\n")
    else:
        say("\njoin from any machine that reaches this one:\n")
    invite = info.learner_invite or info.invite
    if info.own_data == "script":
        say(f"  GEO_DILOCO_INVITE={quote(invite)} python YOUR_SCRIPT.py\n")
        say("the guide docs/guides/training-scripts.md shows how to adapt your script\n")
    else:
        say(f"  geo-diloco join {invite}{' --data-dir YOUR_DATA' if info.own_data else ''}\n")
    if info.is_public:
        say("this run is public: anyone who reaches it can train, and can download its model and any served corpus\n")
    if info.learner_invite:
        say("that is the learner invite, which you can share. A standby (join --relay or --announce) needs the full")
        say(f"invite; keep it private, because its holders can become the syncer. It is in {info.run_dir}/invite.txt\n")
        if not (info.own_data or is_loopback(info.http)):
            _print_volunteer_commands()
    else:
        say("that is the full invite: its holders can become the syncer, so share it only with people you trust\n")
    if detach:
        say("this command returns once a standby has a copy of the run, and has taken it over")
    say("Ctrl-C hands the run over to a standby. Without one, the run waits until you resume it with")
    say(f"  geo-diloco start {folder}")


def _print_volunteer_commands() -> None:
    commands = join_commands("INVITE")
    if len(commands) > 1:  # otherwise it is the line above
        say("volunteers who have not installed geo-diloco run one of these, with the learner invite and their name:\n")
        for label, command in commands.items():
            say(f"{label}:\n  {command}\n")


def _run_state(info: FounderInfo) -> str:
    from geo_diloco.node.handlers.names import NameBook

    if info.served_by is None:
        return "has resumed and has no syncer yet"
    if info.served_by == info.peer:
        return "is running"
    where = f" at {info.served_at}" if info.served_at else ""
    names = NameBook()
    names.keep_in(info.run_dir)
    syncer = names.current().in_text(info.served_by[:8], keeps_ids=True)
    return f"has resumed: the syncer is {syncer}{where}, and this peer is a standby"
