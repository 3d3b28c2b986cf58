"""Estimate training time when extra compute is available for part of a run.

The extra compute comes in remote groups, each a quarter of the run's own size. In data-parallel training, every step
waits for the slowest group. The waits are exponential, so g groups cost 1 + 1/2 + .. + 1/g mean waits. In Decoupled
DiLoCo, each group is a separate learner for which nobody waits.

    time = (1 - q) + q / (1 + extra) * (1 + w * (1 + 1/2 + .. + 1/g))        w = 0 if decoupled

Here q is the fraction of tokens trained while the extra compute is available, and w is the mean wait in steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import fsum

GROUP_EXTRA = 0.25
"""Size of one extra group relative to the run's own compute. It is the paper's smallest addition."""


@dataclass(frozen=True, kw_only=True)
class Scavenging:
    """The two constants of the model of scavenging (training with temporary extra compute), which the paper omits."""

    tokens_share: float
    """The fraction q of the token budget that is trained while the extra compute is available."""
    wait_steps: float
    """The mean wait w of a data-parallel step for one remote group, in steps."""


FITTED_SCAVENGING = Scavenging(tokens_share=0.51, wait_steps=0.49)
"""The constants that `calibrate` fits to the paper's data-parallel row."""


def data_parallel_time(extra: float, scavenging: Scavenging) -> float:
    """Return data-parallel training time, relative to a run without extra compute."""
    groups = -(-extra // GROUP_EXTRA)
    waits = fsum(1.0 / number for number in range(1, int(groups) + 1))
    return _time(extra, scavenging.tokens_share, 1.0 + scavenging.wait_steps * waits)


def decoupled_time(extra: float, scavenging: Scavenging) -> float:
    """Return Decoupled DiLoCo's training time, relative to a run without extra compute."""
    return _time(extra, scavenging.tokens_share, 1.0)


def _time(extra: float, tokens_share: float, step: float) -> float:
    return 1.0 - tokens_share + tokens_share * step / (1.0 + extra)
