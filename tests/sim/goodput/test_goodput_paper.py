"""Simulated figures against the paper's, the fitted constants, and the formulas."""

from __future__ import annotations

import time
from itertools import pairwise

import pytest

from benchmarks.goodput.calibration import fit_scavenging, fit_times
from benchmarks.goodput.paper import (
    differences,
    goodput_cells,
    mean_difference,
    scavenge_cells,
)
from benchmarks.goodput.scavenging import FITTED_SCAVENGING, Scavenging, data_parallel_time, decoupled_time
from geo_diloco.sim.goodput.bandwidth import BandwidthCase, needs
from geo_diloco.sim.goodput.model import RESHAPE_S, RETURN_S, FailureModel
from geo_diloco.sim.goodput.published import CHIPS, DECOUPLED, bandwidth_pairs, rows


def test_the_published_table_is_complete_and_falls_with_more_chips() -> None:
    table = rows()
    assert [systems[0].name for systems, _ in table] == [
        "data-parallel",
        "elastic data-parallel",
        *(f"decoupled M={m}" for m in (2, 4, 8, 16)),
    ]
    assert sum(len(figures) for _, figures in table) == 30
    for systems, figures in table:
        assert [system.chips for system in systems] == list(CHIPS)
        assert all(left > right for left, right in pairwise(figures))
    assert DECOUPLED[8][3] == 88


@pytest.mark.slow
def test_the_simulation_matches_the_paper_and_is_stable_over_seeds() -> None:
    """A month for each of five seeds. The Decoupled rows are predicted, the other two were fitted."""
    began = time.process_time()
    cells = goodput_cells(FailureModel())
    assert time.process_time() - began < 6 * 5.0, "five seconds a row"
    assert len(cells) == 30
    assert mean_difference(cells) <= 2.5
    assert max(differences(cells, decoupled=True)) <= 6.0
    assert mean_difference(cells, decoupled=False) <= 2.5
    assert max(100 * cell.outcome.spread for cell in cells) <= 1.0
    assert all(cell.outcome.uptime > 0.99 for cell in cells if cell.outcome.system.learners >= 4)


@pytest.mark.costly
def test_the_fit_reproduces_the_shipped_constants() -> None:
    told: list[str] = []
    fit = fit_times(FailureModel(), told.append)
    assert (fit.first, fit.second) == (RESHAPE_S, RETURN_S)
    assert len(fit.residuals) == 10 and fit.rms < 2.5
    assert len(told) > 10


def test_scavenging_is_fitted_on_data_parallel_and_predicts_decoupled() -> None:
    fit = fit_scavenging()
    assert (fit.first, fit.second) == (FITTED_SCAVENGING.tokens_share, FITTED_SCAVENGING.wait_steps)
    cells = scavenge_cells(FITTED_SCAVENGING)
    assert len(cells) == 10
    assert max(abs(cell.difference) for cell in cells if cell.method == "decoupled") <= 0.05
    assert max(abs(cell.difference) for cell in cells if cell.method == "data-parallel") <= 0.05


def test_extra_compute_gives_a_proportional_speedup_without_waits() -> None:
    half = Scavenging(tokens_share=0.5, wait_steps=0.4)
    assert decoupled_time(1.0, half) == pytest.approx(0.75)
    assert data_parallel_time(1.0, half) == pytest.approx(0.5 + 0.25 * (1 + 0.4 * (1 + 1 / 2 + 1 / 3 + 1 / 4)))
    assert data_parallel_time(0.3, half) == pytest.approx(0.5 + 0.5 / 1.3 * (1 + 0.4 * 1.5)), "a group begun is a group"
    assert data_parallel_time(0.0, half) == decoupled_time(0.0, half) == 1.0


def test_bandwidth_matches_a_worked_example() -> None:
    """5B parameters of 4 bits, once in 24 s; 16 bits of them twice over 7/8 of the ring in 2/3 + 1/9 of a second."""
    need = needs(BandwidthCase(params=5e9, step_s=1.0, sites=8, codec="int4", utilisation=0.9))
    assert need.decoupled == pytest.approx(20 / 24)
    assert need.syncer == pytest.approx(8 * 20 / 24)
    assert need.data_parallel == pytest.approx(1.75 * 80 / (2 / 3 + 1 / 9))
    assert need.ratio == pytest.approx(need.data_parallel / need.decoupled)
    slower = needs(BandwidthCase(params=5e9, step_s=2.0, sites=8, codec="bf16", interval_steps=48, utilisation=0.9))
    assert slower.decoupled == pytest.approx(need.decoupled)


def test_estimates_are_close_to_the_published_bandwidths() -> None:
    for pair, ours in bandwidth_pairs(0.99):
        assert ours.data_parallel == pytest.approx(pair.data_parallel_gbit, rel=0.1)
        assert ours.decoupled == pytest.approx(pair.decoupled_gbit, rel=0.1)
