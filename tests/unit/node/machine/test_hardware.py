"""Device selection. The CUDA runtime is simulated, except in the last test."""

from __future__ import annotations

import os
import platform
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from geo_diloco.devices import accelerators as devices
from geo_diloco.errors import ConfigError
from geo_diloco.node.machine import cards, gpus, hardware, torch_builds
from geo_diloco.node.machine.hardware import claim_device, device_text, device_warning, pick_device
from geo_diloco.version import PYTHON_VERSION, TORCH_VERSION
from tests.support.devices import on_device

CPU = torch.device("cpu")
GPU = torch.device("cuda", 0)
GB = 10**9


@pytest.fixture
def cuda(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> SimpleNamespace:
    state = SimpleNamespace(capabilities=[], current=0, initialized=False, built=["sm_75", "sm_86", "sm_100"])
    state.extra = {}
    state.free = {}

    def properties(index: int) -> SimpleNamespace:
        major, minor = state.capabilities[index]
        extra = state.extra.get(index, {})
        return SimpleNamespace(name=f"GPU {index}", uuid=f"uuid{index}", major=major, minor=minor, **extra)

    for name, function in {
        "is_available": lambda: bool(state.capabilities),
        "is_initialized": lambda: state.initialized,
        "device_count": lambda: len(state.capabilities),
        "get_arch_list": lambda: state.built,
        "get_device_properties": properties,
        "mem_get_info": lambda index: (state.free.get(index, GB), 8 * GB),
        "memory_allocated": lambda _: 0,
        "device": nullcontext,
        "current_device": lambda: state.current,
        "set_device": lambda index: setattr(state, "current", index),
    }.items():
        monkeypatch.setattr(torch.cuda, name, function)
    monkeypatch.setattr(torch.accelerator, "device_count", torch.cuda.device_count)
    monkeypatch.setattr(
        torch.accelerator, "current_accelerator", lambda **_: torch.device("cuda") if state.capabilities else None
    )
    monkeypatch.setattr(hardware, "_reserved", set())
    monkeypatch.setattr(hardware, "default_root", lambda _: tmp_path)
    monkeypatch.setattr(cards, "PCI_DEVICES", tmp_path / "pci")
    monkeypatch.setattr(platform, "system", lambda: "Linux")
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return state


@pytest.mark.parametrize(("version", "reason"), [(None, "without CUDA"), ("13.0", "CUDA 13.0 with driver 535.54")])
def test_unusable_gpu_is_explained(cuda, monkeypatch, tmp_path, version, reason) -> None:
    assert device_warning("auto", CPU) is None
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho 'Tesla T4, 535.54'\n")
    (tmp_path / "nvidia-smi").chmod(0o700)
    monkeypatch.setattr(torch.version, "cuda", version)
    assert reason in device_warning("auto", claim_device("auto"))
    with pytest.raises(ConfigError, match=f"Tesla T4.*{reason}"):
        pick_device("cuda")
    assert device_warning("cpu", CPU) is None
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert device_warning("auto", CPU) is None


@pytest.mark.parametrize(
    ("installed", "capability", "driver", "advice", "tag"),
    [
        ("cpu", "8.6", "581.29", "; run: ", "cu132"),
        ("cpu", "7.5", "580.65.06", "; run: ", "cu132"),
        ("cpu", "12.0", "572.16", "580 or newer, then run: ", "cu132"),
        ("cpu", "", "470.82", "if it is a GTX 16, an RTX 20, a T4 or a newer card, update", "cu132"),
        ("cu132", "8.6", "535.54.03", "; update NVIDIA's driver to 580 or newer", None),
        ("cu132", "8.6", "581.29", "CUDA_VISIBLE_DEVICES", None),
        ("cpu", "6.1", "581.29", "; it is too old for every build", None),
        ("cu132", "7.0", "535.54.03", "; it is too old for every build", None),
    ],
)
def test_the_command_suits_the_card_and_driver(cuda, monkeypatch, installed, capability, driver, advice, tag) -> None:
    answers = {"name,driver_version": [f"GPU, {driver}"], "compute_cap": capability.split()}
    monkeypatch.setattr(cards, "query_nvidia", answers.get)
    monkeypatch.setattr(torch, "__version__", f"{TORCH_VERSION}+{installed}")
    monkeypatch.setattr(platform, "python_version", lambda: f"{PYTHON_VERSION}.0")
    warning = device_warning("auto", CPU)
    assert advice in warning
    if tag is None:
        assert "pip install" not in warning
    else:
        assert f" -m pip install torch=={TORCH_VERSION}+{tag} " in warning
        assert warning.endswith(f"/whl/{tag}")


def test_the_advice_is_for_the_newest_card(cuda, monkeypatch) -> None:
    answers = {"name,driver_version": ["GTX 1060, 575.57", "RTX 3090, 575.57"], "compute_cap": ["6.1", "8.6"]}
    monkeypatch.setattr(cards, "query_nvidia", answers.get)
    with pytest.raises(ConfigError, match=r"RTX 3090 is present.*; update NVIDIA's driver"):
        pick_device("cuda")


def test_a_python_without_the_build_is_not_told_to_install_it(monkeypatch) -> None:
    monkeypatch.setattr(platform, "python_version", lambda: "3.16.0")
    remedy = torch_builds.install_remedy("cu132", "", "")
    assert remedy.startswith("install geo-diloco again with Python 3.15") and sys.executable not in remedy


def test_powershell_gets_the_call_operator_before_a_quoted_path(monkeypatch) -> None:
    monkeypatch.setattr(platform, "python_version", lambda: f"{PYTHON_VERSION}.0")
    monkeypatch.setattr(platform, "system", lambda: "Windows")
    monkeypatch.setattr(sys, "executable", r"D:\my runs\python.exe")
    assert torch_builds.install_remedy("other", "", "").startswith(r"run: & 'D:\my runs\python.exe' -m pip ")


def test_the_advice_and_the_guide_name_the_pinned_torch(pytestconfig) -> None:
    pin = f"torch=={TORCH_VERSION}"
    assert pin in (pytestconfig.rootpath / "constraints.txt").read_text("utf-8").splitlines()
    assert (pytestconfig.rootpath / ".python-version").read_text("utf-8").strip() == PYTHON_VERSION
    guide = (pytestconfig.rootpath / "docs/guides/install.md").read_text("utf-8")
    assert f"{pin}+{torch_builds.CUDA_BUILD}" in guide
    assert f"`{torch_builds.ROCM_BUILD}`" in guide


@pytest.mark.parametrize(
    ("machine", "translated", "advice"),
    [("x86_64", "1", "arch -arm64"), ("arm64", "0", "update to macOS 14"), ("x86_64", "", "not available")],
)
def test_a_mac_that_cannot_use_its_gpu(cuda, monkeypatch, machine, translated, advice) -> None:
    monkeypatch.setattr(platform, "system", lambda: "Darwin")
    monkeypatch.setattr(platform, "machine", lambda: machine)
    monkeypatch.setattr(platform, "mac_ver", lambda: ("13.6", (), machine))
    monkeypatch.setattr(cards, "output", lambda *_: translated)
    with pytest.raises(ConfigError, match=advice):
        pick_device("mps")


def test_gpu_without_a_driver(cuda, tmp_path) -> None:
    (card := tmp_path / "pci" / "0000:01:00.0").mkdir(parents=True)
    (card / "vendor").write_text("0x10de\n")
    (card / "class").write_text("0x030200\n")
    assert "install NVIDIA's driver" in device_warning("auto", CPU)


@pytest.mark.parametrize(
    ("vendor", "address", "advice"),
    [("0x1002", "0000:03:00.0", "ROCm"), ("0x8086", "0000:03:00.0", "XPU"), ("0x8086", "0000:00:02.0", None)],
)
def test_amd_and_intel_cards_are_noticed(cuda, monkeypatch, tmp_path, vendor, address, advice) -> None:
    (card := tmp_path / "pci" / address).mkdir(parents=True)
    (card / "vendor").write_text(vendor)
    (card / "class").write_text("0x030000")
    monkeypatch.setattr(cards, "ROCM_DEVICE", tmp_path)
    warning = device_warning("auto", CPU)
    assert advice in warning if advice else warning is None


def test_gpus_without_kernels_are_skipped(cuda) -> None:
    cuda.capabilities = [(7, 0)]
    assert "(compute capability 7.0); it is too old for every build" in device_warning("auto", pick_device("auto"))
    cuda.capabilities += [(8, 9), (12, 0)]
    assert gpus.usable_gpus() == [1] and pick_device("auto").index == 1
    cuda.built.append("compute_100")
    assert gpus.usable_gpus() == [1, 2]


def test_amd_cards_need_kernels_and_get_the_precision_that_they_have(cuda, monkeypatch) -> None:
    monkeypatch.setattr(torch.version, "hip", "7.2")
    names = ["gfx1032", "gfx1030", "gfx90a:sramecc+:xnack-", "gfx1103"]
    cuda.capabilities = [(10, 3)] * 4
    cuda.extra = {index: {"gcnArchName": name} for index, name in enumerate(names)}
    cuda.built = ["gfx90a", "gfx1030", "gfx11-generic"]
    assert gpus.usable_gpus() == [1, 2, 3]
    with pytest.raises(ConfigError, match=r"gfx1032.*HSA_OVERRIDE_GFX_VERSION=10\.3\.0"):
        pick_device("cuda:0")
    assert hardware.pick_dtype("auto", torch.device("cuda", 1)) == torch.float16
    assert hardware.pick_dtype("auto", torch.device("cuda", 2)) == torch.bfloat16


def test_a_discrete_card_comes_before_integrated_graphics(cuda) -> None:
    cuda.capabilities = [(8, 6)] * 2
    cuda.extra = {0: {"is_integrated": 1}}
    assert claim_device("auto").index == 1


def test_an_integrated_gpu_may_use_the_page_cache(cuda) -> None:
    cuda.capabilities = [(8, 7)]
    cuda.extra = {0: {"is_integrated": 1}}
    assert devices.uses_main_memory(GPU)
    assert devices.free_memory(GPU) == 8 * GB


@pytest.mark.parametrize("is_integrated", [False, True])
def test_an_intel_gpu_that_cannot_report_its_free_memory_is_usable(monkeypatch, is_integrated) -> None:
    def refuse(device):
        raise RuntimeError("the device doesn't support querying the available free memory")

    properties = SimpleNamespace(total_memory=8 * GB, is_integrated_gpu=is_integrated)
    module = SimpleNamespace(mem_get_info=refuse, get_device_properties=lambda index: properties)
    module.memory_allocated = module.memory_reserved = lambda device: GB
    monkeypatch.setattr(devices, "accelerator_type", lambda: "xpu")
    monkeypatch.setattr(devices, "device_module", lambda device: module)
    assert devices.free_memory(torch.device("xpu", 0)) == 7 * GB
    assert devices.uses_main_memory(torch.device("xpu", 0)) == is_integrated


@pytest.mark.parametrize(
    ("system", "release", "is_capped"),
    [("Windows", "10", True), ("Linux", "6.6.87.2-microsoft-standard-WSL2", True), ("Linux", "6.8.0", False)],
)
def test_the_allocator_is_capped_where_a_full_card_would_spill(cuda, monkeypatch, system, release, is_capped) -> None:
    fractions = []
    cuda.capabilities = [(8, 6)]
    monkeypatch.setattr(devices, "platform", SimpleNamespace(system=lambda: system, release=lambda: release))
    monkeypatch.setattr(devices, "_capped", set())
    monkeypatch.setattr(devices, "driver_memory", lambda device: ((6 if fractions else 4) * GB, 8 * GB))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda device: GB)
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", lambda share, index: fractions.append(share))
    devices.cap_allocator(GPU)
    devices.renew_allocator_caps()
    assert fractions == [4.75 / 8, 6.75 / 8] * is_capped


@pytest.mark.parametrize(("listing", "freest"), [("", 1), ("GPU-uuid0, 90\nGPU-uuid1, [N/A]\nGPU-uuid2, 8000\n", 2)])
def test_a_gpu_that_another_program_fills_is_avoided(cuda, monkeypatch, listing, freest) -> None:
    cuda.capabilities = [(8, 6)] * 3
    cuda.free = {1: 7 * GB}
    monkeypatch.setattr(cards, "output", lambda *_: listing)
    assert hardware.likely_device("auto").index == claim_device("auto").index == freest


def test_torch_is_asked_for_its_attention_kernels(cuda, monkeypatch) -> None:
    cuda.capabilities = [(8, 6)]
    refused = devices._attention_call(CPU, torch.float16)
    monkeypatch.setattr(devices, "_attention_call", lambda *_: refused)
    assert not devices.has_fused_attention(GPU, torch.float16)
    monkeypatch.setattr(torch.backends.cuda, "can_use_efficient_attention", lambda _: True)
    assert devices.has_fused_attention(GPU, torch.float16)
    assert not devices.has_flash_attention(GPU, torch.float16)
    assert not devices.has_fused_attention(torch.device("mps"), torch.float16)


def test_the_probe_recognizes_unfused_attention() -> None:
    assert not devices._saves_scores(CPU, torch.float32)
    with torch.no_grad(), torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        assert devices._saves_scores(CPU, torch.float32)


def test_each_rank_takes_its_own_gpu(cuda, monkeypatch) -> None:
    cuda.capabilities = [(8, 6)] * 2
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert claim_device("auto").index == pick_device("cuda").index == cuda.current == 1
    assert pick_device("cuda:0").index == 0
    monkeypatch.setenv("LOCAL_RANK", "2")
    with pytest.raises(ConfigError, match="lower --nproc-per-node"):
        pick_device("auto")


@pytest.mark.parametrize("initialized", [False, True])
def test_learners_spread_over_gpus(cuda, tmp_path, initialized) -> None:
    cuda.capabilities, cuda.initialized = [(8, 6)] * 2, initialized
    others = [gpus.reserve_gpu([0, 1], tmp_path) for _ in range(4)]
    assert [index for index, _ in others] == [0, 1, 0, 1]
    os.close(others.pop()[1])
    assert claim_device("auto").index == claim_device("auto").index == (0 if initialized else 1)
    for _, handle in others:
        os.close(handle)


def test_model_left_on_the_cpu() -> None:
    assert "model.to(peer.device)" in device_warning("auto", torch.device("cuda", 0), CPU)


@on_device
def test_accelerator() -> None:
    device = claim_device("auto")
    assert torch.ones(3, device=device).sum().item() == 3
    assert device.index == torch.get_device_module(device).current_device() and gpus.gpu_problem(device.index) is None
    assert device_text(device, 2) == f"2 x {torch.get_device_module(device).get_device_properties(device).name[:40]}"
