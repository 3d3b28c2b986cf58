"""The learning rate in a cooldown."""

import pytest

from geo_diloco.learner.schedule import CooldownClock, schedule_factor
from geo_diloco.manifest import InnerSpec


@pytest.mark.parametrize("schedule", ["constant", "linear", "cosine"])
@pytest.mark.parametrize("began_at", [0.0, 0.6])
def test_the_rate_falls_in_a_line_from_where_it_was_to_zero(schedule, began_at):
    inner = InnerSpec(schedule=schedule, final_share=0.1)
    start = schedule_factor(began_at, inner)
    factors = [schedule_factor(began_at + part * (1 - began_at), inner, began_at) for part in (0, 0.25, 1)]
    assert factors == pytest.approx([start, 0.75 * start, 0])


def rates_in_cooldown(merged_at, limit_at, steps):
    """Return the rate factor of each step of 10 tokens, in a cooldown that begins at 1,000 tokens."""
    clock = CooldownClock()
    inner = InnerSpec(schedule="constant")
    progress = (clock.progress(merged_at(n), 0.5, 1000 + 10 * n, limit_at(n)) for n in range(steps))
    return [schedule_factor(each, inner, 0.5) for each in progress]


def test_the_rate_reaches_zero_at_the_limit_although_nothing_is_merged():
    assert rates_in_cooldown(lambda n: 0.5, lambda n: 1040, 5) == pytest.approx([1, 0.75, 0.5, 0.25, 0])


def test_a_raised_limit_slows_the_fall_and_never_raises_the_rate():
    rates = rates_in_cooldown(lambda n: 0.5, lambda n: 1040 if n < 3 else 1060, 7)
    assert rates == pytest.approx([1, 0.75, 0.5, 0.375, 0.25, 0.125, 0])


def test_a_learner_that_is_behind_or_has_no_limit_follows_the_merges():
    assert rates_in_cooldown(lambda n: 0.5 + n / 8, lambda n: None, 3) == pytest.approx([1, 0.75, 0.5])


def test_an_extension_ends_the_cooldown():
    clock = CooldownClock()
    clock.progress(1.0, 0.5, 1000, 1000)
    assert clock.progress(0.2, None, 1000, None) == 0.2
    assert clock.progress(0.3, 0.3, 2000, 3000) == 0.3
