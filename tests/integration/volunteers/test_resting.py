"""A learner that is told to rest says so, downloads no updates, and catches up when it is needed."""

import pytest

import geo_diloco
from geo_diloco.node import amend
from geo_diloco.planning.rules import budget
from geo_diloco.runtime.storage.chain import read_entries
from tests.support.peers import Peers

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

MANIFEST = """\
model = { factory = "tests.support.tiny_language:tiny_language", factory_arguments = { width = 4 } }
data = { sequence_length = 16, batch_size = 2 }
sync = { interval_steps = 4, num_fragments = 2 }
outer = { eta = 1.0, mu = 0.0 }
stop = { tokens = 10_000_000 }
evaluation = { every_seconds = 0, sequences = 2 }
election = { electors = 1 }
adaptive = { batch_size = 2, mu = 0.0, tokens = 10_000_000 }
"""


def test_a_resting_learner_downloads_nothing_until_it_is_needed(tmp_path, monkeypatch):
    needed = [2]
    monkeypatch.setattr(budget, "useful_learners", lambda *_: needed[0])
    (tmp_path / "run.toml").write_text(MANIFEST)
    folder = tmp_path / "founder"

    def commits():
        return [each for each in read_entries(folder / "chain.jsonl") if each.kind == "commit"]

    def wait_commits(count, num_participants):
        """Return the next commits that have so many participants."""
        first = len(commits())

        def new():
            return [each for each in commits()[first:] if len(each.participants) == num_participants]

        peers.wait(lambda: len(new()) >= count, f"{count} commits of {num_participants} learners")
        return new()

    def has_any(name, merged):
        return any((tmp_path / name / "blobs" / each.update.digest).exists() for each in merged)

    with geo_diloco.found(tmp_path / "run.toml", run_dir=folder, port=0) as founder, Peers(tmp_path) as peers:
        peers.learner("fast", founder.invite)
        peers.learner("slow", founder.invite, "--pace", 200, "--volunteer", "--no-pause-on-battery")
        wait_commits(4, 2)
        needed[0] = 1
        peers.wait(lambda: "rests, as number 1 of 1 in line" in peers.log("slow"), "the rest")
        wait_commits(6, 1)
        missed = wait_commits(80, 1)
        assert has_any("fast", missed)
        assert not has_any("slow", missed)
        assert "which ends in about" in peers.log("slow")
        assert "catching up" not in peers.log("slow")

        needed[0] = 2
        wait_commits(4, 2)
        assert "the run needs this learner again" in peers.log("slow")

        needed[0] = 1
        peers.wait(lambda: peers.log("slow").rpartition("needs this learner again")[2].count("rests"), "another rest")
        wait_commits(6, 1)
        missed = wait_commits(4, 1)
        amend(str(folder), [f"commits={len(commits()) + 4}"])
        assert peers.ended("fast") == peers.ended("slow") == 0
        assert not has_any("slow", missed)
