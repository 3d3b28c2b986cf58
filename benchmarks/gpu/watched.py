"""`geo-diloco join`, with a line of figures for each step: `watched.py LOG CARD_GB WARM_STEPS STEP_S ARGUMENTS...`.

It waits for its turn after WARM_STEPS steps. Since other jobs hold memory meanwhile, it sees a card of its own, with
CARD_GB gigabytes. A step takes at least STEP_S seconds.
"""

from __future__ import annotations

import json
import sys
import time
from collections import deque
from contextlib import ExitStack
from typing import Any, TextIO

import psutil
import torch

from benchmarks.gpu import turns
from geo_diloco.__main__ import main
from geo_diloco.learner.step import Learner
from geo_diloco.node.api import builtin

DRIVER_BYTES = 1.5e9
"""What the driver and a desktop take of a card."""


def emulate_card(gigabytes: float) -> None:
    real = torch.cuda.mem_get_info

    def memory(device: Any = None) -> tuple[int, int]:
        total = min(1e9 * gigabytes, real(device)[1])
        torch.cuda.set_per_process_memory_fraction((total - DRIVER_BYTES) / real(device)[1])
        return int(total - DRIVER_BYTES - torch.cuda.memory_reserved()), int(total)

    torch.cuda.mem_get_info = memory


class StepLog:
    """Writes a step's figures once the device has done it. The host runs ahead, so its clock is not the steps'."""

    def __init__(self, file: TextIO) -> None:
        self._file = file
        self._pending: deque[tuple[dict[str, float], torch.cuda.Event]] = deque()
        self._first: tuple[float, torch.cuda.Event] | None = None

    def add(self, figures: dict[str, float]) -> None:
        if not torch.cuda.is_initialized():
            self._write(figures, time.time())
            return
        done = torch.cuda.Event(enable_timing=True)
        done.record()
        if self._first is None:
            done.synchronize()
            self._first = time.time(), done
        first_at, first = self._first
        self._pending.append((figures, done))
        while self._pending and self._pending[0][1].query():
            figures, done = self._pending.popleft()
            self._write(figures, first_at + first.elapsed_time(done) / 1000)

    def _write(self, figures: dict[str, float], at: float) -> None:
        print(json.dumps({"at": at} | figures), file=self._file, flush=True)


def watch(log: StepLog, warm_steps: int, step_s: float) -> None:
    train, step = builtin.train, Learner.step
    process = psutil.Process()
    waited_s = 0.0
    stepped_at = 0.0
    profile = ExitStack()
    profiled_steps = 0

    def profile_when_asked() -> None:
        nonlocal profiled_steps
        if turns.signal_path("profile").exists():
            if profiled_steps == 0:
                profile.enter_context(turns.profiling())
            if profiled_steps == turns.PROFILED_STEPS:
                profile.close()
            profiled_steps += 1

    def train_in_turn(*arguments: Any) -> Any:
        nonlocal waited_s
        waited_s = turns.wait_for_signal("start") if warm_steps else turns.take_turn()
        return train(*arguments)

    def logged_step(learner: Learner, tokens: int, loss: Any = None) -> bool:
        nonlocal stepped_at
        time.sleep(max(0.0, stepped_at + step_s - time.time()))
        began = stepped_at = time.time()
        should_end = step(learner, tokens, loss)
        figures = {"tokens": tokens, "inside_s": time.time() - began, "waited_s": waited_s}
        figures["host_bytes"] = process.memory_info().rss
        if torch.cuda.is_initialized() and learner.num_steps % 16 == 4:  # these take a millisecond
            figures |= {"device_bytes": torch.cuda.memory_reserved(), "peak_bytes": torch.cuda.max_memory_allocated()}
        log.add(figures)
        if learner.num_steps == warm_steps:
            turns.take_turn()
            learner._restart_step_clock()
        profile_when_asked()
        return should_end

    builtin.train = train_in_turn
    Learner.step = logged_step


if __name__ == "__main__":
    _, path, card, warm, step_s, *words = sys.argv
    sys.argv[1:] = words
    emulate_card(float(card))
    with open(path, "w") as file:
        watch(StepLog(file), int(warm), float(step_s))
        main()
