"""The reporting half of a `NodePort`, which turns a learner's calls into events for the core.

The node's mailbox and the training simulator both subclass `Reporter`, so that they produce identical events.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from geo_diloco.common.observability import Level
from geo_diloco.learner.checkpoint.store import WriteShards, copy_state
from geo_diloco.learner.port import AuditJob, SampleOrder
from geo_diloco.manifest import FragmentId, Version
from geo_diloco.protocol.events import Adopted, Event, SampleTaken, Saved, StepDone
from geo_diloco.protocol.messages import EvaluationRequest


@dataclass(frozen=True, eq=False)
class Report:
    """An event for the core, and the tensors or checkpoint data that its handler needs."""

    event: Event
    delta: Tensor | None = None
    tensors: dict[str, Tensor] | None = None
    extra: dict[str, Any] | None = None
    finish_save: Callable[[str], object] | None = None
    """The function that `begin_save` returned. If it is set, `tensors` and `extra` are not."""


class Reporter:
    """Converts a `Learner`'s calls into reports, in order. Subclasses deliver them."""

    is_over = False
    is_saving = False
    wants_save = False
    token_limit: int | None = None
    evaluation_request: EvaluationRequest | None = None
    audit: AuditJob | None = None

    def note(self, topic: str, text: str, level: Level = "info") -> None:
        """Write a message to the log. By default there is none, and the message is dropped."""

    def _report(self, report: Report) -> None:
        """Deliver the report to the core without blocking."""
        raise NotImplementedError

    def estimate_save_s(self, num_bytes: int) -> float | None:
        return None

    def wait_at_limit(self, token_limit: int | None, limit_s: float) -> None:
        """Return at once. Only a subclass that sets `token_limit` needs to block."""

    def wait_released(self, limit_s: float) -> bool:
        return True

    def send(self, event: Event) -> None:
        self._report(Report(event))

    def step_done(self, step: int, tokens: int, step_time_us: int, loss: float | None, cursor: int) -> None:
        self._report(Report(StepDone(step, tokens, step_time_us, loss, cursor)))

    def sampled(self, order: SampleOrder, delta: Tensor, step: int, tokens: int, cursor: int) -> None:
        event = SampleTaken(FragmentId(order.fragment), order.round, step, tokens, cursor)
        self._report(Report(event, delta=delta))

    def adopted(self, fragment: int, version: int, scale_ppm: int, step: int, tokens: int) -> None:
        event = Adopted(FragmentId(fragment), Version(version), step, tokens, scale_ppm)
        self._report(Report(event))

    def save(
        self,
        save: int,
        step: int,
        tokens: int,
        tensors: dict[str, Tensor],
        extra: dict[str, Any],
        write_shards: WriteShards | None = None,
    ) -> None:
        assert write_shards is None, "sharded checkpoints need a disk"
        self._report(Report(Saved(save, step, tokens), tensors=copy_state(tensors), extra=extra))
