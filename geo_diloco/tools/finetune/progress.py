"""What the owner sees of a fine-tune while it runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

from geo_diloco.monitoring.health import Problem, assess
from geo_diloco.runtime.wire.status import RunStatus

SHARE_MAX = 0.99
_SHOWN_BY_MACHINES = ("starting", "no_learners", "below_quorum", "learners_paused", "new_syncer")
"""The problems that the list of machines explains better."""


@dataclass(frozen=True, kw_only=True)
class MachineProgress:
    name: str
    device: str = ""
    state: str
    detail: str = ""
    tokens_per_s: float = 0.0


@dataclass(frozen=True, kw_only=True)
class FineTuneProgress:
    phase: str
    share: float = 0.0
    loss: float | None = None
    """The learners' recent training loss."""
    heldout: Sequence[float] = ()
    left_s: float | None = None
    machines: Sequence[MachineProgress] = ()
    problem: Problem | None = None


def training_progress(status: RunStatus, machines: Sequence[MachineProgress]) -> FineTuneProgress:
    """Count work that is not merged yet too, since a short run has few merges."""
    learners = [each for each in status.learners if each.connected]
    budget = status.schedule.stop_tokens if status.schedule else 0
    unmerged = sum(max(0, each.tokens - each.tokens_merged) for each in learners)
    share = max(status.progress, (status.tokens_total + unmerged) / budget if budget else 0.0)
    rate = sum(each.tokens_per_s for each in learners)
    losses = [each.loss for each in learners if each.loss is not None]
    is_closing = status.finished or share >= 1
    return FineTuneProgress(
        phase="measuring the result" if is_closing else "training",
        share=1.0 if is_closing else min(share, SHARE_MAX),
        loss=fmean(losses) if losses else None,
        heldout=[loss for _, loss, _ in status.heldout],
        left_s=(1 - share) * budget / rate if rate and budget and not is_closing else None,
        machines=machines,
        problem=next((each for each in assess(status).problems if each.code not in _SHOWN_BY_MACHINES), None),
    )
