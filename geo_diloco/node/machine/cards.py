"""Ask the operating system and the drivers which graphics cards this machine has, without importing torch."""

from __future__ import annotations

import platform
import re
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

PCI_DEVICES = Path("/sys/bus/pci/devices")
ROCM_DEVICE = Path("/dev/kfd")
ROCM_NODES = Path("/sys/class/kfd/kfd/topology/nodes")
NVIDIA_VENDOR = "0x10de"
AMD_VENDOR = "0x1002"
_INTEL_VENDOR = "0x8086"
_DISPLAY_CLASS = "0x03"
_INTEL_INTEGRATED = "0000:00:02.0"
_INTEL_CARD_NAME = re.compile(r"Intel.* Arc.* [AB]\d\d")
"""It matches "Intel(R) Arc(TM) A770 Graphics". Integrated graphics have no such model number."""


@dataclass(frozen=True)
class NvidiaCard:
    name: str
    driver: str
    capability: int | None
    """The compute capability, with 86 for 8.6. Old drivers do not report it."""


def nvidia_cards() -> list[NvidiaCard]:
    """Return the cards that NVIDIA's driver lists."""
    capabilities = dict(enumerate(query_nvidia("compute_cap")))  # old drivers reject any query with this field
    found = []
    for index, line in enumerate(query_nvidia("name,driver_version")):
        name, _, driver = line.rpartition(", ")
        digits = capabilities.get(index, "").replace(".", "")
        if name:
            found.append(NvidiaCard(name, driver, int(digits) if digits.isdecimal() else None))
    return found


def query_nvidia(fields: str) -> list[str]:
    """Return a line for each NVIDIA card, with these fields separated by ", "."""
    listing = output("nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader,nounits")
    return [line.strip() for line in listing.splitlines()]


def amd_architectures() -> set[str]:
    """Return the architectures, such as gfx90a, of the GPUs that Linux offers to ROCm."""
    architectures = set()
    for path in ROCM_NODES.glob("*/properties"):
        with suppress(OSError):  # a container may not read the nodes of cards that it was not given
            # The version has two decimal digits for each part, so gfx90a is 90010. A processor's node has 0.
            if found := re.search(r"^gfx_target_version (\d+)(\d\d)(\d\d)$", path.read_text(), re.MULTILINE):
                major, minor, stepping = map(int, found.groups())
                architectures.add(f"gfx{major}{minor:x}{stepping:x}")
    return architectures


def has_intel_card() -> bool:
    """Return whether there is an Intel GPU that is not part of the processor."""
    if platform.system() == "Windows":
        names = output("powershell", "-NoProfile", "-Command", "(Get-CimInstance Win32_VideoController).Name")
        return _INTEL_CARD_NAME.search(names) is not None
    return any(address != _INTEL_INTEGRATED for address in pci_cards(_INTEL_VENDOR))


def pci_cards(vendor: str) -> list[str]:
    """Return the addresses of a vendor's graphics cards."""
    with suppress(OSError):
        return [
            each.name
            for each in PCI_DEVICES.iterdir()
            if (each / "vendor").read_text().strip() == vendor
            and (each / "class").read_text().startswith(_DISPLAY_CLASS)
        ]
    return []


def major_version(version: str) -> int | None:
    major = version.partition(".")[0]
    return int(major) if major.isdecimal() else None


def output(*command: str) -> str:
    """Return what a command prints, or an empty string if it fails."""
    try:
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=5, check=True)
    except (OSError, subprocess.SubprocessError):
        return ""
    return result.stdout.decode(errors="replace").strip()
