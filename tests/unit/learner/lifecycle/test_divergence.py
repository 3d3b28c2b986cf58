"""Values that are not finite are neither saved nor sent, and training goes on."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch

from geo_diloco.errors import ModelError
from geo_diloco.learner.checkpoint.store import load_learner, save_learner
from geo_diloco.learner.lifecycle.divergence import BAD_LOSSES_MAX, RESETS_MAX, STABLE_STEPS, is_finite
from geo_diloco.learner.port import AdoptOrder, SampleOrder
from geo_diloco.learner.step import Learner
from geo_diloco.protocol.events import WorkDiscarded
from tests.support.training.learners import take_step, toy_learner
from tests.support.training.toy import ScriptedPort, vectors_of


def is_at_anchors(learner: Learner) -> bool:
    vectors = vectors_of(learner.model, learner.replica.layout)
    return all(torch.equal(vector, learner.replica.anchor(p)) for p, vector in enumerate(vectors))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_one_bad_value_is_found_anywhere(dtype: torch.dtype) -> None:
    large = torch.full((70_001,), torch.finfo(dtype).max, dtype=dtype)
    assert is_finite(large)
    for index in (0, 33_333, 70_000):
        for value in (math.nan, math.inf, -math.inf):
            assert not is_finite(large.index_fill(0, torch.tensor(index), value))


@pytest.mark.parametrize("optimizer", [torch.optim.AdamW, torch.optim.Adagrad, torch.optim.NAdam])
def test_after_a_nan_loss_training_equals_a_fresh_start(optimizer: Any) -> None:
    learner, fresh = toy_learner(port := ScriptedPort(), optimizer), toy_learner(ScriptedPort(), optimizer)
    for factor in (1.0, math.nan, 1.0):
        take_step(learner, factor)
    take_step(fresh)
    torch.testing.assert_close(learner.model.state_dict(), fresh.model.state_dict(), rtol=0, atol=0)
    assert port.events == [WorkDiscarded(2, 44, reason="diverged")]


@pytest.mark.parametrize("part", ["weight", "optimizer", "buffer"])
def test_bad_state_is_not_saved(part: str) -> None:
    learner = toy_learner(port := ScriptedPort())
    take_step(learner)
    weight = next(learner.model.parameters())
    moment, buffer = learner.optimizer.state[weight]["exp_avg_sq"], learner.model.get_buffer("calls")
    {"weight": weight, "optimizer": moment, "buffer": buffer}[part].data.view(-1)[0] = math.inf
    learner.save()
    assert [name for name, tensor in port.saves[0][1].items() if not tensor.isfinite().all()] == ["buffer.mask"]
    assert is_at_anchors(learner)


def test_a_bad_delta_is_not_sent_and_an_earlier_one_is_not_subtracted() -> None:
    learner = toy_learner(port := ScriptedPort())
    port.orders.append(SampleOrder(0, 1))
    take_step(learner)
    for parameter in learner.model.parameters():
        parameter.data.fill_(math.nan)
    sent = port.samples[0][1]
    port.orders += [SampleOrder(1, 2), AdoptOrder(0, 1, learner.replica.anchor(0) + sent, sent, 1.0)]
    learner.step(1)
    assert sent.any() and not port.samples[1][1].any() and is_at_anchors(learner)


def test_a_spoilt_checkpoint_heals_at_start(tmp_path: Path) -> None:
    learner = toy_learner(port := ScriptedPort())
    take_step(learner)
    learner.save()
    _, tensors, extra = port.saves[0]
    tensors["model.linear.bias"][0] = math.nan
    save_learner(tmp_path, tensors, extra, "{}")
    resumed = toy_learner(port := ScriptedPort((1, 22)), checkpoint=load_learner(tmp_path))
    assert is_at_anchors(resumed) and not resumed.optimizer.state
    assert port.events == [WorkDiscarded(1, 22, reason="diverged")]


def test_skipped_steps_cause_a_reset_only_if_they_go_on() -> None:
    learner = toy_learner(port := ScriptedPort())
    for _ in range(BAD_LOSSES_MAX):
        assert not port.events
        learner.step(1, math.inf)
    assert len(port.events) == 1


def test_only_quick_repeats_are_an_error() -> None:
    learner = toy_learner(ScriptedPort())
    for _ in range(2):
        for _ in range(STABLE_STEPS):
            learner.step(1)
        for _ in range(RESETS_MAX):
            take_step(learner, math.nan)
    with pytest.raises(ModelError, match="diverged again soon"):
        take_step(learner, math.nan)
