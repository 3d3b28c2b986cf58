"""The default disk limit of a group's member, as its standby learns of it.

Unlike `max_disk`, it never stops the run's own work. It bounds the snapshots that the owner asks to keep.
"""

from __future__ import annotations

from contextlib import suppress

from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.storage.disk import used_bytes

_FILE = "disk-allowance"


def record_allowance(standby: RunDir, num_bytes: int | None) -> None:
    """Store what the member's files of this run may take. None lifts the limit. Raises OSError."""
    path = standby.root / _FILE
    if num_bytes is None:
        path.unlink(missing_ok=True)
        return
    path.touch()
    with suppress(OSError):  # a standby on a full disk must still hand over its model, and an empty file allows nothing
        path.write_text(str(num_bytes), "ascii")


def allowance_left(standby: RunDir) -> int | None:
    """Return the bytes that are left, which may be negative, or None if there is no such limit. May be slow."""
    try:
        allowed = int((standby.root / _FILE).read_text("ascii"))
    except FileNotFoundError:
        return None
    except (OSError, ValueError):
        allowed = 0
    return allowed - used_bytes(standby.root.parent)  # that is the folder of the member's learners
