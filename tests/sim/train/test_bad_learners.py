"""Bad learners in simulated training, with real deltas and audits."""

from dataclasses import replace
from functools import cache

import pytest

from geo_diloco.cli.simulate.train import train
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import StopSpec
from geo_diloco.sim.train.arms import Arm
from geo_diloco.sim.train.behaviour import parse_behaviour
from geo_diloco.sim.train.comparison import run_arm
from geo_diloco.sim.train.results import ArmResult
from tests.support.simulated_training import fleet, small_manifest


@cache
def trained(*traits: str, **sync: bool) -> ArmResult:
    manifest = replace(small_manifest(tokens=1, **sync), stop=StopSpec(minutes=0.12))
    honest = fleet(100, 100, 100)
    bad = tuple(replace(honest.machines[0], behaviour=parse_behaviour(each)) for each in traits)
    arm = Arm(text="decoupled", kind="decoupled", manifest=manifest)
    return run_arm(arm, replace(honest, machines=honest.machines + bad), 0, num_points=1)


@pytest.mark.slow
@pytest.mark.parametrize("grace", [True, False])
def test_ascent_with_inflated_claims_spoils_only_an_undefended_run(grace: bool) -> None:
    alone, defended = trained(grace=grace), trained("flip,tokens=8", grace=grace)
    spoiled = trained("flip,tokens=8", grace=grace, defences=False)
    assert alone.heldout and defended.heldout and spoiled.heldout
    assert defended.heldout < 1.02 * alone.heldout < 0.9 * spoiled.heldout
    assert defended.rejected[:3] == alone.rejected == (0, 0, 0) and defended.rejected[3] > 0
    assert defended.tokens_balance


@pytest.mark.parametrize("text", ["", "5:noise", "1:", "1:evil", "1:lr=nan", "1:lr=x", "1:noise=1", "1:after"])
def test_a_wrong_behaviour_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="--behave"):
        train(behave=[text])


@pytest.mark.slow
def test_a_site_with_sixteen_times_the_batch_is_accepted():
    alone, joined = trained(grace=True), trained("batch=16", grace=True)
    assert joined.rejected == (0, 0, 0, 0) and not joined.excluded
    assert joined.tokens_merged > 3 * alone.tokens_merged and joined.heldout < alone.heldout
