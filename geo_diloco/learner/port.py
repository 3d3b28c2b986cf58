"""The orders that a node gives its learner, and the interface that carries them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from geo_diloco.common.observability import Level
from geo_diloco.learner.checkpoint.store import WriteShards
from geo_diloco.learner.replica import Merge
from geo_diloco.manifest import FragmentId, PeerId, RunRules
from geo_diloco.protocol.events import Event
from geo_diloco.protocol.messages import EvaluationRequest
from geo_diloco.protocol.plan import FleetPlan, planned_batch_size, planned_step_tokens, planned_weight_decay


@dataclass(frozen=True, eq=False, slots=True)
class SampleOrder:
    """Compute a fragment's delta, its weights minus its anchor, for a round."""

    fragment: int
    round: int


@dataclass(frozen=True, eq=False, slots=True)
class AdoptOrder:
    """Load a new version of a fragment into the model. The sender must not modify `theta` afterwards."""

    fragment: int
    version: int
    theta: Tensor
    d_hat: Tensor | None
    """This learner's decoded delta, if it was part of the merge."""
    rbar: float


@dataclass(frozen=True, eq=False, slots=True)
class ResetOrder:
    """Overwrite a fragment with `theta`, discarding the replica's unmerged work."""

    fragment: int
    version: int
    theta: Tensor


@dataclass(frozen=True, eq=False, slots=True)
class DiscardOrder:
    """Reset a fragment to its anchor, because the syncer rejected its work."""

    fragment: int | None
    """The fragment to reset, or None for all of them after a rollback."""


@dataclass(frozen=True, eq=False, slots=True)
class CatchUpOrder:
    """Adopt one or more consecutive versions of a fragment. `theta` holds the weights of the last one."""

    fragment: int
    theta: Tensor
    versions: list[tuple[int, Callable[[], Merge | None]]]
    """Oldest first: each version and a function that loads its merge (None for a reset)."""


@dataclass(frozen=True, eq=False, slots=True)
class FinishOrder:
    """Stop training, because the run has finished or this peer is leaving."""

    reason: str
    is_final: bool = False
    """Whether the run has finished, and the earlier orders have brought its final weights."""


Order = SampleOrder | AdoptOrder | ResetOrder | DiscardOrder | CatchUpOrder | FinishOrder
Accept = Callable[[Order], bool]
"""A predicate that selects the order for which a lockstep learner is waiting."""


@dataclass(frozen=True)
class RunSchedule:
    """The learner's settings after amendments and the syncer's plan. None keeps the manifest's value."""

    learning_rate: float | None = None
    stop_tokens: int | None = None
    extensions: int = 0
    """How often the run was extended. Each extension makes a learner warm up again."""
    warmup_steps: int | None = None
    batch_size: int | None = None
    beta1: float | None = None
    step_tokens: int | None = None
    """`batch_size` in tokens, which may be less than a sequence."""
    weight_decay: float | None = None
    full_batch_size: int | None = None
    """The sequences of a step that no plan has sized."""
    cooldown_at: float | None = None
    """The run's progress when its cooldown began."""

    @classmethod
    def of(cls, rules: RunRules, plan: FleetPlan | None, peer: PeerId, extensions: int = 0) -> RunSchedule:
        """Return a learner's settings under the rules in force."""
        return cls(
            learning_rate=rules.inner.learning_rate,
            stop_tokens=rules.stop.tokens,
            extensions=extensions,
            warmup_steps=rules.inner.warmup_steps,
            batch_size=planned_batch_size(rules, plan, peer),
            beta1=rules.inner.betas[0] if rules.adaptive and rules.adaptive.betas else None,
            step_tokens=planned_step_tokens(rules, plan, peer),
            weight_decay=planned_weight_decay(rules),
            full_batch_size=rules.data.batch_size or None,
            cooldown_at=rules.cooldown.progress,
        )


@dataclass(frozen=True, eq=False)
class AuditJob:
    """An audit whose deltas have arrived."""

    fragment: FragmentId
    theta: Tensor
    """The fragment before those deltas were merged."""
    losses: Callable[[Callable[[Tensor], object], Callable[[], float | None]], tuple[float | None, ...]]
    """Takes a function that loads the fragment, and one that measures the model. Returns the losses of `Audited`."""


class NodePort(Protocol):
    """The training thread's interface to the node. The executor's worker may also call `sampled` and `adopted`."""

    @property
    def progress(self) -> float:
        """The completed fraction of the run, as of the newest commit."""

    @property
    def resume(self) -> tuple[int, int]:
        """The step and token counts from which this learner continues; (0, 0) for a new learner."""

    @property
    def failed(self) -> BaseException | None:
        """The error that stopped the node, or None."""

    @property
    def is_over(self) -> bool:
        """Whether the run is finished or this peer is leaving."""

    @property
    def is_saving(self) -> bool:
        """Whether a checkpoint is still being written."""

    @property
    def wants_save(self) -> bool:
        """Whether the node asks for a checkpoint now."""

    @property
    def schedule(self) -> RunSchedule:
        """The settings that are in force."""

    evaluation_request: EvaluationRequest | None
    audit: AuditJob | None
    """The learner resets this to None when it takes the job."""

    @property
    def token_limit(self) -> int | None:
        """The cumulative tokens at which the learner waits, near the end of a run; None if there is no limit."""

    def estimate_save_s(self, num_bytes: int) -> float | None:
        """Seconds until a checkpoint of this size would be on disk; None before the first measurement."""

    def wait_released(self, limit_s: float) -> bool:
        """Wait up to `limit_s` for the node to submit the unmerged work, and return whether it has."""

    def note(self, topic: str, text: str, level: Level = "info") -> None:
        """Write a message to the peer's log."""

    def send(self, event: Event) -> None:
        """Report an event that carries no tensors."""

    def take_orders(self) -> list[Order]:
        """Remove and return the pending orders, oldest first. Does not block."""

    def wait_over(self, limit_s: float) -> None:
        """Block for `limit_s`, or until training ends or the node fails. Orders stay queued."""

    def wait_at_limit(self, token_limit: int | None, limit_s: float) -> None:
        """Block for `limit_s`, or until there is an order, the limit is no longer `token_limit`, or training ends."""

    def wait_order(self, accept: Accept) -> Order | None:
        """Block until an order matches `accept`, then remove and return it. Returns None once training has ended."""

    def step_done(self, step: int, tokens: int, step_time_us: int, loss: float | None, cursor: int) -> None: ...

    def sampled(self, order: SampleOrder, delta: Tensor, step: int, tokens: int, cursor: int) -> None: ...

    def adopted(self, fragment: int, version: int, scale_ppm: int, step: int, tokens: int) -> None: ...

    def save(
        self,
        save: int,
        step: int,
        tokens: int,
        tensors: dict[str, Tensor],
        extra: dict[str, Any],
        write_shards: WriteShards | None = None,
    ) -> None:
        """Save a checkpoint. Training modifies the tensors afterwards, so write or copy them before returning."""
