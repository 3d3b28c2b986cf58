"""Time the commits that a peer witnesses. The chain has no timestamps, so these figures restart with the process."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.reasons import Why
from geo_diloco.protocol.status import PeerStatus
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.wire.status import ActivityInfo

WINDOW_S = 120.0
"""Rates are averaged over this time, or over two rounds of every fragment if that is longer."""
IDLE_S = 30.0
"""Rates drop to zero after this time without a commit, or after three rounds of every fragment if that is longer."""
SAMPLE_S = 5.0
"""While nothing is committed, a peer checks for a syncer, and the syncer counts its learners, this often."""
SPACING_S = 2.0
MARKS_MAX = 4096
HISTORY_MAX = 256


class CommitMark(NamedTuple):
    at: float
    commits: int
    tokens: int
    tokens_at: float | None = None
    """The mean time of the fragments' last commits, weighted by size like `tokens`. None until each has committed."""
    commits_at: float | None = None
    """The unweighted mean time of the fragments' last commits."""


class _BeforeStall(NamedTuple):
    last: CommitMark
    tokens_per_s: float
    resumed_at: float


def _rates_between(first: CommitMark, last: CommitMark) -> tuple[float, float]:
    """Return commits and tokens per second, timing each fragment from one of its own commits to another.

    Fragments differ in size and commit in bursts, so a rate by the clock depends on where in a cycle the marks fall.
    """

    def seconds(start: float | None, end: float | None) -> float:
        return end - start if start is not None and end is not None and end > start else last.at - first.at

    return (
        (last.commits - first.commits) / seconds(first.commits_at, last.commits_at),
        (last.tokens - first.tokens) / seconds(first.tokens_at, last.tokens_at),
    )


class ActivityMeter:
    """Measures throughput and the age of commits. Times are seconds on the driver's clock."""

    def __init__(self, now: float) -> None:
        self.backlog_seq: int | None = None
        """The syncer's head when it welcomed this peer. Entries up to there are old, whenever they arrive."""
        self._started_at = now
        self._fragments = 1
        self._window: deque[CommitMark] = deque(maxlen=MARKS_MAX)
        self._history: list[CommitMark] = []
        self._spacing_s = SPACING_S
        self._shortage_at: float | None = None
        self._no_syncer_at: float | None = None
        self._before_stall: _BeforeStall | None = None
        self._seen_at: dict[int, float] = {}
        self._fragment_at: dict[int, float] = {}

    async def run(self, driver: Driver) -> None:
        core, seen = driver.core, driver.core.ledger.num_commits

        def has_changed() -> bool:
            if self.backlog_seq is None and core.serves:
                self.backlog_seq = core.election.record.held.seq
            return core.ledger.num_commits != seen

        while True:
            try:
                async with asyncio.timeout(SAMPLE_S):
                    await driver.wait_until(has_changed)
            except TimeoutError:
                now = driver.now()
                status = core.status(now)
                if core.serves and core.ledger.finished is None and not _has_quorum(status):
                    self.observe_shortage(now / 1000)
                if core.serves:
                    self.observe_syncer((core.election.lease_until(now) or 0) > now, now / 1000)
                elif status.election is not None:
                    self.observe_syncer(status.election.follows is not None, now / 1000)
            else:
                seen = core.ledger.num_commits
                self.observe(core.ledger, driver.now() / 1000)

    def observe_shortage(self, now: float) -> None:
        """Record that too few learners are training for the quorum."""
        self._shortage_at = now

    def observe_syncer(self, has_syncer: bool, now: float) -> None:
        """Record whether this peer follows a syncer or holds the lease."""
        if has_syncer:
            self._no_syncer_at = None
        elif self._no_syncer_at is None:
            self._no_syncer_at = now

    def observe(self, ledger: Ledger, now: float) -> None:
        """Record that the number of commits has changed."""
        self._no_syncer_at = None
        mark, window = CommitMark(now, ledger.num_commits, ledger.tokens_total()), self._window
        if window and (mark.commits < window[-1].commits or mark.tokens < window[-1].tokens):  # a reform
            window.clear()
            self._before_stall = None
            self._history, self._seen_at, self._fragment_at, self.backlog_seq = [], {}, {}, ledger.seq
        backlog, known = self.backlog_seq, self._seen_at
        if backlog is None or not ledger.timeline or ledger.timeline[-1].seq <= backlog:
            return
        seqs = (each.seq for each in ledger.timeline)
        self._seen_at = {seq: known.get(seq, now) for seq in seqs if seq > backlog or seq in known}
        self._fragments = len(ledger.heads)
        if (resumed_at := self._stall_end(now)) is not None:
            self._record_stall(resumed_at)
        if self._rates(now).commits_per_s == 0:  # a stall says nothing about the rate after it
            if window and (rate := self._rates(window[-1].at).tokens_per_s):
                self._before_stall = _BeforeStall(window[-1], rate, now)
            window.clear()
            self._fragment_at.clear()
        self._fragment_at |= {
            each.fragment: now for each in ledger.timeline if each.seq > backlog and each.seq not in known
        }
        window.append(mark := self._timed(mark, ledger.num_elements))
        while len(window) > 2 and self._spans(window[1], mark, WINDOW_S, cycles=2):
            window.popleft()
        spacing_s = SPACING_S if self._ends_in_stall() else self._spacing_s
        if not self._history or self._spans(self._history[-1], mark, spacing_s, cycles=1):
            self._history.append(mark)
        if len(self._history) > HISTORY_MAX:
            self._history = self._history[::2]
            gaps = sorted(after.at - before.at for before, after in pairwise(self._history))
            self._spacing_s = gaps[len(gaps) // 2]

    def _timed(self, mark: CommitMark, sizes: Sequence[int]) -> CommitMark:
        if len(times := self._fragment_at) < len(sizes):
            return mark
        weighted = sum(sizes[fragment] * at for fragment, at in times.items())
        return mark._replace(tokens_at=weighted / max(1, sum(sizes)), commits_at=sum(times.values()) / len(times))

    def _stall_end(self, now: float) -> float | None:
        """If the run has stalled since the last commit, estimate when work on a commit at `now` began."""
        if not self._window:
            return None
        first, last = self._window[0], self._window[-1]
        if self._shortage_at is not None and self._shortage_at > last.at:
            return self._shortage_at
        if self._rates(now).commits_per_s == 0:
            return now - (last.at - first.at) / (last.commits - first.commits)
        return None

    def _record_stall(self, until: float) -> None:
        """Record a period without commits as its own history entry, so that it does not lower the rates around it."""
        history, last = self._history, self._window[-1]
        if len(history) > 1 and not self._ends_in_stall():
            history[-1] = last
        elif last.at - history[-1].at >= SPACING_S:
            history.append(last)
        if until > history[-1].at:
            history.append(CommitMark(until, history[-1].commits, history[-1].tokens))

    def _ends_in_stall(self) -> bool:
        return len(self._history) > 1 and self._history[-1].commits == self._history[-2].commits

    def _spans(self, first: CommitMark, last: CommitMark, seconds: float, *, cycles: int) -> bool:
        """Return whether two marks are at least `seconds` and `cycles` commits per fragment apart.

        Fragments may commit in bursts, so a rate needs at least one commit of each.
        """
        return last.at - first.at >= seconds and last.commits - first.commits >= cycles * self._fragments

    def activity(self, now: float) -> ActivityInfo:
        age = None if self._shortage_at is None else round(now - self._shortage_at, 3)
        no_syncer_s = 0.0 if self._no_syncer_at is None else round(now - self._no_syncer_at, 3)
        return self._rates(now).model_copy(update={"shortage_age_s": age, "no_syncer_s": no_syncer_s})

    def _rates(self, now: float) -> ActivityInfo:
        if not self._window:
            return ActivityInfo(idle_s=round(now - self._started_at, 3))
        first, last = self._window[0], self._window[-1]
        age = round(now - last.at, 3)
        if not self._spans(first, last, 0.001, cycles=1):
            return ActivityInfo(idle_s=age, commit_age_s=age)
        cycle_s = self._fragments * (last.at - first.at) / (last.commits - first.commits)
        timed = next((each for each in self._window if each.tokens_at is not None and each.at < last.at), first)
        commits, tokens = _rates_between(timed, last)
        if (stall := self._before_stall) and last.at - stall.resumed_at < WINDOW_S:
            # Learners may have trained through the stall, and their backlog is no sign of speed.
            across = (last.tokens - stall.last.tokens) / (last.at - stall.last.at)
            tokens = min(tokens, max(stall.tokens_per_s, across))
        if age > max(IDLE_S, 3 * cycle_s):
            commits = tokens = 0.0
        return ActivityInfo(idle_s=age, commit_age_s=age, commits_per_s=commits, tokens_per_s=round(tokens, 3))

    def throughput(self, now: float) -> list[tuple[float, float]]:
        rows = [
            (round(now - after.at, 1), round(_rates_between(before, after)[1], 2))
            for before, after in pairwise(self._history)
        ]
        return rows if self._stall_end(now) is None else [*rows, (0.0, 0.0)]

    def commit_ages(self, now: float) -> dict[int, float]:
        """Map the seqs of recent commits to their ages."""
        return {seq: round(now - at, 3) for seq, at in self._seen_at.items()}


def _has_quorum(status: PeerStatus) -> bool:
    """Return whether enough learners are training. A silent learner counts, because it may be in a long step."""
    codes = (Why.TRAINING.name, Why.UPLOADING.name, Why.AT_LIMIT.name, Why.SILENT.name)
    training = sum(each.connected and each.doing.code in codes for each in status.learners)
    return training >= status.rules.sync.quorum
