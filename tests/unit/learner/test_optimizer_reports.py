"""The rate and the gradient norm are reported without waiting for an accelerator more often than for the loss."""

import math

import pytest
import torch

from geo_diloco.learner.step import LOSS_EVERY_STEPS
from geo_diloco.protocol.events import OptimizerMeasured
from tests.support.devices import DEVICES
from tests.support.training.learners import toy_learner
from tests.support.training.toy import ScriptedPort, make_manifest


def reported_norms(device, norms):
    port = ScriptedPort()
    events = []
    port.send = events.append
    learner = toy_learner(port, device=device, manifest=make_manifest(), reports_optimizer=True)
    for norm in norms:
        rate = learner.optimizer.param_groups[0]["lr"]
        count = len(events)
        learner._note_gradient_norm(torch.tensor(norm, device=device))
        learner.step(10)
        assert all(each.learning_rate == rate for each in events[count:])
    return [each.gradient_norm for each in events if isinstance(each, OptimizerMeasured)]


@pytest.fixture(autouse=True)
def _without_waiting(monkeypatch):
    monkeypatch.setattr("geo_diloco.learner.step.REPORT_EVERY_S", 0)


@pytest.mark.parametrize("device", DEVICES)
def test_an_accelerators_norm_is_read_only_with_its_loss(device):
    norms = [float(step) for step in range(40)]
    assert reported_norms(device, norms) == norms[:: 1 if device == "cpu" else LOSS_EVERY_STEPS]


def test_a_norm_that_is_not_finite_is_unknown():
    assert reported_norms("cpu", [math.inf, math.nan]) == [None, None]
