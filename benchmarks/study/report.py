"""Generate the study's tables from its results. The prose is in docs/reference/study.md.

    python -m benchmarks.study.report           # print them
    python -m benchmarks.study.report --write   # update tables.md, between its markers

A difference compares held-out loss with a reference arm, in per cent, paired by seed. Its interval is Student's t at 95
%, and needs at least two seeds.
"""

from __future__ import annotations

import argparse
import sys
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

from benchmarks.study.bars import verdicts
from benchmarks.study.central import read_trials
from benchmarks.study.central_report import central_report, cost_text, in_percent, in_points, markdown_table
from benchmarks.study.plan import EQUAL, PARTS, Cell, Part
from benchmarks.study.run import jobs_of, key_of, part_named, read_results
from benchmarks.study.tasks import RESULTS, Rows, loss_text, run_main
from geo_diloco.cli.options import answer
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.training.planning.presets import ModelName

TABLES = Path(__file__).parent / "tables.md"
OTHERS_SCHEDULE = (
    "The others have whichever schedule of the learning rate suits them best (part decay); the tables below have one "
    "for all arms, so differences there are other ones."
)
BEGIN, END = "<!-- results: made by report.py -->", "<!-- end of results -->"
MODELS: dict[ModelName, str] = {
    "dense-1M": "a million parameters",
    "moe": "a mixture of experts",
    "vit": "a vision transformer",
}


def losses(cell: Cell, part: Part, rows: Rows) -> dict[int, float | None]:
    """Return the held-out loss of each finished seed, or None where it was not finite."""
    keys = {seed: key_of(cell, seed) for seed in part.seeds}
    return {seed: rows[key]["heldout"] for seed, key in keys.items() if key in rows}


def reference_of(cell: Cell, part: Part, arm: str) -> Cell | None:
    """Return the part's cell that trains `arm` under the same conditions as `cell`, unless that is `cell`."""
    wanted = replace(cell, arm=arm)
    for other in part.cells:
        if key_of(other, 0) == key_of(wanted, 0):
            return None if key_of(cell, 0) == key_of(wanted, 0) else other
    return None


def difference(cell: Cell, part: Part, arm: str, rows: Rows) -> str:
    other = reference_of(cell, part, arm)
    if other is None:
        return ""
    mine, theirs = losses(cell, part, rows), losses(other, part, rows)
    seeds = [seed for seed in mine if seed in theirs]
    if not seeds:
        return ""
    return in_percent([(mine[seed], theirs[seed]) for seed in seeds])


def points(cell: Cell, part: Part, arm: str, rows: Rows) -> str:
    """Format the difference in accuracy from `arm`, in percentage points."""
    other = reference_of(cell, part, arm)
    if other is None:
        return ""
    keys = [(key_of(cell, seed), key_of(other, seed)) for seed in part.seeds]
    there = [(rows[mine], rows[theirs]) for mine, theirs in keys if mine in rows and theirs in rows]
    return in_points([(mine["accuracy"], theirs["accuracy"]) for mine, theirs in there])


def fleet_in_words(cell: Cell) -> str:
    fleet = cell.fleet
    words = [f"{fleet.learners} learners"]
    if len(fleet.speeds) > 1:
        words.append("speeds " + " : ".join(f"{speed:g}" for speed in fleet.speeds))
    if fleet.batch_sizes:
        words.append("batches " + " : ".join(map(str, fleet.batch_sizes)))
    if fleet.delay_ms != EQUAL.delay_ms:
        words.append(f"packets take {fleet.delay_ms} ms")
    if fleet.away:
        words.append(f"away a fifth of the time ({fleet.away})")
    if cell.model != "dense":
        words.append(MODELS[cell.model])
    if cell.pretrained:
        words.append(f"continuing {cell.pretrained}")
    if cell.common:
        words.append(cell.common)
    return ", ".join(words)


def table(part: Part, rows: Rows) -> list[str]:
    """Return the lines of one table for each fleet and token budget."""
    groups: dict[tuple[str, int], list[Cell]] = defaultdict(list)
    for cell in part.cells:
        if losses(cell, part, rows):
            groups[fleet_in_words(cell), cell.tokens].append(cell)
    lines: list[str] = []
    for (fleet, tokens), cells in groups.items():
        lines += ["", f"{fleet}, {tokens / 1e6:g}M tokens:", ""]
        columns = ["arm", "held-out loss, seeds in order", *(f"against `{arm}`" for arm in part.against)]
        if is_vision(cells[0]):
            columns += ["accuracy, %", *(f"points against `{arm}`" for arm in part.against)]
        columns += ["merged", "participants", "rho"]
        lines += markdown_table(columns, [_row(cell, part, rows) for cell in cells])
    return lines


def is_vision(cell: Cell) -> bool:
    return cell.model == "vit"


def _row(cell: Cell, part: Part, rows: Rows) -> list[str]:
    there = [rows[key] for seed in part.seeds if (key := key_of(cell, seed)) in rows]
    found = " ".join(loss_text(row) for row in there)
    merged = sum(row["tokens_merged"] for row in there) / max(1, sum(row["tokens_trained"] for row in there))
    participants = sum(row["participants_mean"] for row in there) / len(there)
    against = [difference(cell, part, arm, rows) for arm in part.against]
    if is_vision(cell):
        against.append(" ".join(f"{100 * row['accuracy']:.1f}" for row in there))
        against += [points(cell, part, arm, rows) for arm in part.against]
    rhos = [row["rho_mean"] for row in there if row.get("rho_mean") is not None]
    rho = f"{sum(rhos) / len(rhos):.2f}" if rhos else ""
    return [f"`{cell.arm}`", found, *against, f"{100 * merged:.1f} %", f"{participants:.2f}", rho]


def report(folder: Path) -> str:
    rows = read_results(folder)
    lines = ["## What was wanted", "", *verdicts(rows), "", OTHERS_SCHEDULE]
    for name in PARTS:
        part = part_named(name, rows)
        if part is None:
            after = PARTS[name].after
            lines += ["", f"## {name}: {PARTS[name].question}", ""]
            lines.append(f"Not run yet: its cells come out of {after}, by the rule in `second.py`, when that is done.")
            continue
        keys = [key_of(*job) for job in jobs_of(part, rows)]
        there = [rows[key] for key in keys if key in rows]
        lines += ["", f"## {name}: {part.question}", ""]
        if not there:
            lines.append(f"Not run yet: `python -m benchmarks.study.run {name}`, {len(keys)} runs.")
            continue
        seeds = ", ".join(map(str, sorted({row["seed"] for row in there})))
        lines.append(
            f"`python -m benchmarks.study.run {name}`: {len(there)} of {len(keys)} runs, seeds {seeds}, "
            f"{cost_text(there)}."
        )
        lines += table(part, rows)
    lines += ["", "## The paper's central experiment: eight learners under the failures of 1.2 million chips", ""]
    lines.append(central_report(folder))
    return "\n".join(lines).strip() + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--write", action="store_true", help="update tables.md")
    parser.add_argument("--results", type=Path, default=RESULTS, metavar="DIR")
    given = parser.parse_args()
    if not read_results(given.results) and not read_trials(given.results):
        sys.exit(f"--results {given.results}: no results there; give the folder that run.py writes to")
    made = report(given.results)
    if not given.write:
        answer(made.removesuffix("\n"))
        return
    text = TABLES.read_text("utf-8")
    head, began, rest = text.partition(BEGIN)
    _, ended, tail = rest.partition(END)
    if not (began and ended):
        sys.exit(f"{TABLES}: a marker is missing; put {BEGIN} and {END} around the tables")
    atomic_write(TABLES, f"{head}{BEGIN}\n\n{made}\n{END}{tail}".encode())


if __name__ == "__main__":
    run_main(main)
