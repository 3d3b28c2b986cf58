"""Write a run's public page. It loads no other file, and it can be read without its script."""

from __future__ import annotations

import base64
import hashlib
import json
import time
from dataclasses import asdict, replace
from functools import cache, partial
from importlib.resources import files
from typing import NamedTuple

import jinja2

from geo_diloco.common.join_command import NAME_FLAG, join_commands
from geo_diloco.common.observability import duration_text, size_text
from geo_diloco.config.quantities import tokens_text
from geo_diloco.monitoring.outlook import share_text
from geo_diloco.monitoring.public_page.summary import PublicSummary
from geo_diloco.runtime.wire.published import PAGE_FILE, PEOPLE_FILE, SUMMARY_FILE

CHART_SIZE = 1000
"""The width and the height of the chart's own coordinates."""
EARLY_SHARE = 0.05
"""The chart's scale ignores this share of the run's start, whose high losses would flatten the rest."""


class Chart(NamedTuple):
    points: str
    ticks: list[str]
    """The labels of the top, the middle and the bottom."""


def page_files(summary: PublicSummary) -> dict[str, str]:
    """Return the content of each file by its name."""
    script = _source("page.js")
    commands = join_commands(summary.invite) if summary.invite else {}
    common = {"run": summary, "style": _source("page.css"), "people_file": PEOPLE_FILE, "page_file": PAGE_FILE}
    template = _templates().get_template("page.html")
    page = template.render(
        common,
        chart=_chart(summary.curve),
        size=CHART_SIZE,
        commands={label: line.removesuffix(NAME_FLAG) for label, line in commands.items()},
        updated=time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(summary.updated_at)),
        script=script,
        script_digest=base64.b64encode(hashlib.sha256(script.encode()).digest()).decode(),
    )
    people = _templates().get_template("people.html").render(common)
    figures = asdict(replace(summary, others=()))
    del figures["others"]
    return {PEOPLE_FILE: people, PAGE_FILE: page, SUMMARY_FILE: json.dumps(figures)}


def _chart(curve: list[tuple[int, float]]) -> Chart | None:
    if len(curve) < 2 or not curve[-1][0]:
        return None
    end = curve[-1][0]
    later = [loss for tokens, loss in curve if tokens >= EARLY_SHARE * end]
    losses = later if len(later) >= 20 else [loss for _, loss in curve]
    margin = (max(losses) - min(losses)) / 20 or 0.5
    top = max(losses) + margin
    bottom = min(losses) - margin
    if min(losses) >= 0:
        bottom = max(0.0, bottom)
    points = (
        f"{CHART_SIZE * tokens / end:.0f},{CHART_SIZE * (top - loss) / (top - bottom):.0f}" for tokens, loss in curve
    )
    return Chart(" ".join(points), [f"{value:.3g}" for value in (top, (top + bottom) / 2, bottom)])


@cache
def _source(name: str) -> str:
    return files(__package__).joinpath(name).read_text("utf-8")


@cache
def _templates() -> jinja2.Environment:
    loader = jinja2.FunctionLoader(_source)
    environment = jinja2.Environment(
        loader=loader, autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    environment.filters |= {"short": tokens_text, "duration": duration_text, "share": share_text}
    environment.filters["bytes"] = partial(size_text, digits=2)
    return environment
