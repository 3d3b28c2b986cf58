"""The mark `paced` bounds the steps in a merge, for the learners of this code and of every release."""

import pytest

from geo_diloco.common.machine_settings import UNSUPERVISED_VARIABLE
from geo_diloco.runtime.storage.chain import read_entries
from tests.support import pacing, releases
from tests.support.forks import REPOSITORY
from tests.support.peers import Peers

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]

INTERVAL = 4
MANIFEST = f"""\
model = {{ factory = "tests.support.tiny_language:tiny_language", factory_arguments = {{ width = 4 }} }}
data = {{ sequence_length = 16, batch_size = 2 }}
sync = {{ interval_steps = {INTERVAL}, num_fragments = 2, overlap_steps = 1 }}
stop = {{ commits = 100000 }}
evaluation = {{ every_seconds = 0, sequences = 2 }}
"""
RELEASES = [commit for name, commit in vars(releases).items() if name.startswith(("WIRE_", "RELEASE_"))]


@pytest.mark.parametrize("commit", ["current", *RELEASES])
def test_a_learner_that_outruns_the_merges_is_held(tmp_path, monkeypatch, commit):
    code = REPOSITORY
    if commit != "current":
        code = releases.released_code(commit)
        monkeypatch.setenv(UNSUPERVISED_VARIABLE, "1")  # the child of a release's `join` is no fork, so it is not paced
    (tmp_path / "run.toml").write_text(MANIFEST)

    def merged_steps():
        commits = [each for each in read_entries(tmp_path / "founder/chain.jsonl") if each.kind == "commit"]
        return [each.last_step - each.first_step for commit in commits for each in commit.participants]

    with Peers(tmp_path) as peers:
        invite = peers.found(code)
        peers.start("learner", "join", invite, "--run-dir", tmp_path / "learner", "--device", "cpu", code=code)
        peers.wait(lambda: len(merged_steps()) >= 30, "30 merges")
        assert max(merged_steps()) <= 2 * INTERVAL
        with pacing.lifted():
            peers.wait(lambda: max(merged_steps()) > 2 * INTERVAL, "the learner to run ahead")
