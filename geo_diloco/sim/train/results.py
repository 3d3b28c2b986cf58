"""Per-seed results and summaries for `simulate train --json`."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from geo_diloco.sim.train.arms import Arm
from geo_diloco.sim.train.differences import difference


@dataclass(frozen=True, kw_only=True)
class ArmResult:
    """The result of one arm with one seed. The fields are the keys of a `--json` line."""

    arm: str
    kind: str
    seed: int
    heldout: float | None
    """The final held-out loss, in mean nats per token, or None if it is not finite."""
    accuracy: float | None
    """The final accuracy on the held-out images, or None for a language model."""
    curve: tuple[tuple[int, int, float | None], ...]
    """Points of (trained tokens, virtual milliseconds, held-out loss), from the initial weights to the end."""
    curve_accuracy: tuple[float | None, ...]
    """The accuracy at each point of `curve`. Empty for a language model."""
    tokens_trained: int
    tokens_merged: int
    tokens_in_flight: int
    tokens_carried: int
    tokens_dropped: int
    dropped_by_reason: dict[str, int]
    tokens_balance: bool
    """Whether trained = merged + in flight + carried + dropped holds exactly for every learner and fragment."""
    commits: int
    participants_mean: float
    bytes_per_param_up: float
    """Size of a contribution, per parameter of its fragment."""
    bytes_per_param_down: float
    bytes_up: int
    """Total size of the merged contributions."""
    bytes_down: int
    """Total size of the updates, times the number of learners."""
    virtual_ms: int
    wall_s: float
    effects_digest: str | None
    """Digest of all peers' effects, or None for a baseline, which runs no protocol."""
    rho_mean: float | None = None
    """Mean cosine between successive updates of a fragment, or None for a baseline."""
    mu_mean: float | None = None
    """Mean outer momentum that the commits used."""
    rejected: tuple[int, ...] = ()
    """For each learner, how many of its contributions the defences rejected; empty for a baseline."""
    excluded: tuple[int, ...] = ()
    """The excluded learners, counted from 1."""
    speedup: float | None = None
    """One machine's time to this loss, divided by `virtual_ms`. None if it was not measured or not reached."""

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def summarize(
    arms: tuple[Arm, ...], results: list[ArmResult], settings: dict[str, Any], *, with_speedup: bool = False
) -> dict[str, Any]:
    """Return the last line of `--json`: each arm's held-out losses by seed, their mean, and their difference from the
    first arm's.
    """
    rows = []
    losses_of = {arm.text: [each.heldout for each in results if each.arm == arm.text] for arm in arms}
    for arm in arms:
        losses = losses_of[arm.text]
        paired = None if arm is arms[0] else difference(losses, losses_of[arms[0].text])
        against = None if paired is None else asdict(paired)
        row = {"arm": arm.text, "heldout": losses, "heldout_mean": mean_loss(losses), "against_first": against}
        accuracies = [each.accuracy for each in results if each.arm == arm.text]
        if any(accuracy is not None for accuracy in accuracies):
            row |= {"accuracy": accuracies, "accuracy_mean": mean_loss(accuracies)}
        if with_speedup:
            speedups = [each.speedup for each in results if each.arm == arm.text]
            row |= {"speedup": mean_loss(speedups), "speedups": speedups}
        rows.append(row)
    return {"summary": True, **settings, "arms": rows, "tokens_balance": all(each.tokens_balance for each in results)}


def mean_loss(losses: list[float | None]) -> float | None:
    """Return the mean loss, or None if there are no losses or any seed diverged."""
    known = [loss for loss in losses if loss is not None]
    return sum(known) / len(known) if known and len(known) == len(losses) else None
