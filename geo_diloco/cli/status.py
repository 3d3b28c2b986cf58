"""`geo-diloco status`: what a run is doing, asked of its syncer, which the invite's bootstraps know, or a contact.

A peer's folder on this machine will do as well: its process is asked first, and a run that is over is told from there.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from geo_diloco.cli import options
from geo_diloco.cli.options import answer
from geo_diloco.cli.status_text import status_text


def status(
    run: Annotated[
        str, typer.Argument(metavar="RUN_DIR|INVITE", help="A peer's folder on this machine, or the run's invite.")
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print everything as one JSON object.")] = False,
    contacts: options.Contacts = None,
) -> None:
    """Show how a run is: held-out loss, who serves it, its learners, the last rounds, and what it waits for."""
    from geo_diloco.node import fetch_status, folder_status
    from geo_diloco.runtime.wire.invite import place_of

    place = place_of(run)
    known = contacts or ()
    found = folder_status(place, known) if isinstance(place, Path) else fetch_status(place, known)
    answer(json.dumps(found) if as_json else status_text(found))
