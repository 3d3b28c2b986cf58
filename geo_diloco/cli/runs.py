"""`geo-diloco runs` and `remove`, and the lookup that lets other commands take a run's name."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Annotated

import typer

from geo_diloco.cli.options import answer
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.runtime.wire.invite_source import FROM_ENVIRONMENT, INVITE_VARIABLE

ANY_ROLE = ("founder", "standby", "learner", "follower")
SERVERS = ANY_ROLE[:2]
OWNER = ANY_ROLE[:1]
RunArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="[RUN]", help="The run's name, its invite, or a peer's folder. [default: the only run here]"
    ),
]


def locate(
    where: str | Path | None, roles: Collection[str] = ANY_ROLE, *, takes_invite: bool = True, newest: bool = False
) -> str:
    """Resolve a command's run argument to a run folder on this machine, or return it unchanged.

    A known run's name or id prefix gives the folder of a peer with one of `roles`. A path or an invite is returned
    unchanged. None means the invite in the environment, if it is set and `takes_invite` is true. Otherwise None means
    the only run on this machine, or the only running one. `newest` prefers the folder with the latest entries.
    """
    text = FROM_ENVIRONMENT if where is None else str(where)
    if text == FROM_ENVIRONMENT:
        if takes_invite and os.environ.get(INVITE_VARIABLE):
            return text
    elif os.path.exists(os.path.expanduser(text)) or re.match(r"\s*(gd\d+-|env:)", text):
        return text
    from geo_diloco.tools.admin.runs import ID_PREFIX_MIN, find_run, folder_of, local_runs

    known = local_runs()
    if text == FROM_ENVIRONMENT:
        if takes_invite and not known:
            raise RunDirError(f"this machine has no run, and {INVITE_VARIABLE} is not set; give an invite or a folder")
        run = find_run(None)
    elif any(text == each.name or (len(text) >= ID_PREFIX_MIN and each.run.startswith(text)) for each in known):
        run = find_run(text)
    else:
        return text
    return str(folder_of(run.most_advanced() if newest else run, roles))


def runs(as_json: Annotated[bool, typer.Option("--json", help="Print a JSON list, with the folders.")] = False) -> None:
    """List this machine's runs.

    Other commands take a run's name, or the first characters of its id, in place of a folder.
    """
    from geo_diloco.common.observability import printable, size_text
    from geo_diloco.tools.admin.runs import local_runs

    found = [each.summary() for each in local_runs()]
    rows = [("ID", "NAME", "ROLE", "STATE", "PROGRESS", "SIZE")]
    for each in found:
        facts = each["run"][:8], printable(each["name"])[:40], ", ".join(each["roles"]), each["state"]
        rows.append((*facts, f"{each['progress']:.0%}", size_text(each["bytes"])))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    table = "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)
    answer(
        json.dumps(found) if as_json else table if found else "no runs yet; see `geo-diloco join` or `geo-diloco init`"
    )


def remove(
    run: Annotated[str, typer.Argument(help="The run's name or id, or one of its folders.")],
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete all of a stopped run's folders on this machine.

    It asks first if that would delete the owner's key, or a model that was not exported.
    """
    from geo_diloco.common.observability import printable, size_text
    from geo_diloco.node.folder.rundir import RunDir, read_manifest
    from geo_diloco.tools.admin.runs import check_stopped, find_run, local_runs, remove_run

    if os.path.isfile(os.path.join(run, "manifest.json")):
        wanted = read_manifest(RunDir(Path(run))).run_id()
        found = next(each for each in local_runs(Path(run)) if each.run == wanted)
    else:
        found = find_run(run, prefer_running=False)
    check_stopped(found)
    what = f"run {found.run[:8]} ({printable(found.name)}, {size_text(found.summary()['bytes'])})"
    if (losses := found.losses()) and not yes:
        warning = f"removing {what} deletes {', and '.join(losses)}"
        if sys.stdin is None or not sys.stdin.isatty():
            raise ConfigError(f"{warning}; to go on, run `geo-diloco remove {found.run[:12]} --yes`")
        if not typer.confirm(f"{warning[0].upper()}{warning[1:]}. Remove it?"):
            answer("nothing was removed")
            return
    kept = [f"{path} stays, because it holds other files" for path in remove_run(found)]
    answer("\n".join([f"removed {what}", *kept]))
