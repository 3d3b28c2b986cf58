"""Derive the loss curve and summaries of rounds from the chain, for status reports."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from geo_diloco.protocol.events import Totals
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.status import RoundStatus

CURVE_ROWS_MAX = 512
TIMELINE_ROUNDS = 64


class CurveRow(NamedTuple):
    """A held-out loss, and the commits and merged tokens of the model that had it."""

    seq: int
    commits: int
    tokens: int
    loss: float


def loss_curve(heldout: Sequence[tuple[int, float]], totals: Sequence[Totals]) -> list[CurveRow]:
    """Return rows that are spread evenly from the first evaluation to the last.

    Commits and tokens are interpolated between the rows of `totals`. If `totals` does not reach back to the start of
    the run, the evaluations before its first row are omitted.
    """
    rows = sorted(heldout)
    if len(rows) > CURVE_ROWS_MAX:
        measured, span = [seq for seq, _ in rows], rows[-1][0] - rows[0][0]
        targets = (measured[0] + span * n // (CURVE_ROWS_MAX - 1) for n in range(CURVE_ROWS_MAX))
        rows = [rows[index] for index in dict.fromkeys(bisect_left(measured, seq) for seq in targets)]
    seqs, curve = [each.seq for each in totals], []
    for seq, loss in rows:
        if index := bisect_right(seqs, seq):
            before, after = totals[index - 1], totals[min(index, len(totals) - 1)]
            gap = after.commits - before.commits
            skipped = gap * (seq - before.seq) // max(1, after.seq - before.seq)
            tokens = before.tokens + (after.tokens - before.tokens) * skipped // max(1, gap)
            curve.append(CurveRow(seq, before.commits + skipped, tokens, loss))
        elif not totals or totals[0].commits <= 1:
            curve.append(CurveRow(seq, 0, 0, loss))
    return curve


def round_of(commit: Commit) -> RoundStatus:
    """Summarize the round of a commit.

    A commit lists only some absent learners, so `live` may be too low in a large run.
    """
    return RoundStatus(
        round=commit.round,
        fragment=commit.fragment,
        version=commit.version,
        seq=commit.header.seq,
        participants=len(commit.participants),
        live=len(commit.participants) + len(commit.left_out),
        quorum_wait_ms=commit.quorum_wait_ms,
        grace_ms=commit.grace_ms,
        reason=commit.close_reason,
        is_empty=commit.is_empty,
    )
