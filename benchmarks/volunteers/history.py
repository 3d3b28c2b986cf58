"""Read how an open run went from the statuses in its folder: its health, its plan, its progress and its loss."""

from __future__ import annotations

import json
import re
from collections import Counter
from itertools import accumulate, pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

from benchmarks.volunteers.machines import console_lines
from geo_diloco.cli.monitor.status_text import status_lines
from geo_diloco.runtime.wire.status import RunStatus

RECORD = "visits.json"
EXPORT = "model-fleet"
PLANNED = ("learning_rate", "interval_steps", "mu", "tokens")

Status = dict[str, Any]


class Sighting(NamedTuple):
    """One line of `status --watch --json`."""

    at: float
    health: dict[str, Any]
    status: Status | None
    """None unless it is the syncer's current one."""


def read_sightings(root: Path) -> list[Sighting]:
    sightings = []
    for at, text in console_lines(root, "status"):
        if text.startswith("{") and text.endswith("}"):
            seen = json.loads(text)
            is_current = seen["status"] and not seen["stale"] and seen["status"].get("role") == "syncer"
            sightings.append(Sighting(at, seen["health"], seen["status"] if is_current else None))
    return sightings


def health_figures(sightings: list[Sighting]) -> dict[str, Any]:
    """Each state lasts until the next line. The time counts from the first merge, since a run is `starting` before."""
    first = next(index for index, each in enumerate(sightings) if each.status and each.status["commits"])
    seconds: dict[str, float] = Counter()
    for seen, following in pairwise(sightings[first:]):
        causes = [each["code"] for each in seen.health["problems"]]
        seconds[" ".join([seen.health["state"], *causes[:1]])] += following.at - seen.at
    return {
        "healthy_percent": round(100 * seconds["healthy"] / sum(seconds.values()), 1),
        "health_seconds": {state: round(each) for state, each in seconds.items()},
    }


def plan_figures(statuses: list[Status]) -> dict[str, Any]:
    """The cooldown is the organiser's change, so it is left out."""
    planned = [each for each in statuses if each.get("plan") and not each["rules"]["cooldown_from"]["value"]]
    series = {name: [each["rules"][name]["value"] for each in planned] for name in PLANNED}
    jumps = [abs(new / old - 1) for old, new in pairwise(series["learning_rate"])]
    claims = [claim for each in planned if (claim := _claimed_worth(each["plan"]))]
    return {
        "claimed_worth": round(median(claims), 2) if claims else None,
        "claimed_worth_mean": round(fmean(_claimed_worth(each["plan"]) or 1.0 for each in planned), 2),
        "rate_jump_percent": round(100 * max(jumps, default=0), 1),
        "plan_changes": _changes(list(zip(*series.values(), strict=True))),
        "plan": {
            name: {"changes": _changes(each), "least": min(each), "most": max(each)} for name, each in series.items()
        },
        "rested": len({peer for each in planned for peer in each["plan"]["resting"]}),
    }


def _changes(values: list[Any]) -> int:
    return sum(old != new for old, new in pairwise(values))


def _claimed_worth(plan: dict[str, Any]) -> float | None:
    """Version 0.14.0 has it only in a sentence."""
    said = re.search(r"([\d.]+) times as soon", plan["text"])
    return plan.get("worth") or (float(said[1]) if said else None)


def has_progress_fallen(statuses: list[Status]) -> bool:
    """Look at the JSON's `progress`, and at the percentage in the first line that `status` prints."""
    titles = (status_lines(RunStatus.parse(each))[0] for each in statuses)
    shown = [float(found[1]) for title in titles if (found := re.search(r"([\d.]+)% done", title))]
    if not shown:
        raise RuntimeError("no title of `status` has a percentage, so the progress that it shows is unknown")
    return any(values != sorted(values) for values in (shown, [each["progress"] for each in statuses]))


def largest_loss_rise(statuses: list[Status]) -> float:
    """Return the most by which a held-out loss exceeded the best before it, in percent."""
    by_entry = {seq: loss for each in statuses for seq, loss, _ in each["heldout"]}
    losses = [by_entry[seq] for seq in sorted(by_entry)]
    return round(100 * max(loss / best - 1 for loss, best in zip(losses, accumulate(losses, min), strict=True)), 1)
