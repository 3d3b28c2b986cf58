"""The settings and process priority that `--volunteer` selects."""

from __future__ import annotations

from pathlib import Path

import psutil

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.node.machine.memory import total_memory
from geo_diloco.node.resources.estimates import disk_space
from geo_diloco.runtime.cgroups import num_processors
from geo_diloco.system.processes import lower_priority

LEAVE_WITHIN_S = 30.0


def apply_volunteer(config: PeerConfig, folder: Path, log: EventLog, *, accelerator: bool = False) -> PeerConfig:
    """If `volunteer` is set, lower the priority, fill in the settings that were not given and log the result."""
    if not config.volunteer:
        return config
    cores = num_processors()
    defaults = {
        "threads": max(1, min(cores, psutil.cpu_count(logical=False) or cores) // 2),
        "max_memory": total_memory() // 2,
        "max_disk": max(10**6, disk_space(folder) // 2),
        "leave_within": LEAVE_WITHIN_S,
        "pause_on_battery": True,
        "when_idle": accelerator,  # priority does not apply to a GPU
    }
    config = PeerConfig.model_validate(defaults | config.model_dump(exclude_unset=True))
    priority = "low priority" if lower_priority() else "the priority could not be fully lowered"
    log.note("volunteer", f"{priority}; {' '.join(_flag(name, getattr(config, name)) for name in defaults)}")
    return config


def _flag(name: str, value: float) -> str:
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return f"--{flag}" if value else f"--no-{flag}"
    if name.startswith("max_") and value:
        return f"--{flag} {round(value / 1e9, 3):g}GB"
    return f"--{flag} {value:g}{'s' if name == 'leave_within' else ''}"
