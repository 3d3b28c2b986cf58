"""Turn a status into a verdict for the dashboard, the metrics and the terminal. No I/O and no clock."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, get_args

from geo_diloco.monitoring.outlook import Failover, Trend, duration_text, failover, loss_trend, time_left
from geo_diloco.monitoring.problems import REMEDIES, Problem, Severity, find_problems, problem
from geo_diloco.observability import printable
from geo_diloco.runtime.wire.status import RunStatus

__all__ = ["CODES", "STATES", "Failover", "Health", "Observation", "Problem", "Trend", "assess"]

HealthState = Literal["healthy", "starting", "degraded", "stalled", "finished", "unknown"]
STATES: tuple[HealthState, ...] = get_args(HealthState)
CODES = tuple(REMEDIES)
_NO_TREND = Trend("unknown", "The current loss is unknown.")
_NO_FAILOVER = Failover(None, "Unknown without a current status.")


@dataclass(frozen=True)
class Health:
    """A verdict on a run. Its sentences may quote peers, so render them as plain text."""

    state: HealthState
    summary: str
    problems: tuple[Problem, ...] = ()
    """Worst first."""
    learning: Trend = _NO_TREND
    eta_s: float | None = None
    eta_text: str = "The end cannot be estimated."
    failover: Failover = _NO_FAILOVER


@dataclass(frozen=True)
class Observation:
    """The last status that was received, if any, and how far to trust it."""

    status: RunStatus | None
    age_s: float = 0.0
    stale: bool = False
    error: str = ""

    @property
    def health(self) -> Health:
        if self.status is not None and not self.stale:
            return assess(self.status)
        if not (self.stale or self.error):
            return Health("unknown", "Looking for the run.")
        cause = f"No status for {duration_text(self.age_s)}" + (f": {self.error}." if self.error else ".")
        if self.status is not None and (eta_s := assess(self.status).eta_s) is not None and eta_s < self.age_s:
            cause = f"The run was due to end and may have finished. {cause}"
        return _unknown("unreachable", cause)


def assess(status: RunStatus) -> Health:
    """Judge the run from one peer's status. The syncer's gives the most specific causes."""
    try:
        return _assess(status)
    except OverflowError:
        return _unknown("invalid_status", "The peer's status contains numbers that are out of range.")


def _unknown(code: str, cause: str) -> Health:
    found = problem(code, "unknown", cause)
    return Health("unknown", found.cause, (found,))


def _assess(status: RunStatus) -> Health:
    trend = loss_trend(status)
    problems = [] if status.finished else list(find_problems(status))
    if trend.state == "rising" and not status.finished:
        problems.append(problem("loss_rising", "degraded", trend.text))
    problems.sort(key=lambda each: get_args(Severity).index(each.severity))
    state, summary = (problems[0].severity, problems[0].cause) if problems else _normal_state(status)
    eta_s, eta_text = time_left(status, is_stalled=state == "stalled")
    return Health(state, summary, tuple(problems), trend, eta_s, eta_text, failover(status))


def _normal_state(status: RunStatus) -> tuple[HealthState, str]:
    if status.finished:
        reason = f": {printable(status.finish_reason[:200])}" if status.finish_reason else ""
        return "finished", f"The run is finished{reason}."
    if not status.commits:
        return "starting", "Waiting for the first commit."
    count = sum(each.doing.startswith("training") for each in status.learners)
    facts = [f"{count:,} learner{' is' if count == 1 else 's are'} training"]
    if status.role != "syncer":
        facts = [f"Peer {printable(status.peer[:8])} follows the syncer"]
    if status.activity.tokens_per_s:
        facts.append(f"{status.activity.tokens_per_s:,.0f} tokens/s merged")
    if status.activity.commit_age_s is not None:
        facts.append(f"last commit {duration_text(status.activity.commit_age_s)} ago")
    return "healthy", f"{', '.join(facts)}."
