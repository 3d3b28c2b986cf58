"""Assess a run's health from its status, for the dashboard, the metrics and the terminal.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, get_args

from geo_diloco.common.observability import printable
from geo_diloco.monitoring.outlook import (
    Failover,
    Trend,
    duration_text,
    exact_text,
    failover,
    loss_trend,
    rate_text,
    time_left,
)
from geo_diloco.monitoring.problems import (
    REMEDIES,
    Problem,
    Severity,
    StoppedRole,
    find_problems,
    overload,
    problem,
    resume_text,
    unchanged_problem,
)
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.wire.status import RunStatus

__all__ = ["CODES", "STATES", "Failover", "Health", "Observation", "Problem", "Trend", "assess"]

HealthState = Literal["healthy", "starting", "degraded", "stalled", "finished", "unknown"]
STATES: tuple[HealthState, ...] = get_args(HealthState)
CODES = tuple(REMEDIES)
_DELAYS = ("not_durable", "commits_blocked", "round_overdue", "overloaded", "loss_rising")
"""The problems that a rollback in progress may explain."""
_NO_TREND = Trend("unknown", "The current loss is unknown.")
_NO_FAILOVER = Failover(None, "Unknown without a current status.")


@dataclass(frozen=True)
class Health:
    """An assessment of a run's health. Its texts may quote untrusted peers, so never render them as markup."""

    state: HealthState
    summary: str
    problems: tuple[Problem, ...] = ()
    """The run's problems, with the most severe first."""
    learning: Trend = _NO_TREND
    eta_s: float | None = None
    eta_text: str = "The end cannot be estimated."
    failover: Failover = _NO_FAILOVER


@dataclass(frozen=True)
class Observation:
    """The last status received from a run, if any, with its age and any error in fetching a newer one."""

    status: RunStatus | None
    age_s: float = 0.0
    stale: bool = False
    error: str = ""
    stopped: StoppedRole | None = None
    """The role of the peer whose run folder is being watched, if that peer is not running and the status is stale.
    Otherwise None.
    """

    @property
    def health(self) -> Health:
        if self.status is not None and not self.stale:
            return assess(self.status)
        if not (self.stale or self.error):
            return Health("unknown", "Looking for the run.")
        last = None if self.status is None else assess(self.status)
        cause = f"No status for {duration_text(self.age_s)}" + (f": {self.error}." if self.error else ".")
        if self.stopped:
            cause = f"{stopped_text(self.stopped, self.status)} {cause}"
        if last is not None and last.eta_s is not None and last.eta_s < self.age_s:
            cause = f"The run was due to end and may have finished. {cause}"
        health = (
            _unknown("peer_stopped", cause, resume_text(self.stopped))
            if self.stopped
            else _unknown("unreachable", cause)
        )
        return health if last is None else replace(health, learning=last.learning)


def stopped_text(role: StoppedRole, last: RunStatus | None) -> str:
    """Describe a stopped peer, given the last status that is known."""
    text = f"This folder's {role} is stopped, and no other peer answers."
    if last is not None and (syncer := last.served_by):
        text += f" The last syncer was {syncer.peer[:8]}{f' at {syncer.address[:100]}' if syncer.address else ''}."
    return printable(last.peer_names.in_text(text) if last else text)


def assess(status: RunStatus) -> Health:
    """Assess the run's health from one peer's status. The syncer's status gives the most specific diagnosis."""
    try:
        return _assess(status)
    except OverflowError:
        return _unknown("invalid_status", "The peer's status contains numbers that are out of range.")


def _unknown(code: str, cause: str, remedy: str = "") -> Health:
    found = problem(code, "unknown", cause, remedy)
    return Health("unknown", found.cause, (found,))


def _assess(status: RunStatus) -> Health:
    trend = loss_trend(status)
    problems = [] if status.finished else list(find_problems(status))
    if unchanged := unchanged_problem(status):
        problems.append(unchanged)
    if trend.state == "rising" and not status.finished:
        problems.append(problem("loss_rising", "degraded", trend.text))
    if note := _rollback_text(status):
        problems = [replace(each, cause=f"{each.cause} {note}") if each.code in _DELAYS else each for each in problems]
    problems = [replace(each, cause=status.peer_names.in_text(each.cause)) for each in problems]
    problems.sort(key=lambda each: get_args(Severity).index(each.severity))
    is_troubled = bool(problems) and not status.finished
    state, summary = (problems[0].severity, problems[0].cause) if is_troubled else _normal_state(status)
    if not status.finished and (exact := exact_text(status)):  # a finished run has it in its report
        trend = replace(trend, text=f"{exact} {trend.text}")
    eta_s, eta_text = time_left(status, is_stalled=state == "stalled")
    takeover = failover(status)
    takeover = replace(takeover, text=status.peer_names.in_text(takeover.text))
    return Health(state, summary, tuple(problems), trend, eta_s, eta_text, takeover)


def _rollback_text(status: RunStatus) -> str:
    text = printable(status.rollback_progress[:300])
    return text and f"{text[0].upper()}{text[1:]}."


def _normal_state(status: RunStatus) -> tuple[HealthState, str]:
    if status.finished:
        reason = f": {printable(status.finish_reason[:200])}" if status.finish_reason else ""
        return "finished", f"The run is finished{reason}."
    if note := _rollback_text(status):
        return "healthy", note
    is_closing = any(each.reason_code == Why.CLOSING.name for each in status.waiting)
    has_reached_limit = status.schedule is not None and status.schedule.deadline_s == 0
    if is_closing or has_reached_limit:
        return "healthy", "Training is over, and the learners' last work is being merged."
    if not status.commits:
        return "starting", "Waiting for the first commit."
    count = sum(each.state == "training" for each in status.learners)
    facts = [f"{count:,} learner{' is' if count == 1 else 's are'} training"]
    if status.role != "syncer":
        facts = [printable(status.peer_names.in_text(f"Peer {status.peer[:8]} follows the syncer"))]
    if status.activity.tokens_per_s:
        facts.append(f"{rate_text(status.activity.tokens_per_s)} {status.unit}/s merged")
    if status.activity.commit_age_s is not None:
        facts.append(f"last commit {duration_text(status.activity.commit_age_s)} ago")
    summary = f"{', '.join(facts)}."
    if slow_links := overload(status):
        summary += f" {status.peer_names.in_text(slow_links.cause)} {slow_links.remedy}"
    return "healthy", summary
