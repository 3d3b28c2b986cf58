"""Keep the newest blobs that this peer has produced in memory, because they are sent right after they are stored."""

from __future__ import annotations

import threading

from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.pieces import piece_range

RECENT_BYTES_MAX = 8 << 20
RECENT_BLOBS_MAX = 64


class RecentBlobs:
    """A bounded cache, whose pieces need no thread, disk read or hash. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._blobs: dict[BlobRef, bytes] = {}

    def add(self, ref: BlobRef, data: bytes) -> None:
        if ref.size > RECENT_BYTES_MAX:
            return
        with self._lock:
            self._blobs[ref] = data
            while len(self._blobs) > RECENT_BLOBS_MAX or sum(each.size for each in self._blobs) > RECENT_BYTES_MAX:
                del self._blobs[next(iter(self._blobs))]

    def discard(self, ref: BlobRef) -> None:
        with self._lock:
            self._blobs.pop(ref, None)

    def get(self, ref: BlobRef) -> bytes | None:
        return self._blobs.get(ref)

    def piece(self, ref: BlobRef, i: int) -> memoryview | None:
        data = self._blobs.get(ref)
        return None if data is None else memoryview(data)[slice(*piece_range(ref.size, i))]
