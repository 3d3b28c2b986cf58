"""Resource estimates and refusals."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from geo_diloco.config import PeerConfig
from geo_diloco.config.quantities import num_bytes
from geo_diloco.errors import ResourceError
from geo_diloco.models.bounds import MemoryShortageError
from geo_diloco.node.resources import estimates as resources
from geo_diloco.node.resources.estimates import DiskShortageError, check_resources, check_script, estimate
from geo_diloco.node.resources.fitting import fit_learner
from geo_diloco.numerics.fragments import Layout, TensorSpec
from geo_diloco.runtime.storage.store import DISK_RESERVE_BYTES
from tests.support.node.large_run import LAYOUT, MANIFEST


@pytest.mark.parametrize("missing", [1, 10**4, 10**7])
def test_a_refusal_shows_the_shortfall(monkeypatch: pytest.MonkeyPatch, missing: int) -> None:
    config = PeerConfig(device="cpu")
    plan = fit_learner(MANIFEST, LAYOUT, config)
    total = plan.needed_bytes + resources.host_bytes(MANIFEST, LAYOUT, "learner", config)
    monkeypatch.setattr(resources, "available_memory", lambda: total - missing)
    with pytest.raises(ResourceError, match="additional memory") as caught:
        fit_learner(MANIFEST, LAYOUT, config)
    need, free, *_ = map(num_bytes, re.findall(r"[\d.]+ [kMG]?B", str(caught.value)))
    assert need > free and need == pytest.approx(plan.needed_bytes, rel=0.01)
    assert not fit_learner(MANIFEST, LAYOUT, PeerConfig(device="cpu", resource_check=False)).fits


def test_a_script_is_refused_for_its_gradients_and_only_warned_about_activations(monkeypatch) -> None:
    config, model = PeerConfig(device="cpu"), torch.nn.Embedding(50_000, 20)
    assert check_script(MANIFEST, LAYOUT, config, model) is None
    node = resources.host_bytes(MANIFEST, LAYOUT, "learner", config)
    monkeypatch.setattr(resources, "available_memory", lambda: node + 4_000_000)
    assert "if the script runs out of memory" in check_script(MANIFEST, LAYOUT, config, model)
    with pytest.raises(ResourceError, match=r"6\.00 MB of additional memory for its gradients, and 4\.00 MB"):
        check_script(MANIFEST, LAYOUT, config, model.bfloat16())


def test_a_peers_own_files_count_as_available_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free = estimate(MANIFEST, LAYOUT, "follower").disk_bytes + DISK_RESERVE_BYTES - 10
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=free))
    with pytest.raises(ResourceError, match=r"disk space.*--run-dir"):
        check_resources(MANIFEST, LAYOUT, "follower", PeerConfig(), tmp_path)
    (tmp_path / "blob").write_bytes(bytes(10))
    check_resources(MANIFEST, LAYOUT, "follower", PeerConfig(), tmp_path)


def test_a_full_default_folder_is_moved_without_a_flag(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=DISK_RESERVE_BYTES))
    with pytest.raises(ResourceError, match="XDG_STATE_HOME") as raised:
        check_resources(MANIFEST, LAYOUT, "follower", PeerConfig(), tmp_path / "geo_diloco/runs/a")
    assert "--run-dir" not in str(raised.value)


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
    assert fit_learner(MANIFEST, layout, fsdp).fits and fit_learner(MANIFEST, layout, off).fits
    with pytest.raises(ResourceError, match="--parallel fsdp on 8 ranks"):
        fit_learner(MANIFEST, layout, ddp)


@pytest.mark.parametrize(("limit", "error"), [("max_memory", MemoryShortageError), ("max_disk", DiskShortageError)])
def test_a_shortage_has_the_type_of_its_resource(limit: str, error: type[ResourceError], tmp_path: Path) -> None:
    with pytest.raises(error) as raised:
        check_resources(MANIFEST, LAYOUT, "learner", PeerConfig().model_copy(update={limit: 1}), tmp_path)
    assert raised.value.code == ResourceError.code
