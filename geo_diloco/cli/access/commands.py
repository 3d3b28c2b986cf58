"""`geo-diloco invite`, `revoke`, `pardon`, `rotate-token` and `access`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from geo_diloco.cli import options
from geo_diloco.cli.access import text
from geo_diloco.cli.options import answer, say
from geo_diloco.cli.runs import OWNER, locate
from geo_diloco.errors import ConfigError

OwnerDir = Annotated[
    Path, typer.Argument(help="The run's name, or the founder's folder. The founder need not be running.")
]
Target = Annotated[
    str, typer.Argument(metavar="PEER_OR_NAME", help="A machine's id or name from `status`, or an invite's name.")
]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")]


def invite(
    run_dir: OwnerDir,
    role: Annotated[
        Literal["learner", "standby", "viewer"],
        typer.Option(help="A viewer reads, a learner also trains, and a standby can also become the syncer."),
    ] = "learner",
    expires: Annotated[str, typer.Option(help="When access ends, such as 12h or 7d from now.")] = "never",
    name: Annotated[str, typer.Option(help="Name for `status` and `revoke`. [default: ROLE-NUMBER]")] = "",
    machines: Annotated[
        int, typer.Option(metavar="N", help="The most machines that may ever join with it. 0 sets no limit.")
    ] = 0,
    contacts: options.Contacts = None,
    as_json: AsJson = False,
) -> None:
    """Create an invite with a role and an expiry (owner only).

    The invite is printed once and not stored. `access` lists the names of all invites.
    """
    from geo_diloco.tools.admin.access.invites import create_invite

    result = create_invite(
        _folder(run_dir), role=role, name=name, expires=expires, machines=machines, contacts=contacts or ()
    )
    if not as_json:
        say(f"{role} invite {result['name']!r}, expires {text.expiry(result['expires'])}:", err=True)
    _report(result, [result["invite"]], as_json)


def revoke(
    run_dir: OwnerDir,
    target: Target,
    force: Annotated[
        bool, typer.Option("--force", help="Do not wait for a handover. The run may then need `reform`.")
    ] = False,
    contacts: options.Contacts = None,
    as_json: AsJson = False,
) -> None:
    """Remove a peer, or everyone who holds an invite (owner only)."""
    from geo_diloco.tools.admin.access import revocation

    result = revocation.revoke(_folder(run_dir), target, force=force, contacts=contacts or ())
    _report(result, [f"revoked {text.target(result)}"], as_json)


def pardon(run_dir: OwnerDir, target: Target, contacts: options.Contacts = None, as_json: AsJson = False) -> None:
    """Undo a revocation or an automatic exclusion (owner only)."""
    from geo_diloco.tools.admin.access import revocation

    result = revocation.pardon(_folder(run_dir), target, contacts=contacts or ())
    _report(result, [f"pardoned {text.target(result)}"], as_json)


def rotate_token(
    run_dir: OwnerDir,
    keep_connected: Annotated[
        bool, typer.Option("--keep-connected", help="Also keep the learners and viewers that are connected now.")
    ] = False,
    private: Annotated[
        bool, typer.Option("--private", help="Also make an open run private. This is permanent.")
    ] = False,
    contacts: options.Contacts = None,
    as_json: AsJson = False,
) -> None:
    """End all invites and print new ones (owner only).

    Connected standbys and electors keep their place, so the run keeps its majority.
    """
    from geo_diloco.tools.admin.access import invites

    result = invites.rotate_token(
        _folder(run_dir), keep_connected=keep_connected, private=private, contacts=contacts or ()
    )
    _report(result, text.rotation_lines(result), as_json)


def access(
    run_dir: OwnerDir,
    tls: Annotated[bool, typer.Option("--tls", help="Require TLS in an older run. This is permanent.")] = False,
    roles: Annotated[bool, typer.Option("--roles", help="Enforce roles in an older run. This is permanent.")] = False,
    publish: Annotated[bool, typer.Option("--publish", help="Send the saved policy to the run again.")] = False,
    hide_name: Annotated[
        str, typer.Option(metavar="PERSON", help="Take a name off the status, the page and the export. Or give its id.")
    ] = "",
    show_name: Annotated[str, typer.Option(metavar="PERSON", help="Undo --hide-name.")] = "",
    contacts: options.Contacts = None,
    as_json: AsJson = False,
) -> None:
    """List invites and revocations, hide a name, or switch an older run to TLS and roles (owner only)."""
    from geo_diloco.tools.admin.access import invites, names

    if hide_name or show_name:
        if tls or roles or publish or (hide_name and show_name):
            raise ConfigError("--hide-name and --show-name go with no other change", remedy="give one at a time")
        who = hide_name or show_name
        result = names.set_hidden(_folder(run_dir), who, is_hidden=bool(hide_name), contacts=contacts or ())
        state = "hidden; the tokens still count" if hide_name else "shown again"
        _report(result, [f"the name of {result['person']} is {state}"], as_json)
        return
    result = invites.access(_folder(run_dir), tls=tls, roles=roles, publish=publish, contacts=contacts or ())
    _report(result, text.policy_lines(result), as_json)


def _folder(run: Path) -> Path:
    return Path(locate(run, OWNER, takes_invite=False))


def _report(result: Mapping[str, Any], lines: list[str], as_json: bool) -> None:
    from geo_diloco.common.observability import printable

    if as_json:
        answer(json.dumps(result))
        return
    state = [text.STATES[result["state"]]] if "state" in result else []
    answer("\n".join(map(printable, lines + state)))
    for note in result["notes"]:
        say(f"note: {printable(note)}", err=True)
