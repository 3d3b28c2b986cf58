"""Resource estimates and refusals."""

from __future__ import annotations

import re
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from geo_diloco.config import PeerConfig
from geo_diloco.config.quantities import num_bytes
from geo_diloco.errors import ResourceError
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest
from geo_diloco.node.host import resources
from geo_diloco.node.host.resources import check_resources, estimate
from geo_diloco.numerics.fragments import Layout, TensorSpec

LAYOUT = Layout((TensorSpec("embedding", (50_000, 20), "float32", 0, 0, 1_000_000, True),))
MANIFEST = RunManifest(model=ModelSpec(config={}), data=DataSpec(sequence_length=1000, batch_size=8))


def test_logits_that_do_not_fit_are_refused_and_the_advice_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resources, "available_memory", lambda: 10**9)
    with pytest.raises(
        ResourceError, match=r"4\.\d\d GB of additional memory, and 1\.00 GB.*--micro-batch 1.*4\.20 GB"
    ):
        check_resources(MANIFEST, LAYOUT, "learner", PeerConfig(device="cpu"), tmp_path)
    for config in (PeerConfig(device="cpu", micro_batch=1), PeerConfig(resource_check=False)):
        check_resources(MANIFEST, LAYOUT, "learner", config, tmp_path / "not" / "yet")
    check_resources(MANIFEST, LAYOUT, "syncer", PeerConfig(), tmp_path)


@pytest.mark.parametrize("missing", [1, 10**4, 10**7])
def test_a_refusal_shows_the_shortfall_and_offers_only_a_saving_that_closes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, missing: int
) -> None:
    manifest, config = replace(MANIFEST, data=DataSpec(sequence_length=2, batch_size=2)), PeerConfig(device="cpu")
    needed = estimate(manifest, LAYOUT, "learner", config).memory_bytes - resources.LIBRARY_BYTES
    monkeypatch.setattr(resources, "available_memory", lambda: needed - missing)
    with pytest.raises(ResourceError) as caught:
        check_resources(manifest, LAYOUT, "learner", config, tmp_path)
    need, free, *saving = map(num_bytes, re.findall(r"[\d.]+ [kMG]B", str(caught.value).split("raise the")[0]))
    assert need > free and need == pytest.approx(needed, rel=0.01)
    assert saving == ([1_200_000] if missing < 10**6 else [])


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
