"""Combine the metrics that learners report, and decide when the chain records the selected one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean, median

from geo_diloco.manifest import MonoMs, PeerId, ScriptSpec
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.metrics import METRICS_MAX, MetricValue, is_admissible, selected_metric, signed, update_metrics
from geo_diloco.protocol.syncer.membership import Member, Membership

RECORD_PROGRESS = 0.02
"""The selected metric is recorded once per sweep, or after this fraction of the run if that comes first."""


class Scoreboard:
    """Takes medians over the learners of one term, so that a minority cannot move a metric far."""

    def __init__(self, script: ScriptSpec | None, ledger: Ledger, membership: Membership) -> None:
        self._script = script
        self._selected = selected_metric(script)
        self._ledger = ledger
        self._membership = membership
        self._has_news = False
        self._recorded_commits = ledger.num_commits if ledger.heldout else -len(ledger.heads)
        self._recorded_progress = ledger.progress
        self._recorded_value: float | None = None
        self._final_scores: dict[PeerId, float] = {}
        """What learners have reported since the run's end, when they hold the final weights."""

    def report(self, member: Member, metrics: Sequence[MetricValue]) -> None:
        metrics = metrics[:METRICS_MAX] if member.trains else ()
        update_metrics(member.metrics, metrics, self._selected)
        for metric in metrics:
            if metric.name == self._selected and is_admissible(metric, self._selected):
                member.new_scores.append(metric.value)
                self._has_news = True
                if self._ledger.finished is not None:
                    self._final_scores[member.peer] = metric.value

    def rolled_back(self) -> None:
        """Forget the values of the discarded weights."""
        self._recorded_commits = self._ledger.num_commits
        self._recorded_progress = self._ledger.progress
        self._recorded_value = None
        for member in self._membership.all():
            member.new_scores.clear()
            member.score = None

    def take_cost(self, now: MonoMs, *, is_last: bool) -> float | None:
        """Return the selected metric's cost if a record is due. `is_last` means that Theta is final."""
        if not self._has_news:
            return None
        ledger = self._ledger
        commits = ledger.num_commits - self._recorded_commits
        has_advanced = ledger.progress >= self._recorded_progress + RECORD_PROGRESS
        if not (commits >= len(ledger.heads) or has_advanced or (is_last and commits > 0)):
            return None
        self._has_news = False
        voters = [each for each in self._trusted() if each.new_scores or (each.score is not None and each.live(now))]
        fresh = [each for each in voters if each.new_scores]
        if not fresh:
            return None
        for member in fresh:
            member.score = fmean(member.new_scores)
            member.new_scores.clear()
        self._recorded_commits = ledger.num_commits
        self._recorded_progress = ledger.progress
        self._recorded_value = median(each.score for each in voters if each.score is not None)
        return signed(self._script, self._recorded_value)

    def medians(self) -> tuple[MetricValue, ...]:
        """Return the median of the latest values of the most widely reported metrics, sorted by name."""
        reporters = [each for each in self._trusted() if each.metrics]
        current = [each for each in reporters if each.connected] if self._ledger.finished is None else []
        values: defaultdict[str, list[float]] = defaultdict(list)
        for member in current or reporters:
            for name, value in member.metrics.items():
                values[name].append(value)
        if self._ledger.finished is not None and (final := self._final_values()):
            values[self._selected] = final
        names = sorted(values, key=lambda name: (name != self._selected, -len(values[name])))[:METRICS_MAX]
        return tuple(MetricValue(name, median(values[name])) for name in sorted(names))

    def _final_values(self) -> list[float]:
        """Return the selected metric's values for the final model. Learners that left before the end have none."""
        measured = [self._final_scores[each.peer] for each in self._trusted() if each.peer in self._final_scores]
        if measured or self._recorded_value is None:
            return measured
        return [self._recorded_value]

    def _trusted(self) -> list[Member]:
        standings = self._membership.standings
        return [each for each in self._membership.all() if standings.get(each.peer).state == "accepted"]
