"""Limit the disk space of undecided contributions, however many identities announce them."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable

from geo_diloco.protocol.messages import BlobRef

UNCHECKED_BYTES = 64 << 20
"""Reservations up to this total are always granted."""
RELEASE_S = 1.0


class UploadReservations:
    """Reserves a contribution's whole size when its upload begins, so that an admitted upload can finish.

    An address may reserve as much as remains free and unreserved. That leaves room for other addresses, and for the
    update whose commit releases the reservations.
    """

    def __init__(
        self,
        free_bytes: Callable[[], int],
        is_undecided: Callable[[BlobRef, str], bool],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._free_bytes, self._is_undecided, self._clock = free_bytes, is_undecided, clock
        self._senders: dict[BlobRef, tuple[str, str]] = {}
        """The network and the peer that began each upload."""
        self._reserved: Counter[str] = Counter()
        self._released_at = -math.inf

    def reserve(self, ref: BlobRef, network: str, peer: str = "") -> bool:
        """Return whether the blob may be written."""
        if ref in self._senders:
            return True
        if self._clock() - self._released_at >= RELEASE_S:
            self._release_decided()
        own, total = self._reserved[network] + ref.size, self._reserved.total() + ref.size
        if self._senders and total > UNCHECKED_BYTES and own > self._free_bytes() - total:
            return False
        self._senders[ref], self._reserved[network] = (network, peer), own
        return True

    def _release_decided(self) -> None:
        self._released_at = self._clock()
        for ref, (network, peer) in list(self._senders.items()):
            if not self._is_undecided(ref, peer):
                del self._senders[ref]
                self._reserved[network] -= ref.size
        self._reserved = +self._reserved
