"""`geo-diloco status`: show the state of a run, given its invite or a peer's folder."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from geo_diloco.cli import options
from geo_diloco.cli.options import answer
from geo_diloco.cli.runs import RunArgument, locate
from geo_diloco.errors import DirectoryError, SlowError

PEER_S = 2.0
"""How long a peer on this machine may take to answer. It may be suspended."""


def status(
    run: RunArgument = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print everything as one JSON object.")] = False,
    contacts: options.Contacts = None,
    watch: Annotated[bool, typer.Option("--watch", help="Keep updating until the run finishes.")] = False,
    verbose: Annotated[bool, typer.Option("--verbose", help="Add electors, roles, rounds and transfers.")] = False,
) -> None:
    """Show a run's health, loss, time left and learners."""
    from geo_diloco.cli.monitor.notices import wait_notices
    from geo_diloco.cli.monitor.status_text import status_text
    from geo_diloco.node import fetch_status
    from geo_diloco.runtime.wire.invite import parse_folder_or_invite
    from geo_diloco.tools.admin.status import LIMIT_S

    place = parse_folder_or_invite(locate(run))
    known = contacts or ()
    if watch:
        from geo_diloco.cli.monitor.watch import watch_status

        watch_status(place, known, as_json=as_json, verbose=verbose)
        return
    with wait_notices(f"the syncer: asking known peers and the directory for up to {LIMIT_S:.0f} s"):
        found = _folder_status(place, known) if isinstance(place, Path) else fetch_status(place, known)
    if as_json:
        answer(json.dumps(found))
        return
    answer("\n".join([status_text(found, verbose=verbose), *_own_lines(str(found["run"]), place)]))


def _own_lines(run: str, place: object) -> list[str]:
    """Say where each learner of the run that is running here stands. If `place` is a learner's folder, only that."""
    from geo_diloco.common.observability import printable
    from geo_diloco.node.control.channel import send_request, sockets_of

    peers = []
    for path in sockets_of(run) if run.isalnum() else ():
        with suppress(OSError, SlowError):
            peers.append(send_request(path, "state", timeout_s=PEER_S))
    learners = [each for each in peers if each is not None and each.role == "learner"]
    asked = [each for each in learners if isinstance(place, Path) and Path(each.run_dir) == place.resolve()]
    return [printable(f"you ({each.state}): {each.contribution_text()}") for each in asked or learners]


def _folder_status(root: Path, contacts: Sequence[str]) -> dict[str, Any]:
    from geo_diloco.groups.folder import ongoing_runs
    from geo_diloco.node import folder_status
    from geo_diloco.node.folder.rundir import RunDir, read_manifest
    from geo_diloco.serving.pending import resuming_command
    from geo_diloco.tools.admin.stopped import last_known, stopped_role

    try:
        return folder_status(root, contacts)
    except DirectoryError as error:
        folder = RunDir(root)
        if read_manifest(folder).run_id() in ongoing_runs():
            raise DirectoryError(
                "this run was left to its group, and no member serves it now, perhaps because it has finished",
                remedy="see `geo-diloco group members`, or repeat the run's command to follow it or collect its model",
            ) from error
        if not (stopped_role(folder) and (command := resuming_command(root))):
            raise
        last = last_known(folder).status
        raise DirectoryError(
            f"this fine-tune is stopped at {last.progress if last else 0:.0%}",
            remedy=f"to resume it, repeat its command in the same folder: {command}",
        ) from error
