"""Diagnose GPUs that torch cannot use, and spread a machine's learners over the others."""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path

import torch

from geo_diloco import system
from geo_diloco.devices.accelerators import accelerator_type, amd_architecture, device_module, is_integrated
from geo_diloco.errors import ConfigError
from geo_diloco.node.machine import cards
from geo_diloco.node.machine.cards import NvidiaCard
from geo_diloco.node.machine.torch_builds import ROCM_BUILD, XPU_BUILD, cuda_remedy, install_remedy
from geo_diloco.version import PYTHON_VERSION

_LEARNERS_PER_GPU_MAX = 16
_MACOS_MIN = 14
_AMD_OVERRIDES = {"gfx1030": "10.3.0", "gfx1100": "11.0.0"}
"""The values of HSA_OVERRIDE_GFX_VERSION with which other cards of a generation take these kernels."""


def usable_gpus() -> list[int]:
    """Return the indices of the GPUs for which this build of torch has kernels. MPS has no indices."""
    kind = accelerator_type()
    count = 0 if kind in (None, "mps") else torch.accelerator.device_count()
    return [index for index in range(count) if kind != "cuda" or _has_kernels(index)]


def preferred_gpus() -> list[int]:
    """Return the usable GPUs, without integrated ones if there are others."""
    usable = usable_gpus()
    kind = str(accelerator_type())
    return [index for index in usable if not is_integrated(torch.device(kind, index))] or usable


def by_free_memory(indices: Sequence[int]) -> list[int]:
    """Sort GPUs by their free memory, most first.

    nvidia-smi is asked first, because torch's answer leaves a context, which takes memory, on each GPU.
    """
    if len(indices) < 2:
        return list(indices)
    module = device_module(accelerator_type() or "cuda")
    listing = cards.output("nvidia-smi", "--query-gpu=uuid,memory.free", "--format=csv,noheader,nounits")
    mebibytes = dict(re.findall(r"GPU-(\S+), (\d+)", listing))

    def free_bytes(index: int) -> int:
        if listed := mebibytes.get(str(module.get_device_properties(index).uuid)):
            return int(listed) << 20
        try:
            return int(module.mem_get_info(index)[0])
        except RuntimeError:  # too full for a context, or in another process's exclusive use
            return 0

    return sorted(indices, key=free_bytes, reverse=True)


def platform_text(device: torch.device) -> str:
    """Describe the architecture and the runtime of a CUDA or ROCm GPU."""
    if architecture := amd_architecture(device):
        return f"{architecture}, ROCm {torch.version.hip}"
    gpu = torch.cuda.get_device_properties(device.index)
    driver = _nvidia_driver() or "unknown"
    return f"compute capability {gpu.major}.{gpu.minor}, CUDA {torch.version.cuda}, driver {driver}"


def gpu_problem(index: int = 0) -> ConfigError | None:
    """Return an error that explains why torch cannot use a GPU. None if it can, there is none, or it is hidden."""
    build, kind = f"torch {torch.__version__}", accelerator_type()
    if kind is not None:
        if kind != "cuda" or index >= torch.accelerator.device_count() or _has_kernels(index):
            return None
        gpu = torch.cuda.get_device_properties(index)
        if architecture := amd_architecture(torch.device("cuda", index)):
            problem = f"{build} has no kernels for {gpu.name} ({architecture})"
            return ConfigError(problem, remedy=_amd_remedy(architecture))
        card = NvidiaCard(gpu.name, _nvidia_driver(), 10 * gpu.major + gpu.minor)
        return ConfigError(
            f"{build} has no kernels for {gpu.name} (compute capability {gpu.major}.{gpu.minor})",
            remedy=cuda_remedy(card, str(torch.__version__)),
        )
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return None
    if platform.system() == "Darwin":
        return _apple_problem(build)
    return _nvidia_problem(build) or _pci_problem(build)


def _amd_remedy(architecture: str) -> str:
    for relative, override in _AMD_OVERRIDES.items():
        if relative[:-1] == architecture[:-1] and _has_amd_kernels(relative):
            return f"set HSA_OVERRIDE_GFX_VERSION={override} to try those for {relative}, which AMD does not guarantee"
    return f"install a build of torch for {architecture}, if AMD publishes one"


def _nvidia_problem(build: str) -> ConfigError | None:
    card = max(cards.nvidia_cards(), key=lambda each: each.capability or 0, default=None)
    if card is None:
        return None
    if torch.version.cuda is None:
        reason = "was built without CUDA"
    else:
        reason = f"cannot start CUDA {torch.version.cuda} with driver {card.driver}"
    remedy = cuda_remedy(card, str(torch.__version__))
    return ConfigError(f"{card.name} is present, but {build} {reason}", remedy=remedy)


def _pci_problem(build: str) -> ConfigError | None:
    installed = str(torch.__version__)
    if cards.pci_cards(cards.NVIDIA_VENDOR):
        remedy = "install NVIDIA's driver, or give this container or job access to the GPU"
        return ConfigError("an NVIDIA GPU is present, but nvidia-smi does not list it", remedy=remedy)
    if cards.pci_cards(cards.AMD_VENDOR) and cards.ROCM_DEVICE.exists():
        remedy = install_remedy(ROCM_BUILD, installed, f"check that this user may open {cards.ROCM_DEVICE}")
        return ConfigError(
            f"an AMD GPU is present, but {build} cannot use it", remedy=f"if ROCm supports the card, {remedy}"
        )
    if platform.system() == "Linux" and cards.has_intel_card():
        remedy = install_remedy(XPU_BUILD, installed, "check that this user may open the devices in /dev/dri")
        return ConfigError(
            f"an Intel GPU is present, but {build} cannot use it", remedy=f"install Intel's XPU driver, then {remedy}"
        )
    return None


def _apple_problem(build: str) -> ConfigError | None:
    if cards.output("/usr/sbin/sysctl", "-n", "sysctl.proc_translated") == "1":
        return ConfigError(
            "this Mac has an Apple GPU, but this Python is an x86-64 program under Rosetta",
            remedy="install Python for arm64, then run in the checkout: "
            f"arch -arm64 python{PYTHON_VERSION} -m venv .venv-arm64 && "
            ".venv-arm64/bin/pip install -c constraints.txt .",
        )
    if platform.machine() != "arm64":
        return None
    release = platform.mac_ver()[0]
    if (cards.major_version(release) or _MACOS_MIN) < _MACOS_MIN:
        remedy = f"update to macOS {_MACOS_MIN} or newer"
    elif torch.backends.mps.is_built():
        remedy = "run outside any virtual machine or sandbox that hides the GPU"
    else:
        remedy = "run in the checkout: pip install --force-reinstall -c constraints.txt torch"
    return ConfigError(f"this Mac has an Apple GPU, but {build} cannot use it on macOS {release}", remedy=remedy)


def reserve_gpu(candidates: Sequence[int], folder: Path) -> tuple[int, int | None]:
    """Return the GPU with the fewest reservations in `folder`, and a descriptor that reserves it until closed.

    Among equals it takes the one with the most free memory, which also avoids other programs and containers.
    """
    candidates = by_free_memory(candidates)
    module = device_module(accelerator_type() or "cuda")
    with suppress(OSError):  # without locks, free memory alone decides
        folder.mkdir(parents=True, exist_ok=True)
        for slot, index in product(range(_LEARNERS_PER_GPU_MAX), candidates):
            uuid = module.get_device_properties(index).uuid  # indices depend on which devices are visible
            handle = os.open(folder / f"{uuid}.{slot}", os.O_CREAT | os.O_RDWR, 0o600)
            try:
                system.lock(handle)
            except OSError:
                os.close(handle)
            else:
                return index, handle
    return candidates[0], None


def _has_kernels(index: int) -> bool:
    """Return whether this build of torch has kernels for a GPU. A build that lists none is assumed to work.

    Compiled kernels also run on later GPUs of the same major version, and PTX kernels on all later GPUs.
    """
    if architecture := amd_architecture(torch.device("cuda", index)):
        return _has_amd_kernels(architecture)
    gpu = torch.cuda.get_device_properties(index)
    built = re.findall(r"(sm|compute)_(\d+)(\d)", " ".join(torch.cuda.get_arch_list()))
    return not built or any(
        (int(major), int(minor)) <= (gpu.major, gpu.minor) and (kind == "compute" or int(major) == gpu.major)
        for kind, major, minor in built
    )


def _has_amd_kernels(architecture: str) -> bool:
    """Look for the architecture, or for a target such as "gfx10-3-generic", which covers a generation."""
    built = [name.partition(":")[0] for name in torch.cuda.get_arch_list()]
    generations = tuple(name.removesuffix("generic").replace("-", "") for name in built if name.endswith("generic"))
    return not built or architecture in built or architecture.startswith(generations)


def _nvidia_driver() -> str:
    """Return the version of NVIDIA's driver, or an empty string."""
    return next(iter(cards.query_nvidia("driver_version")), "")
