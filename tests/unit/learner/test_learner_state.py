"""Checkpoints hold all optimizer state, and a learner keeps no spare copies."""

from __future__ import annotations

import weakref
from collections import deque
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors.torch import load_file

from geo_diloco.errors import RunDirError
from geo_diloco.learner.checkpoint import store as checkpoint
from geo_diloco.learner.checkpoint.store import begin_save, load_learner, save_learner
from geo_diloco.learner.checkpoint.tensorfile import TensorFile, write_tensors
from geo_diloco.learner.port import ResetOrder
from tests.support.training.toy import ScriptedPort
from tests.support.training.toy_learner import make_learner, train_once

EXTRA = {"save": 1, "step": 0, "tokens": 0, "cursor": 0}


def test_the_library_reads_what_is_written(tmp_path: Path) -> None:
    matrix = torch.randn(3, 5, requires_grad=True)
    tensors = {str(dtype): matrix.to(dtype) for dtype in (torch.bool, torch.bfloat16, torch.int8, torch.float64)}
    tensors |= {"same": matrix, "again": matrix, "transposed": matrix.T, "scalar": matrix[1, 1], "one": matrix[:1, 2]}
    tensors |= {"empty": torch.empty(0, 2), "chunked": torch.arange(2_200_000)}
    write_tensors(tensors, tmp_path / "file")
    torch.testing.assert_close(load_file(tmp_path / "file"), tensors, rtol=0, atol=0)
    opened = TensorFile(tmp_path / "file")
    (tmp_path / "file").unlink()
    torch.testing.assert_close(dict(opened), tensors, rtol=0, atol=0)


@pytest.mark.parametrize("is_large", [False, True])
def test_training_may_go_on_once_a_save_has_begun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_large: bool
) -> None:
    if is_large:
        monkeypatch.setattr(checkpoint, "COPY_BYTES_MAX", 0)
        monkeypatch.setattr(checkpoint, "copy_state", lambda _: pytest.fail("large state was copied"))
    weight = torch.ones(3)
    finish = begin_save(tmp_path, {"model.w": weight}, EXTRA)
    weight.zero_()
    assert load_learner(tmp_path) is None
    finish("{}")
    saved = load_learner(tmp_path)
    assert saved is not None and saved.tensors["model.w"].tolist() == [1, 1, 1]


def test_a_disk_error_does_not_reach_the_training_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint, "COPY_BYTES_MAX", 0)
    (tmp_path / "file").touch()
    finish = begin_save(tmp_path / "file", {"model.w": torch.ones(3)}, EXTRA)
    with pytest.raises(RunDirError, match="Not a directory"):
        finish("{}")


def test_nested_optimizer_state_is_restored(tmp_path: Path) -> None:
    port = ScriptedPort()
    learner, model, optimizer = make_learner(port)
    train_once(model, optimizer, 1)
    values = {
        "factors": [torch.eye(2), (torch.arange(3), None), {7: "left"}],
        "history": deque([1.5], maxlen=4),
        "codes": torch.tensor([200], dtype=torch.uint8),
        "with.dot": torch.ones(1),
        "unset": None,
    }
    state: Any = optimizer.state
    state[model.linear.bias] |= values | {"projector": object()}
    state["shared"] = {"count": 3}
    learner.save()
    save_learner(tmp_path, *port.saves[0][1:], "{}")
    assert "1 value(s)" in port.notes[0] and "linear.bias.projector" in port.notes[0]

    _, model, optimizer = make_learner(ScriptedPort(), checkpoint=load_learner(tmp_path))
    state = optimizer.state
    assert repr({key: state[model.linear.bias][key] for key in values}) == repr(values)
    assert state["shared"] == {"count": 3}


def test_the_starting_theta_is_freed_once_it_is_replaced() -> None:
    port = ScriptedPort()
    learner, _, _ = make_learner(port)
    first = weakref.ref(learner.replica.anchor(0))
    port.orders.append(ResetOrder(0, 1, learner.replica.anchor(0) + 1))
    learner.step(1)
    assert first() is None


@pytest.mark.skipif(not psutil.LINUX, reason="reads the process's memory maps")
def test_a_resumed_learner_does_not_hold_its_checkpoint_file(tmp_path: Path) -> None:
    port = ScriptedPort()
    make_learner(port)[0].save()
    save_learner(tmp_path, *port.saves[0][1:], "{}")
    learner, _, _ = make_learner(port, checkpoint=load_learner(tmp_path))
    process = psutil.Process()
    assert not [each for each in (*process.memory_maps(), *process.open_files()) if str(tmp_path) in each.path]
    assert learner.step(1) is False
