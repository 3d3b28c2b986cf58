"""Divide the time before a deadline between uploading unmerged work and the last checkpoint."""

from __future__ import annotations

from typing import NamedTuple

EXIT_S = 4.0
"""Reserved for closing connections and ending the process, but at most half of the time."""
SAVE_MARGIN = 2.0
"""A checkpoint may take this many times its estimate."""


class LeavePlan(NamedTuple):
    upload_s: float
    saves: bool


def plan_leave(left_s: float, save_s: float | None) -> LeavePlan:
    """`save_s` is the estimated time of a checkpoint, if known. One that cannot finish in time is skipped."""
    usable_s = max(left_s - EXIT_S, left_s / 2)
    if save_s is None:
        return LeavePlan(usable_s / 2, saves=True)
    if save_s > max(left_s, EXIT_S):  # a quick checkpoint is worth trying even when late
        return LeavePlan(usable_s, saves=False)
    return LeavePlan(max(0.0, usable_s - SAVE_MARGIN * save_s), saves=True)
