"""Real processes: a finished run is extended, and a running one changes its rate and interval."""

import json
import random
import signal
import time
from collections import Counter
from itertools import groupby, pairwise

import pytest

import geo_diloco
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.node import amend, export, extend, replay
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tape.balance import summarize_tokens
from tests.support.owner import Owner, until
from tests.support.peers import Peers
from tests.support.waiting import LEASE_S, LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]

LENGTH = 64
MANIFEST = f"""\
model = {{ factory = "tests.support.tiny_language:tiny_language", factory_arguments = {{ width = 8 }} }}
data = {{ source = "corpus.txt", serve = true, sequence_length = {LENGTH}, batch_size = 2 }}
sync = {{ interval_steps = 4, num_fragments = 2, overlap_steps = 1 }}
evaluation = {{ every_seconds = 0, sequences = 16 }}
election = {{ lease_seconds = {LEASE_S}, electors = 3, one_machine = true }}
"""


@pytest.fixture(autouse=True)
def corpus(tmp_path, monkeypatch):
    """Random text, in which no sequence occurs twice."""
    chance = random.Random(0)
    (tmp_path / "corpus.txt").write_text("".join(f"{chance.getrandbits(252):063x}\n" for _ in range(4000)))
    monkeypatch.chdir(tmp_path)


def rows_of(path):
    data = path.read_bytes()
    return Counter(data[start : start + LENGTH] for start in range(0, len(data), LENGTH))


def commits_in(folder):
    return [each for each in read_entries(folder / "chain.jsonl") if each.kind == "commit"]


def finish(peers):
    """Wait for the learner's end and the final loss. Return the founder's status."""
    assert peers.ended("learner") == 0
    last = commits_in(peers.root / "founder")[-1].header.seq

    def final_status():
        status = peers.status("founder")
        return status.get("finished") and any(seq >= last for seq, _, _ in status["heldout"]) and status

    return peers.wait(final_status, "the end")


def test_a_finished_run_goes_on_with_the_old_invite(tmp_path):
    founder = tmp_path / "founder"
    (tmp_path / "run.toml").write_text(MANIFEST + "stop = { tokens = 8000 }")
    with Peers(tmp_path) as peers:
        invite = peers.found()
        learner = ("learner", invite, tmp_path / "learner", tmp_path / "seen", 40)
        peers.start(*learner, module="tests.support.recording_learner")
        first = finish(peers)
        before = json.loads((tmp_path / "learner/summary.json").read_text())
        limit = before["tokens"] + 16_000  # the learner trains on until it hears of the end
        with pytest.raises(ConfigError, match=f"geo-diloco extend .* --set tokens={limit}"):
            amend(str(founder), [f"tokens={limit}"])
        with pytest.raises(ConfigError, match="limits are totals"):
            extend(founder, ["tokens=100"])
        with pytest.raises(RunDirError, match="init --from"):
            extend(tmp_path / "learner", [f"tokens={limit}"])

        peers.start("extended", "extend", founder, "--set", f"tokens={limit}", "--json")
        peers.wait(lambda: peers.printed("extended"), "the extended run")
        assert peers.ended("founder") == 0
        peers.processes["founder"] = peers.processes.pop("extended")
        assert not peers.wait(lambda: peers.status("founder"), "a status")["finished"]
        time.sleep(2 * LEASE_S + 1)  # after that, a syncer would report a missing learner
        assert peers.wait(lambda: peers.status("founder"), "a status")["learners"] == []
        peers.start(*learner, module="tests.support.recording_learner")
        second = finish(peers)
        assert peers.stop("founder") == 0

    assert second["tokens_total"] >= limit and second["heldout"][-1][1] < first["heldout"][-1][1]
    after = json.loads((tmp_path / "learner/summary.json").read_text())
    assert after["tokens"] == after["step"] * 2 * LENGTH and after["step"] > before["step"]
    entries, tapes = read_entries(founder / "chain.jsonl"), [tmp_path / "learner/tape.jsonl"]
    assert summarize_tokens(tapes, entries, entries[0].num_elements).balances
    assert [replay(each).divergence for each in (founder / "tape.jsonl", *tapes)] == [None, None]
    seen = rows_of(tmp_path / "seen")
    assert (seen - rows_of(tmp_path / "epoch")).total() <= 0.005 * seen.total() and seen.total() >= limit / LENGTH
    facts = json.loads((export(founder, tmp_path / "model") / "geo_diloco.json").read_text())
    assert facts["final"] and (facts["commit"], facts["tokens"]) == (second["commits"], second["tokens_total"])


def test_a_standby_that_still_runs_stays_in_the_extended_run(tmp_path):
    """`run_standby` returns a minute after `is_finished` turns true."""
    owner = Owner(tmp_path)
    (tmp_path / "run.toml").write_text(MANIFEST + "stop = { commits = 2 }")
    with geo_diloco.found(tmp_path / "run.toml", run_dir=owner.folder, port=0) as founder, Peers(tmp_path) as peers:
        invite = founder.invite
        with owner.standby(invite, "standby") as standby:
            until(lambda: founder.status()["election"]["standbys"])
            peers.learner("learner", invite, "--no-elector")
            until(lambda: founder.is_finished and standby.is_finished)
            assert peers.ended("learner") == 0
            founder.close()
            extend(owner.folder, ["commits=1000"])
            with geo_diloco.found(owner.folder, port=0) as founder:
                until(lambda: not standby.is_finished)
                peers.learner("learner", invite, "--no-elector")
                commits = founder.status()["commits"]
                until(lambda: standby.status()["commits"] > commits)
                amend(str(owner.folder), ["commits=1"])
                until(lambda: standby.is_finished)
    assert RunDir(tmp_path / "standby").log.read_text().count("the run is finished (") >= 2


SCRIPT = """
import json, sys, torch, geo_diloco

with geo_diloco.join(sys.argv[1], run_dir=sys.argv[2], threads=1, pace_ms=100) as peer:
    model = peer.build_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
    learner = peer.learner(model, optimizer)
    for batch in peer.data():
        model(input_ids=batch, labels=batch).loss.backward()
        optimizer.step()
        sys.stdout.write(json.dumps({"rate": optimizer.param_groups[0]["lr"]}) + "\\n")
        optimizer.zero_grad()
        if learner.step(batch.numel()):
            break
"""


def test_an_amended_rate_and_interval_reach_the_learner_and_survive_a_failover(tmp_path):
    inner = 'inner = { learning_rate = 0.001, schedule = "constant", warmup_steps = 0 }\nstop = { commits = 100000 }'
    (tmp_path / "run.toml").write_text(MANIFEST + inner)
    (tmp_path / "script.py").write_text(SCRIPT)
    with Peers(tmp_path) as peers:
        invite = peers.found()
        peers.standby("standby", invite)
        peers.start("learner", invite, tmp_path / "learner", module="script", code=tmp_path)
        peers.wait(lambda: len(peers.syncer()[1].get("election", {}).get("roster", ())) == 3, "three electors")
        peers.wait_commits(2)
        settings = ["learning_rate=0.00025", "interval_steps=16", "evaluation.sequences=4"]
        amend(str(tmp_path / "founder"), settings, limit_s=LIMIT_S)
        peers.wait(lambda: peers.printed("learner")["rate"] == 0.00025, "the new rate")
        peers.stop("founder", signal.SIGKILL)
        term = commits_in(tmp_path / "founder")[-1].header.term

        def has_new_interval():
            """A stalled process changes single intervals."""
            commits = [each for each in commits_in(tmp_path / "standby") if each.header.term > term]
            ends = [each.participants[0].last_step for each in commits if each.fragment == 0]
            return len(ends) >= 4 and all(12 <= later - earlier <= 24 for earlier, later in pairwise(ends[-4:]))

        peers.wait(has_new_interval, "three intervals of about 16 steps under the new syncer")
        rules = peers.wait(lambda: peers.syncer()[1], "the syncer's status")["rules"]
        assert [rules[name]["value"] for name in ("learning_rate", "interval_steps", "sequences")] == [0.00025, 16, 4]
        assert peers.stop("learner") == 0
        peers.stop("standby")
        rates = [json.loads(line)["rate"] for line in peers.log("learner").splitlines() if line.startswith("{")]

    assert [rate for rate, _ in groupby(rates)] == [0.001, 0.00025]
    for name in ("founder", "standby", "learner"):
        assert replay(tmp_path / name / "tape.jsonl").divergence is None
