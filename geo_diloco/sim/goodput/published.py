"""Published figures from *Decoupled DiLoCo for Resilient Distributed Pre-training*, arXiv 2604.21428.

The Decoupled figures are used only for comparison, never for fitting. The paper states the failure rate (one
interruption per chip and year), but not the downscale, upscale and return times that it uses.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from geo_diloco.sim.goodput.bandwidth import BandwidthCase, BandwidthNeeds, needs
from geo_diloco.sim.goodput.model import System

SOURCE = "arXiv 2604.21428"

CHIPS = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
DATA_PARALLEL = (72, 57, 38, 27, 18)
ELASTIC = (88, 80, 69, 58, 40)
DECOUPLED = {
    2: (94, 88, 80, 70, 54),
    4: (96, 93, 89, 82, 73),
    8: (98, 96, 94, 88, 80),
    16: (99, 98, 96, 93, 86),
}
"""Goodput in percent by number of learners (M), if each chip fails once a year on average."""

EXTRA = (0.0, 0.25, 0.5, 1.0, 3.0)
"""Temporary extra compute, as a fraction of the run's own."""
SCAVENGED_DATA_PARALLEL = (1.00, 1.07, 1.09, 1.02, 0.80)
SCAVENGED_DECOUPLED = (1.00, 0.90, 0.83, 0.75, 0.62)
"""Relative time to reach the token budget, for each value of `EXTRA`."""


@dataclass(frozen=True, kw_only=True)
class Bandwidth:
    """The paper's bandwidths for data-parallel training and Decoupled DiLoCo, and the setup that we assume for them.

    Of the setup, the paper states only the step time or the number of sites. The field `told` holds that statement.
    """

    told: str
    params: float
    """The assumed size, chosen to match one of the paper's models (2B and 5B)."""
    codec: str
    sites: int = 8
    step_s: float = 1.0
    data_parallel_gbit: float
    decoupled_gbit: float


BANDWIDTHS = (
    Bandwidth(told="1 s step", params=2.5e9, codec="bf16", data_parallel_gbit=104.0, decoupled_gbit=1.7),
    Bandwidth(told="8 sites", params=5e9, codec="int4", data_parallel_gbit=198.0, decoupled_gbit=0.84),
)


def rows() -> list[tuple[list[System], tuple[int, ...]]]:
    """Return the goodput table as rows of systems and their published values."""
    found: list[tuple[list[System], tuple[int, ...]]] = [
        ([System(kind="data-parallel", chips=chips) for chips in CHIPS], DATA_PARALLEL),
        ([System(kind="elastic data-parallel", chips=chips) for chips in CHIPS], ELASTIC),
    ]
    for learners, figures in DECOUPLED.items():
        found.append(([System(kind="decoupled", chips=chips, learners=learners) for chips in CHIPS], figures))
    return found


def bandwidth_pairs(utilisation: float) -> list[tuple[Bandwidth, BandwidthNeeds]]:
    """Pair each published bandwidth with our estimate for it."""
    found = []
    for pair in BANDWIDTHS:
        case = BandwidthCase(params=pair.params, step_s=pair.step_s, sites=pair.sites, codec=pair.codec)
        found.append((pair, needs(replace(case, utilisation=utilisation))))
    return found
