"""One direction of the simulated syncer's link, which all transfers share equally."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil

from geo_diloco.sim.clock import Action, EventQueue


@dataclass(slots=True)
class _Transfer:
    bytes_left: float
    done: Action


class SharedLink:
    def __init__(self, clock: EventQueue, mbit: float) -> None:
        """A rate of 0 is no limit."""
        self._clock = clock
        self._bytes_per_ms = mbit * 1000 / 8
        self._transfers: list[_Transfer] = []
        self._moved_at = 0

    def carry(self, num_bytes: int, own_ms: int, done: Action) -> None:
        """Call `done` once this link has carried the bytes, and the learner's own link has had `own_ms`."""
        if not self._bytes_per_ms:
            self._clock.after(own_ms, done)
            return
        own_end = self._clock.now + own_ms
        self._move()
        self._transfers.append(_Transfer(num_bytes, lambda: self._clock.at(max(own_end, self._clock.now), done)))
        self._wait_for_next()

    def _move(self) -> None:
        """Give each transfer its share of the time since the last call, and end those that are complete."""
        moved = (self._clock.now - self._moved_at) * self._bytes_per_ms / max(1, len(self._transfers))
        self._moved_at = self._clock.now
        for transfer in self._transfers:
            transfer.bytes_left -= moved
            if transfer.bytes_left <= 0:
                transfer.done()
        self._transfers = [each for each in self._transfers if each.bytes_left > 0]

    def _wait_for_next(self) -> None:
        if not self._transfers:
            return
        least = min(each.bytes_left for each in self._transfers)
        transfers = self._transfers

        def complete() -> None:
            if self._transfers is transfers:  # otherwise a later transfer has changed the shares
                self._move()
                self._wait_for_next()

        self._clock.after(ceil(least * len(transfers) / self._bytes_per_ms), complete)
