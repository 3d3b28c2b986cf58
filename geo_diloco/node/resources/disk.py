"""Divide the `max_disk` limit among a peer's files, and log a full disk only once."""

from __future__ import annotations

import asyncio
import errno
import threading
import time

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.errors import TransferError
from geo_diloco.protocol.events import FailureCause
from geo_diloco.runtime.net.client import BusyError
from geo_diloco.runtime.storage.disk import StoreFullError
from geo_diloco.runtime.storage.partial import BuffersFullError
from geo_diloco.runtime.storage.store import PIECE_BYTES, BlobStore
from geo_diloco.runtime.transfer.fetch import SourcesExhaustedError

POLL_S = 1.0
RECOVERY_POLLS = 3
"""Consecutive polls that must find space, so that a disk at its limit is not reported over and over."""
REMIND_AFTER_S = 3600.0


def failure_cause(failure: BaseException | None) -> FailureCause:
    """Return "disk_full" or "peer_disk_full" if the failure or one of its causes is a full disk, and otherwise ""."""
    if failure is None or isinstance(failure, BuffersFullError | BusyError):  # short waits for memory or a quota
        return ""
    if isinstance(failure, StoreFullError):
        return "disk_full"
    if isinstance(failure, OSError) and failure.errno in (errno.ENOSPC, errno.EDQUOT):
        return "disk_full"
    if isinstance(failure, TransferError) and failure.refusal == "full":
        return "peer_disk_full"
    causes = failure.failures.values() if isinstance(failure, SourcesExhaustedError) else [failure.__cause__]
    return next((found for each in causes if (found := failure_cause(each))), "")


def keeps_history(config: PeerConfig) -> bool:
    """Return whether to keep tapes and logs in full.

    `keep_contributions` implies this, because contributions can't be replayed without the tape.
    """
    return config.keep_history or config.keep_contributions


def history_budget(config: PeerConfig, default: int) -> int:
    """Return the bytes allowed for one kind of optional history, such as the tape or old updates."""
    return min(default, config.max_disk // 16) if config.max_disk else default


def sparing_text(checkpoints: int) -> str:
    """Say what a learner gives up if it has room for only one or two checkpoints."""
    text = "to save disk space, this learner keeps no old updates"
    if checkpoints > 1:
        return f"{text}, and one checkpoint less"
    return f"{text}, and deletes its checkpoint before it writes the next; a crash just then costs a new download"


class DiskMonitor:
    """Logs when this peer's disk fills and when it recovers. The failed writes in between go to the debug level.

    It recognises those by the `cause` passed to `EventLog.note`. A failure that is logged without one is always shown.
    """

    def __init__(self, store: BlobStore, log: EventLog, *, may_serve: bool) -> None:
        self._store, self._log = store, log
        self._effect = "refuses contributions and updates" if may_serve else "cannot contribute or follow the run"
        self._lock = threading.RLock()
        self._needed = 0
        """The largest write refused since the disk filled; 0 while it has space."""
        self._good_polls = 0
        self._failed_at: dict[str, float] = {}
        store.on_full = self._check
        log.is_redundant = self._is_redundant

    @property
    def is_full(self) -> bool:
        return self._needed > 0

    async def run(self) -> None:
        while True:
            began = time.monotonic()
            await asyncio.to_thread(self.poll)
            await asyncio.sleep(min(30.0, max(POLL_S, 50 * (time.monotonic() - began))))  # a large folder takes long

    def poll(self) -> None:
        if self._store.quota is not None:
            self._store.quota.refresh()
        with self._lock:
            self._good_polls += 1
            self._check(self._needed or PIECE_BYTES)
            if self._needed and self._good_polls >= RECOVERY_POLLS:
                self._needed = 0
                self._failed_at.clear()
                self._log.note("disk", "the disk has space again; work continues", level="warning")

    def _check(self, needed: int) -> None:
        if why := self._store.why_full(needed):
            with self._lock:
                was_full = self._needed > 0
                self._needed, self._good_polls = max(self._needed, needed, PIECE_BYTES), 0
                if not was_full:
                    self._log.note("disk", f"{why}. Until then this peer {self._effect}", level="error")

    def _is_redundant(self, topic: str, cause: BaseException | str) -> bool:
        kind = cause if isinstance(cause, str) else failure_cause(cause)
        if kind != "disk_full":
            return kind == "peer_disk_full"
        self._check(PIECE_BYTES)
        # A checkpoint may not fit on a disk that still takes blobs. Show the first failure of such a series.
        previous, now = self._failed_at.get(topic), time.monotonic()
        self._failed_at[topic] = now
        return self._needed > 0 or (previous is not None and now - previous < REMIND_AFTER_S)
