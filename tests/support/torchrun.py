"""Start ranks with the real torchrun, on loopback."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil

from tests.support.forks import FORK_CHILDREN, PYTHON, REPOSITORY, start_of
from tests.support.ports import free_port
from tests.support.waiting import LIMIT_S

AGENT = """
import socket, time
from torch.distributed import TCPStore, run

args = run.parse_args(None)
if args.node_rank == 0:
    address = args.master_addr, args.master_port
    fd = socket.create_server(address).detach()
    store = TCPStore(*address, is_master=True, wait_for_workers=False, multi_tenant=True, master_listen_fd=fd)
run.run(args)
if args.node_rank == 0 and args.nnodes not in ("1", "1:1"):
    time.sleep(2)
"""
"""torchrun's store would listen on every interface. It reuses this server, which listens on loopback.

The last agent to reach torchrun's exit barrier still reads the store after it has released the others. A fork exits at
once, so the first agent stays a little longer.
"""


class Torchrun:
    """One torchrun agent. A context manager that kills whatever is left of it."""

    def __init__(self, *arguments: object, ranks: int = 2, port: int = 0, env: dict[str, str] | None = None) -> None:
        """`arguments`: further options of torchrun, then the script and its arguments."""
        self._log = tempfile.NamedTemporaryFile("ab")  # noqa: SIM115
        options = [f"--nproc-per-node={ranks}", "--master-addr=127.0.0.1", f"--master-port={port or free_port()}"]
        loopback = "lo" if sys.platform == "linux" else "lo0"
        defaults = {"PYTHONPATH": str(REPOSITORY), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": loopback}
        self.process = subprocess.Popen(
            [PYTHON, FORK_CHILDREN, "-c", AGENT, *options, *map(str, arguments)],
            env=os.environ | defaults | (env or {}),
            stdout=self._log,
            stderr=subprocess.STDOUT,
        )

    def __enter__(self) -> Torchrun:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            agent = psutil.Process(self.process.pid)
            for process in [agent, *agent.children(recursive=True)]:
                with suppress(psutil.Error):
                    process.kill()
            self.process.wait()
        print(self.output)
        self._log.close()

    @property
    def output(self) -> str:
        return Path(self._log.name).read_text(errors="replace")

    def rank(self, rank: int) -> psutil.Process:
        children = psutil.Process(self.process.pid).children()
        return next(child for child in children if start_of(child).environment.get("RANK") == str(rank))

    def wait(self, timeout_s: float = 2 * LIMIT_S) -> int:
        return self.process.wait(timeout_s)


def run_ranks(function: Callable[..., None], *arguments: object, ranks: int = 2, timeout_s: float = 2 * LIMIT_S) -> str:
    """Call a module-level function on every rank, with the arguments as strings. Returns the output."""
    code = f"import sys; from {function.__module__} import {function.__name__} as f; f(*sys.argv[1:])"
    with Torchrun("--no-python", PYTHON, "-u", "-c", code, *arguments, ranks=ranks) as job:
        assert job.wait(timeout_s) == 0, job.output
        return job.output
