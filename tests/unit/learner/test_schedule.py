"""A script's own learning rates are the same with and without a learner."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as lrs

from geo_diloco.errors import UserError
from geo_diloco.learner.checkpoint.store import load_learner, save_learner
from geo_diloco.learner.port import RunSchedule
from geo_diloco.learner.step import Learner, LearnerSetup
from tests.support.training.toy import ScriptedPort, layout_of, make_manifest, make_toy, vectors_of

RATE = 0.1
SCHEDULERS: dict[str, Callable[[torch.optim.Optimizer], lrs.LRScheduler]] = {
    "warm-up": lambda o: lrs.LambdaLR(o, lambda step: min(1.0, step / 6)),
    "cosine": lambda o: lrs.CosineAnnealingLR(o, 12),
    "one cycle": lambda o: lrs.OneCycleLR(o, 0.5, total_steps=20),
    "sequence": lambda o: lrs.SequentialLR(o, [lrs.LinearLR(o), lrs.MultiStepLR(o, [2, 4])], [3]),
}


class Script:
    """Records the rates that its optimizer really steps with."""

    def __init__(self) -> None:
        self.model, self.port = make_toy(), ScriptedPort()
        self.optimizer = torch.optim.AdamW([{"params": part.parameters()} for part in self.model.children()], lr=RATE)
        self.learner: Learner | None = None

    def join(self, **more: Any) -> Learner:
        layout, manifest = layout_of(self.model), make_manifest(inner={"warmup_steps": 3})
        theta = vectors_of(self.model, layout)
        setup = LearnerSetup(manifest=manifest, layout=layout, theta=theta, save_every_s=0, **more)
        self.learner = Learner(self.model, self.optimizer, self.port, setup)
        return self.learner

    def train(self, steps: int, after_step: Callable[[], None] = lambda: None) -> list[list[float]]:
        rates = []
        for _ in range(steps):
            self.optimizer.step()
            rates.append([group["lr"] for group in self.optimizer.param_groups])
            after_step()
            if self.learner is not None:
                self.learner.step(1)
        return rates


def rates_alone(name: str) -> list[list[float]]:
    script = Script()
    return script.train(10, SCHEDULERS[name](script.optimizer).step)


@pytest.mark.parametrize("joins_first", [False, True])
@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_scheduler_is_left_alone(name: str, joins_first: bool) -> None:
    script = Script()
    if joins_first:
        script.join()
    scheduler = SCHEDULERS[name](script.optimizer)
    if not joins_first:
        script.join()
    assert script.train(10, scheduler.step) == rates_alone(name)
    assert "this script sets the learning rate" in script.port.notes[0]


@pytest.mark.parametrize("rate", [RATE, 0.0, 0.3])
def test_a_rate_set_by_hand_stays_while_other_groups_follow_the_manifest(rate: float) -> None:
    script = Script()
    script.join()
    script.optimizer.param_groups[0]["lr"] = rate
    assert script.train(5) == [[rate, RATE * share] for share in (0.25, 0.5, 0.75, 1, 1)]


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_registered_scheduler_resumes(name: str, tmp_path: Path) -> None:
    rates = []
    for steps in (4, 6):
        script = Script()
        learner = script.join(checkpoint=load_learner(tmp_path))
        scheduler = SCHEDULERS[name](script.optimizer)
        learner.register_scheduler(scheduler)
        rates += script.train(steps, scheduler.step)
        learner.save()
        save_learner(tmp_path, *script.port.saves[0][1:], "{}")
        assert script.port.notes == []
    assert rates == rates_alone(name)


def test_only_a_scheduler_can_be_registered() -> None:
    with pytest.raises(UserError, match="not a float"):
        Script().join().register_scheduler(0.1)  # type: ignore[arg-type]


def test_the_planned_momentum_spares_a_scripts_own():
    script = Script()
    script.optimizer.param_groups[0]["betas"] = (0.8, 0.99)
    script.join()
    script.port.schedule = RunSchedule(beta1=0.81)
    script.train(2)
    own, planned = (script.optimizer.param_groups[each]["betas"] for each in (0, -1))
    assert own == (0.8, 0.99) and planned == pytest.approx((0.81, 0.999))


def test_the_planned_weight_decay_spares_the_groups_that_have_another():
    script = Script()
    script.optimizer.param_groups[0]["weight_decay"] = 0.0
    script.optimizer.param_groups[-1]["weight_decay"] = make_manifest().inner.weight_decay
    script.join()
    for decay in (0.05, 0.07):
        script.port.schedule = RunSchedule(weight_decay=decay)
        script.train(2)
        assert [script.optimizer.param_groups[each]["weight_decay"] for each in (0, -1)] == [0.0, decay]
