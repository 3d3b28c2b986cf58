"""Choose journeys that together have every feasible pair of the table's values. A row is a list of their names."""

import itertools
import os
import random
from collections import Counter

from allpairspy import AllPairs

from tests.journeys.choices import IMPOSSIBLE, PAIRED, PINNED, POPULAR, REFUSED, TABLE, UNPAIRED, Journey

SEED = int(os.environ.get("JOURNEY_SEED") or 0)
"""Any other seed than 0 replaces `PAIRED` with random journeys for the same pairs."""
_EXCLUDED = [*IMPOSSIBLE, *(names for names, _ in REFUSED.values())]
_COLUMNS = [[each.name for each in column] for column in TABLE.values()]
_COSTS = {each.name: each.cost for column in (*TABLE.values(), UNPAIRED) for each in column}
_PINNED = [text.split("-") for text in PINNED + POPULAR]


def is_feasible(names):
    return not any(each.issubset(names) for each in _EXCLUDED)


def pairs_in(row):
    return set(itertools.combinations(row, 2))


def feasible_pairs():
    pairs = (pair for two in itertools.combinations(_COLUMNS, 2) for pair in itertools.product(*two))
    return set(filter(is_feasible, pairs))


def journeys(seed):
    chance = random.Random(seed)
    columns = [chance.sample(column, len(column)) for column in _COLUMNS]
    rows = list(AllPairs(columns, filter_func=is_feasible)) if seed else [text.split("-") for text in PAIRED]
    while missing := feasible_pairs() - _count_pairs(rows).keys():  # with a filter, allpairspy may give up early
        rows.append(_row_with(min(missing), columns, missing))
    if seed:
        _economise(rows, chance)
    _add_second_learners(rows)
    return [Journey.named(text) for text in [*PINNED, *map("-".join, rows), *POPULAR, *REFUSED]]


def _count_pairs(rows):
    return Counter(pair for row in _PINNED + rows for pair in itertools.combinations(row, 2))


def _row_with(pair, columns, missing):
    """Return the feasible row that has `pair`, and as many `missing` pairs as possible."""
    narrowed = [[name for name in column if name in pair] or column for column in columns]
    rows = filter(is_feasible, itertools.product(*narrowed))
    return list(max(rows, key=lambda row: len(pairs_in(row) & missing)))


def _economise(rows, chance):
    """Change values that no pair depends on, to others that cost no more, and delete the rows that this frees."""
    counts = _count_pairs(rows)
    for _ in range(10):
        for row in list(rows):
            counts.subtract(pairs_in(row))
            needed = {pair for pair in pairs_in(row) if not counts[pair]}
            if not needed:
                rows.remove(row)
                continue
            for index, column in enumerate(_COLUMNS):
                if not any(row[index] in pair for pair in needed):
                    options = [name for name in column if is_feasible([*row[:index], name, *row[index + 1 :]])]
                    row[index] = min(chance.sample(options, len(options)), key=_COSTS.get)
            counts.update(pairs_in(row))


def _add_second_learners(rows):
    """Give half of the rows several learners, and keep the pairs of a single one. A takeover needs one or three."""
    counts = _count_pairs(rows)
    for row in sorted(rows, key=lambda row: sum(map(_COSTS.get, row))):
        if 2 * sum(each[-1] == "1" for each in rows) <= len(rows):
            return
        own = [(name, "1") for name in row[:-1]]
        if row[-1] == "1" and "takeover" not in row and all(counts[pair] > 1 for pair in own):
            counts.subtract(own)
            row[-1] = "2"
