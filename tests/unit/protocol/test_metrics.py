"""The bounds on reported metrics, and the trend of a noisy one."""

import math
import random

import pytest
import torch

from geo_diloco.learner.lifecycle.metrics import MetricBuffer
from geo_diloco.protocol.metrics import METRICS_MAX, cost_trend, merged_cost


def alarms(chances, seed):
    rng = random.Random(seed)
    costs = [-sum(rng.random() < chance for _ in range(32)) / 32 for chance in chances]
    return any(cost_trend(costs[:end]).state == "rising" for end in range(6, len(costs) + 1))


@pytest.mark.parametrize("chances", [[0.5] * 60, [0.03] * 60, [0.97] * 60, [0.4 + n / 100 for n in range(60)]])
def test_noise_is_no_collapse(chances):
    assert not any(alarms(chances, seed) for seed in range(20))


@pytest.mark.parametrize("chances", [[0.8] * 15 + [0.1] * 5, [0.9 - n / 50 for n in range(40)]])
def test_a_collapse_is_found(chances):
    assert all(alarms(chances, seed) for seed in range(20))


@pytest.mark.parametrize(
    ("records", "cost"),
    [
        pytest.param([(7, 1.46), (12, 1.27), (13, 0.99), (16, 0.62)], 1.27, id="replicas ahead"),
        pytest.param([(8, 0.9), (12, 0.5)], 0.5, id="merged"),
        pytest.param([(12, 0.5), (15, 3.0)], 3.0, id="collapse"),
        pytest.param([(13, 0.5)], None, id="not merged"),
        pytest.param([(7, 0.5)], None, id="outdated"),
    ],
)
def test_merged_weights_get_no_credit_for_work_that_they_lack(records, cost):
    assert merged_cost(records, commits=16, sweep=4) == cost


def test_the_buffer_averages_bounds_and_limits_its_rate():
    buffer = MetricBuffer("reward")
    buffer.add({"text": "1", "nan": math.nan, "huge": 10**400, "x" * 101: 1, "a\n": 1, 3: 1, "many": torch.ones(2)})
    assert buffer.take(0, at_once=True) == ()
    buffer.add({f"m{n}": n for n in range(200)} | {"reward": torch.tensor(1.0)})
    buffer.add({"reward": 0})
    sent = dict(buffer.take(0, at_once=False))
    assert len(sent) == METRICS_MAX
    assert sent["reward"] == 0.5
    buffer.add({"reward": 1})
    assert buffer.take(0.5, at_once=False) == ()
    assert buffer.take(0.5, at_once=True) == (("reward", 1),)
