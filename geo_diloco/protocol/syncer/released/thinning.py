"""Decide whether one direction of a run should be sparse, because its links cannot carry the manifest's codec.

Sparse frames at a short interval reach a loss sooner than dense ones at the long interval that such links would force.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from statistics import median_high

from geo_diloco.manifest import CodecSpec, MonoMs
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.syncer.released.load import FRAGMENT_MS_MIN, LOAD_MAX, majority_ms

RETURN_SWEEPS = 4
RETURN_SWEEPS_MAX = 256
"""For how many sweeps the dense codec must fit again. The number doubles whenever a return had to be undone."""


class Thinning:
    """Watches the rates of the contributions, or of the updates, for one term."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._change_wanted_since: MonoMs | None = None
        self._return_sweeps = RETURN_SWEEPS
        self._has_returned = False

    def review(
        self, dense: str, rates: Sequence[int], sweep_ms: float, now: MonoMs, *, is_sparse: bool, is_urgent: bool
    ) -> bool:
        """Return whether the direction should be sparse.

        Args:
            dense: The name of the manifest's codec.
            rates: Each learner's rate in bytes per second. A rate of 0 is unknown, and supports no change.
            sweep_ms: The scheduled time of a sweep.
            now: The present time.
            is_sparse: Whether the direction is sparse now.
            is_urgent: Whether to give up the dense codec at once, instead of after it has not fitted for a sweep.
        """
        sweep_ms = max(sweep_ms, FRAGMENT_MS_MIN * len(self._ledger.num_elements))
        dense_bytes = sum(self._ledger.num_elements) * typical_bits(dense, CodecSpec.density) / 8
        if is_sparse:
            transfer_ms = median_high(1000 * dense_bytes / rate if rate > 0 else inf for rate in rates)
            wants_change = transfer_ms <= LOAD_MAX * sweep_ms
            patience_ms = self._return_sweeps * sweep_ms
        else:
            wants_change = majority_ms(dense_bytes, rates) > sweep_ms
            patience_ms = 0 if is_urgent else sweep_ms
        if not wants_change:
            self._change_wanted_since = None
            return is_sparse
        if self._change_wanted_since is None:
            self._change_wanted_since = now
        if now - self._change_wanted_since < patience_ms:
            return is_sparse
        self._change_wanted_since = None
        if self._has_returned and not is_sparse:
            self._return_sweeps = min(RETURN_SWEEPS_MAX, 2 * self._return_sweeps)
        self._has_returned = is_sparse
        return not is_sparse
