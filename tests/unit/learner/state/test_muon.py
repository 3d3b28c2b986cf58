"""Muon: which parameters it takes, agreement with PyTorch, schedules and checkpoints."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from geo_diloco.learner.checkpoint.store import load_learner, save_learner
from geo_diloco.learner.loop.builtin import inner_step, make_optimizer
from geo_diloco.learner.state import muon
from geo_diloco.learner.step import Learner, LearnerSetup
from geo_diloco.manifest import InnerSpec
from tests.support.model_folders import tiny_model
from tests.support.training.toy import ScriptedPort, layout_of, make_manifest

INNER = InnerSpec(optimizer="muon", learning_rate=0.01, warmup_steps=8)


@pytest.mark.parametrize("family", ["llama", "gpt2", "gpt_neox"])
def test_muon_takes_the_hidden_matrices_and_adamw_the_rest(family: str) -> None:
    model = tiny_model(model_type=family, tie_word_embeddings=False)
    optimizer, tokens = make_optimizer(model, INNER), torch.arange(8)[None]
    inner_step(optimizer, model(input_ids=tokens, labels=tokens).loss, gradient_clip=1.0)
    for name, parameter in model.named_parameters():
        is_hidden = parameter.dim() == 2 and (".layers." in name or ".h." in name)
        assert set(optimizer.state[parameter]) == (
            {"momentum_buffer"} if is_hidden else {"step", "exp_avg", "exp_avg_sq"}
        ), name


def test_a_model_with_one_kind_of_parameter_gets_one_optimizer() -> None:
    assert isinstance(make_optimizer(nn.Linear(4, 4, bias=False), INNER), torch.optim.Muon)
    assert isinstance(make_optimizer(nn.Conv2d(2, 2, 3), INNER), torch.optim.AdamW)


@pytest.mark.parametrize("shape", [(24, 48), (48, 24), (1, 8)])
@pytest.mark.parametrize(("bfloat16", "tolerance"), [(True, 0.0), (False, 0.04)])
def test_updates_agree_with_torch(
    shape: tuple[int, int], bfloat16: bool, tolerance: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    generator = torch.Generator().manual_seed(0)
    ours, theirs = (nn.Parameter(torch.zeros(shape)) for _ in range(2))
    portable = muon.make_muon([ours], INNER)
    reference = torch.optim.Muon([theirs], lr=0.01, momentum=0.9, adjust_lr_fn="match_rms_adamw")
    monkeypatch.setattr(muon, "has_native_bfloat16", lambda device: bfloat16)
    for scale in range(5):  # the first gradient is zero, as for LoRA's A
        ours.grad = theirs.grad = scale * torch.randn(shape, generator=generator)
        portable.step()
        reference.step()
    assert (ours - theirs).norm() <= tolerance * theirs.norm()
    torch.testing.assert_close(portable.state[ours], reference.state[theirs], rtol=0, atol=0)


class Operations(TorchDispatchMode):
    """Counts the operations that launch kernels."""

    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += not function.is_view
        return function(*args, **(kwargs or {}))


def stepped(layers: int) -> tuple[nn.Module, int]:
    """Return a model after two steps, and the operations of the second."""
    torch.manual_seed(0)
    model = tiny_model(num_hidden_layers=layers)
    optimizer = make_optimizer(model, INNER)
    for _ in range(2):
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
        with Operations() as operations:
            optimizer.step()
    return model, operations.count


def test_more_layers_take_no_more_operations() -> None:
    assert stepped(2)[1] == stepped(12)[1]


def test_stacks_give_the_updates_of_single_matrices(monkeypatch: pytest.MonkeyPatch) -> None:
    stacked, few = stepped(3)
    monkeypatch.setattr(muon, "CPU_STACK_ELEMENTS", 1)
    single, many = stepped(3)
    assert few < many / 2
    torch.testing.assert_close(stacked.state_dict(), single.state_dict())


def make(dtype: torch.dtype, steps: int = 0, **options: Any) -> tuple[Learner, ScriptedPort]:
    model, port = nn.Linear(3, 2), ScriptedPort(resume=(steps, steps))
    manifest = replace(make_manifest(num_fragments=1), inner=INNER)
    theta = [torch.linspace(-1, 1, 8)]
    setup = LearnerSetup(manifest=manifest, layout=layout_of(model, 1), theta=theta, save_every_s=0, **options)
    return Learner(model.to(dtype), make_optimizer(model, INNER), port, setup), port


def train(learner: Learner, steps: range) -> None:
    for step in steps:
        loss = sum((step * parameter).sin().sum() for parameter in learner.model.parameters())
        inner_step(learner.optimizer, loss, gradient_clip=0)
        learner.step(1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_restart_during_warm_up_changes_no_bit(dtype: torch.dtype, tmp_path: Path) -> None:
    original, port = make(dtype)
    train(original, range(3))
    original.save()
    save_learner(tmp_path, *port.saves[0][1:], "{}")
    resumed, _ = make(dtype, 3, checkpoint=load_learner(tmp_path))
    for learner in (original, resumed):
        train(learner, range(3, 10))
    assert original.replica.sample(0).all()
    assert torch.equal(resumed.replica.sample(0), original.replica.sample(0))
