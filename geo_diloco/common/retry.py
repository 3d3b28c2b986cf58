"""Exponential backoff for retries, and the cancelling of attempts that are no longer needed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection
from typing import Any

DISK_RETRY_S = 1.0
"""The pause before a failed write to the run folder is repeated."""


class Backoff:
    """Produces delays that double from `first_s` up to `max_s`, each scaled by a random factor in `1 ± jitter`."""

    def __init__(self, first_s: float = 0.2, max_s: float = 5.0, jitter: float = 0.5) -> None:
        self._first_s, self._max_s, self._jitter = min(first_s, max_s), max_s, jitter
        self._next_s = self._first_s

    def reset(self) -> None:
        self._next_s = self._first_s

    def next_s(self) -> float:
        wait_s, self._next_s = self._next_s, min(self._max_s, 2 * self._next_s)
        return wait_s * random.uniform(1 - self._jitter, 1 + self._jitter)

    async def wait(self) -> None:
        await asyncio.sleep(self.next_s())


async def cancel_all(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks and wait for them to end, ignoring their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
