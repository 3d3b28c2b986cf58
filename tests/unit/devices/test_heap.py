"""When a learner returns freed memory to the system."""

import pytest

from geo_diloco.learner import step
from tests.support.training.learners import toy_learner
from tests.support.training.toy import ScriptedPort


@pytest.mark.parametrize(("elements_min", "expected"), [(1, [0, 1, 2, 3]), (10**9, [])])
def test_only_the_first_steps_of_a_large_model_trim_the_heap(monkeypatch, elements_min, expected):
    monkeypatch.setattr(step, "SETTLING_ELEMENTS_MIN", elements_min)
    learner = toy_learner(ScriptedPort())
    trimmed_at = []
    monkeypatch.setattr(step, "release_free_memory", lambda: trimmed_at.append(learner.num_steps))
    for _ in range(8):
        learner.step(10)
    learner.close()
    assert trimmed_at == expected
