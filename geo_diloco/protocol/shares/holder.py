"""The learner's side of leases: its cursors, what it has yet to report, and how many shares it asks for."""

from __future__ import annotations

from collections import deque

from geo_diloco.manifest import MonoMs, RunRules
from geo_diloco.protocol.messages import ShareCursor, ShareGrant, ShareReport
from geo_diloco.protocol.shares.table import END, HELD_MAX

RESERVE_MS = 60_000
RESERVE_ELECTIONS = 4
"""A learner requests enough data for this many periods of the syncer's lease, and at least for `RESERVE_MS`."""
LARGE_RESERVE_MS = 300_000
LARGE_SHARES = 8 * HELD_MAX
"""A run with this many shares has the large reserve. In a smaller one, that could keep much of an epoch from others."""
EXTRAPOLATION_MAX = 8
"""The most by which a learner extrapolates from the data read so far when it requests more.

Without a limit, a few unusually short shares at the start would make it request far too many.
"""


class ShareHolder:
    """The shares of one learner. It asks for none until its data loader first calls `read`."""

    def __init__(self, rules: RunRules) -> None:
        is_large = rules.leased_shares >= LARGE_SHARES
        least_ms = LARGE_RESERVE_MS if is_large else RESERVE_MS
        self._reserve_ms = max(least_ms, round(RESERVE_ELECTIONS * rules.election.lease_seconds * 1000))
        self._cursors: dict[int, int] = {}
        """The cursor of each held share. A finished share stays until a grant omits it, since a new syncer may not know
        of its end.
        """
        self._unreported: set[int] = set()
        self._is_confirmed = False
        """Whether a grant has confirmed the shares. Those from a checkpoint may have gone to other learners."""
        self._grant_seq = -1
        self.amendment = 0
        """That of the last grant."""
        self._reading_since: MonoMs | None = None
        self._finished_at: deque[MonoMs] = deque(maxlen=HELD_MAX)
        self._wanted = 0
        self._is_paused = False
        self.must_report = False
        """Whether to send the next report at once, rather than with the next `Progress` or sample."""

    @property
    def is_reading(self) -> bool:
        return self._reading_since is not None

    def saved(self) -> tuple[ShareCursor, ...]:
        return tuple(ShareCursor(number, cursor) for number, cursor in self._cursors.items() if cursor)

    def restore(self, shares: tuple[ShareCursor, ...]) -> None:
        self._cursors = dict(shares)

    def readable(self) -> tuple[ShareCursor, ...]:
        if not self._is_confirmed:
            return ()
        return tuple(ShareCursor(number, cursor) for number, cursor in self._cursors.items() if cursor < END)

    def welcomed(self) -> None:
        self._unreported = {share.number for share in self.saved()}
        self._grant_seq, self.must_report = -1, self.is_reading

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume. The syncer frees a paused learner's shares, so reading resumes only with a new grant."""
        self._is_paused, self._is_confirmed, self.must_report = is_paused, False, self.is_reading

    def granted(self, grant: ShareGrant) -> None:
        if self._is_paused or grant.seq <= self._grant_seq:
            return
        self._grant_seq, self._is_confirmed = grant.seq, True
        self.amendment = grant.amendment
        granted = dict(grant.shares[:HELD_MAX])
        self._cursors = {number: max(cursor, self._cursors.get(number, 0)) for number, cursor in granted.items()}
        self._unreported = {number for number, cursor in granted.items() if cursor < self._cursors[number]}
        self.must_report = self.is_reading and not self.readable()

    def read(self, shares: tuple[ShareCursor, ...], now: MonoMs) -> None:
        if self._reading_since is None:
            self._reading_since, self.must_report = now, True
        for number, cursor in shares:
            if cursor > self._cursors.get(number, END):
                self._cursors[number] = cursor
                self._unreported.add(number)
                if cursor >= END:
                    self._finished_at.append(now)
                    self.must_report = True
        while self._finished_at and self._finished_at[0] < now - self._reserve_ms:
            self._finished_at.popleft()
        window_ms = min(max(now - self._reading_since, self._reserve_ms // EXTRAPOLATION_MAX), self._reserve_ms)
        self._wanted = min(HELD_MAX, 2 + len(self._finished_at) * self._reserve_ms // window_ms)

    def take_report(self) -> ShareReport | None:
        if not self._unreported and not self.must_report:
            return None
        shares = tuple(ShareCursor(number, self._cursors[number]) for number in sorted(self._unreported))
        self._unreported, self.must_report = set(), False
        return ShareReport(shares=shares, wanted=0 if self._is_paused else self._wanted)
