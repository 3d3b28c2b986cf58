"""The interface that partition tests share between `Internet`, `Namespaces` and `RelayNetwork`."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractContextManager
from typing import Protocol


class Network(Protocol):
    """A context manager for hosts, numbered from 0, that reach each other until they are partitioned."""

    def __enter__(self) -> Network: ...

    def __exit__(self, *exc_info: object) -> None: ...

    def inside(self, host: int) -> AbstractContextManager[None]:
        """Attribute the processes and sockets that this thread creates within the context to `host`."""

    def started(self, host: int, pid: int) -> None:
        """Register a process that was started on `host`."""

    def flags(self, host: int) -> tuple[str, ...]:
        """Return the command-line flags that make a peer on `host` reachable from the others."""

    def cut(self, one: Collection[int], other: Collection[int]) -> None:
        """Silently block all traffic between the two groups of hosts."""

    def heal(self) -> None:
        """Remove all partitions."""
