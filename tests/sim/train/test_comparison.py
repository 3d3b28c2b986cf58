"""The results of decoupled arms and baselines are comparable."""

from __future__ import annotations

from dataclasses import replace

import pytest

from geo_diloco.config import Fault
from geo_diloco.errors import ConfigError
from geo_diloco.models.builder import build_model
from geo_diloco.sim.train.arms import Arm, ArmKind
from geo_diloco.sim.train.comparison import run_arm
from geo_diloco.sim.train.fleet import TrainingFleet, TrainingMachine
from geo_diloco.sim.train.results import mean_loss
from tests.support.simulated_training import TOKENS_PER_STEP, fleet, small_manifest

STEPS = 20
TOKENS = 2 * STEPS * TOKENS_PER_STEP


def arm(kind: ArmKind) -> Arm:
    """Return an arm for two learners with twenty steps each, and H = 8."""
    return Arm(text=kind, kind=kind, manifest=small_manifest(tokens=TOKENS))


@pytest.mark.parametrize(("kind", "num_exchanges"), [("diloco", 3), ("data-parallel", STEPS)])
def test_a_baseline_waits_for_the_slowest_machine_and_link_at_every_exchange(kind: ArmKind, num_exchanges: int) -> None:
    slow = TrainingMachine(step_ms=300, up_mbit=0.5, down_mbit=2.0, delay_ms=40)
    two = TrainingFleet(machines=(TrainingMachine(step_ms=100, up_mbit=10.0, down_mbit=10.0, delay_ms=5), slow))
    model_bytes = 4 * sum(each.numel() for each in build_model(arm(kind).manifest.model).parameters())
    exchange_ms = round(8 * model_bytes / 500) + round(8 * model_bytes / 2000) + 2 * 40
    result = run_arm(arm(kind), two, 1)
    assert result.commits == num_exchanges
    assert result.virtual_ms == STEPS * 300 + num_exchanges * exchange_ms
    assert result.bytes_up == result.bytes_down == num_exchanges * 2 * model_bytes
    assert result.tokens_trained == result.tokens_merged == TOKENS


def test_slower_links_change_a_baselines_time_but_not_its_loss() -> None:
    as_given, thin = (run_arm(replace(arm("diloco"), links=links), fleet(100, 100), 1) for links in (1.0, 0.01))
    assert (as_given.heldout, as_given.bytes_up) == (thin.heldout, thin.bytes_up)
    assert thin.virtual_ms > as_given.virtual_ms


def test_arms_begin_at_the_same_theta_and_end_at_the_same_tokens() -> None:
    results = [run_arm(arm(kind), fleet(100, 100), 3) for kind in ("decoupled", "diloco", "data-parallel")]
    assert len({result.curve[0] for result in results}) == 1
    assert {result.curve[-1][0] for result in results} == {TOKENS}
    assert all(result.heldout == result.curve[-1][2] < result.curve[0][2] for result in results)  # type: ignore[operator]
    assert len({result.heldout for result in results}) == 3


def test_figures_of_a_decoupled_run_add_up() -> None:
    result = run_arm(arm("decoupled"), fleet(100, 100), 3)
    accounted = result.tokens_merged + result.tokens_in_flight + result.tokens_carried + result.tokens_dropped
    assert accounted == result.tokens_trained
    assert result.tokens_balance
    assert 0.4 < result.bytes_per_param_up < 0.7, "int4, block 64"
    assert 1.0 < result.participants_mean <= 2.0
    assert result.virtual_ms > 0.9 * STEPS * 100
    assert run_arm(arm("decoupled"), fleet(100, 100), 3).effects_digest == result.effects_digest


def test_a_stalled_arm_is_named_in_the_error() -> None:
    gone = fleet(100, faults=(Fault(learner=1, kind="crash", from_s=0.5),))
    with pytest.raises(ConfigError, match="--arm decoupled, seed 4: training stalled"):
        run_arm(arm("decoupled"), gone, 4)


@pytest.mark.slow
def test_a_step_longer_than_the_stall_timeout_is_not_a_stall() -> None:
    tokens = 2 * 3 * TOKENS_PER_STEP
    short = replace(arm("decoupled"), manifest=small_manifest(tokens=tokens, interval_steps=2, overlap_steps=1))
    assert run_arm(short, fleet(700_000, 700_000), 4).tokens_trained == tokens


def test_an_arm_that_diverged_with_one_seed_has_no_mean() -> None:
    assert mean_loss([2.0, 3.0]) == 2.5
    assert mean_loss([2.0, None]) is None


def test_faults_apply_to_every_arm_unless_it_turns_them_off() -> None:
    away = fleet(100, 100, delay_ms=0, faults=(Fault(learner=2, kind="freeze", from_s=0.5, until_s=2.5),))
    ms = {}
    for kind in ("diloco", "data-parallel", "elastic-data-parallel"):
        faulty, fault_free = run_arm(arm(kind), away, 3), run_arm(replace(arm(kind), under_faults=False), away, 3)
        ms[kind] = faulty.virtual_ms - fault_free.virtual_ms
        assert fault_free.heldout == run_arm(arm(kind), fleet(100, 100, delay_ms=0), 3).heldout
        assert (faulty.heldout == fault_free.heldout) == (kind != "elastic-data-parallel"), (
            "only the elastic arm changes its batches"
        )
    upscale_ms = 560
    assert ms["data-parallel"] == 2000 + upscale_ms
    assert ms["diloco"] == 2000
    assert 0 < ms["elastic-data-parallel"] < ms["data-parallel"]


def test_an_elastic_group_without_faults_equals_data_parallel() -> None:
    whole, elastic = (run_arm(arm(kind), fleet(100, 100), 3) for kind in ("data-parallel", "elastic-data-parallel"))
    assert (whole.curve, whole.virtual_ms) == (elastic.curve, elastic.virtual_ms)


def test_a_baseline_with_too_many_exchanges_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geo_diloco.sim.train.comparison.TURNS_MAX", 19)
    with pytest.raises(
        ConfigError, match=r"--arm data-parallel, seed 3: .* more than 19 exchanges .*; use fewer tokens"
    ):
        run_arm(arm("data-parallel"), fleet(100, 100), 3)
