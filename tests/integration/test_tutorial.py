"""Run the commands of the tutorial and of "A run, step by step", as a reader would."""

import re
import shlex
import sys
import time
from pathlib import Path

import pytest

from benchmarks.support.namespaces import Namespaces
from tests.journeys import models
from tests.journeys.choices import TABLE
from tests.support.forks import FORK_CHILDREN, PYTHON
from tests.support.net.tinyproxy import require_network_tools
from tests.support.peers import Peers

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]

PROGRAMS = {"geo-diloco": [PYTHON, "-m", "geo_diloco"], "python": [PYTHON]}


def test_the_steps_train_and_export_a_model(repository: Path, tmp_path: Path) -> None:
    page = (repository / "docs/guides/running.md").read_text().partition("\n## Run across machines")[0]

    def blocks(language: str) -> list[str]:
        return re.findall(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)

    def check(output: str, *phrases: str) -> None:
        for phrase in phrases:
            assert phrase in output
            assert phrase in "".join(blocks("text")), "the tutorial shows other output"

    init, start, first_join, second_join, status, amend, export, load = blocks("sh")
    script = blocks("python")[0]
    (tmp_path / "try_model.py").write_text(script)

    learners = {"first": first_join, "second": second_join}
    with Peers(tmp_path) as peers:

        def begin(name, command):
            program, *arguments = shlex.split(command)
            peers.launch(name, *PROGRAMS[program], *arguments, cwd=tmp_path)

        def finish(name):
            assert peers.ended(name) == 0
            return peers.log(name)

        def run(name, command):
            begin(name, command)
            return finish(name)

        def both_learners_are_training():
            time.sleep(2)  # each call starts a process, which competes with the learners
            begin("status", status)
            peers.ended("status")  # may fail while an overloaded founder answers too slowly
            return len(re.findall(r"step \d+.*, training$", peers.log("status"), re.MULTILINE)) == 2

        check(run("init", init), "wrote run.toml")
        begin("start", start)
        peers.wait(lambda: "geo-diloco start founder" in peers.log("start"), "the founder")
        check(peers.log("start"), "geo-diloco join gd1-", "founder/invite.txt")

        for name, command in learners.items():
            begin(name, command)
        peers.wait(both_learners_are_training, "both learners")
        check(peers.log("status"), "tokens merged", "learners:")

        check(run("amend", amend), "tokens 1000000")
        run("shorten", amend.replace("1000000", "250000"))  # enough for the loss below
        for name in learners:
            check(finish(name), "training: on ", "finished: ", "contributed in total")

        check(run("export", export), "final model", "wrote my-model")
        losses = dict(re.findall(r"^(\w+) loss: (\S+)$", run("load", load), re.MULTILINE))

    assert float(losses["untrained"]) > 4.5  # a uniform guess of a byte has a loss of 5.55
    assert float(losses["trained"]) < 3


def test_the_tutorial_fine_tunes_alone_and_in_a_group(repository, tmp_path, monkeypatch):
    """A tiny model stands in for the hub's, and the relay has its fixed ports in a namespace."""
    require_network_tools()
    page = (repository / "docs/tutorial.md").read_text()
    alone, chat, relay, create, join, together, members, leave = re.findall(r"^geo-diloco (.+)", page, re.M)
    words = {"HuggingFaceTB/SmolLM2-135M-Instruct": models.model_folder(TABLE["model"][0])}
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with Namespaces(1) as network, network.inside(0), Peers(tmp_path) as peers:

        def start(name, command, *more):
            arguments = [words.get(each, each) for each in shlex.split(command)]
            opens_the_readme = name in ("alone", "chat")
            python = [sys.executable] if opens_the_readme else [PYTHON, FORK_CHILDREN]
            peers.launch(name, *python, "-m", "geo_diloco", *arguments, *more, cwd=tmp_path)

        def run(name, command, *more):
            start(name, command, *more)
            assert peers.ended(name) == 0
            return peers.log(name)

        assert "Try it with: geo-diloco chat my-model" in run("alone", alone, "--epochs", 0.5)
        run("chat", chat)
        start("relay", relay)
        words["ADDRESS"] = peers.wait(lambda: re.search(r"relay://\S+(?=\n)", peers.log("relay")), "the relay")[0]
        words["INVITE"] = re.search(r"gd1-\S+", run("create", create))[0]
        start("join", join)
        peers.wait(lambda: "is waiting for runs of lab" in peers.log("join"), "the member")
        output = run("together", together, "--epochs", 0.5)
        assert "ada: " in output
        assert not re.search(r"\b(quorum|grace|term)\b", output + peers.log("join"))
        assert re.search(r"ada +cpu", run("members", members))
        assert peers.stop("relay") == 0
        run("leave", leave)
        assert peers.ended("join") == 0
