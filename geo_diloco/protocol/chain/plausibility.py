"""Cap the tokens, weight and delta norm that a learner can claim.

A claim beyond a limit may come from a liar or from an honest outlier, and the syncer cannot tell which. It therefore
merges the work, but caps three values (see docs/design/protocol.md):

    tokens   A learner's total is at most CREDIT_FACTOR times the sum of one interval of the manifest's batches and
             what the median live learner has trained since this learner joined. The excess counts towards neither
             progress nor weight, and the learner records it as dropped with the reason `implausible`.
    weight   At most WEIGHT_FACTOR times the median participant's. `syncer/weights.py` caps the weights of absent
             learners in the same way.
    norm     At most LENGTH_FACTOR times the median norm of the fragment's recently merged deltas; a larger delta is
             scaled down. Before there is such a median, `numerics/gate.py` rejects deltas that dwarf the weights.

All medians are lower medians, so that half of the learners cannot raise them. The caps do not protect against a
majority of liars; admission control does.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low

from geo_diloco.manifest import SyncSpec
from geo_diloco.protocol.messages import Contribution

PREFIX_LENGTH = 16
"""The number of characters of a peer id that identify the peer in `ContributionChecked.cosines`."""
CREDIT_FACTOR = 32
WEIGHT_FACTOR = 8
LENGTH_FACTOR = 10
LENGTHS_KEPT = 16
"""The number of recently merged delta norms that the ledger keeps per fragment."""
LENGTHS_MIN = 4
"""The number of merged delta norms needed before their median is used."""
BATCH_FACTOR = 64
"""The largest plausible ratio of a learner's batch size to the manifest's."""
STEP_TIME_US_MIN = 1000
"""The shortest plausible duration of an inner step."""


@dataclass(frozen=True, slots=True)
class Counted:
    """A contribution's tokens, weight and norm after capping."""

    tokens: int
    tokens_unmerged: int
    weight: float
    """The weight in the merge, before normalisation."""
    norm: float
    """The delta's L2 norm after scaling."""
    scale: float
    """The factor applied to the delta. It is below 1 if the norm was too large."""


@dataclass(frozen=True, slots=True)
class Pace:
    """A live learner's progress and speed, as it reports them."""

    step: int
    tokens: int
    step_time_us: int


def tokens_per_second(pace: Pace, tokens_per_step: int, scale: int = 1) -> int | None:
    """Return the learner's reported speed times `scale`, capped to a plausible value, or None if it has none."""
    if pace.step <= 0 or pace.step_time_us <= 0:
        return None
    tokens = min(pace.tokens // pace.step, BATCH_FACTOR * tokens_per_step)
    return scale * tokens * 1_000_000 // max(pace.step_time_us, STEP_TIME_US_MIN)


def credit_max(median_trained: int, credited: int, *, tokens_per_step: int, sync: SyncSpec) -> int | None:
    """Return the most tokens that a learner's next contribution may count for, or None without a limit.

    The median learner has trained `median_trained` tokens since this one joined, and `credited` tokens of this learner
    are already merged.
    """
    if tokens_per_step == 0:
        return None
    return max(0, CREDIT_FACTOR * (sync.interval_steps * tokens_per_step + median_trained) - credited)


def count(
    taken: Sequence[tuple[Contribution, float]],
    credits: Sequence[int | None],
    lengths: Sequence[float],
    *,
    token_weights: bool = True,
    spans: Sequence[float] | None = None,
    by_rate: bool = False,
) -> tuple[Counted, ...]:
    """Return the capped values for each pair of contribution and delta norm in `taken`.

    `credits` has each learner's `credit_max`, and `lengths` the norms of recently merged deltas. `spans` has each
    learner's inner steps per interval (see `syncer/weights.py`); without it, a contribution is weighted by the work
    since its last adoption. With `by_rate`, a larger batch adds weight only through its tokens.
    """
    tokens = [_capped_tokens(claim, credit) for (claim, _), credit in zip(taken, credits, strict=True)]
    weights = [1.0] * len(taken)
    if token_weights:
        weights = [fresh * fresh / claim.steps for (fresh, _), (claim, _) in zip(tokens, taken, strict=True)]
    if token_weights and spans is not None:
        steps = [claim.steps for claim, _ in taken]
        weights = [weight * span / each for weight, span, each in zip(weights, spans, steps, strict=True)]
    if token_weights and by_rate:
        batches = [fresh / claim.steps for (fresh, _), (claim, _) in zip(tokens, taken, strict=True)]
        weights = [weight / batch if batch else 0.0 for weight, batch in zip(weights, batches, strict=True)]
    weight_max = WEIGHT_FACTOR * median_low(weights) if weights else 0.0
    usual = median_low(lengths) if len(lengths) >= LENGTHS_MIN else 0.0
    counted = []
    for (fresh, unmerged), (_, norm), weight in zip(tokens, taken, weights, strict=True):
        scale = min(1.0, LENGTH_FACTOR * usual / norm) if usual > 0.0 and norm > 0.0 else 1.0
        counted.append(Counted(fresh, unmerged, min(weight, weight_max), norm * scale, scale))
    return tuple(counted)


def _capped_tokens(claim: Contribution, credit: int | None) -> tuple[int, int]:
    if credit is None:
        return claim.tokens, claim.tokens_unmerged
    return max(1, min(claim.tokens, credit)), max(1, min(claim.tokens_unmerged, credit))
