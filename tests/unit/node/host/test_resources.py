"""Resource estimates, cgroup limits and refusals."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from geo_diloco.config import PeerConfig
from geo_diloco.errors import ResourceError
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest
from geo_diloco.node.host import resources
from geo_diloco.node.host.memory import cgroup_headroom
from geo_diloco.node.host.resources import check_resources, estimate
from geo_diloco.numerics.fragments import Layout, TensorSpec

LAYOUT = Layout((TensorSpec("embedding", (50_000, 20), "float32", 0, 0, 1_000_000, True),))
MANIFEST = RunManifest(model=ModelSpec(config={}), data=DataSpec(sequence_length=1000, batch_size=8))


@pytest.mark.parametrize(
    ("groups", "files"),
    [
        (
            "0::/a/b",
            {
                "a/b/memory.max": "max",
                "a/memory.max": "900",
                "a/memory.current": "500",
                "a/memory.stat": "anon 400\ninactive_file 100",
            },
        ),
        (
            "4:memory:/hidden\n1:cpu:/",
            {
                "memory/memory.limit_in_bytes": "900",
                "memory/memory.usage_in_bytes": "500",
                "memory/memory.stat": "total_active_file 100",
            },
        ),
    ],
)
def test_an_ancestors_limit_counts_and_page_cache_is_free(tmp_path: Path, groups: str, files: dict[str, str]) -> None:
    assert list(cgroup_headroom(tmp_path)) == []
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert list(cgroup_headroom(tmp_path)) == [500]


def test_logits_that_do_not_fit_are_refused_and_the_advice_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resources, "available_memory", lambda: 10**9)
    with pytest.raises(ResourceError, match=r"about 5\.\d\d GB of memory, and 1\.\d\d GB.*--micro-batch 1.*4\.20 GB"):
        check_resources(MANIFEST, LAYOUT, "learner", PeerConfig(device="cpu"), tmp_path)
    for config in (PeerConfig(device="cpu", micro_batch=1), PeerConfig(resource_check=False)):
        check_resources(MANIFEST, LAYOUT, "learner", config, tmp_path / "not" / "yet")
    check_resources(MANIFEST, LAYOUT, "syncer", PeerConfig(), tmp_path)


def test_a_peers_own_files_count_as_available_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free = estimate(MANIFEST, LAYOUT, "follower").disk_bytes - 10
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=free))
    with pytest.raises(ResourceError, match=r"disk space.*--run-dir"):
        check_resources(MANIFEST, LAYOUT, "follower", PeerConfig(), tmp_path)
    (tmp_path / "blob").write_bytes(bytes(10))
    check_resources(MANIFEST, LAYOUT, "follower", PeerConfig(), tmp_path)


def test_local_ranks_add_up_and_fsdp_divides_the_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    layout = Layout(tuple(TensorSpec(f"layers.{i}.w", (10_000,), "float32", i, 0, 10_000, False) for i in range(100)))
    ddp, fsdp, off = (PeerConfig(device="cpu", parallel=mode) for mode in ("ddp", "fsdp", "off"))
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("MASTER_PORT", "0")
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "8")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    monkeypatch.setattr(resources, "available_memory", lambda: 30_000_000)
    assert estimate(MANIFEST, layout, "learner", fsdp).device_bytes == 2_000_000 + 2 * 80_000
    check_resources(MANIFEST, layout, "learner", fsdp, tmp_path)
    check_resources(MANIFEST, layout, "learner", off, tmp_path)
    with pytest.raises(ResourceError, match=r"memory for 4 ranks.*--parallel fsdp"):
        check_resources(MANIFEST, layout, "learner", ddp, tmp_path)
    whole, part = (estimate(MANIFEST, LAYOUT, "learner", config).device_bytes - 16_000_000 for config in (off, ddp))
    assert whole == 8 * (part - 4_000_000)
