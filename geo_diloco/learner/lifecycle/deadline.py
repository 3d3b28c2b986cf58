"""Divide the time before a deadline between uploading unmerged work and the last checkpoint."""

from __future__ import annotations

from typing import NamedTuple

UPLOAD_S = 10.0
"""Time limit for uploading when there is no deadline."""
EXIT_S = 4.0
"""Reserved for closing connections and ending the process, but at most half of the time."""
SAVE_MARGIN = 2.0
"""A checkpoint may take this many times its estimate."""


class LeavePlan(NamedTuple):
    upload_s: float
    reserved_s: float
    """The seconds before the deadline at which uploading stops. This is relative because the deadline may move."""
    saves: bool


def plan_leave(left_s: float | None, save_s: float | None, *, granted_s: float = 0.0) -> LeavePlan:
    """Divide the `left_s` seconds before the deadline between uploading and the last checkpoint.

    `save_s` is the checkpoint's estimated duration, if known. A checkpoint that can't finish in time is skipped.
    Without a deadline, `granted_s` can lengthen the time for uploading.
    """
    if left_s is None:
        return LeavePlan(max(UPLOAD_S, granted_s), EXIT_S + SAVE_MARGIN * (save_s or 0.0), saves=True)
    upload_s = max(left_s - EXIT_S, left_s / 2)
    saves = save_s is None or save_s <= max(left_s, EXIT_S)  # a quick checkpoint is worth trying even when late
    if saves:
        upload_s = upload_s / 2 if save_s is None else max(0.0, upload_s - SAVE_MARGIN * save_s)
    return LeavePlan(upload_s, left_s - upload_s, saves)
