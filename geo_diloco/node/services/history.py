"""Record what the chain does not keep: the learners' curves, and all of the owner's rollbacks and amendments.

The syncer samples the curves. A standby copies its history now and then, so that the history outlasts a takeover.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from geo_diloco.common.observability import EventLog
from geo_diloco.common.peer_names import PeerNames
from geo_diloco.learner.schedule import schedule_factor
from geo_diloco.monitoring.changes import change_text, current_changes
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.messages import completed_rollback
from geo_diloco.protocol.status import PeerStatus
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.wire.status import ChangeInfo, LearnerInfo, RunStatus, SiteCurve, SiteRow, learner_infos

SCORE_ROWS_MAX = 128
SAMPLE_S = 2.0
COPY_EVERY_SAMPLES = 30
SAVE_EVERY_SAMPLES = 5
ROWS_MAX = 512
SITES_MAX = 12
SITE_ROWS_MAX = 256
ALL_SITE_ROWS_MAX = 1536
"""Every status carries these rows over the syncer's uplink, at about 45 bytes each."""
CHANGES_MAX = 128


def learning_rate(status: PeerStatus) -> float:
    """Return the schedule's rate at the run's progress. A learner that is warming up uses less."""
    inner = status.rules.inner
    return inner.learning_rate * schedule_factor(status.progress, inner, status.rules.cooldown.progress)


class RunHistory:
    """The bounded histories of a founder or standby. Curves are over merged tokens."""

    def __init__(
        self,
        earlier: RunStatus,
        log: EventLog,
        names: Callable[[], PeerNames],
        syncers_status: Callable[[], Awaitable[RunStatus | None]],
    ) -> None:
        """`earlier` is the history that this peer saved last. `names` returns what to call each peer."""
        self._log = log
        self._names = names
        self._syncers_status = syncers_status
        self._training: list[tuple[int, float, float]] = []
        self._training_s = 0.0
        self._sites: dict[str, SiteCurve] = {}
        self._scores: list[tuple[int, dict[str, float]]] = []
        self._changes: dict[int, ChangeInfo] = {}
        self._first_seq: int | None = None
        """Changes up to this entry were made before this process began, and are not logged."""
        self.adopt(earlier)

    def fields(self) -> dict[str, Any]:
        """Return this history's part of `RunStatus`."""
        changes = [self._changes[seq] for seq in sorted(self._changes)]
        sites = list(self._sites.values())
        curves = {"training": list(self._training), "sites": sites, "scores": self._scores}
        return curves | {"changes": changes, "training_s": self._training_s}

    @property
    def newest_scores(self) -> dict[str, float]:
        return self._scores[-1][1] if self._scores else {}

    def add_scores(self, commit: int, values: dict[str, float]) -> None:
        """Any thread may call this."""
        self._scores = _with_row(self._scores, (commit, values), SCORE_ROWS_MAX)

    async def run(self, driver: Driver, save: Callable[[], Awaitable[None]]) -> None:
        core = driver.core
        samples = 0
        while True:
            if samples % SAVE_EVERY_SAMPLES == 0 and core.ledger.finished is None:
                await save()
            await asyncio.sleep(SAMPLE_S)
            samples += 1
            status = core.status(driver.now())
            self.note_changes(status, core.ledger)
            if core.ledger.finished is not None:
                continue
            if core.serves:
                self.sample(status)
            elif samples % COPY_EVERY_SAMPLES == 0:
                syncers = await self._syncers_status()
                if syncers is not None and not core.serves:
                    self.adopt(syncers)

    def adopt(self, status: RunStatus) -> None:
        """Take over the history in a status. A stored one may lack some of it."""
        self._training_s = max(self._training_s, status.training_s)
        if status.training:
            self._training = status.training[-ROWS_MAX:]
        if status.scores:
            self._scores = status.scores[-SCORE_ROWS_MAX:]
        if sites := status.sites[:SITES_MAX]:
            self._sites = {each.peer: each.model_copy(update={"rows": each.rows[-SITE_ROWS_MAX:]}) for each in sites}
        self._keep_changes(status.changes[-CHANGES_MAX:])

    def note_changes(self, status: PeerStatus, ledger: Ledger) -> None:
        """Record the changes that are in force, and forget those that a reform has abandoned."""
        if self._first_seq is None:
            self._first_seq = ledger.seq
        for seq, change in list(self._changes.items()):
            if change.lineage < ledger.lineage and seq >= ledger.roster_seq:
                del self._changes[seq]
        current = current_changes(status, completed_rollback(ledger.heads))
        new = [each for each in current if each.seq not in self._changes]
        self._keep_changes(new)
        for change in new:
            if change.seq > self._first_seq:
                self._log.note("owner", change_text(change, "tokens" if status.rules.script is None else "samples"))

    def _keep_changes(self, changes: Sequence[ChangeInfo]) -> None:
        known = {each.seq: each for each in changes} | self._changes
        self._changes = {seq: known[seq] for seq in sorted(known)[-CHANGES_MAX:]}

    def sample(self, status: PeerStatus) -> None:
        """Add a row for each learner that trains, and one with their mean loss, weighted by their speeds.

        A learner that has stopped gets a speed of 0, and a gap in its other curves.
        """
        tokens = status.tokens_total
        everybody = learner_infos(status)
        for idle in (each for each in everybody if not each.is_reporting and each.peer in self._sites):
            site = self._sites[idle.peer]
            rows = _with_row(site.rows, SiteRow(tokens, tokens_per_s=0.0), SITE_ROWS_MAX)
            self._sites[idle.peer] = site.model_copy(update={"rows": rows})
        learners = [each for each in everybody if each.is_reporting and each.step_time_ms]
        self._training_s += SAMPLE_S * bool(learners)
        losses = [(each.tokens_per_s or 1, each.loss) for each in learners if each.loss is not None]
        if losses:
            mean = sum(rate * loss for rate, loss in losses) / sum(rate for rate, _ in losses)
            self._training = _with_row(self._training, (tokens, mean, learning_rate(status)), ROWS_MAX)
        largest = heapq.nlargest(SITES_MAX, learners, key=lambda each: (each.tokens_merged, each.peer))
        names = self._names()
        for learner in largest:
            earlier = self._sites.pop(learner.peer, SiteCurve())
            rows = _with_row(earlier.rows, _site_row(tokens, learner), SITE_ROWS_MAX)
            name = names.labels.get(learner.peer) or names.id_of(learner.peer)
            self._sites[learner.peer] = SiteCurve(peer=learner.peer, name=name, rows=rows)
        recent = list(self._sites.values())[-SITES_MAX:]
        rows_max = ALL_SITE_ROWS_MAX // max(1, len(recent))
        self._sites = {each.peer: each.model_copy(update={"rows": _thinned(each.rows, rows_max)}) for each in recent}


def _site_row(tokens: int, learner: LearnerInfo) -> SiteRow:
    values = learner.loss, learner.tokens_per_s, learner.learning_rate, learner.gradient_norm
    return SiteRow(tokens, *map(_rounded, values))


def _rounded(value: float | None) -> float | None:
    return None if value is None or not math.isfinite(value) else float(f"{value:.5g}")


def _with_row[Row: tuple[Any, ...]](rows: list[Row], row: Row, rows_max: int) -> list[Row]:
    """Append a row that starts with the merged tokens. It replaces those that are no earlier, as after a reform."""
    return _thinned([*(each for each in rows if each[0] < row[0]), row], rows_max)


def _thinned[Row: tuple[Any, ...]](rows: list[Row], rows_max: int) -> list[Row]:
    """Drop the rows that lie closest between their neighbours, which keeps the first and the newest."""
    rows = list(rows)
    while len(rows) > rows_max:
        gaps = [after[0] - before[0] for before, after in zip(rows, rows[2:], strict=False)]
        del rows[1 + gaps.index(min(gaps))]
    return rows
