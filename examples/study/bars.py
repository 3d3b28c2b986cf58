"""What the study's results were wanted to be, and whether they are.

Wanted before anything was run: held-out loss as close to another way to train as each line says, as the mean of the
differences within seeds. What Decoupled may lose against data-parallel training at equal tokens is what published fits
of DiLoCo's scaling laws say for a model of that size and so many learners, and half a point.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from plan import EQUAL, MIXED, PARTS, Cell, Fleet, Part, by_fall
from run import key_of, part_named

from geo_diloco.sim.train.differences import difference
from geo_diloco.training.presets import ModelName

DEFAULT = "decoupled"
Rows = dict[str, dict[str, Any]]


@dataclass(frozen=True, kw_only=True)
class Bar:
    """The default in one fleet of a part, against the best of others."""

    part: str
    words: str
    against: tuple[str, ...]
    wanted: float
    """At most so many per cent above; of accuracy, so many points below."""
    fleet: Fleet = EQUAL
    model: ModelName = "dense"
    mine: str = DEFAULT
    """How the default is written there."""


DILOCO, DATA_PARALLEL = by_fall("diloco"), by_fall("data-parallel")
"""By whichever schedule of the learning rate suits it best there."""
BARS = (
    Bar(part="parity", words="as good as synchronous DiLoCo with the same eta and mu", against=DILOCO, wanted=0.3),
    Bar(
        part="g",
        words="so too at speeds 1 : 0.8 : 0.5 : 0.2 and with a fifth of the time away",
        against=DILOCO,
        wanted=1.0,
        fleet=Fleet(speeds=MIXED.speeds, away="freeze"),
    ),
    *(
        Bar(
            part="parity",
            words=f"{learners} learners against data-parallel training",
            against=DATA_PARALLEL,
            wanted=wanted,
            fleet=Fleet(learners=learners),
        )
        for learners, wanted in ((2, 2.0), (4, 4.4), (8, 7.8))
    ),
    Bar(
        part="moe",
        words="the same for a mixture of experts, 4 learners",
        against=DATA_PARALLEL,
        wanted=4.4,
        model="moe",
    ),
    Bar(
        part="parity1M",
        words="the same with a million parameters, by a manifest's own schedule",
        mine=by_fall(DEFAULT)[0],
        against=DATA_PARALLEL,
        wanted=3.8,
        model="dense-1M",
    ),
    Bar(part="vision", words="digits told apart, in points", against=DATA_PARALLEL, wanted=2.0, model="vit"),
)
BEST_WANTED = 1.0
"""Per cent that the default may be above the best cell of the search."""


def verdicts(rows: Rows) -> list[str]:
    """A table in Markdown. Not settled: the interval of the difference holds what was wanted."""
    lines = ["| wanted | at most | measured | seeds | |", "|---|---|---|---|---|"]
    for bar in BARS:
        unit = "points" if bar.model == "vit" else "%"
        lines.append(_line(bar.words, bar.wanted, unit, _differences(bar, rows)))
    lines.append(_line("the default against the best cell of the search", BEST_WANTED, "%", _against_best(rows)))
    return lines


@dataclass(frozen=True)
class Measured:
    """How far above what was wanted to be near, and over how many seeds."""

    mean: float
    margin: float | None
    num_seeds: int


def _line(words: str, wanted: float, unit: str, measured: Measured | None) -> str:
    if measured is None:
        return f"| {words} | {wanted:g} {unit} | | | open |"
    margin = "" if measured.margin is None else f" ± {measured.margin:.2f}"
    verdict = "met" if measured.mean <= wanted else "missed"
    if measured.margin is not None and abs(measured.mean - wanted) < measured.margin:
        verdict += ", not settled"
    return f"| {words} | {wanted:g} {unit} | {measured.mean:+.2f}{margin} {unit} | {measured.num_seeds} | {verdict} |"


def _differences(bar: Bar, rows: Rows) -> Measured | None:
    """From that of the others which it is furthest behind, among those with the most seeds."""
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
