"""Estimate the shortest sweep that the links, the servers and the learners can carry with room to spare.

Every estimate is a median over the learners, so a minority cannot move it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import median_high
from typing import NamedTuple

from geo_diloco.manifest import RunRules
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.plan import IntervalLimit
from geo_diloco.protocol.syncer.membership import Member, transfer_ms

LOAD_MAX = 0.5
"""The largest part of the time for which a link or a server should be busy."""
FULL_LOAD = 0.7
"""The part of the time for which the links are busy if even the manifest's interval is too short for them."""
FRAGMENT_MS_MIN = 1_000
"""A quicker transfer does not show that a link is full, because round trips and busy processors take as long."""
ROUND_SHARE_MAX = 1 / 3
"""The largest part of the interval between a learner's sample and the arrival of its update."""
OVERHEAD_MAX = 0.05
"""The largest part of a learner's time that rounds should take."""
ROUND_OVERHEAD_MS = 24
ELEMENT_OVERHEAD_MS = 1e-5
"""A learner's processor time for a round: a fixed part, and one for each element of the fragment."""
ROUNDS_KEPT = 64


class SweepNeed(NamedTuple):
    sweep_ms: float
    limit: IntervalLimit


class _Merged(NamedTuple):
    merge_ms: int
    update_bytes: int
    num_elements: int


class Load:
    """Keeps the cost of the latest rounds."""

    def __init__(self) -> None:
        self._rounds: deque[_Merged] = deque(maxlen=ROUNDS_KEPT)

    def committed(self, entry: Commit, *, merge_ms: int, num_elements: int) -> None:
        self._rounds.append(_Merged(merge_ms, entry.update.size, num_elements))

    def need(self, learners: Sequence[Member], rules: RunRules, num_elements: int, num_servers: float) -> SweepNeed:
        """Return the longest of the times that each resource asks of a sweep. At least one round must have ended."""
        num_fragments = rules.sync.num_fragments
        rounds = list(self._rounds)[-2 * num_fragments :]
        merge_ms = median_high(each.merge_ms for each in rounds)
        # Learners that fall back to a lossier codec send less, but the interval should leave room for the run's own.
        bytes_up = _bytes_up(num_elements, rules)
        bytes_down = self._bytes_down(num_elements, num_fragments)
        upload_ms = transfer_ms(bytes_up, [each.upload_bytes_per_s for each in learners])
        download_ms = transfer_ms(bytes_down, [each.download_bytes_per_s for each in learners])
        delivery_ms = median_high([each.delivery_ms for each in learners if each.delivery_ms is not None] or [0])
        round_ms = delivery_ms + merge_ms + download_ms / num_fragments
        overhead_ms = num_fragments * ROUND_OVERHEAD_MS + num_elements * ELEMENT_OVERHEAD_MS
        return max(
            SweepNeed(upload_ms / LOAD_MAX, "uplinks"),
            SweepNeed(download_ms / LOAD_MAX, "downlinks"),
            SweepNeed(merge_ms * num_fragments / num_servers / LOAD_MAX, "merging"),
            SweepNeed(round_ms / ROUND_SHARE_MAX, "latency"),
            SweepNeed(overhead_ms / OVERHEAD_MAX, "overhead"),
        )

    def transfers(self, learners: Sequence[Member], rules: RunRules, num_elements: int) -> SweepNeed:
        """Return the time that the median learner's slower direction needs for a sweep; 0 if it is quick or unknown.

        Uplinks do not count in a run that lets each learner fall back to a lossier codec.
        """
        num_fragments = rules.sync.num_fragments
        bytes_up = 0.0 if rules.codec_up_choices else _bytes_up(num_elements, rules)
        typical_down = num_elements * typical_bits(rules.codec_down.name, rules.codec_down.density) / 8
        bytes_down = min(typical_down, self._bytes_down(num_elements, num_fragments))  # the codec may have changed
        need = max(
            SweepNeed(majority_ms(bytes_up, [each.upload_bytes_per_s for each in learners]), "uplinks"),
            SweepNeed(majority_ms(bytes_down, [each.download_bytes_per_s for each in learners]), "downlinks"),
        )
        return need if need.sweep_ms >= FRAGMENT_MS_MIN * num_fragments else need._replace(sweep_ms=0.0)

    def _bytes_down(self, num_elements: int, num_fragments: int) -> float:
        rounds = list(self._rounds)[-2 * num_fragments :]
        return num_elements * median_high([each.update_bytes / max(1, each.num_elements) for each in rounds] or [0.0])


def _bytes_up(num_elements: int, rules: RunRules) -> float:
    return num_elements * typical_bits(rules.codec_up.name, rules.codec_up.density) / 8


def majority_ms(num_bytes: float, rates: Sequence[int]) -> float:
    """Like `transfer_ms`, but an unknown rate counts as fast, so that the first learner to report cannot decide."""
    return median_high(1000 * num_bytes / rate if rate > 0 else 0.0 for rate in rates)
