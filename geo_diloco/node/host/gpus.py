"""Diagnose GPUs that torch cannot use, and spread a machine's learners over the others."""

from __future__ import annotations

import fcntl
import os
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path

import torch

PCI_DEVICES = Path("/sys/bus/pci/devices")
_NVIDIA, _DISPLAY_CLASS = "0x10de", "0x03"
_LEARNERS_PER_GPU_MAX = 16
_INSTALL = "(https://pytorch.org/get-started/locally/)"


def usable_gpus() -> list[int]:
    """Return the indices of the CUDA devices for which this build of torch has kernels."""
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0  # the count ignores the driver's version
    return [index for index in range(count) if _has_kernels(index)]


def gpu_problem(index: int = 0) -> str | None:
    """Explain why torch cannot use an NVIDIA GPU. None if it can, there is none, or the user has hidden it."""
    build = f"torch {torch.__version__}"
    if torch.cuda.is_available():
        if index >= torch.cuda.device_count() or _has_kernels(index):
            return None
        gpu = torch.cuda.get_device_properties(index)
        return (
            f"{build} has no kernels for {gpu.name} (compute capability {gpu.major}.{gpu.minor}); install a build for "
            f"a CUDA version that supports it {_INSTALL}"
        )
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return None
    name, _, driver = _query_driver().rpartition(", ")
    if not name:
        remedy = "install NVIDIA's driver, or give this container or job access to the GPU"
        return f"an NVIDIA GPU is present, but nvidia-smi does not list it; {remedy}" if _is_on_pci_bus() else None
    if torch.version.cuda is None:
        return f"{name} is present, but {build} was built without CUDA; install a CUDA build {_INSTALL}"
    return (
        f"{name} is present, but {build} cannot start CUDA {torch.version.cuda} with driver {driver}; check "
        f"CUDA_VISIBLE_DEVICES, update the driver, or install a build for an older CUDA {_INSTALL}"
    )


def reserve_gpu(candidates: Sequence[int], folder: Path) -> tuple[int, int | None]:
    """Return the GPU with the fewest reservations in `folder`, and a descriptor that reserves it until closed."""
    with suppress(OSError):  # without locks, learners share the first GPU
        folder.mkdir(parents=True, exist_ok=True)
        for slot, index in product(range(_LEARNERS_PER_GPU_MAX), candidates):
            uuid = torch.cuda.get_device_properties(index).uuid  # indices depend on CUDA_VISIBLE_DEVICES
            handle = os.open(folder / f"{uuid}.{slot}", os.O_CREAT | os.O_RDWR, 0o600)
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                os.close(handle)
            else:
                return index, handle
    return candidates[0], None


def _has_kernels(index: int) -> bool:
    """A binary runs on later GPUs of its major version, and PTX on all later GPUs. ROCm builds list neither."""
    gpu = torch.cuda.get_device_properties(index)
    built = re.findall(r"(sm|compute)_(\d+)(\d)", " ".join(torch.cuda.get_arch_list()))
    return not built or any(
        (int(major), int(minor)) <= (gpu.major, gpu.minor) and (kind == "compute" or int(major) == gpu.major)
        for kind, major, minor in built
    )


def _query_driver() -> str:
    """Return "name, driver version" of the first GPU, or an empty string."""
    command = ["nvidia-smi", "--query-gpu=name,driver_version", "--format=csv,noheader"]
    try:
        output = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=5, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return ""
    return output.decode(errors="replace").partition("\n")[0].strip()


def _is_on_pci_bus() -> bool:
    with suppress(OSError):
        return any(
            (each / "vendor").read_text().strip() == _NVIDIA and (each / "class").read_text().startswith(_DISPLAY_CLASS)
            for each in PCI_DEVICES.iterdir()
        )
    return False
