"""Choose the build of torch for a GPU, and say how to install it."""

from __future__ import annotations

import platform
from dataclasses import dataclass

import torch

from geo_diloco.system.shell import python_command
from geo_diloco.version import PYTHON_VERSION
from geo_diloco.version import TORCH_VERSION as TORCH_VERSION

ROCM_BUILD = "rocm7.2"
XPU_BUILD = "xpu"
_INDEX_OPTION = "--index-url https://download.pytorch.org/whl/"


@dataclass(frozen=True)
class CudaBuild:
    """A published build, and the compute capabilities that it runs on, with 86 for 8.6."""

    tag: str
    driver_min: int
    on_x86: range
    on_arm: range

    def supports(self, capability: int) -> bool:
        return capability in (self.on_arm if platform.machine() == "aarch64" else self.on_x86)


CUDA_BUILDS = (
    CudaBuild("cu130", driver_min=580, on_x86=range(75, 130), on_arm=range(80, 130)),
    CudaBuild("cu126", driver_min=525, on_x86=range(50, 100), on_arm=range(80, 100)),
)


def cuda_remedy(capability: int | None, driver: int | None) -> str:
    """Say how to make an NVIDIA GPU usable, given its capability and the driver's major version, where known."""
    builds = [CUDA_BUILDS[-1]] if capability is None else [each for each in CUDA_BUILDS if each.supports(capability)]
    if not builds:
        return f"no published build of torch {TORCH_VERSION} supports this GPU"
    for build in builds:
        if driver is None or driver >= build.driver_min:
            return install_remedy(build.tag, "check CUDA_VISIBLE_DEVICES, or reinstall NVIDIA's driver and restart")
    build = next((each for each in builds if _is_installed(each.tag)), builds[-1])
    update = f"update NVIDIA's driver to {build.driver_min} or newer"
    return update if _is_installed(build.tag) else f"{update}, then {_install_advice(build.tag)}"


def install_remedy(tag: str, if_installed: str) -> str:
    """Return the advice to install a build, which ends with the command, or `if_installed`."""
    return if_installed if _is_installed(tag) else _install_advice(tag)


def _is_installed(tag: str) -> bool:
    return str(torch.__version__) == f"{TORCH_VERSION}+{tag}"


def _install_advice(tag: str) -> str:
    """Say how to install a build. Without the tag in the version, pip would keep the installed one."""
    install = f"-m pip install torch=={TORCH_VERSION}+{tag} {_INDEX_OPTION}{tag}"
    if platform.python_version().startswith(f"{PYTHON_VERSION}."):
        return f"run: {python_command()} {install}"
    return f"install geo-diloco again with Python {PYTHON_VERSION}, which that build needs, and run: python {install}"
