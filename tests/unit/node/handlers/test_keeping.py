"""Which weights may stand for a mark."""

import math
from types import SimpleNamespace

import pytest

from geo_diloco.manifest import EvalSpec
from geo_diloco.node.handlers.keeping import commits_since, reached_marks
from geo_diloco.protocol.amendments import Changes
from geo_diloco.protocol.events import Totals


def ledger_of(commits, *, first=1, amended_at=None):
    """Each commit merges 100 tokens, and has a seq of ten times its number."""
    totals = [Totals(10 * number, number, 100 * number, 0.0) for number in range(first, commits + 1)]
    amended = [SimpleNamespace(seq=amended_at, changes=Changes(keep_at=250))] if amended_at else []
    return SimpleNamespace(totals=totals, num_commits=commits, amended=amended)


def test_the_newest_multiple_and_a_reached_count_are_marks():
    spec = EvalSpec(keep_every=400, keep_at=500)
    assert [reached_marks(spec, tokens) for tokens in (399, 400, 900)] == [set(), {400}, {500, 800}]


@pytest.mark.parametrize(
    ("ledger", "expected"),
    [
        (ledger_of(3), 0),
        (ledger_of(9), 6),
        (ledger_of(9, amended_at=95), 0),
        (ledger_of(9, amended_at=55), 4),
        (ledger_of(9, amended_at=15), 6),
        (ledger_of(9, first=8), math.inf),
    ],
)
def test_a_mark_is_due_once_it_is_both_ordered_and_reached(ledger, expected):
    assert commits_since(250, EvalSpec(keep_at=250), ledger) == expected
