"""Two sites train a BatchNorm CNN as real processes, and the export is as good as their replicas."""

import signal

import pytest
from safetensors.torch import load_file

from geo_diloco.node import amend, export, replay
from tests.support.digits_cnn import accuracy, digits_cnn
from tests.support.peers import Peers

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.paced]
pytest.importorskip("sklearn")

MANIFEST = """\
model = { factory = "tests.support.digits_cnn:digits_cnn" }
sync = { interval_steps = 8, num_fragments = 2, quorum = 2 }
stop = { commits = 100000 }
inner = { schedule = "constant" }
evaluation = { every_seconds = 2 }
election = { lease_seconds = 4.0, electors = 3, one_machine = true }
"""


def test_the_export_scores_like_the_replicas_after_a_failover(tmp_path):
    (tmp_path / "run.toml").write_text(MANIFEST)
    with Peers(tmp_path) as peers:
        invite = peers.found()
        for number in range(2):
            peers.start(
                f"site-{number}", invite, tmp_path / f"site-{number}", number, module="tests.support.digits_cnn"
            )
            peers.standby(f"standby-{number}", invite)
        peers.wait_commits(30)
        peers.wait(lambda: len(peers.syncer()[1].get("election", {}).get("roster", ())) == 3, "three electors")
        assert peers.stop(peers.syncer()[0], signal.SIGKILL) == -signal.SIGKILL
        peers.wait_commits(30)
        name, status = peers.syncer()
        amend(str(tmp_path / "founder"), [f"stop.commits={status['commits'] + 4}"])
        assert [peers.ended(f"site-{number}") for number in range(2)] == [0, 0]
        replicas = [peers.printed(f"site-{number}")["accuracy"] for number in range(2)]
        peers.wait(lambda: "evaluation: final held-out loss" in peers.log(name), "the last measurement")
        final = peers.status(name)
        assert not any("does not synchronise" in peers.log(each) for each in (name, "site-0"))

    model = digits_cnn()
    model.load_state_dict(load_file(export(tmp_path / name, tmp_path / "model") / "model.safetensors"))
    print(f"term {final['term']}, {final['commits']} commits: export {accuracy(model):.3f}, replicas {replicas}")
    assert final["term"] > 1
    assert min(replicas) > 0.9 and accuracy(model) >= max(replicas) - 0.02
    assert model[1].num_batches_tracked > 100
    assert final["heldout"][-1][1] == pytest.approx(model.eval().heldout_loss(), rel=1e-4)
    assert replay(tmp_path / name / "tape.jsonl").divergence is None
