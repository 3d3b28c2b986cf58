from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections import namedtuple
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from typer.testing import CliRunner

from benchmarks.parts import commands
from geo_diloco.bench.harness import usage
from geo_diloco.bench.harness.usage import cpu_s, dialer_of, machine_busy_s, resident_bytes
from geo_diloco.cli import bench
from geo_diloco.errors import ConfigError

Times = namedtuple("Times", "user nice system idle iowait irq softirq steal guest guest_nice")


def test_busy_time_excludes_idle_and_io_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(psutil, "cpu_times", lambda: Times(1, 1, 1, 999, 999, 1, 1, 1, 1, 1))
    assert machine_busy_s() == 6.0


def test_cpu_time_is_positive_for_a_live_process_and_zero_for_a_dead_one() -> None:
    gone = subprocess.Popen([sys.executable, "-c", ""])
    gone.wait()
    assert cpu_s(gone.pid) == 0.0
    assert cpu_s(os.getpid()) > 0.0 and resident_bytes(os.getpid()) > 1e6


@pytest.mark.parametrize("table", [Path("/proc/net/tcp"), Path("/proc/there-is-no-such-table")])
def test_the_connecting_process_is_found_by_its_socket(table: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "_TABLE", table)
    with socket.create_server(("127.0.0.1", 0)) as front, socket.create_server(("127.0.0.1", 0)) as other:
        at = front.getsockname()[1]
        with socket.create_connection(("127.0.0.1", at)) as dialing:
            port = dialing.getsockname()[1]
            gone = subprocess.Popen([sys.executable, "-c", ""])
            gone.wait()
            assert dialer_of(port, at, {"gone": gone.pid, "me": os.getpid()}) == "me"
            assert dialer_of(port, other.getsockname()[1], {"me": os.getpid()}) is None
            assert dialer_of(port, at, {}) is None


@pytest.mark.parametrize(
    ("command", "given"),
    [
        ("merge --elements 100000000", "--elements 100000000: needs 3.2 GB"),
        ("codec --hidden-size 2000", "--hidden-size 2000: needs 12.0 GB"),
        ("transfer --size-mb 2000", "--size-mb 2000: needs 2.0 GB"),
        ("star --parameters 100M --learners 2", "--parameters 100000000 with --learners 2: needs 5.0 GB"),
    ],
)
def test_a_benchmark_that_exceeds_free_memory_is_refused(
    command: str, given: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=10**9))
    with pytest.raises(ConfigError, match=f"{given} of memory, and 1.0 GB are free; reduce it"):
        app = bench.app if command.startswith("star") else commands.app
        CliRunner().invoke(app, command.split(), catch_exceptions=False)
