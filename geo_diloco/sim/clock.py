"""Event queue and seeded random generator.

Time is in integer milliseconds and jumps from one action to the next. Actions due at the same time run in the order in
which they were scheduled, and all randomness comes from one seeded generator. A simulation is therefore reproducible on
any machine and under any hash seed.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from itertools import count

Action = Callable[[], None]


class EventQueue:
    """Runs scheduled actions in order of simulated time."""

    def __init__(self, seed: int) -> None:
        self.now = 0
        self.random = random.Random(seed)
        self._heap: list[tuple[int, int, Action]] = []
        self._counter = count()

    @property
    def is_idle(self) -> bool:
        """Whether no action is scheduled."""
        return not self._heap

    def at(self, when: int, action: Action) -> None:
        """Schedule an action for time `when`, or for now if that has passed."""
        heapq.heappush(self._heap, (max(when, self.now), next(self._counter), action))

    def after(self, ms: int, action: Action) -> None:
        self.at(self.now + ms, action)

    def between(self, bounds: tuple[int, int]) -> int:
        """Draw a random integer within the inclusive bounds."""
        least, most = bounds
        return least + self.random.randrange(most - least + 1)  # the same draws as `randint`, in less time

    def run(self, until_ms: int, done: Callable[[], bool] = lambda: False) -> None:
        """Run the actions due up to and including `until_ms`, stopping early if `done()` is true.

        Afterwards, `now` is the time of the last action that ran.
        """
        while self._heap and not done():
            when, _, action = self._heap[0]
            if when > until_ms:
                break
            heapq.heappop(self._heap)
            self.now = when
            action()
