"""The learning rate in a cooldown."""

import pytest

from geo_diloco.learner.schedule import schedule_factor
from geo_diloco.manifest import InnerSpec


@pytest.mark.parametrize("schedule", ["constant", "linear", "cosine"])
@pytest.mark.parametrize("began_at", [0.0, 0.6])
def test_the_rate_falls_in_a_line_from_where_it_was_to_zero(schedule, began_at):
    inner = InnerSpec(schedule=schedule, final_share=0.1)
    start = schedule_factor(began_at, inner)
    factors = [schedule_factor(began_at + part * (1 - began_at), inner, began_at) for part in (0, 0.25, 1)]
    assert factors == pytest.approx([start, 0.75 * start, 0])
