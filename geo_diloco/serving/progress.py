"""What the owner sees of a run while it is served."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from statistics import fmean, median

from geo_diloco.monitoring.changes import change_text, cooldown_seq
from geo_diloco.monitoring.health import Problem, assess
from geo_diloco.monitoring.outlook import exact_scores, share_done
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.wire.samples import ExactScore
from geo_diloco.runtime.wire.status import RunStatus, ScheduleInfo

SHARE_MAX = 0.99
SMOOTHING_S = 60.0
FORECAST_SHARE_MAX = 0.9
"""After this share of a run, the rate has decayed too far for advice to lengthen it."""
FORECAST_STEPS = 10
"""After this many steps, learners have warmed up and chosen the size of their steps."""
_SHOWN_BY_MACHINES = ("starting", "no_learners", "below_quorum", "learners_paused", "new_syncer")
"""The problems that the list of machines explains better."""


@dataclass(frozen=True, kw_only=True)
class MachineProgress:
    name: str
    device: str = ""
    state: str
    detail: str = ""
    tokens_per_s: float = 0.0
    is_here: bool = False


@dataclass(frozen=True, kw_only=True)
class GroupForecast:
    """What the group buys, by its measured speeds."""

    machines: int
    seconds: float
    alone_seconds: float
    is_alone_here: bool
    """Whether `alone_seconds` is this machine's time. Otherwise it does not train, and that is the fastest member's."""
    token_factor: float
    fixed_epochs: float | None
    """The budget, if the owner has set it."""
    budget: int = 0


@dataclass(frozen=True, kw_only=True)
class RunProgress:
    phase: str
    share: float = 0.0
    loss: float | None = None
    """The learners' recent training loss."""
    heldout: Sequence[float] = ()
    """Without the repeats that the same weights give."""
    exact: ExactScore | None = None
    left_s: float | None = None
    machines: Sequence[MachineProgress] = ()
    problem: Problem | None = None
    forecast: GroupForecast | None = None
    tokens: int = 0
    """Trained so far, whether merged or not."""
    tokens_per_s: float = 0.0
    limit: ScheduleInfo | None = None
    changes: Mapping[int, str] | None = None
    """The rollbacks and amendments by their entries. None until the run's status is known."""


class Countdown:
    """Smooths the time left. A learner's speed seems to fall between its reports, and to jump at each."""

    def __init__(self) -> None:
        self._left_s: float | None = None
        self._began_at = 0.0
        self._updated_at = 0.0

    def update(self, estimate_s: float | None, now: float) -> float | None:
        """Count down with the clock, and move towards the estimate. Without one, the last value stays for a while."""
        passed_s = now - self._updated_at
        if passed_s > SMOOTHING_S:
            self._left_s = None
        if estimate_s is None:
            return self._left_s
        self._updated_at = now
        if self._left_s is None:
            self._began_at = now
            self._left_s = estimate_s
            return estimate_s
        expected_s = max(1.0, self._left_s - passed_s)
        window_s = min(SMOOTHING_S, (now - self._began_at) / 3, expected_s / 2)  # the first steps are slow
        weight = passed_s / max(passed_s, window_s, 1.0)
        self._left_s = expected_s * math.pow(estimate_s / expected_s, weight)
        return self._left_s


def is_trained(status: RunStatus) -> bool:
    """Whether the last work is merged. Until the run is finished, only its syncer's status can tell."""
    return status.finished or {each.reason_code for each in status.waiting} == {Why.RUN_ENDING.name}


def training_progress(status: RunStatus, machines: Sequence[MachineProgress]) -> RunProgress:
    """Count work that is not merged yet too, since a short run has few merges."""
    learners = [each for each in status.learners if each.connected]
    budget = status.schedule.stop_tokens if status.schedule else 0
    unmerged = sum(max(0, each.tokens - each.tokens_merged) for each in learners)
    tokens = status.tokens_total + unmerged
    share = max(share_done(status.schedule, tokens, status.progress), tokens / budget if budget else 0.0)
    rate = sum(each.tokens_per_s for each in learners if each.is_reporting)
    losses = [each.loss for each in learners if each.is_reporting and each.loss is not None]
    is_closing = status.finished or share >= 1
    return RunProgress(
        phase="measuring the result" if is_closing else "training",
        share=1.0 if is_closing else min(share, SHARE_MAX),
        loss=fmean(losses) if losses else None,
        heldout=[loss for loss, _ in groupby(loss for _, loss, _ in status.heldout)],
        exact=next(reversed(exact_scores(status)), None),
        left_s=(1 - share) * budget / rate if rate and budget and not is_closing else None,
        machines=machines,
        problem=next((each for each in assess(status).problems if each.code not in _SHOWN_BY_MACHINES), None),
        forecast=None if is_closing else _forecast(status, machines, share),
        tokens=status.tokens_total if status.finished else tokens,
        tokens_per_s=0.0 if is_closing else rate,
        limit=status.schedule,
        changes={each.seq: change_text(each, status.unit) for each in status.changes},
    )


def _forecast(status: RunStatus, machines: Sequence[MachineProgress], share: float) -> GroupForecast | None:
    """Return None until several machines have shown their speeds."""
    rates = [each.tokens_per_s for each in machines if each.tokens_per_s]
    if len(rates) < 2 or status.plan is None or status.schedule is None or not status.epoch:
        return None
    is_ending = share >= FORECAST_SHARE_MAX or cooldown_seq(status.rules) is not None
    if not status.schedule.stop_tokens or is_ending:
        return None
    if median(each.step for each in status.learners if each.connected) < FORECAST_STEPS:
        return None
    budget = status.schedule.stop_tokens
    own_rate = next((each.tokens_per_s for each in machines if each.is_here), 0.0)
    return GroupForecast(
        machines=len(rates),
        seconds=(1 - share) * budget / sum(rates),
        alone_seconds=(1 - share) * (status.plan.own_budget or budget) / (own_rate or max(rates)),
        is_alone_here=bool(own_rate),
        token_factor=status.plan.token_factor,
        fixed_epochs=None if status.plan.own_budget else status.epoch * budget / status.tokens_total,
        budget=budget,
    )
