"""Draw the learners that measure or audit, so that neither a chosen key nor a claim improves a learner's chances."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import blake2b
from math import inf
from statistics import median_low

from geo_diloco.protocol.messages import EVALUATORS_MAX
from geo_diloco.protocol.syncer.membership import Member

SMALL_FLEET = 8
"""Among so few learners, a single one's claim to better hardware counts."""
PREFERRED_SHARE_MIN = 1 / 4
"""In a larger fleet, it takes this share of the learners. A few that lie would otherwise be drawn every time."""
SLOW_FACTOR = 2
"""A learner that takes this many times as long as the median one is drawn only if it is needed."""

Drawbacks = tuple[bool, ...]


class Lottery:
    """Draws by a secret that only this process and its tape know, so a replay draws the same learners."""

    def __init__(self, secret: str) -> None:
        self._secret = secret
        self._num_draws = 0

    def shuffled(self, members: Sequence[Member]) -> list[Member]:
        self._num_draws += 1
        prefix = f"{self._secret}/{self._num_draws}/"
        return sorted(members, key=lambda each: blake2b((prefix + each.peer).encode()).digest())


def suitable(members: Sequence[Member], drawbacks: Callable[[Member], Drawbacks], fleet_size: int) -> list[Member]:
    """Return the learners to draw from: those with the fewest drawbacks, without the slow ones."""
    if not members:
        return []
    ranked = sorted(map(drawbacks, members))
    worst = ranked[min(len(ranked), preferred_min(fleet_size)) - 1]
    alike = [each for each in members if drawbacks(each) <= worst]
    limit_us = SLOW_FACTOR * median_low(map(_token_us, alike))
    prompt = [each for each in alike if _token_us(each) <= limit_us]
    would_lose_majority = len(prompt) < EVALUATORS_MAX <= len(alike)
    return alike if would_lose_majority else prompt


def preferred_min(fleet_size: int) -> int:
    """Return how many learners must claim better hardware before the others are spared."""
    return 1 if fleet_size <= SMALL_FLEET else max(EVALUATORS_MAX, round(PREFERRED_SHARE_MIN * fleet_size))


def _token_us(member: Member) -> float:
    return member.step_time_us / max(1, member.batch) or inf
