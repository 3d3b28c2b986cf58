"""Enforce `--max-memory` and `--max-disk` while a peer runs."""

from __future__ import annotations

import math

import psutil

from geo_diloco.common.observability import compared_sizes
from geo_diloco.config import PeerConfig
from geo_diloco.devices.heap import release_free_memory
from geo_diloco.errors import ResourceError
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.machine.memory import available_memory, resident_memory
from geo_diloco.system.processes import mapped_bytes

GRACE_S = 30.0
"""How long a limit may be exceeded, which gives a smaller micro-batch or pruning time to work."""
DISK_EVERY_S = 10.0
SPARE_SHARE = 0.75
"""The share of the available memory that a copy may take if the peer can do without it."""


class UsageLimits:
    """Compares this process and its folder with the configured limits."""

    def __init__(self, config: PeerConfig, run_dir: RunDir) -> None:
        self._config, self._run_dir = config, run_dir
        self._process = psutil.Process()
        self._library_bytes = mapped_bytes(self._process.memory_info())
        self._over_since: dict[str, float] = {}
        self._disk_checked_at = -math.inf

    def over_memory(self) -> bool:
        return 0 < self._config.max_memory < self._memory_bytes()

    def has_room(self, num_bytes: int, processes: int = 1) -> bool:
        """Return whether this many processes like this one can each hold more bytes, even at a step's peak."""
        current, peak = resident_memory(self._process.pid)
        growth = num_bytes + max(0, peak - current)
        exceeds_limit = 0 < self._config.max_memory < self._resident_bytes() + growth
        return not exceeds_limit and processes * growth <= SPARE_SHARE * available_memory()

    def check(self, now: float) -> None:
        """Raise ResourceError if a limit has been exceeded for too long."""
        if self._config.max_memory:
            self._compare("--max-memory", self._memory_bytes(), self._config.max_memory, now)
        if self._config.max_disk and now - self._disk_checked_at >= DISK_EVERY_S:
            self._disk_checked_at = now
            self._compare("--max-disk", self._run_dir.num_bytes(), self._config.max_disk, now)

    def _compare(self, flag: str, used: int, limit: int, now: float) -> None:
        if used <= limit:
            self._over_since.pop(flag, None)
        elif now - self._over_since.setdefault(flag, now) >= GRACE_S:
            use, allowed = compared_sizes(used, limit)
            raise ResourceError(
                f"this peer left because it used {use} and {flag} allows it {allowed}; "
                "start it again with a higher limit"
            )

    def _memory_bytes(self) -> int:
        if (used := self._resident_bytes()) <= self._config.max_memory:
            return used
        release_free_memory()
        return self._resident_bytes()

    def _resident_bytes(self) -> int:
        """Exclude files mapped since the start, such as checkpoints: the kernel can reclaim them."""
        info = self._process.memory_info()
        return int(info.rss - max(0, mapped_bytes(info) - self._library_bytes))
