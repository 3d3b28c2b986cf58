"""`geo-diloco amend`: the run's owner changes its rules while it goes on."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from geo_diloco.cli import options
from geo_diloco.cli.options import answer, say
from geo_diloco.cli.status_text import amended_lines

OwnerKey = Annotated[Path | None, typer.Option(help="The founder's key.pem. [default: the one in RUN_DIR]")]


def amend(
    run: Annotated[
        str, typer.Argument(metavar="RUN_DIR|INVITE", help="The founder's folder of the run, or its invite.")
    ],
    settings: Annotated[
        list[str],
        typer.Option(
            "--set",
            metavar="NAME=VALUE",
            help="A new value; may be given several times. NAME: commits, tokens, minutes (when the run ends), eta, "
            "mu, quorum, grace, grace_gamma, codec_up, codec_up_choices, codec_down; the manifest explains them.",
        ),
    ],
    key: OwnerKey = None,
    contacts: options.Contacts = None,
    wait: Annotated[
        bool, typer.Option(help="Wait until the change can't be lost any more: most electors have it on disk.")
    ] = True,
) -> None:
    """Change rules of a run while it goes on: its end, eta, mu, quorum, grace or codecs; only its owner can."""
    from geo_diloco.node import amend as order

    done = order(run, settings, key=key, contacts=contacts or (), wait=wait)
    for warning in done["warnings"]:
        say(f"warning: {warning}", err=True)
    if done["rules"] is None:
        answer(f"amendment {done['number']} is being appended: see `geo-diloco status`")
    else:
        answer("\n".join([f"amendment {done['number']} is in force:", *amended_lines(done["rules"])]))


def handover(
    run_dir: Annotated[Path, typer.Argument(help="Folder of the peer on this machine that serves the run.")],
    to: Annotated[
        str,
        typer.Option(
            help="Standby that shall serve: the beginning of its peer id, from `status`. [default: the best placed]"
        ),
    ] = "",
) -> None:
    """Hand a run that this machine serves over to a standby, before maintenance, say."""
    from geo_diloco.node import hand_over

    answer(hand_over(run_dir, to=to))


def reform(
    run: Annotated[
        str,
        typer.Argument(
            metavar="RUN_DIR|INVITE", help="Folder of a founder or standby on this machine, or the run's invite."
        ),
    ],
    electors: Annotated[
        str,
        typer.Option(
            metavar="PEER,PEER,...|all-live", help="The new electors: beginnings of their peer ids, or all that answer."
        ),
    ],
    key: OwnerKey = None,
    contacts: options.Contacts = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be done.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Don't ask before it is done.")] = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Even if the run is served, over or has most of its electors. What was merged lately may be lost.",
        ),
    ] = False,
) -> None:
    """Continue a run when most of its electors are gone for good; only its owner can.

    Electors keep the run's history on their disks. Without a majority of them nothing can be committed.
    """
    from geo_diloco.node import reform as order

    def confirm(what: str) -> bool:
        typer.echo(what)
        return yes or typer.confirm("reform the run so?")

    names = [name.strip() for name in electors.split(",")]
    answer(order(run, names, key=key, contacts=contacts or (), dry_run=dry_run, force=force, confirm=confirm))
