"""A toy learner on a scripted port."""

from __future__ import annotations

from typing import Any

import torch

from geo_diloco.learner.loop.builtin import inner_step, training_loss
from geo_diloco.learner.step import Learner, LearnerSetup
from tests.support.training.toy import ScriptedPort, layout_of, make_manifest, make_toy, vectors_of


def toy_learner(port: ScriptedPort, optimizer: Any = torch.optim.AdamW, device: str = "cpu", **setup: Any) -> Learner:
    model = make_toy().to(device)
    model.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
    layout = layout_of(model)
    setup = {"manifest": make_manifest(), "save_every_s": 0.0} | setup
    full = LearnerSetup(layout=layout, theta=vectors_of(model, layout), **setup)
    return Learner(model, optimizer(model.parameters()), port, full)


def take_step(learner: Learner, loss_factor: float = 1.0) -> bool:
    batch = torch.arange(11).repeat(2, 1).to(next(learner.model.parameters()).device)
    loss = training_loss(learner.model, batch) * loss_factor
    inner_step(learner.optimizer, loss, gradient_clip=0)
    return learner.step(batch.numel(), loss)
