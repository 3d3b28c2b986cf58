"""Estimate whether a run is learning, when it will end, and whether it would survive the loss of its syncer."""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import median
from typing import Literal

from geo_diloco.common.observability import duration_text as duration_text
from geo_diloco.common.observability import printable
from geo_diloco.common.scoring import interval_text
from geo_diloco.common.wording import text_of
from geo_diloco.protocol.metrics import NAME_CHARACTERS_MAX, cost_trend
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.wire.samples import ExactScore
from geo_diloco.runtime.wire.status import ElectionInfo, ReportedInfo, RunStatus, ScheduleInfo, SetbacksInfo

IMPROVING = 0.001
RISING = 0.02
"""The relative increase above which the held-out loss counts as rising. `IMPROVING` is the equivalent for a fall."""
RISING_AT_ONCE = 0.1
"""The same for one evaluation against another. Those differ by more, as while learners warm up after a rollback."""
TREND_ROWS_MAX = 32
FLAT_ROWS_MIN = 6
"""The evaluations needed to call a live run's loss flat. Before that, an unchanged loss is probably due to warm-up."""


@dataclass(frozen=True)
class Trend:
    state: Literal["improving", "flat", "rising", "unknown"]
    text: str


@dataclass(frozen=True)
class Failover:
    possible: bool | None
    """Whether a standby could replace the syncer. None if this peer cannot tell, or the run is over."""
    text: str
    is_expected: bool = False
    """Whether the run seems meant to have failover: it has a standby, or probably had one.

    The signs of a former standby are a second elector, an unreachable standby or a syncer that is not the founder.
    """


def setback_lines(setbacks: SetbacksInfo | None) -> list[str]:
    """Name a run's outages and the work that it ended without."""
    lines = []
    if setbacks is not None and setbacks.outage_s:
        duration = duration_text(setbacks.outage_s)
        lines.append(f"The run had an outage: machines were out of touch for {duration} in all.")
    if setbacks is not None and setbacks.missing_learners:
        who = f"{setbacks.missing_learners} learner{'s' * (setbacks.missing_learners != 1)}"
        lines.append(f"The model lacks {setbacks.missing_share:.1%} of the training, which {who} did not deliver.")
    return lines


def rate_text(per_s: float) -> str:
    return f"{per_s:.2g}" if per_s < 10 else f"{per_s:,.0f}"


def share_text(share: float) -> str:
    """Format the completed share of a run. The first percent of a long one takes hours."""
    if share >= 0.01 or share <= 0:
        return f"{min(share, 0.99) if share < 1 else share:.0%}"
    return f"{share:.2%}" if share >= 0.0001 else "under 0.01%"


def share_done(rule: ScheduleInfo | None, tokens: int, progress: float) -> float:
    """Return the completed share of a run's limit.

    `progress` drives the rate's schedule and goes on smoothly after an amended limit, so it can differ from that share.
    If a plan lengthens the budget, the share stays where it is until the tokens have caught up.
    """
    if rule is None or not rule.stop_tokens or rule.stop_commits or rule.stop_minutes:
        return progress
    share = min(1.0, tokens / rule.stop_tokens)
    return max(share, progress) if rule.is_budget_planned else share


def sequences_amended_at(status: RunStatus) -> int:
    """Return the entry that last changed the held-out sequences, or 0. Earlier losses are not comparable."""
    rule = status.rules.get("sequences")
    return 0 if rule is None else rule.amended_at or 0


def exact_scores(status: RunStatus) -> list[ExactScore]:
    """Return the scores on the current held-out rows, without those of weights that a rollback has discarded."""
    scores = status.samples.scores if status.samples else []
    since = min((row.commits for row in status.curve if row.seq >= status.rollback), default=math.inf)
    current = [each for each in scores if not status.rollback or each.commit == 0 or each.commit >= since]
    return [each for each in current if each.rows == current[-1].rows]


def exact_text(status: RunStatus) -> str:
    """Say in a sentence how many held-out answers were exactly right at the newest measurement, if they are short."""
    scores = exact_scores(status)
    if not scores:
        return ""
    first = scores[0]
    newest = scores[-1]
    has_turns = status.samples is not None and status.samples.has_turns
    unit = "turn" if has_turns else "row"
    share = f"{newest.share:.0%} of {newest.rows:,} held-out {unit}{'s' * (newest.rows != 1)} exactly right"
    share += f" ({interval_text(newest.right, newest.rows)})"
    if newest.commit == 0:
        return f"Before training, the model got {share}."
    before = f", against {first.share:.0%} before training" if first.commit == 0 else ""
    return f"The model gets {share}{before}."


def loss_trend(status: RunStatus) -> Trend:
    """Classify the held-out loss as improving, flat, rising or unknown.

    Only losses since the last rollback and the last amendment of the held-out sequences count.
    For a live run, this compares the median of the newest evaluations with the median of those just before them.
    """
    if status.is_script_run:
        return _metric_trend(status, status.reported or ReportedInfo())
    if status.loss_warning:
        return Trend("rising", f"{(status.loss_problem or status.loss_warning)[:200].capitalize()}.")
    rows = [(row.seq, row.commits, row.loss) for row in status.curve]
    rows = rows or [(row.seq, row.seq, row.loss) for row in status.heldout]
    since = max(status.rollback, sequences_amended_at(status))
    # A new syncer evaluates the same weights again, which says nothing about the trend.
    losses = [*{commits: loss for seq, commits, loss in rows if seq >= since and math.isfinite(loss)}.values()]
    change = (" since the rollback" if since == status.rollback else " since the amendment") if since else ""
    if not losses:
        return Trend("unknown", f"No held-out loss has been recorded{change}.")
    if len(losses) == 1:
        return Trend("unknown", f"Held-out loss is {losses[0]:.4f}; a trend needs a second evaluation.")
    is_first_comparable = rows[0][0] >= sequences_amended_at(status) and math.isfinite(rows[0][2])
    began = f"; it began at {rows[0][2]:.4f}" if is_first_comparable else ""
    size = min(max(1, len(losses) // 3), TREND_ROWS_MAX)
    before, after = median(losses[-2 * size : -size]), median(losses[-size:])
    if status.finished:
        before, after = losses[0], losses[-1]
    tolerance = RISING_AT_ONCE if size == 1 and not status.finished else RISING
    if after > before + tolerance * abs(before):
        return Trend("rising", f"Held-out loss rose from {before:.4f} to {after:.4f}{change}.")
    if len(losses) < FLAT_ROWS_MIN:
        before = max(before, losses[0])  # too early to call a plateau
    if after < before - IMPROVING * abs(before):
        first, last = (losses[0], losses[-1]) if losses[-1] < losses[0] else (before, after)
        return Trend("improving", f"Held-out loss fell from {first:.4f} to {last:.4f}{change}{began * bool(since)}.")
    if len(losses) < FLAT_ROWS_MIN and not status.finished:
        return Trend("unknown", f"Held-out loss is {losses[-1]:.4f}; a trend needs more evaluations.")
    return Trend("flat", f"Held-out loss is level at {losses[-1]:.4f}{began}.")


def _metric_trend(status: RunStatus, reported: ReportedInfo) -> Trend:
    """Classify a script run's selected metric. As for a loss, `rising` means that it got worse."""
    name = printable(reported.selected[:NAME_CHARACTERS_MAX])
    if not name:
        return Trend("unknown", "No metric judges this run; `init --maximize` or `--minimize` selects one.")
    values = [row.loss for row in reported.curve if row.seq >= status.rollback and math.isfinite(row.loss)]
    if not reported.curve and reported.selected in reported.latest:
        values = [reported.latest[reported.selected]]
    if not values:
        since = "since the rollback" if reported.curve else "yet"
        others = f" Learners report {printable(', '.join(status.reported_values))}." if reported.latest else ""
        return Trend("unknown", f"No {name} has been recorded {since}.{others}")
    sign = -1 if reported.maximize else 1
    trend = cost_trend([sign * value for value in values])
    if trend is None:
        return Trend("unknown", f"Learners report {name} {values[-1]:.4g}; a trend needs more reports.")
    verb = {"improving": "improved", "flat": "hardly changed", "rising": "got worse"}[trend.state]
    change = f"from a mean of {sign * trend.before:.4g} to a recent mean of {sign * trend.after:.4g}"
    return Trend(trend.state, f"The {name} that learners report {verb}, {change}.")


def time_left(status: RunStatus, *, is_stalled: bool) -> tuple[float | None, str]:
    """Estimate the seconds until the run reaches a limit of its stop rule, at the current rates.

    Return the estimate, or None if there is none, and a sentence for display.
    """
    rule, rates = status.schedule, status.activity
    if status.finished:
        return None, "The run has ended."
    if rule is None:
        return None, "This peer does not report the stop rule."
    if not status.has_end:
        if status.is_script_run:
            return None, "No learner's script has set the run's length; `geo-diloco finish` ends it."
        return None, "The run has no stop rule; `geo-diloco finish RUN --cooldown TOKENS` ends it after a cooldown."
    if rule.deadline_s == 0:
        return 0.0, "The run has reached its limit and is finishing."
    limits = []
    if rule.deadline_s is not None:
        limits.append((rule.deadline_s, f"{rule.stop_minutes:g} min"))
    elif rule.stop_minutes and status.progress and not is_stalled:
        limits.append((rule.stop_minutes * 60 * (1 - status.progress), f"{rule.stop_minutes:g} min"))
    for limit, done, rate, unit in (
        (rule.stop_tokens, status.tokens_total, rates.tokens_per_s, status.unit),
        (rule.stop_commits, status.commits or 0, rates.commits_per_s, "commits"),
    ):
        if limit and rate and not is_stalled:
            limits.append(((limit - done) / rate, f"{limit:,} {unit}"))
    if not (limits := [(max(0.0, seconds), what) for seconds, what in limits if math.isfinite(seconds)]):
        return None, f"The end cannot be estimated {'during a stall' if is_stalled else 'until more work is merged'}."
    seconds, what = min(limits)
    return seconds, f"Ends in about {duration_text(seconds)}, at the limit of {what}."


def standby_advice(status: RunStatus) -> str:
    """Say how to add a standby, with the flags with which it is most likely to be reachable."""
    flags = "--host 0.0.0.0 --announce HOST" if status.relay is None else "--relay ADDRESS"
    command = f"geo-diloco join invite.txt --no-train {flags}"
    in_group = "in a group, a member becomes one some time after `geo-diloco group trust`"
    return f"copy invite.txt from the founder's folder to another machine, and run `{command}` there ({in_group})"


def failover(status: RunStatus) -> Failover:
    """Assess whether a standby could replace the syncer.

    That needs a reachable standby, and a majority of the electors online without counting the syncer.
    """
    election = status.election
    if status.finished:
        return Failover(None, "A finished run needs no failover.")
    if election is None or election.role != "syncer" or election.standbys is None:
        return Failover(None, "Only the syncer can tell whether failover is possible.")
    standbys = [each for each in election.standbys if each.peer != election.seat.peer]
    if not standbys:
        had_standby = len(election.electors) > 1 or bool(election.unreachable) or status.is_founder is False
        return Failover(False, f"No standby can take over. To add one, {standby_advice(status)}.", had_standby)
    voters = [each for each in election.electors if each.here and each.peer != election.seat.peer]
    if len(voters) <= len(election.electors) // 2:
        text = f"If the syncer failed now, the other electors would be no majority; {_roster_advice(election)}."
        return Failover(False, text, True)
    return Failover(True, f"{len(standbys)} standby{'s' * (len(standbys) > 1)} can take over from the syncer.", True)


def _roster_advice(election: ElectionInfo) -> str:
    """Say what the electors lack. Only the syncer's plan tells whether they must be on different machines."""
    if missing := [each.peer[:8] for each in election.electors if not each.here]:
        return f"restart {', '.join(missing[:8])}, or add a standby"
    for code in (Why.NEEDS_THIRD_PEER, Why.NEEDS_THIRD_MACHINE):
        if election.roster_plan_code == code.name:
            return text_of(code())
    return "failover needs three electors"
