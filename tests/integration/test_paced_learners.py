"""The mark `paced` bounds the steps in a merge."""

import pytest

from geo_diloco.runtime.storage.chain import read_entries
from tests.support import pacing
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


def test_a_learner_that_outruns_the_merges_is_held(tmp_path):
    (tmp_path / "run.toml").write_text(MANIFEST)

    def merged_steps():
        commits = [each for each in read_entries(tmp_path / "founder/chain.jsonl") if each.kind == "commit"]
        return [each.last_step - each.first_step for commit in commits for each in commit.participants]

    with Peers(tmp_path) as peers:
        invite = peers.found()
        peers.start("learner", "join", invite, "--run-dir", tmp_path / "learner", "--device", "cpu")
        peers.wait(lambda: len(merged_steps()) >= 30, "30 merges")
        assert max(merged_steps()) <= 2 * INTERVAL
        with pacing.lifted():
            peers.wait(lambda: max(merged_steps()) > 2 * INTERVAL, "the learner to run ahead")
