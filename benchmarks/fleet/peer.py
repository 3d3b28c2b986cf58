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
from geo_diloco.__main__ import main

PRELOADED = ["benchmarks.fleet.peer", "geo_diloco.cli.app", "geo_diloco.node.api", "peft", "torch._dynamo"]
"""Peers are forked after these imports, which would take minutes for ten processes on two cores."""
SLACK_S = 0.3
"""A device may make up for this much lost time, which the other processes on this machine cause."""


@dataclass
class Device:
    """Holds each training pass until it is due. The first waits for the file `go`."""

    home: Path
    name: str
    seconds_per_token: float
    _due: float = 0.0
    _tokens: int = 0

    def wait(self, module: torch.nn.Module, inputs: tuple[Any, ...]) -> None:
        is_training_pass = module.training and torch.is_grad_enabled() and inputs and type(inputs[0]) is torch.Tensor
        if not (isinstance(module, torch.nn.Embedding) and is_training_pass):
            return
        while not (self.home / "go").exists():
            (self.home / f"{self.name}.ready").touch()
            time.sleep(0.05)
        self._tokens += inputs[0].numel()
        (self.home / f"{self.name}.tokens").write_text(str(self._tokens))
        earliest = time.monotonic() - (SLACK_S if self._due else 0)
        self._due = max(self._due, earliest) + inputs[0].numel() * self.seconds_per_token
        time.sleep(max(0.0, self._due - time.monotonic()))


def run_command(namespace: str, log: Path, words: list[str], device: Device | None) -> None:
    enter_namespace(namespace)
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    torch.set_num_threads(1)
    if device is not None:
        torch.nn.modules.module.register_module_forward_pre_hook(device.wait)
    sys.argv = ["geo-diloco", *words]
    main()
