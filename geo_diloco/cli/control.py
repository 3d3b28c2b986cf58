"""`geo-diloco pause`, `resume` and `leave`."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from geo_diloco.cli.options import answer, check_number, say
from geo_diloco.cli.runs import locate
from geo_diloco.errors import SlowError

if TYPE_CHECKING:
    from geo_diloco.node.control.commands import Action

WAIT_S = 600.0
Run = Annotated[
    str | None,
    typer.Argument(help="The peer's folder, or the run's name or invite. Not needed if you run only one peer."),
]
Wait = Annotated[float, typer.Option(metavar="SECONDS", help="How long to wait for the effect; 0 returns at once.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print the peer's state as one JSON object.")]


def pause(run: Run = None, wait: Wait = WAIT_S, as_json: AsJson = False) -> None:
    """Pause a learner and free its accelerator memory.

    It pauses at its next step and stays in the run. Continue with `resume`.
    """
    _send("pause", run, wait, as_json)


def resume(run: Run = None, wait: Wait = WAIT_S, as_json: AsJson = False) -> None:
    """Continue training after `pause`.

    The pauses of `join --hours`, `join --when-idle` and `join --pause-on-battery` still apply.
    """
    _send("resume", run, wait, as_json)


def leave(run: Run = None, wait: Wait = WAIT_S, as_json: AsJson = False) -> None:
    """Make a peer save its work and exit.

    A learner hands in its unmerged work first. A syncer hands over to a standby if there is one. To take this machine
    out of a group, use `group leave`.
    """
    _send("leave", run, wait, as_json)


def _send(action: Action, run: str | None, wait_s: float, as_json: bool) -> None:
    from geo_diloco.node.control.channel import MEMBER_ROLE
    from geo_diloco.node.control.commands import send_command
    from geo_diloco.tools.admin.runs import find_run

    if run is not None and locate(run) != run:  # a name stands for all of the run's peers here
        run = find_run(run).run
    check_number("--wait", wait_s, 0, 86400)
    peer = send_command(action, run, wait_s=wait_s, on_slow=lambda: say(f"waiting for the peer to {action}", err=True))
    who = f"the {peer.role} in {peer.run_dir}"
    if peer.state == "killed":
        raise SlowError(f"{who} was killed while leaving; its next start resumes from the last complete save")
    if as_json:
        answer(json.dumps(asdict(peer)))
        return
    state = "has left" if peer.state == "left" else f"is {peer.state}"
    if peer.pause_reasons and peer.state != "leaving":
        state += f"{' and will pause' if peer.state == 'starting' else ''}: {'; '.join(peer.pause_reasons)}"
    answer(f"{who} {state}")
    if peer.role == MEMBER_ROLE and peer.state == "left":
        answer("It is still in its group: repeat `join` to start it, or delete its files with `group leave`.")
    if peer.steps:
        answer(f"contributed: {peer.contribution_text()}")
