"""Select the data that the dashboard sends to browsers."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from geo_diloco.monitoring.changes import change_text
from geo_diloco.monitoring.health import Observation
from geo_diloco.monitoring.outlook import share_done
from geo_diloco.monitoring.report import report_of
from geo_diloco.runtime.wire.status import RunStatus

SHOWN_FIELDS = {
    *("run", "name", "term", "served_by", "election", "finished", "progress", "commits", "tokens_total"),
    *("heldout", "curve", "rollback", "activity", "throughput", "schedule", "timeline", "rounds", "waiting"),
    *("epoch", "training", "learning_rate", "metrics", "is_language_model", "prompts", "answers"),
    *("learners", "contributors", "standings", "collectors", "versions", "reported", "is_script_run"),
    *("has_adapter", "sites", "changes", "names", "machines", "plan", "credit", "scores"),
}
"""The page has no login, so fields are opt-in. Credentials and local paths are left out."""


def _shown(status: RunStatus) -> dict[str, Any]:
    shown = status.model_dump(include=SHOWN_FIELDS)
    with suppress(OverflowError):  # the health reports such numbers
        shown["changes"] = [
            {"kind": each.kind, "tokens": each.tokens, "text": change_text(each, status.unit)}
            for each in status.changes
        ]
        if not status.finished:
            shown["progress"] = share_done(status.schedule, status.tokens_total, status.progress)
    return shown


def page_json(observation: Observation) -> str:
    """Return the document that the page polls. Numbers that are not finite become null."""
    status = observation.status
    report = None if status is None else report_of(status)
    document = {
        "status": None if status is None else _shown(status),
        "health": asdict(observation.health),
        "report": None if report is None else asdict(report),
        "age_s": observation.age_s,
        "stale": observation.stale,
        "connecting": status is None and not observation.stale,
    }
    try:
        return json.dumps(document, allow_nan=False)
    except ValueError:
        return json.dumps(json.loads(json.dumps(document), parse_constant=lambda _: None))
