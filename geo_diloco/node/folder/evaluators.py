"""Record in a peer's folder which learners measured a held-out loss, since the chain does not say."""

from __future__ import annotations

import json
from collections.abc import Sequence

from geo_diloco.common.observability import EventLog
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.messages import EVALUATORS_MAX, LearnerLoss
from geo_diloco.runtime.storage.disk import atomic_write

EVALUATORS_FILE = "evaluators.json"
ROWS_MAX = 512


def read_evaluators(folder: RunDir) -> dict[float, list[str]]:
    """Return the learners by the exact loss that they measured, which a snapshot stores too."""
    try:
        rows = json.loads((folder.root / EVALUATORS_FILE).read_bytes())
        return {float(loss): [str(peer)[:64] for peer in peers[:EVALUATORS_MAX]] for loss, peers in rows}
    except (OSError, ValueError, TypeError, KeyError, OverflowError, RecursionError):
        return {}


def newest_evaluators(folder: RunDir, heldout: Sequence[tuple[int, float]]) -> list[str]:
    return read_evaluators(folder).get(heldout[-1][1], []) if heldout else []


def record_evaluators(folder: RunDir, result: LearnerLoss, log: EventLog) -> None:
    if result.loss is None:
        return
    known = read_evaluators(folder)
    known[result.loss] = [peer[:64] for peer in result.peers[:EVALUATORS_MAX]]
    rows = list(known.items())
    if len(rows) > ROWS_MAX:
        rows.remove(max(rows[:2]))  # the best snapshot's loss stays
    try:
        atomic_write(folder.root / EVALUATORS_FILE, json.dumps(rows).encode(), syncs=False)
    except OSError as exc:
        log.note("evaluation", f"who measured the held-out loss is not saved: {exc}", level="warning", cause=exc)
