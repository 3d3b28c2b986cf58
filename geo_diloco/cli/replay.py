"""`geo-diloco replay`: replay a tape, recompute its updates and merges, and report the first difference."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from geo_diloco.cli.options import answer
from geo_diloco.cli.runs import locate
from geo_diloco.errors import TapeError

if TYPE_CHECKING:
    from geo_diloco.tape import ReplayResult


def replay(
    tape: Annotated[Path, typer.Argument(help="A peer's run folder, or the tape.jsonl in it.")],
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")] = False,
) -> None:
    """Replay a peer's recorded events, and verify its decisions and model bit for bit.

    Checks the events, updates and contributions that the folder still holds, and says what is missing.
    """
    from geo_diloco.node import replay as replay_tape

    tape = Path(locate(tape, takes_invite=False))
    result = replay_tape(tape / "tape.jsonl" if tape.is_dir() else tape)
    if as_json:
        answer(json.dumps(dataclasses.asdict(result)))
    if result.divergence is not None:
        raise TapeError(f"{tape}: diverges at {result.divergence}")
    if not as_json:
        answer(
            f"{tape}: {result.num_events} events of {result.num_boots} starts gave the same {result.num_effects} "
            f"effects; {result.updates_checked} updates redone, every digest as committed{_merges(result)}"
        )
        if result.gaps:
            later = result.events_not_replayed - result.events_of_other_revisions
            answer(
                f"not checked: the events and merges in {result.gaps} gap(s) of the tape, left by rotation or a full "
                f"disk. {later} later events match their checksums but were not replayed, because "
                "a replay needs every event since its process started. Use --keep-history to keep the whole tape."
            )
        if result.replay_with:
            answer(
                f"not replayed: {result.events_of_other_revisions} events of another revision of the protocol's core. "
                f"They were read and match their checksums. To replay them, use {result.replay_with} on a copy of the "
                "folder from before the upgrade. Do not start that release in an upgraded folder."
            )


def _merges(result: ReplayResult) -> str:
    """Describe how many merges were verified, or return "" if the peer was never the syncer."""
    if not result.merges_redone + result.merges_missing:
        return ""
    redone = f"; {result.merges_redone} merges redone, to the same bits"
    if not result.merges_missing:
        return redone
    return (
        f"{redone}; {result.merges_missing} could not be redone, because contributions are not held here "
        "(a syncer keeps them with --keep-contributions)"
    )
