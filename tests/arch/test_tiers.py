""".ci/run takes the listed slow tests, and .ci/release every test function."""

import re

import pytest
import yaml

from tests.journeys.choices import TABLE, Journey
from tests.support.tiers import CI_MATCHES, CI_TESTS, WEEKLY_CASES


def test_only_further_cases_of_a_test_are_left_to_the_weekly_job(pytestconfig):
    functions = pytestconfig.stash[WEEKLY_CASES]
    assert [name for name, are_weekly in functions.items() if all(are_weekly)] == []


def test_each_line_of_the_list_selects_a_slow_test(pytestconfig, repository):
    """A test that was renamed would otherwise leave CI without a word. Only collected files can be judged."""
    collected = {name.partition("::")[0] for name in pytestconfig.stash[WEEKLY_CASES]}
    unmatched = {line: line.partition("::")[0] for line in CI_TESTS - pytestconfig.stash.get(CI_MATCHES, set())}
    assert [line for line, file in unmatched.items() if file in collected or not (repository / file).is_file()] == []


def test_the_listed_journeys_train_with_every_value_of_the_table():
    found = [re.search(r"::test_journey\[(.*)\]", line) for line in CI_TESTS]
    journeys = [Journey.named(each[1]) for each in found if each]
    trained = {name for each in journeys if each.refusal is None for name in each.names}
    assert {each.name for column in TABLE.values() for each in column} - trained == set()


def test_the_nightly_workflow_runs_every_part_of_the_release_check(repository):
    if not (repository / ".github").is_dir():
        pytest.skip("the source distribution has no workflows")
    (parts,) = re.findall(r"(?m)^PARTS=\((.*)\)$", (repository / ".ci/release").read_text())
    workflow = yaml.safe_load((repository / ".github/workflows/release.yml").read_text())
    assert workflow["jobs"]["release"]["strategy"]["matrix"]["part"] == parts.split()
