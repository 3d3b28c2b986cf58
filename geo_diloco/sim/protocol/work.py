"""Track which inner steps a replica contains, without tensors.

Each inner step is one unit of work per fragment, of which a replica carries a share in [0, 1]. A delta copies those
shares, a commit adds them to Theta, and an adoption subtracts and scales them, as in docs/design/numerics.md. The
checkers can thus verify that no step is merged twice on the work itself, and not only on the step ranges that the
protocol records.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

PPM = 1_000_000
TOLERANCE = 1e-9


class StepKey(NamedTuple):
    """Identifies an inner step. The boot id is included because a step number lost in a crash may be reused."""

    peer: str
    boot: str
    step: int


Work = dict[StepKey, float]
"""For each inner step, the fraction of its work that a replica or delta contains."""


@dataclass
class SymbolicReplica:
    """A learner's replica, represented by the work that each fragment carries beyond its anchor."""

    num_fragments: int
    carried: list[Work] = field(default_factory=list)
    undecided_scale: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.carried = self.carried or [{} for _ in range(self.num_fragments)]
        self.undecided_scale = self.undecided_scale or [1.0] * self.num_fragments

    def copy(self) -> SymbolicReplica:
        return SymbolicReplica(self.num_fragments, [dict(work) for work in self.carried], list(self.undecided_scale))

    def train(self, key: StepKey) -> None:
        for work in self.carried:
            work[key] = 1.0

    def sample(self, fragment: int) -> Work:
        self.undecided_scale[fragment] = 1.0
        return {key: share for key, share in self.carried[fragment].items() if share > TOLERANCE}

    def adopt(self, fragment: int, delta: Work | None, scale_ppm: int) -> None:
        """Adopt a new version. `delta` is this learner's sample, if the commit merged it."""
        scale = scale_ppm / PPM
        subtracted, before = delta or {}, self.undecided_scale[fragment]
        left = {
            key: scale * (share - before * subtracted.get(key, 0.0)) for key, share in self.carried[fragment].items()
        }
        self.carried[fragment] = {key: share for key, share in left.items() if abs(share) > TOLERANCE}
        self.undecided_scale[fragment] = 1.0 if delta is not None else before * scale

    def reset(self, fragment: int) -> None:
        self.carried[fragment] = {}
        self.undecided_scale[fragment] = 1.0
