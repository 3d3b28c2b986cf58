"""Defaults and refusals inside the limits of a container, on mock cgroup files."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.node.control import volunteer
from geo_diloco.node.machine.hardware import set_threads
from geo_diloco.node.machine.memory import available_memory, memory_remedy, total_memory
from geo_diloco.numerics import parallel
from geo_diloco.runtime import cgroups

LIMITED = {
    "v2, limited by an ancestor": (
        "0::/a/b",
        {
            "a/b/memory.max": "max",
            "a/b/cpu.max": "max 100000",
            "a/cpu.max": "450000 100000",
            "a/memory.max": "2000000000",
            "a/memory.current": "600000000",
            "a/memory.stat": "anon 400\ninactive_file 100000000",
        },
    ),
    "v1, with the host's path hidden": (
        "4:memory:/docker/1\n3:cpuset:/\n2:cpu,cpuacct:/docker/1\n0::/",
        {
            "cpu,cpuacct/cpu.cfs_quota_us": "200000\n",
            "cpu,cpuacct/cpu.cfs_period_us": "50000\n",
            "memory/memory.limit_in_bytes": "2000000000",
            "memory/memory.usage_in_bytes": "600000000",
            "memory/memory.stat": "total_active_file 100000000",
        },
    ),
    "v1, without statistics": (
        "4:memory:/\n2:cpuacct,cpu:/",
        {
            "cpu/cpu.cfs_quota_us": "400000",
            "cpu/cpu.cfs_period_us": "100000",
            "memory/memory.limit_in_bytes": "2000000000",
            "memory/memory.usage_in_bytes": "500000000",
        },
    ),
}
UNLIMITED = {
    "no cgroups": ("", {}),
    "v2": ("0::/", {"cpu.max": "max 100000", "memory.max": "max"}),
    "v1": (
        "4:memory:/\n2:cpu:/",
        {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000", "memory/memory.limit_in_bytes": str(2**63)},
    ),
}


@pytest.fixture(autouse=True)
def threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """A host with 64 cores and 32 GB. Returns the thread counts that PyTorch has had."""
    counts = [64]
    monkeypatch.setattr(cgroups, "ROOT", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64), raising=False)
    monkeypatch.setattr(psutil, "cpu_count", lambda logical: 64)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=32 * 10**9, available=30 * 10**9))
    monkeypatch.setattr(torch, "get_num_threads", lambda: counts[-1])
    monkeypatch.setattr(torch, "set_num_threads", counts.append)
    monkeypatch.setattr(parallel, "_limit", 1)
    monkeypatch.setattr(volunteer, "lower_priority", lambda: True)
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.delenv("MKL_NUM_THREADS")
    return counts


def mount(groups: str, files: dict[str, str]) -> None:
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (cgroups.ROOT / name).parent.mkdir(parents=True, exist_ok=True)
        (cgroups.ROOT / name).write_text(text)


@pytest.mark.parametrize("name", LIMITED)
def test_defaults_fit_four_cpus_and_two_gigabytes(name: str, threads: list[int], tmp_path: Path) -> None:
    mount(*LIMITED[name])
    set_threads(0)
    assert threads == [64, 4]
    assert (total_memory(), available_memory()) == (2_000_000_000, 1_500_000_000)
    assert memory_remedy() == "raise the memory limit of this container or job, which is 2.00 GB"
    config = volunteer.apply_volunteer(PeerConfig(volunteer=True), tmp_path, EventLog())
    assert (config.threads, config.max_memory) == (2, 10**9)


@pytest.mark.parametrize("name", UNLIMITED)
def test_without_limits_the_host_counts(name: str, threads: list[int]) -> None:
    mount(*UNLIMITED[name])
    set_threads(0)
    assert (threads, cgroups.num_processors()) == ([64], 64)
    assert (total_memory(), available_memory()) == (32 * 10**9, 30 * 10**9)
    assert "larger machine" in memory_remedy()


@pytest.mark.parametrize(
    ("wanted", "trains_on", "limit"),
    [(0, None, 4), (2, None, 2), (8, None, 4), (0, "cuda", 3), (1, "cuda", 1), (0, "cpu", 1)],
)
def test_merges_take_the_cores_that_training_leaves(wanted: int, trains_on: str | None, limit: int) -> None:
    mount("0::/", {"cpu.max": "400000 100000"})
    set_threads(wanted, torch.device(trains_on) if trains_on else None)
    with parallel.reserve_threads(64) as granted:
        assert granted == limit


def test_a_chosen_thread_count_overrides_the_quota(threads: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    mount("0::/", {"cpu.max": "10000 100000"})
    assert cgroups.num_processors() == 1
    set_threads(8)
    monkeypatch.setenv("OMP_NUM_THREADS", "8")
    set_threads(0)
    assert threads == [64, 8]
