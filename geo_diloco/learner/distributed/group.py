"""The ranks of one learner, and the gloo groups on which they exchange control messages and host tensors."""

from __future__ import annotations

import ast
import math
import os
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist

from geo_diloco.common.silence import Silence
from geo_diloco.errors import RankError
from geo_diloco.learner.distributed.failures import rank_failures

TIMEOUT = timedelta(hours=1)
"""The timeout for a rank that hangs. One that exits is usually noticed at once, because its connections close."""
LEADER_TIMEOUT = timedelta(days=3650)
"""The timeout for waiting on rank 0, which may wait for admission or stay paused indefinitely."""
CONNECT_TIMEOUT = timedelta(seconds=20)
"""torchrun's store listens before any worker starts, so one that does not answer has gone with its node."""
STORE_TIMEOUT = timedelta(minutes=5)
POLL_S = 0.1
NOTE_AFTER_S = 30.0
SLOT_BYTES = 1024
NCCL_ERROR_KEY = "exception_dump"
"""The one key that torch writes without the prefix of its store, after an error of NCCL.

Every rank that finds it aborts eight minutes later, even if it has started since.
"""


class _MessageSlot:
    """A buffer of fixed size, so that a small literal needs no collective to announce its length."""

    def __init__(self) -> None:
        self._bytes = bytearray(SLOT_BYTES)
        with torch.inference_mode(False):  # gloo's threads write to it
            self.tensor = torch.frombuffer(self._bytes, dtype=torch.uint8)

    @property
    def overflows(self) -> bool:
        """Whether the object needs torch's object collectives, because it is too large or is not a Python literal."""
        return self._bytes[0] == 0

    def write(self, value: object) -> None:
        data = ascii(value).encode() if _is_literal(value) else b""
        self._bytes[:] = (data if len(data) <= SLOT_BYTES else b"").ljust(SLOT_BYTES, b"\0")

    def read(self) -> Any:
        return ast.literal_eval(self._bytes.rstrip(b"\0").decode())


def _is_literal(value: Any) -> bool:
    kind = type(value)
    if kind in (tuple, list):
        return len(value) < SLOT_BYTES and all(map(_is_literal, value))
    return value is None or kind in (bool, int, str) or (kind is float and math.isfinite(value))


def new_gloo_group(timeout: timedelta = TIMEOUT) -> dist.ProcessGroup:
    """Return a further process group of all ranks, for CPU tensors. This is a collective call."""
    return cast(dist.ProcessGroup, dist.new_group(backend="gloo", timeout=timeout))  # no rank is left out


def gather_rows(own: torch.Tensor, group: dist.ProcessGroup) -> torch.Tensor:
    """Return every rank's small vector, in one hop. gloo's `all_gather` goes round a ring, with a hop for each rank."""
    with torch.inference_mode(False):  # gloo's threads write to it
        rows = own.new_empty((group.size(), len(own)))
        dist.all_to_all_single(rows, own.repeat(group.size(), 1), group=group)
    return rows


class RankGroup:
    """All ranks of the default process group. The constructor and the methods are collective calls."""

    def __init__(self, job_store: dist.Store, store: dist.Store) -> None:
        self.job_store = job_store
        """The key-value store that survives torchrun's restarts."""
        self.store = store
        """A key-value store that is empty at every start."""
        self.rank: int = dist.get_rank()
        self.size: int = dist.get_world_size()
        self.local_rank = int(os.environ.get("LOCAL_RANK", self.rank))
        self.local_size = int(os.environ.get("LOCAL_WORLD_SIZE", self.size))
        self.is_leader = self.rank == 0
        self.process_group = new_gloo_group()
        """The process group for CPU tensors on the training thread."""
        self._waiting = new_gloo_group(LEADER_TIMEOUT)
        self._slot, self._gathered = _MessageSlot(), [_MessageSlot() for _ in range(self.size)]

    @classmethod
    def connect(cls, device: torch.device | None = None, note: Callable[[str], None] = lambda text: None) -> RankGroup:
        """Return a new group. If there is no default process group, create it from torchrun's environment."""
        with rank_failures():
            job_store, rank, size = open_job_store()
            store = fresh_store(job_store, rank, size, note)
            _without_prefix(store).delete_key(NCCL_ERROR_KEY)  # all ranks are new by now, so none writes it again
            if not dist.is_initialized():
                backend = "gloo"
                if device is not None and device.type not in ("cpu", "mps"):
                    backend = f"cpu:gloo,{device.type}:{dist.get_default_backend_for_device(device)}"
                dist.init_process_group(backend, store=store, rank=rank, world_size=size, device_id=_chosen_gpu(device))
            return cls(job_store, store)

    def broadcast[T](self, value: T | None = None) -> T:
        """Return rank 0's value, however long rank 0 takes. Signal handlers run during the wait."""
        if self.is_leader:
            self._slot.write(value)
        with rank_failures():
            ready = dist.broadcast(self._slot.tensor, src=0, group=self._waiting, async_op=True)
            assert ready is not None
            while not ready.is_completed():
                with suppress(RuntimeError):  # this timeout does not cancel the operation
                    ready.wait(timedelta(seconds=POLL_S))
            ready.wait()
            if not self._slot.overflows:
                return cast(T, value if self.is_leader else self._slot.read())
            box = [value]
            with torch.device("cpu"):
                dist.broadcast_object_list(box, src=0, group=self.process_group)
        return cast(T, value if self.is_leader else box[0])

    def all_gather[T](self, value: T) -> list[T]:
        """Return every rank's value, in rank order."""
        self._slot.write(value)
        with rank_failures():
            for slot, row in zip(self._gathered, gather_rows(self._slot.tensor, self.process_group), strict=True):
                slot.tensor.copy_(row)
            if not any(slot.overflows for slot in self._gathered):
                return [slot.read() for slot in self._gathered]
            values: list[Any] = [None] * self.size
            with torch.device("cpu"):
                dist.all_gather_object(values, value, group=self.process_group)
        return values

    def barrier(self) -> None:
        self.all_gather(None)

    def forget_addresses(self) -> None:
        """Delete the addresses that connected gloo groups have left in torchrun's store.

        A script's own `init_process_group` reuses their keys after a restart, and would dial the dead ranks.
        """
        store = _without_prefix(self.job_store)
        self.barrier()
        is_lazy = "TORCH_GLOO_LAZY_INIT" in os.environ
        if self.is_leader and dist.is_torchelastic_launched() and not is_lazy and hasattr(store, "list_keys"):
            with rank_failures():
                for key in store.list_keys():
                    if key.startswith("default_pg/") and "/cpu/" in key and "geo_diloco" not in key:
                        store.delete_key(key)
        self.barrier()


def launched_ranks(*, any_launcher: bool = False) -> int:
    """Return the size of the default process group, or of the one that torchrun has prepared, or 0."""
    if not dist.is_available():
        return 0
    if dist.is_initialized():
        return dist.get_world_size()
    is_prepared = "MASTER_ADDR" in os.environ and all(
        os.environ.get(name, "").isdecimal() for name in ("RANK", "WORLD_SIZE", "MASTER_PORT")
    )
    return int(os.environ["WORLD_SIZE"]) if is_prepared and (any_launcher or dist.is_torchelastic_launched()) else 0


def open_job_store(timeout: timedelta = timedelta(minutes=30)) -> tuple[dist.Store, int, int]:
    """Return the store, rank and size of the default process group, or else of the launcher."""
    if (world := dist.group.WORLD) is not None:
        return world.get_group_store(), world.rank(), world.size()
    store, rank, size = next(dist.rendezvous("env://", timeout=timeout))
    return store, rank, size


class Pulses:
    """Counters in a store, by which numbered processes show that they run. The methods raise RankError."""

    def __init__(self, store: dist.Store) -> None:
        self._store = dist.PrefixStore("pulses", store)
        self._counts: dict[int, int] = {}
        self._silences: dict[int, Silence] = defaultdict(Silence)

    def beat(self, own: int) -> None:
        with rank_failures():
            self._store.add(str(own), 1)

    def end(self, own: int) -> None:
        with rank_failures():
            self._store.set(str(own), "0")

    def silent_s(self, other: int) -> float:
        """Return the seconds since its last beat, or 0 before its first and after its end. Call it every second."""
        with rank_failures():
            count = self._store.add(str(other), 0)
        is_silent = count > 0 and count == self._counts.get(other)
        self._counts[other] = count
        return self._silences[other].measure(is_silent=is_silent)


class NodeQueues:
    """Carries lines between the nodes of a torchrun job, through torchrun's store. Not collective."""

    def __init__(self, host: str, port: int) -> None:
        with rank_failures():
            store = dist.TCPStore(host, port, is_master=False, timeout=CONNECT_TIMEOUT)
        store.set_timeout(STORE_TIMEOUT)
        self._store = dist.PrefixStore("geo_diloco/nodes", store)
        self.pulses = Pulses(self._store)

    def send(self, node: int, line: str) -> None:
        with rank_failures():
            self._store.queue_push(str(node), line)

    def receive(self, node: int) -> str | None:
        """Return the node's next line, or None if none is waiting."""
        with rank_failures():
            return self._store.queue_pop(str(node)).decode() if self._store.queue_len(str(node)) else None


def fresh_store(store: dist.Store, rank: int, size: int, note: Callable[[str], None]) -> dist.Store:
    """Return a view of `store` under a new key prefix that all ranks agree on. Every rank must call this.

    torchrun keeps its store across restarts, so new ranks would read the addresses of dead ones. Its restart count
    can't be the prefix, because each node counts separately. Instead each rank creates a numbered request, and rank 0
    answers it with the prefix.
    """
    began = time.monotonic()
    advice = 'call geo_diloco.join on every rank, or pass parallel="off" to join with one process'

    def wait() -> None:
        if time.monotonic() - began > TIMEOUT.total_seconds():
            raise RankError(f"not all {size} ranks have joined; {advice}")
        if time.monotonic() - began > NOTE_AFTER_S:
            note(f"waiting for all {size} ranks; {advice}")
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


def _without_prefix(store: dist.Store) -> dist.Store:
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store


def _chosen_gpu(device: torch.device | None) -> torch.device | None:
    """Return the GPU that NCCL must be told of. By itself, it binds to that of the local rank."""
    if device is None or device.type != "cuda" or "LOCAL_RANK" not in os.environ:
        return None
    return None if device.index in (None, int(os.environ["LOCAL_RANK"])) else device
