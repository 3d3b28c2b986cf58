"""Jobs start together, to save time, and then have the GPU to themselves by turns. Files carry the signals.

NAME.start    the job may warm up
NAME.ready    it has
NAME.go       it may measure
NAME.json     its figures
NAME.profile  it may profile a few steps
NAME.kernels  the time that each kernel took in them
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

VARIABLE = "GPU_BENCHMARK_JOB"
PROFILED_STEPS = 2


def signal_path(suffix: str, job: str | None = None) -> Path:
    return Path(f"{job or os.environ[VARIABLE]}.{suffix}")


def wait_for_signal(suffix: str) -> float:
    """Return the seconds that it took."""
    began = time.time()
    while not signal_path(suffix).exists():
        time.sleep(0.05)
    return time.time() - began


def take_turn() -> float:
    """Return the seconds that it took."""
    import torch

    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
        torch.cuda.empty_cache()
    signal_path("ready").touch()
    return wait_for_signal("go")


@contextmanager
def profiling() -> Iterator[None]:
    """Profile the device's work in the block. That slows the process for good, so it comes after the timing."""
    import torch
    from torch.profiler import ProfilerActivity, profile

    has_gpu = torch.cuda.is_initialized()
    wait_for_device = torch.cuda.synchronize if has_gpu else torch.cpu.synchronize
    wait_for_device()
    with profile(activities=[ProfilerActivity.CUDA if has_gpu else ProfilerActivity.CPU]) as profiler:
        yield
        wait_for_device()
    kernels = sorted(profiler.key_averages(), key=lambda each: -each.device_time_total)
    rows = [(each.device_time_total / 1000, each.count, each.key[:200]) for each in kernels]
    rows.insert(0, (sum(row[0] for row in rows), sum(row[1] for row in rows), "all"))
    lines = [f"{ms / PROFILED_STEPS:8.2f} ms {count / PROFILED_STEPS:6.0f} {name}\n" for ms, count, name in rows]
    signal_path("kernels").write_text("".join(lines))


def report(figures: dict[str, object]) -> None:
    signal_path("json").write_text(json.dumps(figures))
