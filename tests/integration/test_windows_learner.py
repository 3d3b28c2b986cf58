"""A Windows learner under Wine fine-tunes a chat model with Linux peers. `.ci/windows` sets it up."""

import json
import os
import subprocess
import sys
from contextlib import closing
from dataclasses import replace

import pytest

from geo_diloco.common.rotation import closed_segments
from geo_diloco.config import load_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.learner.checkpoint.store import load_learner
from geo_diloco.manifest import StopSpec
from geo_diloco.protocol.messages import Commit
from geo_diloco.tape.tail import last_totals
from geo_diloco.tape.writer import SEGMENTS_KEPT
from tests.support.chats import numbered_chats, published_template, save_chat_model, write_chats
from tests.support.console import send_console_event
from tests.support.elected_run import ElectedRun
from tests.support.forks import REPOSITORY
from tests.support.systems import CTRL_CLOSE_EVENT
from tests.support.waiting import LIMIT_S

WINDOWS_PYTHON = os.environ.get("TEST_WINDOWS_PYTHON")
WINDOWS = 1
LINUX = 2

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not WINDOWS_PYTHON, reason="run .ci/windows"),
]


class MixedRun(ElectedRun):
    keeps_contributions = False

    def program(self, name):
        return WINDOWS_PYTHON if name == f"learner-{WINDOWS}" else sys.executable, "-m", "tests.support.short_history"

    def command(self, *arguments, python=WINDOWS_PYTHON):
        command = [python, "-m", "geo_diloco", *arguments]
        ran = subprocess.run(command, cwd=self.root, capture_output=True, text=True, timeout=LIMIT_S)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout

    def start_windows_learner(self):
        """It is the third elector, so the failover needs its vote."""
        self.start_learner(WINDOWS, "--elector", "--leave-within", "2m", "--max-memory", "4GB", "--max-disk", "2GB")
        self.wait_merged()

    def wait_merged(self):
        """Wait for a new commit with the work of both learners."""
        self.wait_training(WINDOWS, LINUX)
        folder, status = self.wait_syncer()

        def is_merged():
            commits = (each for each in self.entries_of(folder) if isinstance(each, Commit))
            later = (each for each in commits if each.header.seq > status["seq"])
            return any(len({part.peer for part in each.participants}) == 2 for each in later)

        self.wait(is_merged, "work of both learners")


class SupervisedRun(MixedRun):
    """The Windows learner is the unchanged `join`, with its child process."""

    def program(self, name):
        return (WINDOWS_PYTHON, "-m", "geo_diloco") if name == f"learner-{WINDOWS}" else super().program(name)


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    monkeypatch.setenv("TEST_CONSOLE", str(tmp_path / "console"))
    save_chat_model(tmp_path / "base", published_template("smollm2"))
    write_chats(tmp_path / "chats.jsonl", numbered_chats(300))
    with closing(MixedRun(tmp_path, num_commits=1)) as made:
        yield made


def test_a_windows_learner_trains_through_a_compaction_a_kill_and_a_failover(run):
    quick = load_manifest(run.root / "run.toml")
    task = "--model", "base", "--lora", "--data", "chats.jsonl", "--device", "cpu"
    run.command("init", "chat.toml", *task)
    assert "<|im_end|>" in run.command("preview", "chat.toml")
    run.command("init", "chat.toml", "--force", *task, python=sys.executable)
    manifest = replace(
        load_manifest(run.root / "chat.toml"),
        sync=quick.sync,
        election=quick.election,
        adaptive=quick.adaptive,
        stop=StopSpec(commits=100_000),
    )
    (run.root / "run.toml").write_text(toml_from_manifest(manifest))
    folder = run.learner_dir(WINDOWS)

    run.start_founder()
    invite = run._ready["invite"]
    run.command("doctor", invite, "--timeout", str(LIMIT_S))
    run.start_standby(1)
    run.start_learner(LINUX)
    run.start_windows_learner()
    run.wait(lambda: run.entries_of(folder)[0].header.seq > 0, "a compaction")
    assert json.loads(run.command("pause", folder, "--json"))["state"] == "paused"
    assert json.loads(run.command("resume", folder, "--json"))["state"] == "training"

    run.learners[WINDOWS].kill()
    run.learners[WINDOWS].wait()
    saved_step = load_learner(folder / "checkpoint").step
    run.start_windows_learner()
    assert f"step {saved_step}" in (run.root / f"learner-{WINDOWS}.log").read_text()

    run.wait(lambda: len(run.wait_syncer()[1]["election"]["roster"]) == 3, "three electors")
    syncer, status = run.wait_syncer()
    run.kill(syncer)
    run.wait_successor(syncer, status["term"])
    run.wait_merged()
    assert json.loads(run.command("status", invite, "--json"))["term"] > status["term"]

    send_console_event(run.root / "console", CTRL_CLOSE_EVENT)
    assert run.learners[WINDOWS].wait(LIMIT_S) == 0
    assert load_learner(folder / "checkpoint").step == last_totals(folder / "tape.jsonl").step
    run.start_windows_learner()
    syncer, _ = run.wait_syncer()
    run.finish()
    run.end()

    summaries = [json.loads((each / "summary.json").read_text()) for each in (folder, run.learner_dir(LINUX))]
    heads = {each.fragment: each.state_digest for each in run.entries_of(syncer) if isinstance(each, Commit)}
    assert [dict(enumerate(each["state_digests"])) for each in summaries] == [heads, heads]
    assert "Traceback" not in (run.root / f"learner-{WINDOWS}.log").read_text()
    assert closed_segments(folder / "log.jsonl")
    tapes = closed_segments(folder / "tape.jsonl")
    assert len(tapes) == SEGMENTS_KEPT < max(tapes)

    run.command("export", folder, "--to", "windows")
    run.command("export", syncer, "--to", "linux", python=sys.executable)
    for name in ("adapter_model.safetensors", "chat_template.jinja"):
        assert (run.root / "windows" / name).read_bytes() == (run.root / "linux" / name).read_bytes()
    assert status["run"][:8] in run.command("runs")
    run.command("remove", status["run"], "--yes")
    assert not folder.exists()


def test_join_restarts_a_killed_windows_learner_and_ends_when_it_leaves(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    with closing(SupervisedRun(tmp_path, num_commits=100_000)) as run:
        folder = run.learner_dir(WINDOWS)
        run.start_founder()
        run.start_learner(WINDOWS)
        run.wait_training(WINDOWS)
        pid = json.loads(run.command("resume", folder, "--json"))["pid"]
        subprocess.run([WINDOWS_PYTHON, "-c", f"import os; os.kill({pid}, 9)"], check=True, timeout=LIMIT_S)
        run.wait(lambda: "trying again" in (tmp_path / f"learner-{WINDOWS}.log").read_text(), "the restart")
        run.wait_training(WINDOWS)
        run.command("leave", folder)
        assert run.learners[WINDOWS].wait(LIMIT_S) == 0
