"""Compare the study's results with its targets.

The targets were set before anything was run. Each limits the mean difference in held-out loss from another method,
paired by seed. The limits against data-parallel training are what published fits of DiLoCo's scaling laws predict for
that model size and number of learners, plus half a percentage point.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from benchmarks.study.plan import EQUAL, MIXED, PARTS, Cell, Fleet, Part, by_fall
from benchmarks.study.run import key_of, part_named
from benchmarks.study.tasks import Rows
from geo_diloco.sim.train.differences import difference
from geo_diloco.training.planning.presets import ModelName

DEFAULT = "decoupled"


@dataclass(frozen=True, kw_only=True)
class Bar:
    """A target for the default arm, relative to the best of several other arms."""

    part: str
    label: str
    against: tuple[str, ...]
    wanted: float
    """Largest excess loss in per cent, or largest drop in accuracy in points."""
    fleet: Fleet = EQUAL
    model: ModelName = "dense"
    mine: str = DEFAULT
    """The name of the default arm in this part."""


DILOCO, DATA_PARALLEL = by_fall("diloco"), by_fall("data-parallel")
"""The baselines, with each learning-rate schedule. The best one counts."""
BARS = (
    Bar(part="parity", label="as good as synchronous DiLoCo with the same eta and mu", against=DILOCO, wanted=0.3),
    Bar(
        part="g",
        label="so too at speeds 1 : 0.8 : 0.5 : 0.2 and with a fifth of the time away",
        against=DILOCO,
        wanted=1.0,
        fleet=Fleet(speeds=MIXED.speeds, away="freeze"),
    ),
    *(
        Bar(
            part="parity",
            label=f"{learners} learners against data-parallel training",
            against=DATA_PARALLEL,
            wanted=wanted,
            fleet=Fleet(learners=learners),
        )
        for learners, wanted in ((2, 2.0), (4, 4.4), (8, 7.8))
    ),
    Bar(
        part="moe",
        label="the same for a mixture of experts, 4 learners",
        against=DATA_PARALLEL,
        wanted=4.4,
        model="moe",
    ),
    Bar(
        part="parity1M",
        label="the same with a million parameters, by a manifest's own schedule",
        mine=by_fall(DEFAULT)[0],
        against=DATA_PARALLEL,
        wanted=3.8,
        model="dense-1M",
    ),
    Bar(part="vision", label="digits told apart, in points", against=DATA_PARALLEL, wanted=2.0, model="vit"),
)
BEST_WANTED = 1.0
"""Per cent that the default may be above the best cell of the search."""


def verdicts(rows: Rows) -> list[str]:
    """Return a Markdown table. A target is "not settled" if it lies inside the confidence interval."""
    lines = ["| wanted | at most | measured | seeds | |", "|---|---|---|---|---|"]
    for bar in BARS:
        unit = "points" if bar.model == "vit" else "%"
        lines.append(_line(bar.label, bar.wanted, unit, _differences(bar, rows)))
    lines.append(_line("the default against the best cell of the search", BEST_WANTED, "%", _against_best(rows)))
    return lines


@dataclass(frozen=True)
class Measured:
    """The mean difference from the reference arm, and half of its 95 % interval."""

    mean: float
    margin: float | None
    num_seeds: int


def _line(label: str, wanted: float, unit: str, measured: Measured | None) -> str:
    if measured is None:
        return f"| {label} | {wanted:g} {unit} | | | open |"
    margin = "" if measured.margin is None else f" ± {measured.margin:.2f}"
    verdict = "met" if measured.mean <= wanted else "missed"
    if measured.margin is not None and abs(measured.mean - wanted) < measured.margin:
        verdict += ", not settled"
    return f"| {label} | {wanted:g} {unit} | {measured.mean:+.2f}{margin} {unit} | {measured.num_seeds} | {verdict} |"


def _differences(bar: Bar, rows: Rows) -> Measured | None:
    """Return the difference from the best reference arm, among those with the most seeds."""
    part = PARTS[bar.part]
    tokens = next(cell.tokens for cell in part.cells if cell.model == bar.model and cell.fleet == bar.fleet)
    mine, *others = (Cell(arm=arm, tokens=tokens, fleet=bar.fleet, model=bar.model) for arm in (bar.mine, *bar.against))
    found = [_difference(list(_pairs(mine, other, part, rows)), of_accuracy=bar.model == "vit") for other in others]
    there = [each for each in found if each is not None]
    return max(there, key=lambda each: (each.num_seeds, each.mean), default=None)


def _difference(pairs: list[tuple[dict[str, Any], dict[str, Any]]], *, of_accuracy: bool) -> Measured | None:
    if of_accuracy:
        lost = [1 + other["accuracy"] - own["accuracy"] for own, other in pairs]
        return _measured(lost, [1.0] * len(lost))  # points, not shares of the other's accuracy
    return _measured([own["heldout"] for own, _ in pairs], [other["heldout"] for _, other in pairs])


def _pairs(mine: Cell, theirs: Cell, part: Part, rows: Rows) -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    for seed in part.seeds:
        own, other = rows.get(key_of(mine, seed)), rows.get(key_of(theirs, seed))
        if own is not None and other is not None:
            yield own, other


def _against_best(rows: Rows) -> Measured | None:
    """The cell that the default is furthest behind, over the seeds that both have."""
    part = part_named("a2", rows)
    if part is None:
        return None
    default = replace(part.cells[0], arm=DEFAULT)  # with what all cells of the search have in common
    found = []
    for cell in part.cells:
        pairs = list(_pairs(default, cell, part, rows)) if key_of(cell, 0) != key_of(default, 0) else []
        if all(other["heldout"] is not None for _, other in pairs):
            found.append(_measured([own["heldout"] for own, _ in pairs], [other["heldout"] for _, other in pairs]))
    return max((each for each in found if each is not None), key=lambda each: each.mean, default=None)


def _measured(mine: list[float | None], theirs: list[float | None]) -> Measured | None:
    if not mine:
        return None
    paired = difference(mine, theirs)
    if paired is None:  # one of them diverged
        return Measured(math.inf, None, len(mine))
    return Measured(100 * paired.mean, None if paired.margin is None else 100 * paired.margin, len(mine))
