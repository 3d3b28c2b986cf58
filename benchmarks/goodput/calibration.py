"""Fit the constants that the paper omits, using only its baselines.

The reshape time (for both downscaling and upscaling) and the return time are fitted by least squares to the ten
data-parallel and elastic cells of the goodput table. The two scavenging constants are fitted to the data-parallel row.
No Decoupled figure is used, so those rows are predictions. The package ships the constants that this fit finds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np

from benchmarks.goodput.scavenging import Scavenging, data_parallel_time
from geo_diloco.sim.goodput.model import FailureModel, System, Times
from geo_diloco.sim.goodput.published import EXTRA, SCAVENGED_DATA_PARALLEL, rows
from geo_diloco.sim.goodput.systems import simulate

START = (20.0, 80.0)
STEPS = (8.0, 4.0, 2.0, 1.0, 0.5)
"""Step sizes of the search in seconds. The last is its resolution, and about the precision of the fit."""
DIRECTIONS = ((0, 0), (-1, 0), (1, 0), (0, -1), (0, 1), (-1, 1), (1, -1))
"""Moves that the search tries: none, a change in either fitted time, and opposite changes in both.

Opposite changes keep the sum of the two times, and therefore data-parallel goodput, constant.
"""
SEEDS = 2
"""Number of seeds used for the fit. It is enough to distinguish candidates that differ by the smallest search step."""


@dataclass(frozen=True, kw_only=True)
class Fit:
    """Two fitted constants and their residuals."""

    first: float
    second: float
    residuals: tuple[float, ...]
    """Simulated minus published values, in row order."""

    @property
    def rms(self) -> float:
        return float(np.sqrt(np.mean(np.square(self.residuals))))


def times_of(reshape_s: float, return_s: float) -> Times:
    return Times(downscale_s=reshape_s, upscale_s=reshape_s, return_s=return_s)


def fit_times(failures: FailureModel, report: Callable[[str], None] = lambda line: None) -> Fit:
    """Fit the time to resize a group and the time until a failed slice returns to the paper's baseline goodput.

    The fit is a pattern search that uses the same seeds for every candidate.
    """
    failures = replace(failures, seeds=failures.seeds[:SEEDS])
    baselines: list[tuple[System, int]] = [
        (system, figure)
        for systems, figures in rows()
        for system, figure in zip(systems, figures, strict=True)
        if system.kind != "decoupled"
    ]
    tried: dict[tuple[float, float], tuple[float, ...]] = {}

    def residuals(point: tuple[float, float]) -> tuple[float, ...]:
        if point not in tried:
            candidate = replace(failures, times=times_of(*point))
            tried[point] = tuple(100 * simulate(system, candidate).goodput - figure for system, figure in baselines)
            report(f"reshape {point[0]:g} s, return {point[1]:g} s: squared error {_squares(tried[point]):.1f}")
        return tried[point]

    best = START
    for step in STEPS:
        while True:
            around = [(best[0] + dx * step, best[1] + dy * step) for dx, dy in DIRECTIONS]
            near = min((point for point in around if min(point) > 0), key=lambda point: _squares(residuals(point)))
            if near == best:
                break
            best = near
    return Fit(first=best[0], second=best[1], residuals=residuals(best))


def fit_scavenging() -> Fit:
    """Fit the two `Scavenging` constants to the paper's data-parallel training times.

    Those times are linear in `tokens_share` and in `tokens_share * wait_steps`, so linear least squares suffices.
    """
    unit = Scavenging(tokens_share=1.0, wait_steps=1.0)
    gain = [data_parallel_time(extra, replace(unit, wait_steps=0.0)) - 1.0 for extra in EXTRA]
    wait = [data_parallel_time(extra, unit) - 1.0 - won for extra, won in zip(EXTRA, gain, strict=True)]
    over = np.array(SCAVENGED_DATA_PARALLEL) - 1.0
    (share, share_wait), *_ = np.linalg.lstsq(np.array([gain, wait]).T, over, rcond=None)
    found = Scavenging(tokens_share=round(float(share), 2), wait_steps=round(float(share_wait / share), 2))
    ours = [data_parallel_time(extra, found) for extra in EXTRA]
    differences = tuple(our - theirs for our, theirs in zip(ours, SCAVENGED_DATA_PARALLEL, strict=True))
    return Fit(first=found.tokens_share, second=found.wait_steps, residuals=differences)


def _squares(residuals: tuple[float, ...]) -> float:
    return float(np.square(residuals).sum())
