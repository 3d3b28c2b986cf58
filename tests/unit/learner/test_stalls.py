"""What checkpoints and measurements cost a learner, and how it reports that."""

from unittest.mock import MagicMock

import pytest
import torch

from geo_diloco.config import PeerConfig
from geo_diloco.learner.step import Learner, LearnerSetup, save_interval_s
from geo_diloco.node.control import limits
from tests.support.training.toy import ScriptedPort, layout_of, make_manifest, make_toy, vectors_of

GB = 10**9


def make_learner(port, dtype=torch.float32, **settings):
    model = make_toy()
    layout = layout_of(model)
    setup = LearnerSetup(manifest=make_manifest(), layout=layout, theta=vectors_of(model, layout), **settings)
    return Learner(model.to(dtype), torch.optim.SGD(model.parameters(), lr=0.1), port, setup)


@pytest.mark.parametrize("background", [False, True])
def test_the_reported_steps_add_up_to_the_clock_and_none_stands_out(background):
    spent = []
    reported = []
    port = ScriptedPort()
    port.save = lambda *_: spent.append(3.0)
    port.step_done = lambda step, tokens, step_time_us, *_: reported.append(step_time_us / 1e6)
    learner = make_learner(port, clock=lambda: sum(spent), background=background)
    learner._answer_requests_with(lambda: spent.append(5.0 * (learner.num_steps == 2)))
    for _ in range(50):
        spent.append(1.0)
        learner.step(tokens=1)
    assert sum(reported) == sum(spent) == 50 + 3 + 5
    assert max(reported) == 1.25


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_measurement_that_fails_gives_the_unmerged_work_back(dtype):
    learner = make_learner(ScriptedPort(), dtype)
    weights = learner.replica.weights
    anchor = learner.replica.anchor(0)
    weights.write(0, anchor + 0.01)
    with pytest.raises(MemoryError), learner._measuring():
        assert torch.equal(weights.read(0), anchor)
        raise MemoryError
    assert torch.equal(weights.read(0), anchor + 0.01)


@pytest.mark.parametrize(("write_s", "interval_s"), [(1, 100), (20, 400), (100, 600)])
def test_a_short_pause_does_not_keep_the_disk_busy(write_s, interval_s):
    assert save_interval_s(0.5, write_s) == interval_s


@pytest.mark.parametrize(
    ("ranks", "peak", "limit", "has_room"), [(7, 1, 0, True), (8, 1, 0, False), (7, 2, 0, False), (1, 1, 10, False)]
)
def test_a_checkpoint_is_staged_only_in_memory_that_no_step_needs(monkeypatch, ranks, peak, limit, has_room):
    monkeypatch.setattr(limits, "available_memory", lambda: 100 * GB)
    monkeypatch.setattr(limits, "resident_memory", lambda pid: (GB, peak * GB))
    assert limits.UsageLimits(PeerConfig(max_memory=limit * GB), MagicMock()).has_room(10 * GB, ranks) == has_room
