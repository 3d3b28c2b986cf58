"""Registered objects and wrapped optimizers in the checkpoints of one process."""

from __future__ import annotations

import random
from collections import defaultdict
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch

from geo_diloco.errors import ModelError
from geo_diloco.learner.checkpoint.store import load_learner, save_learner
from geo_diloco.learner.training_state import TrainingState
from geo_diloco.numerics.fragments import layout_from_module
from tests.support.training.checkpointed_script import Box, Model, Trainer


def test_state_survives_checkpoints_before_it_is_registered(tmp_path: Path) -> None:
    state = [random.Random(1).getstate(), np.random.RandomState(1).get_state(), defaultdict(list, {1: [b""]})]
    state += [np.empty((0, 2)), np.array(1.5)]
    first = Trainer("plain")
    first.state.register_state("late", Box(state))
    first.save(tmp_path)
    second = Trainer("plain", tmp_path)
    second.save(tmp_path, 2)
    assert not [file for file in psutil.Process().open_files() if file.path.startswith(str(tmp_path))]
    for trainer in (second, Trainer("plain", tmp_path)):
        trainer.state.register_state("late", box := Box())
        np.testing.assert_equal(box.state, state)
        assert box.state[2]["absent"] == []


def test_unsupported_value_is_reported_and_the_rest_is_saved() -> None:
    trainer = Trainer("plain")
    trainer.state.register_state("odd", Box({"function": print}))
    _, extra = trainer.state.capture()
    assert [text.split()[0] for text in extra["not_saved"]] == ["registered.odd"]
    assert set(extra["registered"]) == {"scheduler", "average", "loader", "per_rank"}


def test_mismatched_object_raises_and_loses_nothing(tmp_path: Path) -> None:
    first, layer = Trainer("plain"), torch.nn.Linear(2, 2)
    first.state.register_state("probe", layer)
    first.save(tmp_path)
    second = Trainer("plain", tmp_path)
    with pytest.raises(ModelError, match=r"'probe' does not fit.*another name"):
        second.state.register_state("probe", torch.nn.Linear(3, 3))
    second.state.register_state("probe", restored := torch.nn.Linear(2, 2))
    assert torch.equal(restored.weight, layer.weight)


def test_optimizers_inside_a_container_resume(tmp_path: Path) -> None:
    def build() -> tuple[TrainingState, torch.optim.Optimizer]:
        model = Model()
        container = torch.optim.Optimizer(model.parameters(), {})
        container.optimizers = [torch.optim.AdamW(model.parameters())]
        return TrainingState(model, container, layout_from_module(model, num_fragments=2)), container.optimizers[0]

    (first, trained), (second, restored) = build(), build()
    first.model(torch.tensor([[1, 2]])).backward()
    trained.step()
    tensors, extra = first.capture()
    save_learner(tmp_path, tensors, extra | {"save": 1, "step": 1, "tokens": 2, "cursor": 2}, "{}")
    second.restore(load_learner(tmp_path))
    torch.testing.assert_close(restored.state_dict()["state"], trained.state_dict()["state"], rtol=0, atol=0)
