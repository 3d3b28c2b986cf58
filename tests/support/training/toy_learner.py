"""A learner of the toy model."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from geo_diloco.learner.step import Learner, LearnerSetup
from tests.support.training.toy import ScriptedPort, Toy, layout_of, make_manifest, make_toy, vectors_of


def make_learner(
    port: ScriptedPort, *, model: Toy | None = None, rate: float = 0.1, **setup: Any
) -> tuple[Learner, Toy, torch.optim.AdamW]:
    model = make_toy() if model is None else model
    optimizer = torch.optim.AdamW(model.parameters(), lr=rate)
    layout = layout_of(model)
    values: dict[str, Any] = {
        "manifest": make_manifest(),
        "theta": vectors_of(make_toy(50), layout),
        "save_every_s": 0.0,
    }
    return Learner(model, optimizer, port, LearnerSetup(layout=layout, **(values | setup))), model, optimizer


def train_once(model: Toy, optimizer: torch.optim.Optimizer, seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    batch = torch.randint(0, 11, (2, 6), generator=generator)
    loss: Tensor = model(batch, batch).loss
    loss.backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    optimizer.zero_grad()
    return loss
