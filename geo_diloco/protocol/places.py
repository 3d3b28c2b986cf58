"""Give a full run's places to the machines that have waited longest, and take them from those that do no work.

Only the syncer keeps the list, and sends copies to its standbys. It decides who may greet the core, so it is no part of
the chain or the tape.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice

from geo_diloco.manifest import MonoMs, PeerId

WAITING_MAX = 4096
ABSENT_MS = 60_000
"""For how long a silent machine keeps its place, or its position in the list beyond the pause between its requests."""
LATE_MS = 10_000
"""A waiting machine whose request is this late keeps its position, but no free place is held for it."""
PAUSED_MS = 120_000
"""For how long a paused learner keeps a place that another machine wants."""
IDLE_MS = 600_000
IDLE_SWEEPS = 4
IDLE_MS_MAX = 3_600_000
"""A place is taken after `IDLE_MS` and `IDLE_SWEEPS` without merged work, or after this time if nothing is merged."""
LOAD_BYTES_PER_MS = 1250
"""A newcomer also gets the time to download the weights at this rate, which is 10 Mbit/s."""
FREED_KEPT = 32


def ask_again_ms(position: int) -> int:
    """Return the pause between two requests. Those at the front ask often, so that a free place is soon taken."""
    return min(45_000, 2000 + 100 * position)


@dataclass(slots=True)
class _Holder:
    heard_at: MonoMs
    idle_since: MonoMs
    idle_since_sweep: float
    merged_mark: int | None = None
    paused_since: MonoMs | None = None


class Places:
    """The holders of places and the waiting list, in one term."""

    def __init__(self, now: MonoMs, weights_bytes: int, holders: Iterable[PeerId], waiting: Iterable[PeerId]) -> None:
        """Begin with an earlier syncer's list. All get the usual time to find this one."""
        self._load_ms = weights_bytes // LOAD_BYTES_PER_MS
        self._sweeps = 0.0
        self._holders: dict[PeerId, _Holder] = {}
        for peer in holders:
            self.admit(peer, now)
        self._waiting = {peer: now for peer in waiting if peer not in self._holders}
        """When each waiting machine last asked, in order of arrival."""
        self._freed_at: deque[MonoMs] = deque(maxlen=FREED_KEPT)
        self._counted_since = now

    @property
    def holders(self) -> list[PeerId]:
        return list(self._holders)

    @property
    def waiting(self) -> list[PeerId]:
        return list(self._waiting)

    def ask(self, peer: PeerId, limit: int, now: MonoMs) -> int:
        """Return 0 if the machine has a place now, or else its position. Above `WAITING_MAX`, it is not listed."""
        if peer in self._holders:
            self._holders[peer].heard_at = now
            return 0
        num_ahead = self.waiting.index(peer) if peer in self._waiting else len(self._waiting)
        ahead = enumerate(islice(self._waiting.values(), num_ahead), start=1)
        num_present = sum(now - asked_at <= ask_again_ms(position) + LATE_MS for position, asked_at in ahead)
        if num_present < limit - len(self._holders):
            self.admit(peer, now)
            self._waiting.pop(peer, None)
            return 0
        if num_ahead < WAITING_MAX:
            self._waiting[peer] = now
        return num_ahead + 1

    def admit(self, peer: PeerId, now: MonoMs) -> None:
        """Give a place whether or not one is free."""
        holder = self._holders.setdefault(peer, _Holder(now, MonoMs(now + self._load_ms), self._sweeps))
        holder.heard_at = now

    def leave(self, peer: PeerId, now: MonoMs) -> None:
        if self._holders.pop(peer, None) is None:
            return
        if len(self._freed_at) == FREED_KEPT:
            self._counted_since = self._freed_at[0]
        self._freed_at.append(now)

    def wait_ms(self, position: int, now: MonoMs) -> int | None:
        """Estimate the wait from the rate at which places were freed. None if none has been."""
        return position * (now - self._counted_since) // len(self._freed_at) if self._freed_at else None

    def note_paused(self, paused: Collection[PeerId], now: MonoMs) -> None:
        for peer, holder in self._holders.items():
            if peer not in paused:
                holder.paused_since = None
            elif holder.paused_since is None:
                holder.paused_since = now

    def review(
        self, merged_marks: Mapping[PeerId, int], excused: Collection[PeerId], limit: int, sweeps: float, now: MonoMs
    ) -> list[PeerId]:
        """Forget the absent machines, and return the idle ones that have lost their places to waiting ones.

        `merged_marks` has a number for each connected learner, which changes whenever its work is merged.
        """
        self._sweeps = sweeps
        for position, (peer, asked_at) in enumerate(list(self._waiting.items()), start=1):
            if now - asked_at > ABSENT_MS + ask_again_ms(position):
                del self._waiting[peer]
        for peer, holder in list(self._holders.items()):
            if peer in merged_marks:
                self._observe(holder, merged_marks[peer], now, is_excused=peer in excused)
            elif now - holder.heard_at > ABSENT_MS:
                self.leave(peer, now)
        num_wanted = len(self._waiting) - max(0, limit - len(self._holders))
        idle = [peer for peer, holder in self._holders.items() if self._is_idle(holder, now)][: max(0, num_wanted)]
        for peer in idle:
            self.leave(peer, now)
        return idle

    def _observe(self, holder: _Holder, merged_mark: int, now: MonoMs, *, is_excused: bool) -> None:
        has_worked = holder.merged_mark not in (None, merged_mark)
        is_new = holder.merged_mark is None
        if has_worked or is_new or is_excused:
            holder.idle_since = now
            holder.idle_since_sweep = self._sweeps
        holder.merged_mark = merged_mark
        holder.heard_at = now

    def _is_idle(self, holder: _Holder, now: MonoMs) -> bool:
        if holder.paused_since is not None and now - holder.paused_since >= PAUSED_MS:
            return True
        idle_ms = now - holder.idle_since
        has_missed_rounds = self._sweeps - holder.idle_since_sweep >= IDLE_SWEEPS
        return idle_ms >= (IDLE_MS if has_missed_rounds else IDLE_MS_MAX)
