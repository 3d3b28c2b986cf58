"""The ranks of one learner, and the gloo groups on which they exchange control messages and host tensors."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, TypeVar, cast

import torch
import torch.distributed as dist

from geo_diloco.errors import RankError

T = TypeVar("T")

TIMEOUT = timedelta(hours=1)
"""For a rank that hangs. One that exits is noticed at once, because its connections close."""
LEADER_TIMEOUT = timedelta(days=3650)
"""Rank 0 may wait for admission or stay paused for any length of time."""
POLL_S = 0.1


class RankGroup:
    """All ranks of the default process group. The constructor and the methods are collective calls."""

    def __init__(self) -> None:
        self.rank: int = dist.get_rank()
        self.size: int = dist.get_world_size()
        self.local_rank = int(os.environ.get("LOCAL_RANK", self.rank))
        self.is_leader = self.rank == 0
        self.process_group: dist.ProcessGroup = dist.new_group(backend="gloo", timeout=TIMEOUT)
        """For CPU tensors, on the training thread."""
        self._waiting: dist.ProcessGroup = dist.new_group(backend="gloo", timeout=LEADER_TIMEOUT)

    @classmethod
    def connect(cls, device: torch.device | None = None) -> RankGroup:
        """Return a new group. If there is no default process group, create it from torchrun's environment."""
        is_cuda = device is not None and device.type == "cuda"
        with rank_failures():
            if not dist.is_initialized():
                store, rank, size = next(dist.rendezvous("env://"))
                backend = "cpu:gloo,cuda:nccl" if is_cuda else "gloo"
                dist.init_process_group(backend, store=fresh_store(store, rank, size), rank=rank, world_size=size)
            return cls()

    def broadcast(self, value: T | None = None) -> T:
        """Return rank 0's value, however long rank 0 takes. Signal handlers run during the wait."""
        box = [value]
        with rank_failures(), torch.device("cpu"):
            ready = dist.broadcast(torch.zeros(1), src=0, group=self._waiting, async_op=True)
            while not ready.is_completed():
                with suppress(RuntimeError):  # this timeout does not cancel the operation
                    ready.wait(timedelta(seconds=POLL_S))
            ready.wait()
            dist.broadcast_object_list(box, src=0, group=self.process_group)
        return cast(T, value if self.is_leader else box[0])

    def all_gather(self, value: T) -> list[T]:
        """Return every rank's value, in rank order."""
        values: list[Any] = [None] * self.size
        with rank_failures(), torch.device("cpu"):
            dist.all_gather_object(values, value, group=self.process_group)
        return values

    def barrier(self) -> None:
        self.all_gather(None)


def fresh_store(store: dist.Store, rank: int, size: int, on_wait: Callable[[], None] = lambda: None) -> dist.Store:
    """Agree on an unused key prefix, and return once all ranks have it. Collective.

    torchrun keeps its store across restarts, so new ranks would read the addresses of dead ones. Its restart count is
    no usable prefix, because each node counts for itself. Instead every rank draws a ticket that rank 0 answers.
    """
    deadline = time.monotonic() + TIMEOUT.total_seconds()

    def wait() -> None:
        if time.monotonic() > deadline:
            raise RankError(f"not all {size} ranks have started; call geo_diloco.join on every rank")
        on_wait()
        time.sleep(POLL_S)

    store = dist.PrefixStore("geo_diloco", store)
    if rank == 0:
        attempt = store.add("attempts", 1)
    else:
        ticket = f"ticket/{store.add('tickets', 1)}"
        while not store.check([ticket]):
            wait()
        attempt = int(store.get(ticket))
    store.add(f"arrived/{attempt}", 1)
    while store.add(f"arrived/{attempt}", 0) < size:
        while rank == 0 and store.add("answered", 0) < store.add("tickets", 0):
            store.set(f"ticket/{store.add('answered', 1)}", str(attempt))
        wait()
    return dist.PrefixStore(f"attempt/{attempt}", store)


def is_connection_error(error: BaseException | None) -> bool:
    """Whether a collective failed. Gloo raises a plain RuntimeError that names its source file."""
    return isinstance(error, dist.DistError) or (isinstance(error, RuntimeError) and "gloo/transport" in str(error))


@contextmanager
def rank_failures() -> Iterator[None]:
    """Turn the failure of a collective into RankError."""
    try:
        yield
    except RuntimeError as error:
        if not is_connection_error(error):
            raise
        cause = str(error).partition("\n")[0].split("] ", 1)[-1].partition(". ")[0]
        raise RankError(
            f"lost contact with another rank ({cause}); see its output. Restart all ranks to resume from the last "
            "checkpoint, or let torchrun do so with --max-restarts"
        ) from error
