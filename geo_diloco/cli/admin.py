"""Commands that manage a running run: `amend`, `finish`, `handover` and `reform`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from geo_diloco.cli import options
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import answer, say
from geo_diloco.cli.runs import OWNER, SERVERS, RunArgument, locate
from geo_diloco.protocol.amendments import CODECS, SECTIONS

OwnerKey = Annotated[Path | None, typer.Option(help="The founder's key.pem. [default: the one in RUN_DIR]")]
_SECTIONS = {section: names for section, names in SECTIONS.items() if section != "cooldown"}
_SETTINGS = "; ".join([*(f"{', '.join(names)} ({section})" for section, names in _SECTIONS.items()), ", ".join(CODECS)])


def amend(
    run: RunArgument = None,
    *,
    settings: Annotated[
        list[str],
        typer.Option("--set", metavar="NAME=VALUE", help=f"Setting to change: {_SETTINGS}. Repeatable."),
    ],
    key: OwnerKey = None,
    contacts: options.Contacts = None,
    wait: Annotated[bool, typer.Option(help="Wait until a majority of electors has stored the change.")] = True,
    yes: options.NeedlessYes = False,
) -> None:
    """Change a running run's stop rule, learning rate, batch, mixture or other settings (owner only)."""
    from geo_diloco.cli.monitor.status_text import amended_lines
    from geo_diloco.node import amend as order

    with keep_talking("amending the run"):
        where = locate(run, SERVERS if key else OWNER)
        done = order(where, settings, key=key, contacts=contacts or (), wait=wait)
    for warning in done["warnings"]:
        say(f"warning: {warning}", err=True)
    if done["rules"] is None:
        answer(f"amendment {done['number']} is being appended: see `geo-diloco status`")
    else:
        answer("\n".join([f"amendment {done['number']} is in force:", *amended_lines(done["rules"])]))


def finish(
    run: RunArgument = None,
    *,
    cooldown: Annotated[
        str | None,
        typer.Option(metavar="TOKENS", help="First lower the learning rate to zero over this many tokens, such as 2B."),
    ] = None,
    key: OwnerKey = None,
    contacts: options.Contacts = None,
    wait: Annotated[bool, typer.Option("--wait", help="Return only once the run is finished.")] = False,
    yes: options.NeedlessYes = False,
) -> None:
    """End a run, now or after a cooldown, and merge the learners' last work (owner only).

    `extend` can reopen it, and then goes on from before the cooldown.
    """
    from geo_diloco.config.quantities import num_tokens, parse_flag
    from geo_diloco.tools.admin.finish import finish as order

    tokens = 0 if cooldown is None else parse_flag("--cooldown", cooldown, num_tokens)
    with keep_talking("finishing the run"):
        where = locate(run, SERVERS if key else OWNER)
        outcome = order(where, key=key, contacts=contacts or (), wait=wait, cooldown=tokens)
    answer(outcome)


def handover(
    run_dir: Annotated[
        Path | None, typer.Argument(help="The run's name, or the syncer's folder on this machine.")
    ] = None,
    to: Annotated[
        str,
        typer.Option(help="Name or id prefix of the standby, from `status`. [default: the best placed]"),
    ] = "",
) -> None:
    """Move the syncer role from this machine to a standby, for example before maintenance."""
    from geo_diloco.node import hand_over

    answer(hand_over(Path(locate(run_dir, SERVERS, takes_invite=False)), to=to))


def reform(
    run: Annotated[
        str,
        typer.Argument(
            metavar="RUN_DIR|INVITE", help="Folder of a founder or standby on this machine, or the run's invite."
        ),
    ],
    electors: Annotated[
        str,
        typer.Option(metavar="PEER,PEER,...|all-live", help="New electors: names or ids, or all that respond."),
    ],
    key: OwnerKey = None,
    contacts: options.Contacts = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be done.")] = False,
    yes: options.Yes = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Proceed even if the run has a syncer, is finished or has a majority of its electors. Recent merges "
            "may be lost.",
        ),
    ] = False,
) -> None:
    """Recover a run that has permanently lost a majority of its electors (owner only).

    Electors keep the run's history on their disks. Without a majority of them nothing can be committed.
    """
    from geo_diloco.node import reform as order

    def confirm(what: str) -> bool:
        return options.confirm_plan(what, "Reform the run?", yes=yes)

    names = [name.strip() for name in electors.split(",")]
    answer(
        order(
            locate(run, SERVERS), names, key=key, contacts=contacts or (), dry_run=dry_run, force=force, confirm=confirm
        )
    )
