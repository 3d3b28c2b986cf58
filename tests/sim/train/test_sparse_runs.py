"""Simulated training with sparse frames of mixed densities."""

from dataclasses import replace

import pytest

from geo_diloco.config import changed_manifest
from geo_diloco.manifest import StopSpec
from geo_diloco.sim.train.arms import Arm
from geo_diloco.sim.train.behaviour import parse_behaviour
from geo_diloco.sim.train.comparison import run_arm
from geo_diloco.sim.train.results import ArmResult
from tests.support.simulated_training import fleet, small_manifest

THIN_MBIT = 0.005


def trained(*traits: str, **changes: object) -> ArmResult:
    """Train with two fast links, a slow one, and another slow one for each of `traits`."""
    base = replace(small_manifest(tokens=1), stop=StopSpec(minutes=0.12))
    legs = {leg: {"name": "sparse"} for leg in ("codec_up", "codec_down")}
    arm = Arm(text="decoupled", kind="decoupled", manifest=changed_manifest(base, legs | changes, source="test"))
    honest = fleet(100, 100)
    thin = replace(honest.machines[0], up_mbit=THIN_MBIT)
    bad = tuple(replace(thin, behaviour=parse_behaviour(each)) for each in traits)
    return run_arm(arm, replace(honest, machines=(*honest.machines, thin, *bad)), 0, num_points=1)


@pytest.mark.slow
def test_a_slow_uplink_takes_part_in_rounds_and_a_bad_learner_is_rejected() -> None:
    alone, fixed, defended = trained(), trained(codec_up_choices=[]), trained("flip,tokens=8")
    assert alone.participants_mean > fixed.participants_mean
    assert set(alone.dropped_by_reason) <= {"shrunk"} and alone.tokens_dropped < 0.1 * alone.tokens_trained
    assert alone.heldout and defended.heldout and defended.heldout < 1.02 * alone.heldout
    assert defended.rejected[:3] == alone.rejected == (0, 0, 0) and defended.rejected[3] > 0
    assert alone.tokens_balance and defended.tokens_balance


def test_without_the_carry_cap_no_honest_work_is_dropped() -> None:
    """The slow learner's large carry also makes it send other sparse positions than the rest."""
    result = trained(sync={"carry_cap": 100.0})
    assert result.rejected == (0, 0, 0) and result.tokens_dropped == 0
