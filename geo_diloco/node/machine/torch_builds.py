"""Choose the build of torch for a GPU, and install it or say how to.

This module does not import torch, because Windows cannot replace the files of a library that is loaded.
"""

from __future__ import annotations

import platform
import subprocess
import sys

from geo_diloco.errors import ConfigError
from geo_diloco.node.machine import cards
from geo_diloco.node.machine.cards import NvidiaCard
from geo_diloco.system.shell import python_command
from geo_diloco.version import PYTHON_VERSION, TORCH_VERSION

CUDA_BUILD = "cu132"
ROCM_BUILD = "rocm10.2"
XPU_BUILD = "xpu"
CUDA_DRIVER_MIN = 580
ROCM_ARCHITECTURES = frozenset(
    {
        *("gfx908", "gfx90a", "gfx942", "gfx950", "gfx1250"),
        *("gfx1030", "gfx1100", "gfx1101", "gfx1102", "gfx1103", "gfx1150", "gfx1151", "gfx1200", "gfx1201"),
    }
)
"""What `ROCM_BUILD` has kernels for, from release/variant_configs in the repository pytorch/test-infra."""
_INDEX_OPTION = "--index-url https://download.pytorch.org/whl/"


def build_for_machine() -> str | None:
    """Return the tag of the build that can use one of this machine's GPUs, or None if there is no such build."""
    if any(_runs_cuda_build(card) for card in cards.nvidia_cards()):
        return CUDA_BUILD
    if platform.machine() not in ("x86_64", "AMD64"):
        return None
    if cards.amd_architectures() & ROCM_ARCHITECTURES:
        return ROCM_BUILD
    if cards.has_intel_card():
        return XPU_BUILD
    return None


def install_build(tag: str) -> None:
    """Replace torch with a build. pip downloads nothing if it has installed that build before.

    Raises:
        ConfigError: If pip fails.
    """
    if subprocess.run([sys.executable, *_pip_arguments(tag).split()], stdin=subprocess.DEVNULL).returncode:
        raise ConfigError(
            f"pip could not install the build {tag} of torch {TORCH_VERSION}",
            remedy="correct what pip has reported above, and run this command again",
        )


def cuda_remedy(card: NvidiaCard, installed: str) -> str:
    """Say how to make an NVIDIA card usable, or that it is too old. `installed` is torch's version."""
    if card.capability is not None and card.capability < _capability_min():
        return f"it is too old for every build of torch {TORCH_VERSION}, so use a newer card or --device cpu"
    if not _has_old_driver(card):
        check = "check CUDA_VISIBLE_DEVICES, or reinstall NVIDIA's driver and restart"
        return install_remedy(CUDA_BUILD, installed, check)
    remedy = f"update NVIDIA's driver to {CUDA_DRIVER_MIN} or newer"
    if card.capability is None:
        remedy = f"if it is a GTX 16, an RTX 20, a T4 or a newer card, {remedy}"
    if installed == _version_of(CUDA_BUILD):
        return remedy
    return f"{remedy}, then {_install_advice(CUDA_BUILD)}"


def install_remedy(tag: str, installed: str, if_installed: str) -> str:
    """Return the advice to install a build, which ends with the command, or `if_installed`."""
    return if_installed if installed == _version_of(tag) else _install_advice(tag)


def _runs_cuda_build(card: NvidiaCard) -> bool:
    is_new_enough = card.capability is not None and card.capability >= _capability_min()
    return is_new_enough and not _has_old_driver(card)


def _capability_min() -> int:
    return 80 if platform.machine() == "aarch64" else 75


def _has_old_driver(card: NvidiaCard) -> bool:
    driver = cards.major_version(card.driver)
    return driver is not None and driver < CUDA_DRIVER_MIN


def _version_of(tag: str) -> str:
    return f"{TORCH_VERSION}+{tag}"


def _pip_arguments(tag: str) -> str:
    """Return Python's arguments that install a build. Without the tag in the version, pip keeps the installed one."""
    return f"-m pip install torch=={_version_of(tag)} {_INDEX_OPTION}{tag}"


def _install_advice(tag: str) -> str:
    install = _pip_arguments(tag)
    if platform.python_version().startswith(f"{PYTHON_VERSION}."):
        return f"run: {python_command()} {install}"
    return f"install geo-diloco again with Python {PYTHON_VERSION}, which that build needs, and run: python {install}"
