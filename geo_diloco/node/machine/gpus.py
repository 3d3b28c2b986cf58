"""Diagnose GPUs that torch cannot use, and spread a machine's learners over the others."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path

import torch

from geo_diloco import system
from geo_diloco.devices.accelerators import accelerator_type, amd_architecture, device_module, is_integrated
from geo_diloco.errors import ConfigError
from geo_diloco.node.machine.torch_builds import ROCM_BUILD, XPU_BUILD, cuda_remedy, install_remedy
from geo_diloco.version import PYTHON_VERSION

PCI_DEVICES = Path("/sys/bus/pci/devices")
ROCM_DEVICE = Path("/dev/kfd")
_NVIDIA, _AMD, _INTEL, _DISPLAY_CLASS = "0x10de", "0x1002", "0x8086", "0x03"
_INTEL_INTEGRATED = "0000:00:02.0"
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
    listing = _output("nvidia-smi", "--query-gpu=uuid,memory.free", "--format=csv,noheader,nounits")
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
    driver = _query_gpu("driver_version") or "unknown"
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
        return ConfigError(
            f"{build} has no kernels for {gpu.name} (compute capability {gpu.major}.{gpu.minor})",
            remedy=cuda_remedy(10 * gpu.major + gpu.minor, _major(_query_gpu("driver_version"))),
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
    name, _, driver = _query_gpu("name,driver_version").rpartition(", ")
    if not name:
        return None
    digits = _query_gpu("compute_cap").replace(".", "")  # old drivers reject any query with this field
    remedy = cuda_remedy(int(digits) if digits.isdecimal() else None, _major(driver))
    if torch.version.cuda is None:
        return ConfigError(f"{name} is present, but {build} was built without CUDA", remedy=remedy)
    return ConfigError(
        f"{name} is present, but {build} cannot start CUDA {torch.version.cuda} with driver {driver}", remedy=remedy
    )


def _pci_problem(build: str) -> ConfigError | None:
    if _pci_cards(_NVIDIA):
        remedy = "install NVIDIA's driver, or give this container or job access to the GPU"
        return ConfigError("an NVIDIA GPU is present, but nvidia-smi does not list it", remedy=remedy)
    if _pci_cards(_AMD) and ROCM_DEVICE.exists():
        remedy = install_remedy(ROCM_BUILD, f"check that this user may open {ROCM_DEVICE}")
        return ConfigError(
            f"an AMD GPU is present, but {build} cannot use it", remedy=f"if ROCm supports the card, {remedy}"
        )
    if set(_pci_cards(_INTEL)) - {_INTEL_INTEGRATED}:
        remedy = install_remedy(XPU_BUILD, "check that this user may open the devices in /dev/dri")
        return ConfigError(
            f"an Intel GPU is present, but {build} cannot use it", remedy=f"install Intel's XPU driver, then {remedy}"
        )
    return None


def _apple_problem(build: str) -> ConfigError | None:
    if _first_line("/usr/sbin/sysctl", "-n", "sysctl.proc_translated") == "1":
        return ConfigError(
            "this Mac has an Apple GPU, but this Python is an x86-64 program under Rosetta",
            remedy="install Python for arm64, then run in the checkout: "
            f"arch -arm64 python{PYTHON_VERSION} -m venv .venv-arm64 && "
            ".venv-arm64/bin/pip install -c constraints.txt .",
        )
    if platform.machine() != "arm64":
        return None
    release = platform.mac_ver()[0]
    if (_major(release) or _MACOS_MIN) < _MACOS_MIN:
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


def _major(version: str) -> int | None:
    major = version.partition(".")[0]
    return int(major) if major.isdecimal() else None


def _query_gpu(fields: str) -> str:
    """Return these fields of the first NVIDIA GPU, separated by ", ", or an empty string."""
    return _first_line("nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader")


def _first_line(*command: str) -> str:
    return _output(*command).partition("\n")[0].strip()


def _output(*command: str) -> str:
    """Return what a command prints, or an empty string if it fails."""
    try:
        output = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=5, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return ""
    return output.decode(errors="replace")


def _pci_cards(vendor: str) -> list[str]:
    """Return the addresses of a vendor's graphics cards."""
    with suppress(OSError):
        return [
            each.name
            for each in PCI_DEVICES.iterdir()
            if (each / "vendor").read_text().strip() == vendor
            and (each / "class").read_text().startswith(_DISPLAY_CLASS)
        ]
    return []
