"""A tiny run whose founder and learner are in the test's own process."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM
from typer.testing import CliRunner

import geo_diloco
from geo_diloco.cli.app import app
from tests.fixtures.generate import MANIFEST
from tests.support.waiting import LIMIT_S, wait_until


class Trainer:
    def __init__(self, peer: geo_diloco.Peer) -> None:
        self.model = peer.build_model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.02)
        self.learner = peer.learner(self.model, self.optimizer)
        self._batches = iter(peer.data())

    def train(self, until: Callable[[], object], sign: float = 1.0, floor: float = 0.0) -> None:
        """Descend, or ascend with a negative `sign`. Below `floor`, the direction is reversed."""
        deadline = time.monotonic() + LIMIT_S
        while not until():
            assert time.monotonic() < deadline
            batch = next(self._batches)
            loss = self.model(input_ids=batch, labels=batch).loss
            (sign * (loss - floor).abs()).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.learner.step(batch.numel())

    def wait_for_weights(self, exported: Path) -> None:
        wanted = list(AutoModelForCausalLM.from_pretrained(exported).parameters())

        def is_restored() -> bool:
            self.learner.carry_out_orders()
            return not self.optimizer.state and all(map(torch.equal, self.model.parameters(), wanted, strict=True))

        wait_until(is_restored, "the learner to hold exactly the snapshot")


def found(root: Path, **settings: Any) -> Any:
    text = MANIFEST.replace("every_seconds = 0", "every_seconds = 0.2").replace("seconds = 3.0", "seconds = 6.0")
    (root / "run.toml").write_text(text.replace("sync = {", "sync = { defences = false,"))
    return geo_diloco.found(root / "run.toml", run_dir=root / "founder", **settings)


def join(invite: str, folder: Path) -> geo_diloco.Peer:
    return geo_diloco.join(invite, run_dir=folder, pace_ms=20, elector=False)


def command(*arguments: object) -> str:
    return CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False).stdout
