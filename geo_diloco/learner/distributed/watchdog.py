"""Ends a rank that is blocked in a collective with a rank that is dead or hangs.

Gloo can miss a connection that closes in the middle of a transfer. The collective then blocks until its timeout, in
native code, where Python runs no signal handlers.

Each rank also has a pulse, which the rank before it watches. It comes from a thread, and so goes on during long steps,
compilation and pauses. `stalls.py` notices a step that hangs in a live process.
"""

from __future__ import annotations

import os
import socket
import threading
from contextlib import suppress
from typing import NoReturn

import psutil
import torch.distributed as dist

from geo_diloco.errors import RankError
from geo_diloco.learner.distributed.failures import RESTART_ADVICE
from geo_diloco.learner.distributed.group import Pulses, RankGroup
from geo_diloco.learner.distributed.stacks import thread_stacks

POLL_S = 1.0
GRACE_S = 10.0
"""Time for the collective to fail by itself."""
SILENT_S = 120.0
"""A rank hangs if it has had no pulse for this long. Native code that holds the GIL stops the pulse too."""
_COLLECTIVE_MODULES = ("torch.distributed", "torch.autograd", "torch.nn.parallel", "geo_diloco.learner.distributed")


class RankWatchdog:
    """Watches the other ranks. The constructor is collective; call it on the training thread."""

    def __init__(self, group: RankGroup) -> None:
        launcher = socket.gethostname(), os.getppid(), group.rank - group.local_rank
        processes = group.all_gather((launcher, os.getpid()))
        self._pids = {rank: pid for rank, (parent, pid) in enumerate(processes) if parent == launcher}
        self._training_thread = threading.get_ident()
        self._closed = threading.Event()
        if dist.is_torchelastic_launched():
            threading.Thread(target=self._run, name="geo_diloco watchdog", daemon=True).start()
        self._pulse = threading.Thread(target=self._watch_pulse, args=(group,), name="geo_diloco pulse", daemon=True)
        self._pulse.start()

    def close(self) -> None:
        self._closed.set()
        self._pulse.join(POLL_S)

    def _watch_pulse(self, group: RankGroup) -> None:
        watched = (group.rank + 1) % group.size
        with suppress(RankError, RuntimeError):  # the store has gone with its launcher
            # A wait of the training thread blocks that thread's connection.
            pulses = Pulses(group.store.clone())
            while not self._closed.is_set():
                pulses.beat(group.rank)
                if pulses.silent_s(watched) > SILENT_S and self._is_in_collective():
                    exit_rank(f"rank {watched} has hung for {SILENT_S:.0f} s", hung_pid=self._pids.get(watched))
                self._closed.wait(POLL_S)
            pulses.end(group.rank)

    def _run(self) -> None:
        blocked_s = 0.0
        while not self._closed.wait(POLL_S):
            dead = [rank for rank, pid in self._pids.items() if not psutil.pid_exists(pid)]
            blocked_s = blocked_s + POLL_S if dead and self._is_in_collective() else 0.0
            if blocked_s >= GRACE_S:
                exit_rank(f"rank {dead[0]} has exited during a collective; see its output")

    def _is_in_collective(self) -> bool:
        """Return whether this rank is in a collective. If not, it may outlive the others, for example to export."""
        names = [call.module for call in thread_stacks().get(self._training_thread, [])]
        return any(name.startswith(_COLLECTIVE_MODULES) and ".elastic" not in name for name in names)


def exit_rank(problem: str, *, hung_pid: int | None = None) -> NoReturn:
    """End this process. A rank of this node that hangs is killed too, since it would ignore its launcher's SIGTERM."""
    try:
        os.write(2, f"error {RankError.code}: {problem}. {RESTART_ADVICE}\n".encode())
        if hung_pid is not None and dist.is_torchelastic_launched():
            psutil.Process(hung_pid).kill()
    finally:
        os._exit(RankError.exit_status)
