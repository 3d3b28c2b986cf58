"""Measure how much people and other programs are using this machine."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import dataclass

import psutil

from geo_diloco.system import desktop


@dataclass(frozen=True)
class MachineUse:
    """One sample, without this peer's own load. None means that a value cannot be read."""

    cpu: float = 0.0
    """The CPU load, as a fraction of all cores."""
    gpu: float | None = None
    input_age_s: float | None = None
    is_playing: bool | None = None
    """Whether a program fills the screen or a game controller is in use."""


class UseSensor:
    """Measures how much other programs have used the machine since the previous sample."""

    def __init__(self, *, cuda: bool) -> None:
        self._cuda = cuda
        self._before = _cpu_seconds()

    def sample(self) -> MachineUse:
        before, self._before = self._before, _cpu_seconds()
        others, total = (now - then for now, then in zip(self._before, before, strict=True))
        cpu = max(0.0, others / total) if total > 0 else 0.0
        return MachineUse(cpu, _gpu_load() if self._cuda else None, desktop.input_age_s(), desktop.is_playing())


def on_battery() -> bool | None:
    """Return whether the machine runs on battery, or None if it has none or the state is unknown."""
    with suppress(AttributeError, OSError, ValueError):
        battery = psutil.sensors_battery()
        if battery is not None and battery.power_plugged is not None:
            return not battery.power_plugged
    return None


def _cpu_seconds() -> tuple[float, float]:
    """Return the CPU time used outside this process tree, and the total including idle time."""
    times, process, own = psutil.cpu_times(), psutil.Process(), 0.0
    for each in (process, *process.children(recursive=True)):
        with suppress(psutil.Error):
            used = each.cpu_times()
            own += used.user + used.system + used.children_user + used.children_system
    busy = times.user + getattr(times, "nice", 0.0) + times.system
    return busy - own, busy + times.idle + getattr(times, "iowait", 0.0)


def _gpu_load() -> float | None:
    """Return other processes' load on our GPU, or None if ours cannot be told apart, as in a container."""
    rows = re.findall(
        r"^ *(\d+) +(\d+) +\S+ +(\d+|-) ", desktop.probe_output("nvidia-smi pmon -c 1 -s u"), re.MULTILINE
    )
    own = str(os.getpid())
    gpus = {gpu for gpu, pid, _ in rows if pid == own}
    if not gpus:
        return None
    return sum(int(load) for gpu, pid, load in rows if gpu in gpus and pid != own and load != "-") / 100
