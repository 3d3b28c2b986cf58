"""Pausing, and leaving by a deadline."""

from __future__ import annotations

import pytest
import torch

from geo_diloco.devices.memory import training_tensors
from geo_diloco.learner.lifecycle.control import DISK_REASON, TrainingControl
from geo_diloco.learner.port import AdoptOrder, FinishOrder, SampleOrder
from geo_diloco.learner.step import PAUSED_SAVE_S
from geo_diloco.protocol.events import Paused, StopRequested, Unpaused
from tests.support.devices import ACCELERATOR, on_device
from tests.support.training.learners import take_step, toy_learner
from tests.support.training.toy import ScriptedPort


def test_a_pause_follows_the_run_until_every_reason_is_withdrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    port, states = ScriptedPort(), list[str]()
    learner = toy_learner(port, save_every_s=10.0, clock=lambda: len(states) * PAUSED_SAVE_S / 2)

    def wait(limit_s: float) -> None:
        states.append(learner.control.state)
        port.orders.append(AdoptOrder(0, len(states), learner.replica.anchor(0) + 1, None, 1.0))
        learner.control.resume(learner.control.pause_reasons[0])

    monkeypatch.setattr(port, "wait_over", wait)
    for reason in ("battery", "hours", "hours", "user"):
        learner.control.pause(reason)
    assert learner.control.state == "pausing"
    assert not take_step(learner)
    assert [*states, learner.control.state] == ["paused"] * 3 + ["training"]
    assert (len(port.adoptions), len(port.saves), port.events) == (3, 2, [Paused(), Unpaused()])
    step_times = []
    monkeypatch.setattr(port, "step_done", lambda *report: step_times.append(report[2]))
    take_step(learner)
    assert step_times == [0]


def test_the_end_of_the_run_ends_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    learner = toy_learner(port := ScriptedPort())
    monkeypatch.setattr(port, "wait_over", lambda _: port.orders.append(FinishOrder("done")))
    learner.control.pause("user")
    assert take_step(learner)


def test_a_failure_ends_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    learner = toy_learner(port := ScriptedPort())
    monkeypatch.setattr(port, "wait_over", lambda _: setattr(port, "failed", OSError("gone")))
    learner.control.pause("user")
    with pytest.raises(OSError, match="gone"):
        take_step(learner)


@on_device
def test_a_pause_frees_the_gpu_and_does_not_change_training(monkeypatch: pytest.MonkeyPatch) -> None:
    learner, plain = (
        toy_learner(port := ScriptedPort(), device=ACCELERATOR),
        toy_learner(ScriptedPort(), device=ACCELERATOR),
    )
    take_step(learner)
    before = torch.get_device_module(ACCELERATOR).memory_allocated()

    def wait(limit_s: float) -> None:
        assert all(tied[0].is_cpu for tied in training_tensors(learner.model, learner.optimizer))
        assert torch.get_device_module(ACCELERATOR).memory_allocated() < before
        learner.control.resume()

    monkeypatch.setattr(port, "wait_over", wait)
    learner.control.pause("user")
    learner.wait_if_paused()
    for each in (learner, plain, plain):
        take_step(each)
    torch.testing.assert_close(learner.model.state_dict(), plain.model.state_dict())


@pytest.mark.parametrize(("save_s", "upload_s", "saves"), [(3.0, 20, 1), (None, 13, 1), (20.0, 0, 1), (40.0, 26, 0)])
def test_an_upload_that_never_ends_leaves_time_to_save(
    save_s: float | None, upload_s: int, saves: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = ScriptedPort()
    port.save_s = save_s
    control = TrainingControl(clock=lambda: len(port.samples))
    learner = toy_learner(port, control=control)
    monkeypatch.setattr(port, "wait_released", lambda _: port.orders.append(SampleOrder(0, 0)))
    control.leave("SIGTERM", 30)
    control.leave("again", 60)
    learner.close()
    assert port.events == [StopRequested("leaving", within_ms=max(1, upload_s * 1000))]
    assert (len(port.samples), len(port.saves)) == (upload_s, saves)


def test_the_syncer_is_told_for_as_long_as_a_full_disk_causes_the_pause(monkeypatch):
    port = ScriptedPort()
    learner = toy_learner(port)
    monkeypatch.setattr(port, "wait_over", lambda limit_s: learner.control.resume(learner.control.pause_reasons[0]))
    learner.control.pause(DISK_REASON)
    learner.control.pause("user")
    take_step(learner)
    assert port.events == [Paused(is_disk_full=True), Paused(), Unpaused()]
