"""Half-precision parameters with float32 masters, and learners with several optimizers."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from geo_diloco.errors import UserError
from geo_diloco.learner.checkpoint.store import load_learner, save_learner
from geo_diloco.learner.port import CatchUpOrder, SampleOrder
from geo_diloco.learner.step import Learner, LearnerSetup
from geo_diloco.learner.training_state import check_model_and_optimizers
from tests.support.training.toy import ScriptedPort, layout_of, make_manifest

THETA = 1 + 2**-12
"""Rounds to 1 in both half-precision types. The next bfloat16 is 1 + 2**-7."""
TINY = 2**-13


def make(optimizer: Any = None, dtype: torch.dtype = torch.bfloat16, **setup: Any) -> tuple[Learner, ScriptedPort]:
    model, port = nn.Linear(2, 2), ScriptedPort()
    layout = layout_of(model, 1)
    setup = {"manifest": make_manifest(num_fragments=1), "save_every_s": 0} | setup
    full = LearnerSetup(layout=layout, theta=[torch.full((6,), THETA)], **setup)
    optimizer = optimizer or partial(torch.optim.SGD, lr=TINY)
    return Learner(model.to(dtype), optimizer(model.parameters()), port, full), port


def train(learner: Learner, steps: int) -> None:
    for _ in range(steps):
        (-sum(parameter.sum() for parameter in learner.model.parameters())).backward()
        for optimizer in learner.optimizers:
            optimizer.step()
            optimizer.zero_grad()
        learner.step(1)


def one_each(parameters: Any) -> list[torch.optim.Optimizer]:
    weight, bias = parameters
    return [torch.optim.Muon([weight], lr=1e-3), torch.optim.AdamW([bias], lr=1e-4)]


class SubclassedSGD(torch.optim.SGD):
    def step(self) -> None:
        super().step()
        self.param_groups[0]["params"][0].detach().add_(TINY)


@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_small_outer_updates_accumulate_and_rounding_is_not_sent(dtype: torch.dtype, background: bool) -> None:
    learner, port = make(dtype=dtype, background=background)
    for version in range(1, 65):
        theta = torch.full((6,), THETA + version * TINY)
        port.orders += [SampleOrder(0, version), CatchUpOrder(0, theta, [(version, lambda: (None, TINY))])]
        learner.step(1)
        learner.carry_out_orders()
        assert not port.samples.pop()[1].any()
    learner.close()
    assert learner.model.weight.dtype == dtype and learner.model.weight.unique() == 1 + 2**-7


def test_small_inner_updates_accumulate_and_are_sent() -> None:
    learner, port = make()
    port.orders.append(SampleOrder(0, 1))
    train(learner, 1)
    assert port.samples[0][1].unique() == TINY and learner.model.weight.unique() == 1
    train(learner, 63)
    assert learner.model.weight.unique() == 1 + 2**-7


@pytest.mark.parametrize(
    "optimizer",
    [
        partial(torch.optim.AdamW, fused=True),
        partial(torch.optim.AdamW, foreach=True),
        torch.optim.Adagrad,
        SubclassedSGD,
        one_each,
    ],
)
def test_equal_gradients_give_the_float32_result_across_a_restart(optimizer: Any, tmp_path: Path) -> None:
    (half, port), (full, _) = make(optimizer), make(optimizer, torch.float32)
    train(full, 10)
    train(half, 5)
    half.save()
    save_learner(tmp_path, *port.saves[0][1:], "{}")
    resumed, _ = make(optimizer, checkpoint=load_learner(tmp_path))
    for learner in (half, resumed):
        train(learner, 5)
        assert torch.equal(learner.replica.sample(0), full.replica.sample(0))


def test_the_scripts_own_writes_are_kept() -> None:
    learner, _ = make()
    learner.model.bias.data[0] = 3
    train(learner, 1)
    learner.model.bias.data[1] = 5
    assert learner.state.weights.read(0).tolist() == [3 + TINY, 5] + [THETA + TINY] * 4


def test_hooks_closures_and_schedulers_see_the_models_parameters() -> None:
    learner, _ = make(partial(torch.optim.SGD, lr=0.5))
    optimizer, weight, seen = learner.optimizer, learner.model.weight, []
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    for register in (optimizer.register_step_pre_hook, optimizer.register_step_post_hook):
        register(lambda *_: seen.append(optimizer.param_groups[0]["params"][0].unique().item()))
    optimizer.step(lambda: weight.sum().backward())
    scheduler.step()
    optimizer.step(closure=lambda: (optimizer.zero_grad(), weight.sum().backward()))
    assert seen == [1, 0.5, 0.5, 0.25]


def test_a_failed_step_gives_the_parameters_back() -> None:
    learner, _ = make(torch.optim.SparseAdam)
    with pytest.raises(RuntimeError, match="dense gradients"):
        train(learner, 1)
    learner.optimizer.zero_grad()
    assert learner.model.weight.grad is None


def test_every_optimizer_is_scheduled_checked_and_reset() -> None:
    manifest = make_manifest(num_fragments=1, inner={"warmup_steps": 3})
    learner, _ = make(one_each, torch.float32, manifest=manifest)
    first, second = learner.optimizers
    learner.register_scheduler(torch.optim.lr_scheduler.ExponentialLR(first, 0.5))
    train(learner, 1)
    assert [each.param_groups[0]["lr"] for each in (first, second)] == [1e-3, 0.5e-4]
    second.state[learner.model.bias]["exp_avg"].fill_(torch.inf)
    learner.save()
    assert not first.state and not second.state


def test_invalid_optimizers_and_state_are_refused() -> None:
    learner, _ = make()
    for optimizers, text in (([], "a list"), ([learner.optimizer, 1], "int"), ([learner.optimizer] * 2, "twice")):
        with pytest.raises(UserError, match=text):
            check_model_and_optimizers(learner.model, optimizers)
    with pytest.raises(UserError, match="state_dict"):
        learner.register_state("loader", [])
