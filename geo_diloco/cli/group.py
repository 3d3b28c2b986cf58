"""`geo-diloco group`, and `join` with a group's invite."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from geo_diloco.cli.options import answer, say
from geo_diloco.common.machine_settings import flag_of
from geo_diloco.errors import ConfigError

if TYPE_CHECKING:
    from geo_diloco.config import PeerConfig
    from geo_diloco.groups.folder import GroupFolder, MemberRecord
    from geo_diloco.runtime.wire.group import GroupInvite

GROUP_PORT = 31342
_NOT_FOR_MEMBERS = ("contacts", "bootstraps")

app = typer.Typer(
    help="Create and manage a group: machines that join once, and then train each of your runs.",
    add_completion=False,
    no_args_is_help=True,
    rich_markup_mode=None,
)
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask before a model or merged work is lost.")]


def warn(text: str) -> None:
    say(f"warning: {text}", err=True)


def _may_lose(losses: Sequence[str], action: str, *, yes: bool) -> bool:
    """Say what the action would lose, and ask whether to go on. Raises ConfigError if nobody can answer."""
    from geo_diloco.common.observability import printable

    if not losses:
        return True
    warning = printable(f"{action} would lose {', and '.join(losses)}")
    if not yes and (sys.stdin is None or not sys.stdin.isatty()):
        raise ConfigError(
            f"{warning}, so nothing was changed",
            remedy="to keep that, the owner first repeats the run's command; to give it up, add --yes",
        )
    warn(f"{warning}. To keep that, the owner first repeats the run's command.")
    if yes or typer.confirm("Give it up?", err=True):
        return True
    say("nothing was changed", err=True)
    return False


@app.command()
def create(
    name: Annotated[str, typer.Argument(help="The group's name, for `start --group` and `finetune --group`.")],
    relay: Annotated[
        list[str] | None,
        typer.Option(metavar="ADDRESS", help="Meet at the relay that `geo-diloco relay` printed. Repeatable."),
    ] = None,
    port_mapping: Annotated[
        bool, typer.Option("--port-mapping", help="Ask the router to forward --port and the next one (UPnP).")
    ] = False,
    announce: Annotated[
        str | None, typer.Option(metavar="HOST", help="The name or address at which members reach this machine.")
    ] = None,
    port: Annotated[
        int, typer.Option(min=1, max=65534, help="Without a relay: the first of the two TCP ports.")
    ] = GROUP_PORT,
    public: Annotated[bool, typer.Option("--public", help="Let anybody join, and take only public runs.")] = False,
    publish: Annotated[
        str | None,
        typer.Option(metavar="URL", help="With --public: the bucket or folder for the page and the downloads."),
    ] = None,
    public_url: Annotated[
        str | None, typer.Option(metavar="URL", help="Where anybody can read the files of --publish.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Create a group, and print its invite.

    For a group that exists, print the invite again. With flags, change how its members reach this machine. New
    relays replace the old ones, also in a run that is going on.
    """
    from geo_diloco.config import load_peer_config
    from geo_diloco.groups.admin import create_group
    from geo_diloco.groups.folder import GroupFolder

    folder = GroupFolder(name)
    has_address = relay or announce or port_mapping or port != GROUP_PORT
    given = {"relay": relay or None, "announce": announce, "port": port, "publish": publish, "public_url": public_url}
    config = load_peer_config(given, environment={})
    create_group(folder, config, port_mapping=port_mapping, is_public=public, keeps_address=not has_address, warn=warn)
    if folder.read().public is not None:
        _introduce_public(folder, as_json=as_json)
        return
    invite = folder.invite().to_string()
    if as_json:
        answer(json.dumps({"name": name, "invite": invite, "folder": str(folder.root)}))
        return
    answer(
        f"On each machine that is to help, run this once and leave it running:\n\n  geo-diloco join {invite}\n\n"
        "Whoever has that invite can read the data of your runs. Then, on this machine, run one of these:\n\n"
        f"  geo-diloco start run.toml --group {name}    # pretrain, or train any manifest from `init`\n"
        f"  geo-diloco finetune MODEL DATA --group {name}"
    )


def _introduce_public(folder: GroupFolder, *, as_json: bool) -> None:
    from geo_diloco.runtime.wire.published import PAGE_FILE

    public = folder.read().public
    page = f"{public.public_url}/{PAGE_FILE}" if public and public.publish else ""
    invite = folder.volunteers_invite().to_string()
    members_invite = folder.invite().to_string()
    if as_json:
        facts = {"name": folder.name, "invite": invite, "members_invite": members_invite, "page": page}
        answer(json.dumps(facts | {"folder": str(folder.root)}))
        return
    shown = f"\n\nFrom the first run on, the group's page shows that command: {page}" if page else ""
    answer(
        f"Volunteers run this once, and leave it running:\n\n  geo-diloco join {invite} --volunteer --name NAME"
        f"{shown}\n\nAnybody can read the model and the data of the group's runs. Start each with:\n\n"
        f"  geo-diloco start run.toml --group {folder.name}\n\n"
        f"Keep this other invite private. It makes a machine a member, which you can trust to take over:\n\n"
        f"  {members_invite}"
    )


@app.command()
def members(
    name: Annotated[str | None, typer.Argument(help="The group's name. [default: your only group]")] = None,
    as_json: AsJson = False,
) -> None:
    """Show the members, with their devices, states and contributions."""
    from geo_diloco.groups.admin import list_members
    from geo_diloco.groups.folder import GroupFolder

    folder = GroupFolder.existing(name)
    found = list_members(folder, warn)
    if as_json:
        answer(json.dumps(found))
    elif found:
        answer(_table(found))
    else:
        answer(f"{folder.name} has no members; `geo-diloco group create {folder.name}` prints its invite")
    if folder.read().public is not None:
        say("volunteers are no members; the group's page and `geo-diloco status` show them", err=True)


def _table(found: Sequence[Mapping[str, Any]]) -> str:
    from geo_diloco.common.observability import aligned_lines, printable
    from geo_diloco.groups.folder import SHORT_ID

    rows = [("ID", "NAME", "DEVICE", "RUNS", "TOKENS", "TRUSTED", "STATE")]
    for each in found:
        state = f"{each['state']}: {each['detail']}" if each["detail"] else each["state"]
        if each["holds_model"]:
            state += "; holds a finished model, which your repeated command collects"
        elif each["stands_by"]:
            state += "; can serve the run"
        if each["standby_obstacle"]:
            state += f"; it {each['standby_obstacle']}"
        counts = str(each["runs"]), f"{each['tokens']:,}"
        trusted = "yes" if each["trusted"] else "no"
        rows.append((each["id"][:SHORT_ID], each["name"], each["device"], *counts, trusted, state))
    return "\n".join(map(printable, aligned_lines(rows)))


@app.command()
def trust(
    name: Annotated[str, typer.Argument(help="The group's name.")],
    members: Annotated[list[str], typer.Argument(help="The members' names or ids, from `group members`.")],
    revoke: Annotated[
        bool,
        typer.Option(
            "--revoke", help="Take the trust back, also in the current run. The member keeps the relays' secrets."
        ),
    ] = False,
    yes: Yes = False,
) -> None:
    """Let members take over as the syncer, so that your runs go on while this machine is off.

    A trusted member merges everybody's work, and keeps the model until you collect it. It could spoil that model.
    """
    from geo_diloco.common.observability import printable
    from geo_diloco.groups.admin import find_members, revoke_in_awaited_runs, trust_members
    from geo_diloco.groups.folder import GroupFolder
    from geo_diloco.groups.stakes import losses_without

    folder = GroupFolder.existing(name)
    found = find_members(folder, members, warn)
    if not revoke:
        answer("\n".join(map(printable, trust_members(folder, list(found)))))
        return
    machines = " and ".join(member.describe(key) for key, member in found.items())
    if not _may_lose(losses_without(folder, found), f"taking the trust from {machines}", yes=yes):
        raise typer.Exit(1)
    folder.trust(list(found), is_trusted=False)
    revoke_in_awaited_runs(folder, warn)
    answer(f"{machines} may no longer take over")
    _warn_of_relay_secrets(folder, found)


def _warn_of_relay_secrets(folder: GroupFolder, members: Mapping[str, MemberRecord]) -> None:
    """`members` are as they were before they lost their rights."""
    trusted = " and ".join(member.describe(key) for key, member in members.items() if member.is_trusted)
    if trusted and folder.read().address.relay:
        warn(
            f"{trusted} may keep the secrets of the group's relays, which allow sending traffic through them but not "
            "reading any. To replace one, delete relay.secret in that relay's --state-dir and restart it. Then repeat "
            f"`geo-diloco group create {folder.name}` with a --relay for each relay's current address."
        )


@app.command()
def remove(
    name: Annotated[str, typer.Argument(help="The group's name, which you may leave out if you have only one.")],
    member: Annotated[str | None, typer.Argument(help="The member's name or id, from `group members`.")] = None,
    as_json: AsJson = False,
    yes: Yes = False,
) -> None:
    """Remove a member from the current run and all later ones.

    The invite is replaced, so that it cannot return. The other members stay.
    """
    from geo_diloco.groups.admin import find_members, revoke_in_awaited_runs
    from geo_diloco.groups.folder import GroupFolder
    from geo_diloco.groups.stakes import losses_without

    folder = GroupFolder.existing(None if member is None else name)
    ((key, removed),) = find_members(folder, [name if member is None else member], warn).items()
    if not _may_lose(losses_without(folder, [key]), f"removing {removed.describe(key)}", yes=yes):
        raise typer.Exit(1)
    folder.remove_member(key)
    revoke_in_awaited_runs(folder, warn)
    _warn_of_relay_secrets(folder, {key: removed})
    invite = folder.invite().to_string()
    if as_json:
        answer(json.dumps({"removed": removed.name, "id": key, "device": removed.device, "invite": invite}))
        return
    answer(
        f"removed {removed.describe(key)}. The other members stay, but new ones need this new invite:\n\n"
        f"  geo-diloco join {invite}"
    )


@app.command()
def close(
    name: Annotated[str | None, typer.Argument(help="The group's name. [default: your only group]")] = None,
) -> None:
    """Close a public group after its last run.

    Its page stays and invites nobody, and the volunteers' commands exit. A new run opens it again.
    """
    from geo_diloco.groups.admin import close_group
    from geo_diloco.groups.folder import GroupFolder

    folder = GroupFolder.existing(name)
    close_group(folder, warn)
    answer(f"{folder.name} is closed, and the volunteers who are online have been told. Repeat this to tell others.")


@app.command()
def leave(
    name: Annotated[
        str | None, typer.Argument(help="The group's name, or the folder of `join --run-dir`. [default: the only one]")
    ] = None,
    yes: Yes = False,
) -> None:
    """Take this machine out of a group for good.

    This stops the member, deletes its key and its cached models, and undoes `join --at-login`.
    """
    from geo_diloco.groups.member import leave_group
    from geo_diloco.groups.membership import MemberFolder

    membership = MemberFolder.existing(name)
    losses = [
        f"{'the finished model' if is_finished else 'what may be the only copy'} of run {run[:8]}"
        for run, is_finished in membership.waiting_runs().items()
    ]
    if not _may_lose(losses, f"leaving {membership.invite.name}", yes=yes):
        raise typer.Exit(1)
    was_heard = leave_group(membership)
    answer(f"this machine has left {membership.invite.name}")
    if not (was_heard or membership.invite.is_for_volunteers):
        answer("Its owner is away, and will see this machine as offline until `geo-diloco group remove` names it.")


def join_group(
    invite: GroupInvite,
    settings: PeerConfig,
    for_runs: Mapping[str, object],
    *,
    at_login: bool,
    is_job: bool,
    exit_with_run: bool,
) -> None:
    """`for_runs` has the values of those flags of `join` that are no settings, and that a member cannot use."""
    from geo_diloco.common.observability import printable
    from geo_diloco.groups.member import serve_group
    from geo_diloco.groups.membership import MemberFolder
    from geo_diloco.groups.site import (
        TorchrunNode,
        failing_for_good,
        follow_first_node,
        leave_with_torchrun,
        node_of_one_learner,
        wait_for_earlier_job,
    )

    def tell(text: str) -> None:
        say(printable(text), err=True)

    given = {**for_runs, **{flag_of(name): getattr(settings, name) for name in _NOT_FOR_MEMBERS}}
    if flag := next((flag for flag, value in given.items() if value), None):
        raise ConfigError(f"{flag} needs the invite of a single run, and this is a group's; leave it out")
    if invite.is_for_volunteers and settings.can_serve:
        remedy = "leave out --announce and --relay, or ask the group's owner for the members' invite"
        raise ConfigError("a volunteer can't take over a run, and opens no port", remedy=remedy)
    if at_login and exit_with_run:
        raise ConfigError("--at-login serves run after run, and --exit-with-run only one; leave one of them out")
    if settings.data_dir is not None:  # a login, or another node, has another working folder
        settings = settings.model_copy(update={"data_dir": settings.data_dir.absolute()})
    membership = MemberFolder(invite, settings.run_dir)
    launched = TorchrunNode.take_from_environment()
    if launched is not None and launched.local_rank > 0:
        return
    node = node_of_one_learner(settings, launched)
    if launched is not None:
        leave_with_torchrun()
    if node is not None and node.index > 0:
        follow_first_node(node, membership, tell)
        return
    if launched is not None:
        wait_for_earlier_job(membership, settings, tell)
    is_job = is_job or launched is not None
    with failing_for_good():
        serve_group(
            membership, settings, tell, at_login=at_login, node=node, is_job=is_job, exits_with_run=exit_with_run
        )
