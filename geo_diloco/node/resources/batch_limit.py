"""Follow an amended batch size only as far as this machine's memory allows."""

from __future__ import annotations

from collections.abc import Callable

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.manifest import RunManifest
from geo_diloco.node.resources.estimates import num_local_ranks, step_bytes_per_row


class BatchLimit:
    """The manifest's batch is checked before a learner starts. A larger one is checked here, once for each size."""

    def __init__(
        self, manifest: RunManifest, config: PeerConfig, has_room: Callable[[int, int], bool], log: EventLog
    ) -> None:
        """`has_room` says whether so many processes may each take so many more bytes of memory."""
        self._checked = manifest.data.batch_size
        self._bytes_per_row = 2 * step_bytes_per_row(manifest, config)  # a step's ids live until the next are read
        self._processes = num_local_ranks(config)
        self._has_room = has_room
        self._log = log
        self._wanted = self._checked
        self._granted = self._checked

    def rows(self, wanted: int | None) -> int:
        """Return the sequences to take where the run asks for `wanted`. None stands for the manifest's number."""
        if wanted is None or wanted <= self._checked:
            return wanted or self._checked
        if wanted != self._wanted:
            self._wanted = wanted
            self._granted = self._largest(wanted)
            if self._granted < wanted:
                text = (
                    f"the run's batch of {wanted:,} sequences does not fit this machine's memory, so its batches have "
                    f"{self._granted:,}; free some memory or raise --max-memory, and join again"
                )
                self._log.note("batch", text, level="warning")
        return self._granted

    def _largest(self, rows: int) -> int:
        while rows > self._checked and not self._has_room(rows * self._bytes_per_row, self._processes):
            rows //= 2
        return max(rows, self._checked)
