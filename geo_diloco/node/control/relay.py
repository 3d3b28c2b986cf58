"""Carries signals, pauses and status requests from the other ranks to rank 0, without collectives."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch.distributed as dist

from geo_diloco.errors import GeoDilocoError, SlowError
from geo_diloco.learner.distributed.failures import rank_failures
from geo_diloco.learner.distributed.group import RankGroup
from geo_diloco.node.control.supervisor import PeerSupervisor

POLL_S = 0.2
STATUS_WAIT_S = 30.0


class RankRelay:
    """Relays requests through the job's store, in a thread, so they arrive even while rank 0 is paused or waiting."""

    def __init__(self, group: RankGroup, supervisor: PeerSupervisor, status: Callable[[], dict[str, Any]]) -> None:
        self._group, self._store = group, group.store
        self._supervisor, self._status = supervisor, status
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._sent: tuple[str | None, tuple[str, ...]] = None, ()
        self._num_changes = 0
        self._pauses: set[str] = set()
        for counter in ("changes", "status/asked", "status/answered"):
            self._store.add(counter, 0)
        self._thread = threading.Thread(target=self._run, args=(os.getppid(),), name="geo_diloco ranks", daemon=True)
        self._thread.start()

    def send(self) -> int:
        """Publish this rank's requests. Returns the number of its latest change, for `receive`."""
        with self._lock, suppress(dist.DistError):  # without the store, rank 0 leaves anyway
            requests = self._supervisor.control.leave_reason, self._supervisor.control.pause_reasons
            if not self._group.is_leader and requests != self._sent:
                self._sent = requests
                self._store.set(f"requests/{self._group.rank}", json.dumps(requests))
                self._num_changes = self._store.add("changes", 1)
        return self._num_changes

    def receive(self, num_changes: int) -> None:
        """On rank 0, apply the other ranks' requests to pause or leave, if `num_changes` shows that they are new."""
        with self._lock, suppress(dist.DistError):
            if num_changes <= self._num_changes:
                return
            self._num_changes = num_changes
            pauses: set[str] = set()
            for rank in range(1, self._group.size):
                if self._store.check([f"requests/{rank}"]):
                    leave_reason, reasons = json.loads(self._store.get(f"requests/{rank}"))
                    pauses.update(f"{reason} (rank {rank})" for reason in reasons)
                    if leave_reason is not None:
                        self._supervisor.leave(leave_reason)
            for reason in pauses - self._pauses:
                self._supervisor.control.pause(reason)
            for reason in self._pauses - pauses:
                self._supervisor.control.resume(reason)
            self._pauses = pauses

    def fetch_status(self) -> dict[str, Any]:
        """Ask rank 0 for the peer's status."""
        poll_s = POLL_S / 4
        waited_s = 0.0  # a clock would also count the time for which the process is suspended
        with rank_failures():
            ticket = self._store.add("status/asked", 1)
            while int(self._store.get("status/answered")) < ticket:
                if waited_s > STATUS_WAIT_S:
                    raise SlowError(f"rank 0 sent no status within {STATUS_WAIT_S:.0f} s; see its output")
                time.sleep(poll_s)
                waited_s += poll_s
            return dict(json.loads(self._store.get("status")))

    def close(self) -> None:
        self._closed.set()
        self._thread.join(STATUS_WAIT_S)

    def _run(self, parent: int) -> None:
        try:
            while not self._closed.wait(POLL_S):
                if dist.is_torchelastic_launched() and os.getppid() != parent:
                    self._supervisor.leave("torchrun has exited")  # an orphan would keep the run folder locked
                if self._group.is_leader:
                    self.receive(int(self._store.get("changes")))
                    self._answer_status()
                else:
                    self.send()
        except RuntimeError:
            if self._group.is_leader:
                self._supervisor.leave("torchrun's store is unreachable")

    def _answer_status(self) -> None:
        if waiting := int(self._store.get("status/asked")) - int(self._store.get("status/answered")):
            with suppress(GeoDilocoError):  # the node is busy or gone
                self._store.set("status", json.dumps(self._status(), default=str))
                self._store.add("status/answered", waiting)
