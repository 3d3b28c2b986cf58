"""Replay a tape, and check it against the run's folder."""

from __future__ import annotations

from pathlib import Path

from geo_diloco.node.redoing import MergeRedo, Refold, difference_to_chain
from geo_diloco.node.rundir import RunDir, read_manifest
from geo_diloco.tape import ReplayResult
from geo_diloco.tape import replay as replay_tape


def replay(tape: Path) -> ReplayResult:
    """Feed a tape to fresh cores; where it lies in a run's folder, also redo the updates held there, digest by digest,
    and the merges whose contributions were kept.

    Only reads, so the run may be going on. Raises TapeError if the tape can't be read, or if an update can't be redone
    or does not make the state its commit says, RunDirError for a damaged folder.
    """
    folder = RunDir(tape.parent)
    folder.check_kinds()
    if not (folder.manifest.exists() and folder.chain.exists()):
        return replay_tape(tape)
    manifest = read_manifest(folder)
    refold = Refold(folder, manifest)
    redo = MergeRedo(refold, manifest)
    result = replay_tape(tape, watch=redo.watch if refold.holds_momentum else None)
    result.merges_redone, result.merges_missing = redo.num_redone, redo.num_missing
    if result.divergence is None:
        result.divergence = difference_to_chain(folder, redo.sealed)
    if result.divergence is None:
        result.updates_checked = refold.redo_all()
    return result
