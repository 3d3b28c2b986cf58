"""Run the commands of the tutorial and of "A run, step by step", as a reader would."""

import re
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.support.namespaces import Namespaces
from tests.journeys import models
from tests.journeys.choices import TABLE
from tests.support.forks import FORK_CHILDREN, PYTHON
from tests.support.net.tinyproxy import require_network_tools
from tests.support.peers import Peers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PROGRAMS = {"geo-diloco": [sys.executable, "-m", "geo_diloco"], "python": [sys.executable]}


class Terminal:
    """One running command of the tutorial, whose output goes to a file."""

    def __init__(self, stack: ExitStack, command: str, log: Path) -> None:
        program, *arguments = shlex.split(command)
        self._log = log
        with log.open("w") as output:
            self.process = stack.enter_context(
                subprocess.Popen([*PROGRAMS[program], *arguments], cwd=log.parent, stdout=output, stderr=output)
            )
        stack.callback(self.process.terminate)

    def output(self) -> str:
        return self._log.read_text()

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in self.output() or self.process.poll() is not None, repr(text))
        assert text in self.output()

    def finish(self) -> str:
        assert self.process.wait() == 0, self.output()
        return self.output()


def test_the_steps_train_and_export_a_model(repository: Path, tmp_path: Path) -> None:
    page = (repository / "docs/guides/step-by-step.md").read_text()

    def blocks(language: str) -> list[str]:
        return re.findall(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)

    def check(output: str, *phrases: str) -> None:
        for phrase in phrases:
            assert phrase in output
            assert phrase in "".join(blocks("text")), "the tutorial shows other output"

    init, start, first_join, second_join, status, amend, export, load = blocks("sh")
    script = blocks("python")[0]
    (tmp_path / "try_model.py").write_text(script)

    with ExitStack() as stack:

        def run(name: str, command: str) -> Terminal:
            return Terminal(stack, command, tmp_path / f"{name}.log")

        def both_learners_are_training() -> bool:
            assert all(each.process.poll() is None for each in learners), [each.output() for each in learners]
            time.sleep(2)  # each call starts a process, which competes with the learners
            terminal = run("status", status)
            terminal.process.wait()  # may fail while an overloaded founder answers too slowly
            return len(re.findall(r"step \d+.*, training$", terminal.output(), re.MULTILINE)) == 2

        check(run("init", init).finish(), "wrote run.toml")
        founder = run("start", start)
        founder.wait_for("geo-diloco start founder")
        check(founder.output(), "geo-diloco join gd1-", "founder/invite.txt")

        learners = [run("join", first_join), run("second_join", second_join)]
        wait_until(both_learners_are_training, "both learners")
        check((tmp_path / "status.log").read_text(), "tokens merged", "learners:")

        check(run("amend", amend).finish(), "tokens 1000000")
        for learner in learners:
            check(learner.finish(), "training: on ", "finished: ", "contributed in total")

        check(run("export", export).finish(), "final model", "wrote my-model")
        losses = dict(re.findall(r"^(\w+) loss: (\S+)$", run("load", load).finish(), re.MULTILINE))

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
            peers.launch(name, PYTHON, FORK_CHILDREN, "-m", "geo_diloco", *arguments, *more, cwd=tmp_path)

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
