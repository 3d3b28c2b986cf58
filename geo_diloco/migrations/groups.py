"""Bring the stored records of a group and its members into today's form."""

from __future__ import annotations

from contextlib import suppress
from typing import Any


def with_copies(stored: Any) -> Any:
    """Give each member the `copies` that 0.13.0 did not record.

    That release erased its standbys' addresses with each new run, so any trusted member may hold any awaited run.
    """
    with suppress(AttributeError, LookupError, TypeError):  # the validation reports what is wrong
        newest = stored["awaited"][-1]
        for member in (each for each in stored["members"].values() if "copies" not in each):
            member["copies"] = {run: {} for run in stored["awaited"] if member.get("is_trusted")}
            if address := member.get("standby_address"):
                member["copies"][newest] = {"address": address}
    return stored


def with_relays(announcement: Any) -> Any:
    """Give a member's stored announcement the `relays` that 0.13.0, which knew only one, recorded as `relay`."""
    if isinstance(announcement, dict) and "relay" in announcement:
        return {"relays": announcement["relay"]} | announcement
    return announcement
