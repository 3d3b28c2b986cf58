"""Real processes: a run changes its mixture and batch, cools down and goes on, and leaves out a file after a spike."""

import json
import random
import signal
from collections import Counter
from itertools import pairwise

import pytest

from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.node import amend, list_snapshots, replay, rollback
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tools.admin.finish import finish
from tests.support.peers import Peers, signal_group
from tests.support.torchrun import Torchrun
from tests.support.waiting import LEASE_S, LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

LEARNER = "tests.support.steered_learner"
LENGTH = 32
RATE = 0.01
MANIFEST = f"""\
model = {{ factory = "tests.support.tiny_language:tiny_language", factory_arguments = {{ width = 8 }} }}
inner = {{ learning_rate = {RATE}, schedule = "constant", warmup_steps = 0 }}
sync = {{ interval_steps = 4, num_fragments = 2, overlap_steps = 1, defences = false }}
evaluation = {{ every_seconds = 1, sequences = 16 }}
election = {{ lease_seconds = {LEASE_S}, electors = 3, one_machine = true }}
[data]
sequence_length = {LENGTH}
batch_size = 2
"""
ALPHABETS = {
    "lower/a.txt": "abcdefgh",
    "lower/b.txt": "ijklmnop",
    "upper/c.txt": "ABCDEFGH",
    "digits/d.txt": "01234567",
}


def write_run(root, *weights, seed=0):
    """Random text, in which no sequence occurs twice, and whose letters show its file."""
    chance = random.Random(0)
    for name, alphabet in ALPHABETS.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text("".join("".join(chance.choices(alphabet, k=63)) + "\n" for _ in range(8000)))
    sources = zip(("lower", "upper", "digits"), weights, strict=False)
    tables = (
        f"[[data.mix]]\nsource = {json.dumps(str(root / name))}\nserve = true\nweight = {w}\n" for name, w in sources
    )
    (root / "run.toml").write_text(f"{MANIFEST}seed = {seed}\n" + "".join(tables))


def steps_in(output):
    return [json.loads(line) for line in output.split("\n")[:-1] if line.startswith('{"rank"')]


def rows_in(output):
    return [row for step in steps_in(output) for row in step["rows"]]


def source_of(row):
    return "lower" if row.islower() else "upper" if row.isupper() else "digits"


def wait_electors(peers):
    peers.wait(lambda: len(peers.syncer()[1].get("election", {}).get("roster", ())) == 3, "three electors")


def assert_replays(root, *names):
    assert [replay(root / name / "tape.jsonl").divergence for name in names] == [None] * len(names)


def test_the_sources_follow_amended_weights_through_a_failover_and_nothing_repeats(tmp_path):
    write_run(tmp_path, 1, 1, 0)
    with Peers(tmp_path) as peers:
        invite = peers.found()
        peers.standby("standby", invite)
        peers.start("first", invite, tmp_path / "first", module=LEARNER)
        wait_electors(peers)
        peers.wait(lambda: len(rows_in(peers.log("first"))) >= 400, "the first rows")
        before = Counter(map(source_of, rows_in(peers.log("first"))))
        output = peers.run("amend", "amend", tmp_path / "founder", "--set", "weights=0,3,1", "--set", "batch_size=7")
        assert "weights 0,3,1" in output and "batch_size 7" in output
        peers.stop("founder", signal.SIGKILL)
        peers.wait_commits(2)
        with Torchrun("-m", LEARNER, invite, tmp_path / "site", ranks=2) as site:
            peers.wait(lambda: len(rows_in(site.output)) >= 1500, "rows on two ranks")
            peers.wait(lambda: "digits" in map(source_of, rows_in(peers.log("first"))), "a share with the new weights")
            reached = len(rows_in(peers.log("first")))
            peers.wait(lambda: len(rows_in(peers.log("first"))) >= reached + 1500, "more rows")
            finish(str(tmp_path / "standby"), key=tmp_path / "founder/key.pem")
            assert site.wait() == peers.ended("first") == 0
            site_output = site.output
        peers.stop("standby")
        first = rows_in(peers.log("first"))
        assert len(steps_in(peers.log("first"))[-1]["rows"]) == 7

    assert before["digits"] == 0 and before["lower"] / before.total() == pytest.approx(0.5, abs=0.06)
    after = Counter(map(source_of, first[reached:] + rows_in(site_output)))
    assert after["lower"] == 0 and after["upper"] / after.total() == pytest.approx(0.75, abs=0.03)
    assert max(Counter(first + rows_in(site_output)).values()) == 1
    ranks = {(step["rank"], len(step["rows"]), round(7 * step["scale"] / 2, 6)) for step in steps_in(site_output)}
    assert ranks == {(0, 4, 4), (1, 3, 3)}
    assert_replays(tmp_path, "founder", "standby", "first", "site")


def test_a_cooldown_reaches_zero_through_an_outage(tmp_path):
    (tmp_path / "run.toml").write_text(MANIFEST + "[stop]\ncommits = 100000\n")  # its corpus needs no server
    with Peers(tmp_path) as peers:
        peers.start("learner", peers.found(), tmp_path / "learner", module=LEARNER)
        peers.wait_commits(4)
        peers.run("finish", "finish", tmp_path / "founder", "--cooldown", "16k")
        peers.wait(lambda: peers.printed("learner")["rate"] < 0.95 * RATE, "the cooldown")
        signal_group(peers.processes["founder"], signal.SIGSTOP)
        peers.wait(lambda: peers.printed("learner")["rate"] < 0.05 * RATE, "the final rate")
        signal_group(peers.processes["founder"], signal.SIGCONT)
        assert peers.ended("learner") == 0
    rates = [step["rate"] for step in steps_in(peers.log("learner"))]
    assert all(later <= earlier for earlier, later in pairwise(rates))
    assert sum(0.25 * RATE < each < 0.75 * RATE for each in rates) > 50  # of about 125


@pytest.mark.paced
def test_a_cooldown_survives_a_failover_and_an_extension_goes_on_from_before_it(tmp_path):
    write_run(tmp_path, 1, 1)
    founder = tmp_path / "founder"
    with Peers(tmp_path) as peers:
        invite = peers.found()
        peers.standby("standby", invite)
        peers.start("learner", invite, tmp_path / "learner", module=LEARNER)
        wait_electors(peers)
        peers.wait_commits(6)
        assert "falls to zero" in peers.run("finish", "finish", founder, "--cooldown", "32k")
        cooling = peers.status("founder")
        mark = cooling["rules"]["cooldown_from"]["value"]
        budget = cooling["rules"]["tokens"]["value"]
        trained = sum(map(len, rows_in(peers.log("learner"))))  # a merge can overtake the report that `status` shows
        assert mark <= budget - 32_000 <= trained  # it begins once the snapshot is kept
        kept = peers.wait(lambda: SnapshotArchive(founder / "snapshots").kept_for(mark), "the kept snapshot")
        peers.wait(lambda: peers.printed("learner")["rate"] < 0.9 * RATE, "a lower rate")
        peers.stop("founder", signal.SIGKILL)
        peers.wait_commits(2)
        peers.found()
        assert peers.ended("learner") == 0
        rates = [step["rate"] for step in steps_in(peers.log("learner"))]
        end = peers.wait(lambda: (status := peers.status("founder")).get("finished") and status, "the end")
        assert peers.stop("founder") == 0

        peers.start("founder", "extend", founder, "--json")
        peers.wait(lambda: peers.status("founder").get("rollback"), "the return to the snapshot")
        peers.start("learner", invite, tmp_path / "learner", module=LEARNER)
        peers.wait_commits(6)
        assert peers.printed("learner")["rate"] == RATE
        assert not any(peers.syncer()[1]["schedule"][f"stop_{name}"] for name in ("tokens", "commits", "minutes"))
        for name in ("learner", "standby", "founder"):
            assert peers.stop(name) == 0

    assert rates[0] == RATE and rates[-1] < 0.05 * RATE and all(later <= earlier for earlier, later in pairwise(rates))
    commits = [each for each in read_entries(founder / "chain.jsonl") if each.kind == "commit"]
    assert budget <= end["tokens_total"] <= budget + 500
    at_budget = [each for each in commits[: end["commits"]] if each.tokens_total >= budget]
    assert at_budget == [each for each in commits[: end["commits"]] if each.progress == 1]
    assert 1 <= len(at_budget) <= 5  # then each of two fragments may have an open round, and has a closing one
    restores = [each for each in commits if each.restores]
    assert tuple(each.state_digest for each in restores) == kept.digests
    assert {kept.commit, end["commits"]} <= {
        each["snapshot"] for each in list_snapshots(founder) if each["kept_tokens"]
    }
    assert_replays(tmp_path, "founder", "standby", "learner")


@pytest.mark.paced
def test_after_a_spike_the_files_are_named_and_one_is_left_out(tmp_path):
    write_run(tmp_path, 1, 0, 0, seed=99)  # each of its first 20 shares has both files, wherever the spike falls
    founder = tmp_path / "founder"
    with Peers(tmp_path) as peers:
        peers.start("learner", peers.found(), tmp_path / "learner", module=LEARNER)
        peers.wait(lambda: [row for row in peers.status("founder")["heldout"] if row[1] < 3], "a low loss")
        amend(str(founder), ["learning_rate=5"], limit_s=LIMIT_S)
        named = peers.wait(lambda: peers.status("founder").get("loss_files"), "the files before the spike")
        assert "lower/a.txt" in named and "lower/b.txt" in named and "upper" not in named
        assert "lower/b.txt" in peers.run("status", "status", founder)
        amend(str(founder), [f"learning_rate={RATE}", "exclude=b.txt"], limit_s=LIMIT_S)
        plans = []
        rollback(founder, confirm=lambda plan: plans.append(plan) is None)
        assert "lower/b.txt" in plans[0]
        with pytest.raises(ConfigError, match="would leave nothing of"):
            amend(str(founder), [f"exclude={tmp_path / 'lower/a.txt'}"])
        reached = len(rows_in(peers.log("learner")))
        peers.wait(lambda: len(rows_in(peers.log("learner"))) >= reached + 400, "more rows")
        assert peers.stop("learner") == peers.stop("founder") == 0
        rows = rows_in(peers.log("learner"))

    assert "i" in "".join(rows[:reached]) and set("".join(rows[-300:])) == set(ALPHABETS["lower/a.txt"] + "\n")
    assert max(Counter(rows).values()) == 1
    with pytest.raises(RunDirError, match=r"is not running.*--snapshot \d+ --merge"):
        rollback(founder, confirm=pytest.fail)
    assert_replays(tmp_path, "founder", "learner")
