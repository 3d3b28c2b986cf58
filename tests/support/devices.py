"""The accelerator that tests marked `device` run on: a real one, or `tests.support.simulated_device`."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, replace

import pytest
import torch

from geo_diloco.devices.accelerators import accelerator_type

ACCELERATOR = accelerator_type()
ON_DEVICE = [pytest.mark.device, pytest.mark.skipif(ACCELERATOR is None, reason="needs an accelerator")]
DEVICES = ["cpu", pytest.param(ACCELERATOR, marks=ON_DEVICE, id="accelerator")]


def on_device(test):
    for mark in ON_DEVICE:
        test = mark(test)
    return test


@dataclass(frozen=True)
class StandIn:
    """A card as `torch.cuda.get_device_properties` describes it. It holds no tensors."""

    name: str
    major: int
    minor: int
    total_memory: int
    gcnArchName: str = ""
    is_integrated: bool = False
    uuid: str = ""
    used: int = 0


RTX_4090 = StandIn("NVIDIA GeForce RTX 4090", 8, 9, 24 * 10**9)
WITHOUT_BFLOAT16 = StandIn("Tesla T4", 7, 5, 15 * 10**9)
AMD_WITHOUT_KERNELS = StandIn("AMD Radeon RX 6600", 10, 3, 8 * 10**9, "gfx1032")
AMD_WITHOUT_BFLOAT16 = StandIn("AMD Radeon RX 6800", 10, 3, 16 * 10**9, "gfx1030")


def install_cards(monkeypatch, *cards):
    """Make torch describe these cards, as a CUDA or ROCm build would. Its own `is_bf16_supported` still decides."""
    is_rocm = bool(cards[0].gcnArchName)
    selected = [0]

    def index_of(device):
        index = torch.device(device).index if isinstance(device, str | torch.device) else device
        return selected[-1] if index is None else index

    def describe(device=None):
        return replace(cards[index_of(device)], uuid=f"stand-in-{index_of(device)}")

    def memory(device=None):
        card = describe(device)
        return card.total_memory - card.used, card.total_memory

    @contextmanager
    def using(device):
        selected.append(index_of(device))
        try:
            yield
        finally:
            selected.pop()

    answers = {
        "is_available": lambda: True,
        "is_initialized": lambda: len(selected) > 1,
        "device_count": lambda: len(cards),
        "current_device": lambda: selected[-1],
        "set_device": lambda device: selected.append(index_of(device)),
        "device": using,
        "get_device_properties": describe,
        "get_arch_list": lambda: ["gfx90a", "gfx1030", "gfx1100"] if is_rocm else ["sm_75", "sm_80", "sm_90"],
        "mem_get_info": memory,
        "memory_allocated": lambda device=None: 0,
        "memory_reserved": lambda device=None: 0,
    }
    for name, answer in answers.items():
        monkeypatch.setattr(torch.cuda, name, answer)
    monkeypatch.setattr(torch.version, "hip", "7.1" if is_rocm else None)
    monkeypatch.setattr(torch.version, "cuda", None if is_rocm else "13.0")
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: len(cards))
