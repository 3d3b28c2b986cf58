"""Jobs start together, to save time, and then have the GPU to themselves by turns. Files carry the signals.

NAME.start    the job may warm up
NAME.ready    it has
NAME.go       it may measure
NAME.json     its figures
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

VARIABLE = "GPU_BENCHMARK_JOB"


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


def report(figures: dict[str, object]) -> None:
    signal_path("json").write_text(json.dumps(figures))
