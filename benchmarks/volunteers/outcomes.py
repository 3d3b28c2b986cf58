"""Work out what became of each visit, from its console and from the syncer's view of its learner."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.volunteers.history import Sighting
from benchmarks.volunteers.machines import console_lines
from benchmarks.volunteers.timetable import Visit

FIRST_MERGE_TOKENS = 2048
"""A visit is merged once its credit has grown by more than these two steps."""

Views = list[tuple[float, dict[str, Any]]]
"""A learner's rows in the statuses, each with its time."""


@dataclass(kw_only=True)
class VisitOutcome:
    visit: Visit
    joined: float
    left: float
    end: str
    received_bytes: int
    """By its machine, in this visit and the earlier ones."""
    is_return: bool
    first_step_s: float | None = None
    first_merge_s: float | None = None
    """Both count from `joined`, and are None if that never happened."""
    trained: int = 0
    merged: int = 0

    @property
    def training_s(self) -> float:
        return 0.0 if self.first_step_s is None else max(0.0, self.left - self.joined - self.first_step_s)


def read_outcomes(root: Path, records: list[dict[str, Any]], sightings: list[Sighting]) -> list[VisitOutcome]:
    unclaimed: dict[str, Views] = defaultdict(list)
    for at, _, status in sightings:
        for learner in status["learners"] if status else ():
            unclaimed[learner["peer"]].append((at, learner))
    views_by_machine: dict[str, Views] = {}
    outcomes = []
    for number, record in enumerate(records):
        visit = Visit(**record["visit"])
        facts = {name: record[name] for name in ("joined", "left", "end", "received_bytes")}
        outcome = VisitOutcome(visit=visit, is_return=visit.machine in views_by_machine, **facts)
        outcomes.append(outcome)
        if not outcome.is_return and (peer := _peer_of(outcome, unclaimed)):
            views_by_machine[visit.machine] = unclaimed.pop(peer)
        returns = (each["joined"] for each in records[number + 1 :] if each["visit"]["machine"] == visit.machine)
        returns_at = min(returns, default=math.inf)
        views = [(at, view) for at, view in views_by_machine.get(visit.machine, []) if at < returns_at]
        _count_work(outcome, console_lines(root, record["log"]), views)
    return outcomes


def _peer_of(outcome: VisitOutcome, unclaimed: dict[str, Views]) -> str | None:
    """Return the first learner that appeared during a visit, with its name and pace."""
    visit = outcome.visit
    label = f"{visit.name or visit.machine} (cpu), paced to {visit.pace_ms} "
    for peer, ((at, view), *_) in unclaimed.items():
        if view["host"].startswith(label) and outcome.joined <= at <= outcome.left:
            return peer
    return None


def _count_work(outcome: VisitOutcome, console: list[tuple[float, str]], views: Views) -> None:
    """Work that is handed in after a return counts for the later visit. A killed learner resumes from a checkpoint."""
    began_at = next((at for at, text in console if text.startswith("training:")), math.inf)
    during = [(at, view) for at, view in views if at >= began_at]
    if not during:
        return
    earlier = [view for at, view in views if at < outcome.joined]
    before = earlier[-1] if earlier else {"tokens": 0, "tokens_merged": 0}
    checkpoint = re.search(r"checkpoint's (\d[\d,]*)", "\n".join(text for _, text in console))
    resumed_tokens = int(checkpoint[1].replace(",", "")) if checkpoint else before["tokens"]
    _, last = during[-1]
    outcome.trained = last["tokens"] - resumed_tokens
    outcome.merged = last["tokens_merged"] - before["tokens_merged"]
    outcome.first_step_s = began_at - outcome.joined
    merges = (at for at, view in during if view["tokens_merged"] > before["tokens_merged"] + FIRST_MERGE_TOKENS)
    outcome.first_merge_s = next((round(at - outcome.joined) for at in merges), None)
