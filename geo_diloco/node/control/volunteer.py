"""The settings and process priority that `--volunteer` selects."""

from __future__ import annotations

import shutil
from pathlib import Path

import psutil

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.node.machine.memory import total_memory
from geo_diloco.runtime.cgroups import num_processors
from geo_diloco.runtime.storage.disk import disk_space
from geo_diloco.system.processes import lower_priority
from geo_diloco.system.shell import python_command

LEAVE_WITHIN_S = 30.0
CARD_DISK_BYTES = 25 * 10**9
"""What a machine with a graphics card lends of a small disk: enough for a model of a billion parameters."""
LEFT_FREE_BYTES = 10**9


def volunteer_limits(config: PeerConfig, disk_bytes: int, *, has_card: bool = False) -> dict[str, int]:
    """Return the limits that `volunteer` adds to the given ones, for all of a machine's processes together.

    `disk_bytes` is the space that is free for their files. A learner that `has_card` with its own memory may take more
    than half, because it takes main memory only where it must, and the runs for such machines are larger.
    """
    if not config.volunteer:
        return {}
    cores = num_processors()
    limits = {
        "threads": max(1, min(cores, psutil.cpu_count(logical=False) or cores) // 2),
        "max_memory": total_memory() // 2,
        "max_disk": max(10**6, disk_bytes // 2),
    }
    if has_card:
        limits["max_memory"] = total_memory() * 3 // 4
        limits["max_disk"] = max(limits["max_disk"], min(CARD_DISK_BYTES, disk_bytes - LEFT_FREE_BYTES))
    return {name: limit for name, limit in limits.items() if name not in config.model_fields_set}


def apply_volunteer(
    config: PeerConfig, folder: Path, log: EventLog, *, accelerator: bool = False, has_card: bool = False
) -> PeerConfig:
    """If `volunteer` is set, lower the priority, fill in the settings that were not given and log the result."""
    if not config.volunteer:
        return config
    defaults = {
        "leave_within": LEAVE_WITHIN_S,
        "pause_on_battery": True,
        "when_idle": accelerator,  # priority does not apply to a GPU
    }
    limits = volunteer_limits(config, disk_space(folder), has_card=has_card)
    config = PeerConfig.model_validate(limits | defaults | config.model_dump(exclude_unset=True))
    priority = "low priority" if lower_priority() else "the priority could not be fully lowered"
    flags = [_flag(name, getattr(config, name)) for name in ("threads", "max_memory", "max_disk", *defaults)]
    log.note("volunteer", f"{priority}; {' '.join(flags)}")
    if shutil.which("geo-diloco") is None:
        command = f"{python_command()} -m geo_diloco"
        log.note("path", f"geo-diloco is not on your path, so where a message names it, type {command}")
    return config


def _flag(name: str, value: float) -> str:
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return f"--{flag}" if value else f"--no-{flag}"
    if name.startswith("max_") and value:
        return f"--{flag} {round(value / 1e9, 3):g}GB"
    return f"--{flag} {value:g}{'s' if name == 'leave_within' else ''}"
