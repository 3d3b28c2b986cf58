"""Run a command of geo-diloco on an emulated host, with a device that takes a fixed time for each token."""

from __future__ import annotations

import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.namespaces import enter_namespace
from geo_diloco import system
from geo_diloco.__main__ import main
from geo_diloco.runtime.net.client import ByteCounters

PRELOADED = ["benchmarks.fleet.peer", "geo_diloco.cli.app", "geo_diloco.node.api", "peft", "torch._dynamo"]
"""Peers are forked after these imports, which would take minutes for ten processes on two cores."""
SLACK_S = 0.3
"""A device may make up for this much lost time, or for one pass, since the real computation takes time too."""


@dataclass
class Device:
    """Holds each training pass until it is due. The first waits for the file `go`."""

    home: Path
    name: str
    seconds_per_token: float
    _due: float = 0.0
    _tokens: int = 0

    def clock(self) -> float:
        return self._tokens * self.seconds_per_token

    def wait(self, module: torch.nn.Module, inputs: tuple[Any, ...]) -> None:
        is_training_pass = module.training and torch.is_grad_enabled() and inputs and type(inputs[0]) is torch.Tensor
        if not (isinstance(module, torch.nn.Embedding) and is_training_pass):
            return
        while not (self.home / "go").exists():
            (self.home / f"{self.name}.ready").touch()
            time.sleep(0.05)
        self._tokens += inputs[0].numel()
        (self.home / f"{self.name}.tokens").write_text(str(self._tokens))
        seconds = inputs[0].numel() * self.seconds_per_token
        earliest = time.monotonic() - (max(SLACK_S, seconds) if self._due else 0)
        self._due = max(self._due, earliest) + seconds
        time.sleep(max(0.0, self._due - time.monotonic()))


def run_command(namespace: str, log: Path, words: list[str], device: Device | None) -> None:
    enter_namespace(namespace)
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    torch.set_num_threads(1)
    if device is not None:
        system.thread_seconds = device.clock  # the learner times its steps to find the smallest efficient one
        torch.nn.modules.module.register_module_forward_pre_hook(device.wait)
    sys.argv = ["geo-diloco", *words]
    counters = _watch_counters()
    try:
        main()
    finally:
        log.with_suffix(".sent").write_text(str(sum(each.blob_out for each in counters)))


def _watch_counters() -> list[ByteCounters]:
    """Return a list of the byte counters that this process will create. Status reports show only their total."""
    counters: list[ByteCounters] = []
    initialize = ByteCounters.__init__

    def remember(self: ByteCounters) -> None:
        initialize(self)
        counters.append(self)

    ByteCounters.__init__ = remember
    return counters
