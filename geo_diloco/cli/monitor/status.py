"""`geo-diloco status`: show the state of a run, given its invite or a peer's folder."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from geo_diloco.cli import options
from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.cli.options import answer
from geo_diloco.cli.runs import RunArgument, locate


def status(
    run: RunArgument = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print everything as one JSON object.")] = False,
    contacts: options.Contacts = None,
    watch: Annotated[bool, typer.Option("--watch", help="Keep updating until the run finishes.")] = False,
    verbose: Annotated[bool, typer.Option("--verbose", help="Add electors, roles, rounds and transfers.")] = False,
) -> None:
    """Show a run's health, loss, time left and learners."""
    from geo_diloco.cli.monitor.notices import wait_notices
    from geo_diloco.node import fetch_status, folder_status
    from geo_diloco.runtime.wire.invite import parse_folder_or_invite
    from geo_diloco.tools.admin.status import LIMIT_S

    place = parse_folder_or_invite(locate(run))
    known = contacts or ()
    if watch:
        from geo_diloco.cli.monitor.watch import watch_status

        watch_status(place, known, as_json=as_json, verbose=verbose)
        return
    with wait_notices(f"the syncer: asking known peers and the directory for up to {LIMIT_S:.0f} s"):
        found = folder_status(place, known) if isinstance(place, Path) else fetch_status(place, known)
    answer(json.dumps(found) if as_json else status_text(found, verbose=verbose))
