"""A run of real processes, and checks of the folders that it leaves."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import EvalSpec, StopSpec, SyncSpec
from geo_diloco.node import amend, replay
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.protocol.messages import Commit, Entry, Found
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tape import summarize_tokens
from tests.support.forks import PYTHON
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.statuses import status_at
from tests.support.tiny_language import TINY_MODEL
from tests.support.waiting import LIMIT_S, wait_until


class Run:
    """The founder and the learners of an open run, as a person would start them."""

    width = 64
    sequence_length = 64

    def __init__(self, root: Path, *, num_commits: int) -> None:
        self.root = root
        self.founder: subprocess.Popen[bytes]
        self.learners: dict[int, subprocess.Popen[bytes]] = {}
        self.peers = Peers(root)
        self.daemons: set[tuple[int, str]] = set()
        """(pid, start time) of every p2pd seen below our processes."""
        self._ready: dict[str, Any] = {}
        demo = demo_manifest()
        manifest = replace(
            demo,
            admission="open",
            model=replace(TINY_MODEL, factory_arguments={"width": self.width}),
            data=replace(demo.data, sequence_length=self.sequence_length, batch_size=4),
            sync=SyncSpec(interval_steps=8, num_fragments=2, overlap_steps=2),
            stop=StopSpec(commits=num_commits),
            evaluation=EvalSpec(every_seconds=0, sequences=16),
        )
        (root / "run.toml").write_text(toml_from_manifest(manifest), "utf-8")

    def launcher(self, name: str) -> tuple[str, ...]:
        """Return the command that wraps this peer's process, if any."""
        return ()

    def program(self, name: str) -> tuple[str, ...]:
        return *self.launcher(name), PYTHON, "-m", "geo_diloco"

    def _start(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        return self.peers.launch(name, *self.program(name), *arguments)

    def start_founder(self, *more: str) -> None:
        """Found the run, or resume it at the same port."""
        again = bool(self._ready)
        source = self.root / ("founder" if again else "run.toml")
        port = self._ready["http"].rpartition(":")[2] if again else str(free_port())
        flags = ["--json", "--port", port, *more]
        if not again:
            flags += ["--run-dir", str(self.root / "founder")]
        seen = len(self._founder_lines())
        self.founder = self._start("founder", "start", str(source), *flags)
        self.wait(lambda: len(self._founder_lines()) > seen, "the founder to be ready")
        self._ready = json.loads(self._founder_lines()[-1])

    def _founder_lines(self) -> list[str]:
        log = self.root / "founder.log"
        return [line for line in log.read_text().splitlines() if line.startswith("{")] if log.exists() else []

    def start_learner(self, number: int) -> None:
        flags = ("--run-dir", str(self.learner_dir(number)), "--threads", "1", "--device", "cpu", "--save-every-s", "1")
        flags += ("--pace", "100")  # leaves the processor to processes that are still starting
        self.learners[number] = self._start(f"learner-{number}", "join", self._ready["invite"], *flags)

    def learner_dir(self, number: int) -> Path:
        return self.root / f"learner-{number}"

    def status(self) -> dict[str, Any]:
        found = status_at(self._ready["http"], self.root / "founder")
        return found or {"commits": -1, "finished": False, "learners": []}

    def wait(self, condition: Callable[[], Any], what: str) -> Any:
        """Return the condition's first true value."""

        def check() -> Any:
            self._look_for_daemons()
            return condition()

        return wait_until(check, what, details=self.peers.last_output)

    def wait_status(self) -> dict[str, Any]:
        """Wait until the founder answers, and return its status."""
        return self.wait(lambda: status if (status := self.status())["commits"] >= 0 else None, "the founder's status")

    def wait_ended(self) -> None:
        self.wait(lambda: all(each.poll() is not None for each in self.learners.values()), "the learners to leave")

    def wait_training(self, *numbers: int) -> None:
        """Wait until each of these learners has made another step."""

        def steps(number: int) -> int:
            tape = self.learner_dir(number) / "tape.jsonl"
            return tape.read_bytes().count(b"StepDone") if tape.exists() else 0

        before = {number: steps(number) for number in numbers}
        self.wait(lambda: all(steps(number) > before[number] for number in numbers), f"learners {numbers} to train")

    def wait_all_training(self) -> None:
        """Wait until every running learner trains. One that has only connected may still be loading its state."""
        self.wait_training(*(number for number, process in self.learners.items() if process.poll() is None))

    def finish(self) -> None:
        """End the run after a few more commits. A fixed length could be over before a slow process has started."""
        self.wait_all_training()
        limit = max(14, self.wait_status()["commits"] + 4)
        amend(str(self.root / "founder"), [f"stop.commits={limit}"], limit_s=LIMIT_S)
        self.wait_ended()

    def _look_for_daemons(self) -> None:
        for process in self.peers.processes.values():
            for child in _children(process.pid):
                command, began = _process(child)
                if "p2pd" in command:
                    self.daemons.add((child, began))

    def close(self) -> None:
        self.peers.close()

    # ---- afterwards

    def entries(self) -> list[Entry]:
        return read_entries(self.root / "founder" / "chain.jsonl")

    def tapes(self) -> list[Path]:
        return sorted(self.root.glob("learner-*/tape.jsonl"))


def _children(pid: int) -> list[int]:
    try:
        tasks = list(Path(f"/proc/{pid}/task").iterdir())
        return [int(child) for task in tasks for child in (task / "children").read_text().split()]
    except OSError:
        return []


def _process(pid: int) -> tuple[str, str]:
    """(command line, start time); empty if there is no such process."""
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode("utf-8", "replace")
        return command, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]
    except (OSError, IndexError):
        return "", ""


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    made = Run(tmp_path, num_commits=10_000)  # until `finish`
    yield made
    made.close()


def check_agreement(run: Run) -> None:
    """Every learner ended with the digests of the chain's head, and all tokens are somewhere."""
    entries = run.entries()
    heads = {entry.fragment: (entry.version, entry.state_digest) for entry in entries if isinstance(entry, Commit)}
    assert entries[-1].kind == "finished"
    for number in run.learners:
        summary = json.loads((run.learner_dir(number) / "summary.json").read_text())
        ended = dict(enumerate(zip(summary["versions"], summary["state_digests"], strict=True)))
        assert ended == heads
    found = entries[0]
    assert isinstance(found, Found)
    tokens = summarize_tokens(run.tapes(), entries, found.num_elements)
    assert tokens.balances, tokens
    assert len(tokens.learners) == len(run.learners)
    assert tokens.merged > 0


def check_tapes(run: Run) -> None:
    """Every tape gives the same effects again. A learner that came back to a run as good as over has no update to redo,
    the founder has them all."""
    for tape in [run.root / "founder" / "tape.jsonl", *run.tapes()]:
        result = replay(tape)
        assert result.divergence is None
        assert result.updates_checked > 0 or tape.parent.name != "founder"


def check_nothing_left(run: Run) -> None:
    assert run.daemons, "the test saw no p2pd at all, so it can't tell that none is left"
    run.wait(lambda: not any(_process(pid)[1] == began for pid, began in run.daemons), "every p2pd to end")
