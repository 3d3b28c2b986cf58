"""Every stored learner goes on with the tokens that its release would have read."""

import json
from pathlib import Path

import pytest

from tests.fixtures.next_tokens import fixture_of, founder_in, next_tokens, read_records, write_library
from tests.support.prepared import prepared
from tests.support.stored_runs import FIXTURES, copy_run

pytestmark = pytest.mark.integration
RECORDS = read_records()


def has_finished(learner: str) -> bool:
    """A learner may leave before the end, and so may a founder that hands over."""
    peers = (FIXTURES / learner, founder_in(FIXTURES / fixture_of(learner)))
    return any(json.loads((each / "summary.json").read_text())["finished"] for each in peers)


def test_every_learner_of_an_unfinished_run_is_recorded() -> None:
    learners = [each.parent.relative_to(FIXTURES).as_posix() for each in FIXTURES.rglob("checkpoint")]
    assert {each for each in learners if not has_finished(each)} == set(RECORDS)


@pytest.mark.slow
@pytest.mark.xdist_group("fixture-ports")  # two copies of one peer can't run at once
@pytest.mark.usefixtures("direct_peers")
@pytest.mark.parametrize("learner", RECORDS, ids=lambda learner: learner.partition("/geo_diloco/")[0])
def test_a_resumed_learner_reads_the_recorded_tokens(tmp_path: Path, learner: str) -> None:
    copy_run(fixture_of(learner), tmp_path)
    library = prepared("library", write_library)
    assert next_tokens(tmp_path, learner, library) == RECORDS[learner]["digests"]
