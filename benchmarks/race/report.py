"""Rewrite the tables in docs/reference/race.md and the plot docs/images/race.svg from the stored results."""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Sequence
from pathlib import Path

from benchmarks.race import plan
from benchmarks.race.plan import Record, best_loss, seconds_of
from benchmarks.race.plot import draw

_DOCS = Path(__file__).resolve().parents[2] / "docs"
Finals = dict[tuple[str, str], list[Record]]
"""The finals that count, by condition and tool, in the order of their seeds."""


def describe(record: Record) -> str:
    seconds = seconds_of(record)
    return f"{seconds:.0f} s" if math.isfinite(seconds) else f"not reached (best loss {best_loss(record):.3f})"


def finals_of(records: list[Record]) -> Finals:
    finals: Finals = {}
    for heat in plan.final_heats(records):
        if (record := heat.result(records)) is not None:
            finals.setdefault((heat.condition, heat.tool), []).append(record)
    return finals


def _median(records: Sequence[Record]) -> float:
    return statistics.median(map(seconds_of, records))


def _ratio(ours_s: float, theirs_s: float) -> str:
    if not math.isfinite(ours_s):
        return "not reached"
    return f"{ours_s / theirs_s:.2f}" if math.isfinite(theirs_s) else f"below {ours_s / plan.LIMIT_S:.2f}"


def _table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])


def finals_table(finals: Finals) -> str:
    rows = []
    for (condition, tool), records in finals.items():
        median, ours = _median(records), finals.get((condition, plan.OURS))
        possible = sum(each["duration_s"] for each in records) * sum(plan.CONDITIONS[condition].speeds) / plan.STEP_S
        rows.append(
            [
                plan.CONDITIONS[condition].title,
                tool,
                f"**{median:.0f} s**" if math.isfinite(median) else "not reached",
                ", ".join(map(describe, records)),
                _ratio(_median(ours), median) if ours and tool != plan.OURS else "",
                f"{sum(sum(each['steps']) for each in records) / possible:.0%}",
            ]
        )
    return _table(["Condition", "Tool", "Median", "Seeds", "Our time over theirs", "Steps taken"], rows)


def trials_table(records: list[Record]) -> str:
    rows = []
    for heat in sorted(plan.trial_heats(), key=lambda each: list(plan.PROGRAMS).index(each.tool)):
        if (record := heat.result(records)) is not None:
            settings = ", ".join(f"`{key}={value}`" for key, value in heat.settings.items()) or "Defaults"
            is_best = heat.settings == plan.best_settings(heat.tool, heat.condition, records)
            time = f"**{describe(record)}**" if is_best else describe(record)
            rows.append([heat.tool, plan.CONDITIONS[heat.condition].title, settings, time])
    return _table(["Tool", "Condition", "Settings", "Time"], rows)


def rewrite(page: str, tables: dict[str, str]) -> str:
    """Replace the text between the comments `<!-- NAME -->` and `<!-- end -->` with the table of that name."""
    marked = re.compile(rf"<!-- ({'|'.join(tables)}) -->.*?<!-- end -->", re.S)
    return marked.sub(lambda found: f"<!-- {found[1]} -->\n\n{tables[found[1]]}\n\n<!-- end -->", page)


def render(page: str, records: list[Record]) -> tuple[str, str]:
    """Return the page with current tables, and the plot of each tool's median seed."""
    finals = finals_of(records)
    middle = {key: sorted(each, key=seconds_of)[len(each) // 2] for key, each in finals.items()}
    return rewrite(page, {"finals": finals_table(finals), "trials": trials_table(records)}), draw(middle)


def main() -> None:
    path = _DOCS / "reference" / "race.md"
    page, plot = render(path.read_text("utf-8"), plan.read_records(plan.RESULTS))
    path.write_text(page, "utf-8")
    (_DOCS / "images" / "race.svg").write_text(plot, "utf-8")


if __name__ == "__main__":
    main()
