"""Rewrite the tables in benchmarks/race/README.md and its plots from the stored results."""

from __future__ import annotations

import json
import math
import re
import statistics
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from benchmarks.race import plan
from benchmarks.race.plan import Record, best_loss, seconds_of
from benchmarks.race.plot import draw
from benchmarks.race.referee import time_to_target

_FOLDER = Path(__file__).resolve().parent
_PLOTS = {"thin": "race-thin.svg", "moderate": "race.svg"}
Finals = dict[tuple[str, str], list[Record]]
"""The finals that count, by condition and tool, in the order of their seeds."""


def describe(record: Record) -> str:
    seconds = seconds_of(record)
    return f"{seconds:.0f} s" if math.isfinite(seconds) else f"not reached (best loss {best_loss(record):.3f})"


def finals_of(track: plan.Track, records: list[Record]) -> Finals:
    finals: Finals = {}
    for heat in plan.final_heats(track, records):
        if (record := heat.result(records)) is not None:
            finals.setdefault((heat.condition, heat.tool), []).append(record)
    return finals


def _median(records: Sequence[Record]) -> float:
    return statistics.median(map(seconds_of, records))


def _ratio(ours_s: float, theirs_s: float, limit_s: float) -> str:
    if not math.isfinite(ours_s):
        return "not reached"
    return f"{ours_s / theirs_s:.2f}" if math.isfinite(theirs_s) else f"below {ours_s / limit_s:.2f}"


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
                _ratio(_median(ours), median, records[0]["limit_s"]) if ours and tool != plan.OURS else "",
                f"{sum(sum(each['steps']) for each in records) / possible:.0%}",
            ]
        )
    return _table(["Condition", "Tool", "Median", "Seeds", "Our time over theirs", "Steps taken"], rows)


def settings_table(track: plan.Track, records: list[Record]) -> str:
    """Return the settings that the trials chose for the finals."""
    rows = []
    for tool, condition in product(plan.PROGRAMS, track.conditions):
        if (chosen := plan.final_settings(track, tool, condition, records)) is None:
            continue
        settings = ", ".join(f"`{key}={value}`" for key, value in chosen.items()) or "Defaults"
        rows.append([tool, plan.CONDITIONS[condition].title, settings])
    return _table(["Tool", "Condition", "Settings"], rows)


def limits_table(track: plan.Track, references: list[Record]) -> str:
    """Return the times of the reference runs that went on until they held the target."""
    rows = []
    held = [each for each in references if not each["steps"]]
    for each in sorted(held, key=lambda each: (each["condition"], each["seed"])):
        curve = [(steps * plan.STEP_S, loss) for steps, loss in each["curve"]]
        if (seconds := time_to_target(curve, track.target)) is not None:
            rows.append([plan.CONDITIONS[each["condition"]].title, str(each["seed"]), f"{seconds:.0f} s"])
    return _table(["Condition", "Seed", "Free averaging"], rows)


def rewrite(page: str, tables: dict[str, str]) -> str:
    """Replace the text between the comments `<!-- NAME -->` and `<!-- end -->` with the table of that name."""
    marked = re.compile(rf"<!-- ({'|'.join(tables)}) -->.*?<!-- end -->", re.S)
    return marked.sub(lambda found: f"<!-- {found[1]} -->\n\n{tables[found[1]]}\n\n<!-- end -->", page)


def render(page: str, name: str, records: list[Record], references: list[Record]) -> tuple[str, str]:
    """Return the page with a track's current tables, and the plot of each tool's median seed, if it has finals."""
    track = plan.TRACKS[name]
    finals = finals_of(track, records)
    middle = {key: sorted(each, key=seconds_of)[len(each) // 2] for key, each in finals.items()}
    tables = {f"{name} finals": finals_table(finals), f"{name} settings": settings_table(track, records)}
    tables[f"{name} limits"] = limits_table(track, references)
    return rewrite(page, tables), draw(middle, track.target) if middle else ""


def rendered_files() -> dict[Path, str]:
    """Return the text that the page and each plot should have."""
    path = _FOLDER / "README.md"
    files = {path: path.read_text("utf-8")}
    for name in plan.TRACKS:
        folder = plan.RESULTS / name
        references = [json.loads(line) for line in (folder / "reference.jsonl").read_text("utf-8").splitlines()]
        files[path], plot = render(files[path], name, plan.read_records(folder), references)
        if plot:
            files[_FOLDER / _PLOTS[name]] = plot
    return files


def main() -> None:
    for path, text in rendered_files().items():
        path.write_text(text, "utf-8")


if __name__ == "__main__":
    main()
