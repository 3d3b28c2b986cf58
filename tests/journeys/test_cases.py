"""The journeys cover the table."""

import itertools

import pytest

from tests.journeys import cases
from tests.journeys.choices import IMPOSSIBLE, PINNED, POPULAR, REFUSED, TABLE, UNPAIRED

NAMES = [each.name for column in (*TABLE.values(), UNPAIRED) for each in column]


@pytest.mark.parametrize("seed", [cases.SEED, cases.SEED + 1])
def test_every_pair_is_trained_refused_or_declared_impossible(seed):
    journeys = cases.journeys(seed)
    rows = [set(each.names) for each in journeys if each.refusal is None]
    refused = [set(each.names) for each in journeys if each.refusal is not None]
    assert not any(names <= row for names in IMPOSSIBLE for row in rows)
    for columns in itertools.combinations(TABLE.values(), 2):
        for first, second in itertools.product(*columns):
            pair = {first.name, second.name}
            is_refused = any(pair == names for names, _ in REFUSED.values())
            assert pair in IMPOSSIBLE or any(pair <= row for row in (refused if is_refused else rows)), pair


@pytest.mark.parametrize("seed", [cases.SEED, cases.SEED + 1])
def test_half_of_the_generated_journeys_have_several_learners(seed):
    generated = [each for each in cases.journeys(seed) if str(each) not in (*PINNED, *POPULAR, *REFUSED)]
    assert 2 * sum(each.fleet.size > 1 for each in generated) >= len(generated)


def test_a_seed_selects_the_journeys():
    assert cases.journeys(7) == cases.journeys(7) != cases.journeys(8)


def test_the_names_of_values_are_distinct_and_exist():
    assert len(set(NAMES)) == len(NAMES)
    assert set().union(*IMPOSSIBLE, *(names for names, _ in REFUSED.values())) <= set(NAMES)
