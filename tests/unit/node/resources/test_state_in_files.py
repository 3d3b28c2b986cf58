"""When a founder or standby keeps its state in files, and models whose parameters are in files."""

from __future__ import annotations

import errno
import os
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch

from geo_diloco.config import PeerConfig
from geo_diloco.manifest import FragmentId, ModelSpec, RunManifest, SyncSpec
from geo_diloco.models.bounds import MemoryShortageError
from geo_diloco.models.builder import build_model
from geo_diloco.node.machine.memory import is_on_ram_disk
from geo_diloco.node.resources import estimates as resources
from geo_diloco.node.resources import preflight, weights
from geo_diloco.node.resources.estimates import DiskShortageError, check_limits, check_resources, mapped_threads
from geo_diloco.node.resources.weights import parameters_in_files
from geo_diloco.node.startup.scratch import map_state_if_needed
from geo_diloco.numerics.fragments import Layout, TensorSpec
from geo_diloco.runtime.storage.disk import StoreFullError
from geo_diloco.tools.doctor import capacity
from tests.support.model_folders import LLAMA, save_folder, tiny_model
from tests.support.node.contexts import node_context

GB = 10**9
MANIFEST = RunManifest(model=ModelSpec(config={}))


def layout_of(size, count=25):
    return Layout(tuple(TensorSpec(f"w{p}", (size,), "float32", p, 0, size, False) for p in range(count)))


BILLION = layout_of(40_000_000)


@pytest.fixture
def machine(monkeypatch):
    """A machine with 64 cores, 5 GB of free memory and 1 TB of disk."""
    found = SimpleNamespace(memory=5 * GB, disk=1000 * GB, mounts={"/": "ext4"})
    for module in (resources, capacity, preflight):
        monkeypatch.setattr(module, "available_memory", lambda: found.memory)
    monkeypatch.setattr(resources, "num_processors", lambda: 64)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=found.disk))
    monkeypatch.setattr(
        psutil,
        "disk_partitions",
        lambda all: [SimpleNamespace(mountpoint=a, fstype=b) for a, b in found.mounts.items()],
    )
    return found


def test_only_a_syncer_that_lacks_memory_uses_files_with_as_many_threads_as_fit(machine) -> None:
    assert [mapped_threads(MANIFEST, BILLION, "syncer", size * GB) for size in (1, 2, 5, 20)] == [1, 3, 9, 0]
    assert mapped_threads(MANIFEST, BILLION, "learner", GB) == mapped_threads(MANIFEST, BILLION, "follower", GB) == 0


def test_a_syncer_is_refused_only_if_files_do_not_help(machine, tmp_path) -> None:
    def check():
        check_resources(MANIFEST, BILLION, "syncer", PeerConfig(), tmp_path)

    check()
    machine.disk = resources.disk_bytes(MANIFEST, BILLION, "syncer", PeerConfig()) + GB
    with pytest.raises(DiskShortageError, match="state that does not fit in memory"):
        check()
    machine.mounts[str(tmp_path.resolve())] = "tmpfs"
    assert is_on_ram_disk(tmp_path / "new") and not is_on_ram_disk(tmp_path.parent)
    with pytest.raises(MemoryShortageError, match="RAM disk"):
        check()
    machine.memory, machine.mounts = GB // 2, {"/": "ext4"}
    with pytest.raises(MemoryShortageError, match="even with its state in files"):
        check()


def test_max_memory_moves_the_state_to_files_too() -> None:
    check_limits(MANIFEST, BILLION, "syncer", PeerConfig(max_memory="6GB"))
    with pytest.raises(MemoryShortageError, match="--max-memory"):
        check_limits(MANIFEST, BILLION, "syncer", PeerConfig(max_memory="1GB"))


def test_doctor_says_that_a_standby_would_use_files(machine, tmp_path) -> None:
    results = list(capacity._check_resources(MANIFEST, BILLION, {"syncer": PeerConfig()}, tmp_path))
    assert [each.state for each in results] == ["ok", "ok"] and "in files" in results[0].detail


def test_only_a_standby_accepts_a_model_larger_than_memory(machine) -> None:
    manifest = RunManifest(model=ModelSpec(config=LLAMA | {"num_hidden_layers": 24}), sync=SyncSpec(num_fragments=8))
    machine.memory, standby = 100_000, PeerConfig(announce="127.0.0.1")
    assert 4 * sum(preflight.checked_layout(manifest, standby).num_elements) > machine.memory
    with pytest.raises(MemoryShortageError):
        preflight.checked_layout(manifest, PeerConfig())
    machine.memory = 38_000  # less than the embedding
    with pytest.raises(MemoryShortageError):
        preflight.checked_layout(manifest, standby)


def test_the_files_count_towards_the_folder_and_leave_the_disks_reserve(machine, tmp_path) -> None:
    machine.memory, ctx = 100_000, node_context("syncer", tmp_path, MANIFEST, layout_of(1000))
    map_state_if_needed(ctx)
    before = ctx.run_dir.num_bytes()
    ctx.outer.start_fragment(FragmentId(0), torch.ones(1000))
    assert ctx.run_dir.num_bytes() == before + 8000
    machine.disk = 1_000_000
    with pytest.raises(StoreFullError, match="free some space"):
        ctx.outer.start_fragment(FragmentId(1), torch.ones(1000))
    ctx.chain.close()


def is_in_file(tensor, folder: Path) -> bool:
    for line in Path("/proc/self/maps").read_text().splitlines():
        first, last = (int(each, 16) for each in line.split()[0].split("-"))
        if first <= tensor.data_ptr() < last:
            return str(folder.resolve()) in line and line.endswith("(deleted)")
    return False


@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="reads the process's mappings from /proc")
@pytest.mark.parametrize("source", ["config", "pretrained"])
def test_a_model_built_in_files_has_the_same_weights(tmp_path, monkeypatch, source) -> None:
    monkeypatch.setattr(weights, "LARGE_TENSOR", 1)
    spec = ModelSpec(config=LLAMA, seed=3)
    if source == "pretrained":
        spec = replace(spec, pretrained=str(save_folder(tmp_path / "base", tiny_model().bfloat16())))
    expected = build_model(spec, with_weights=True)
    with parameters_in_files(tmp_path):
        model = build_model(spec, with_weights=True)
        torch.testing.assert_close(dict(model.named_parameters()), dict(expected.named_parameters()), rtol=0, atol=0)
        assert all(is_in_file(each, tmp_path) for each in model.parameters())
        assert all(is_in_file(each, tmp_path) for each in model.bfloat16().parameters())
    assert not is_in_file(torch.nn.Linear(4, 4).weight, tmp_path)


def test_a_full_disk_is_not_blamed_on_the_model(tmp_path, monkeypatch) -> None:
    def no_space(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(weights, "LARGE_TENSOR", 1)
    monkeypatch.setattr(os, "posix_fallocate", no_space, raising=False)
    with pytest.raises(OSError, match="No space"), parameters_in_files(tmp_path):
        tiny_model()
