"""CI runs every test."""

from tests.support.tiers import WEEKLY_CASES


def test_only_further_cases_of_a_test_are_left_to_the_weekly_job(pytestconfig):
    functions = pytestconfig.stash[WEEKLY_CASES]
    assert [name for name, are_weekly in functions.items() if all(are_weekly)] == []
