"""Generate the tables of benchmarks/study/README.md from the stored results.

    python -m benchmarks.study.report           # print them
    python -m benchmarks.study.report --write   # update the page, between each part's markers

A difference compares held-out loss with a reference arm, in per cent, paired by seed. Its interval is Student's t at
95%, and needs at least two seeds.
"""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path

from benchmarks.study.plan import MILLION, PARTS, Cell, Part
from benchmarks.study.run import jobs_of, key_of, read_results
from benchmarks.study.tasks import RESULTS, Rows, loss_text, run_main
from geo_diloco.cli.options import answer
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.sim.train.differences import difference

PAGE = Path(__file__).parents[2] / "benchmarks/study/README.md"
END = "<!-- end -->"
HEADER = ("| Learners | Tokens | Arm | Loss, by seed | Difference |", "|--:|--:|---|---|--:|")


def in_percent(pairs: list[tuple[float | None, float | None]]) -> str:
    """Format the mean relative difference of paired values, with half of its 95% interval."""
    if not pairs:
        return ""
    paired = difference([one for one, _ in pairs], [other for _, other in pairs])
    if paired is None:
        return "not finite"
    margin = "" if paired.margin is None else f" ± {100 * paired.margin:.1f}"
    return f"{100 * paired.mean:+.1f}{margin}%"


def loss_difference(cell: Cell, reference: Cell, part: Part, rows: Rows) -> str:
    """Compare two cells on the seeds that both have finished."""
    keys = [(key_of(cell, seed), key_of(reference, seed)) for seed in part.seeds]
    finished = [(rows[own], rows[other]) for own, other in keys if own in rows and other in rows]
    return in_percent([(own["heldout"], other["heldout"]) for own, other in finished])


def _arm_text(cell: Cell) -> str:
    """Shorten long fractions, and let the settings wrap."""
    kind, _, settings = re.sub(r"(\.\d{4})\d+", r"\1", cell.arm).partition(":")
    return ", ".join(f"`{each}`" for each in (settings or kind).split(","))


def table(name: str, rows: Rows) -> str:
    """Return a part's label and its table."""
    part = PARTS[name]
    command = f"`python -m benchmarks.study.run {name}`"
    keys = [key_of(*job) for job in jobs_of(part)]
    versions = sorted({rows[key]["version"] for key in keys if key in rows})
    if not versions:
        return f"{command} has not been run."
    lines = [f"*Measured with version {' and '.join(versions)}, by {command}.*", "", *HEADER]
    for comparison in part.comparisons:
        reference = comparison[0]
        for cell in comparison:
            results = [rows.get(key_of(cell, seed)) for seed in part.seeds]
            losses = ", ".join("missing" if row is None else loss_text(row) for row in results)
            if cell is reference:
                lines.append(f"| {cell.learners} | {cell.tokens / MILLION:g}M | {_arm_text(cell)} | {losses} | |")
            else:
                lines.append(f"| | | {_arm_text(cell)} | {losses} | {loss_difference(cell, reference, part, rows)} |")
    return "\n".join(lines)


def with_tables(page: str, rows: Rows) -> str:
    """Return the page with each part's table between its markers. Exit if a marker is missing."""
    for name in PARTS:
        begin = f"<!-- {name} -->"
        head, began, rest = page.partition(begin)
        stale, ended, tail = rest.partition(END)
        if not (began and ended) or "<!--" in stale:
            sys.exit(f"{PAGE}: a marker is missing; put {begin} and {END} around that part's table")
        page = f"{head}{begin}\n\n{table(name, rows)}\n\n{END}{tail}"
    return page


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--write", action="store_true", help="update benchmarks/study/README.md")
    parser.add_argument("--results", type=Path, default=RESULTS, metavar="DIR")
    given = parser.parse_args()
    rows = read_results(given.results)
    if not rows:
        sys.exit(f"--results {given.results}: no results there; give the folder that run.py writes to")
    if given.write:
        atomic_write(PAGE, with_tables(PAGE.read_text("utf-8"), rows).encode())
    else:
        answer("\n\n".join(table(name, rows) for name in PARTS))


if __name__ == "__main__":
    run_main(main)
