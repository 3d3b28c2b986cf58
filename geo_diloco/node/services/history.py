"""Record the learners' training loss and the learning rate over the run, for the dashboard."""

from __future__ import annotations

import asyncio

from geo_diloco.protocol.status import PeerStatus
from geo_diloco.runtime.driver import Driver
from geo_diloco.training.learner.schedule import schedule_factor

SAMPLE_S = 2.0
ROWS_MAX = 512


def learning_rate(status: PeerStatus) -> float:
    """Return the schedule's rate at the run's progress. A learner that is warming up uses less."""
    inner = status.rules.inner
    return inner.learning_rate * schedule_factor(status.progress, inner, status.rules.cooldown.progress)


class TrainingHistory:
    """Rows of merged tokens, training loss and learning rate, while this process is the syncer."""

    def __init__(self, earlier: list[tuple[int, float, float]]) -> None:
        self.rows = earlier[-ROWS_MAX:]
        self._every_s = SAMPLE_S

    async def run(self, driver: Driver) -> None:
        while True:
            await asyncio.sleep(self._every_s)
            if driver.core.serves and driver.core.ledger.finished is None:
                self.add(driver.core.status(driver.now()))

    def add(self, status: PeerStatus) -> None:
        """Add a row with the learners' mean loss, weighted by their speeds.

        When the history is full, drop every second row and double the interval between rows.
        """
        losses = [
            (each.tokens_per_s or 1, each.loss) for each in status.learners if each.connected and each.loss is not None
        ]
        if not losses or (self.rows and self.rows[-1][0] == status.tokens_total):
            return
        mean = sum(rate * loss for rate, loss in losses) / sum(rate for rate, _ in losses)
        self.rows = [row for row in self.rows if row[0] < status.tokens_total]  # a reform can go back
        self.rows.append((status.tokens_total, mean, learning_rate(status)))
        if len(self.rows) > ROWS_MAX:
            self.rows, self._every_s = self.rows[::2], 2 * self._every_s
