"""A run of real processes with several electors."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

from geo_diloco.config import load_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.errors import RunDirError, TransferError
from geo_diloco.manifest import ElectionSpec
from geo_diloco.node import amend
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.credentials import folder_principal
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.messages import Commit, Entry, Found
from geo_diloco.runtime.net.client import fetch_status
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tape import summarize_tokens
from tests.support.process_run import Run
from tests.support.waiting import LEASE_S, LIMIT_S


class ElectedRun(Run):
    """A founder, two standbys and learners on one machine.

    An election can happen at any time, so tests ask who serves instead of assuming the founder, and count no terms.
    """

    keeps_contributions = True
    founder_flags: tuple[str, ...] = ()

    def __init__(self, root: Path, *, num_commits: int) -> None:
        super().__init__(root, num_commits=num_commits)
        manifest = replace(
            load_manifest(root / "run.toml"),
            admission="token",
            election=ElectionSpec(lease_seconds=LEASE_S, electors=3, one_machine=True),
        )
        (root / "run.toml").write_text(toml_from_manifest(manifest), "utf-8")
        self.standbys: dict[int, subprocess.Popen[bytes]] = {}

    def start_standby(self, number: int) -> None:
        flags = ["--no-train", "--announce", "127.0.0.1", "--port", "0", "--run-dir", str(self.standby_dir(number))]
        flags += ["--keep-contributions"] if self.keeps_contributions else []
        self.standbys[number] = self._start(f"standby-{number}", "join", self._ready["invite"], *flags)

    def standby_dir(self, number: int) -> Path:
        return self.root / f"standby-{number}"

    def start_learner(self, number: int, *more: str) -> None:
        flags = ("--run-dir", str(self.learner_dir(number)), "--threads", "1", "--device", "cpu", "--save-every-s", "1")
        more = ("--pace", "150", *(more or ("--no-elector",)))
        self.learners[number] = self._start(f"learner-{number}", "join", self._ready["invite"], *flags, *more)

    def http_of(self, folder: Path) -> str:
        try:
            return f"127.0.0.1:{json.loads((folder / 'ports.json').read_text())['http']}"
        except OSError:
            return ""

    def status_of(self, folder: Path) -> dict[str, Any]:
        async def fetch(peer: RunDir) -> dict[str, Any]:
            principal = folder_principal(peer, self._ready["run"])
            async with asyncio.timeout(30), signed_session(principal) as session:
                return await fetch_status(session, read_ports(peer).url)

        try:
            return asyncio.run(fetch(RunDir(folder))) if self.http_of(folder) else {}
        except (OSError, RunDirError, TransferError):
            return {}

    def wait_status_of(self, folder: Path) -> dict[str, Any]:
        """Wait until a peer has started and answers, and return its status."""
        return self.wait(lambda: status if "role" in (status := self.status_of(folder)) else None, folder.name)

    def status(self) -> dict[str, Any]:
        return {"commits": -1, "finished": False, "learners": []} | self.status_of(self.root / "founder")

    def folders(self) -> list[Path]:
        return [self.root / "founder", *(self.standby_dir(number) for number in self.standbys)]

    def syncer(self, *, without: Path | None = None) -> tuple[Path | None, dict[str, Any]]:
        """The folder of whoever serves, and its status; of the highest term if several say so."""
        claims = [(self.status_of(folder), folder) for folder in self.folders() if folder != without]
        serving = [(status, folder) for status, folder in claims if status.get("role") == "syncer"]
        if not serving:
            return None, {}
        status, folder = max(serving, key=lambda claim: claim[0]["term"])
        return folder, status

    def wait_syncer(self) -> tuple[Path, dict[str, Any]]:
        """Wait until a peer serves, and return its folder and status."""
        return self.wait(lambda: found if (found := self.syncer())[0] else None, "a syncer")

    def wait_successor(self, old: Path, term: int) -> Commit:
        """Wait until a peer other than `old` serves and has a durable commit of a later term. Return the first."""

        def first_commit() -> Commit | None:
            folder, status = self.syncer(without=old)  # which may be frozen
            if folder is None:
                return None
            commits = (each for each in self.entries_of(folder) if isinstance(each, Commit))
            later = (each for each in commits if term < each.header.term == status["term"])
            return next((each for each in later if each.header.seq <= status["seq"]), None)

        return self.wait(first_commit, f"a commit by the successor of {old.name}")

    def wait_learners(self) -> None:
        """Wait until every learner is connected to the syncer."""

        def num_connected() -> int:
            return sum(each["connected"] for each in self.syncer()[1].get("learners", ()))

        self.wait(lambda: num_connected() == len(self.learners), "the learners to connect")

    def commits(self) -> int:
        """Return the most commits that a server reports. Waits until one answers."""

        def counts() -> list[int]:
            return [status["commits"] for status in map(self.status_of, self.folders()) if "commits" in status]

        return max(self.wait(counts, "a server's status"))

    def process_of(self, folder: Path) -> subprocess.Popen[bytes]:
        if folder.name == "founder":
            return self.founder
        return self.standbys[int(folder.name.rpartition("-")[2])]

    def kill(self, *folders: Path) -> None:
        for folder in folders:
            self.process_of(folder).kill()
        for folder in folders:
            self.process_of(folder).wait()

    def restart(self, folder: Path) -> None:
        if folder.name == "founder":
            self.start_founder()
        else:
            self.start_standby(int(folder.name.rpartition("-")[2]))

    def begin(self, *, num_learners: int = 2) -> None:
        """Start all peers, and wait until each elector has the roster of three and some commits after it."""
        self.start_founder(*self.founder_flags)
        for number in (1, 2):
            self.start_standby(number)
        for number in range(1, num_learners + 1):
            self.start_learner(number)
        self.wait(lambda: len(self.status().get("election", {}).get("roster", ())) == 3, "three electors")
        self.wait_learners()
        goal = self.commits() + 3
        self.wait(lambda: all(self.status_of(each).get("commits", -1) >= goal for each in self.folders()), "commits")

    def finish(self) -> int:
        """End the run after a few more commits, whoever serves it. Return the new commit limit."""
        self.wait_learners()
        self.wait_all_training()
        folder, status = self.wait_syncer()
        limit = status["commits"] + 6
        amend(str(folder), [f"stop.commits={limit}"], key=self.root / "founder" / "key.pem", limit_s=LIMIT_S)
        self.wait_finished()
        return limit

    def wait_finished(self) -> None:
        """Wait until the learners have left, and every running server has the chain's end."""
        self.wait_ended()
        assert [learner.returncode for learner in self.learners.values()] == [0] * len(self.learners)

        def has_ended(folder: Path) -> bool:
            return self.process_of(folder).poll() is not None or self.status_of(folder).get("finished", False)

        self.wait(lambda: all(map(has_ended, self.folders())), "the servers to have the end")

    def entries_of(self, folder: Path) -> list[Entry]:
        return read_entries(folder / "chain.jsonl")

    def end(self) -> None:
        """Whoever is still here is told to leave."""
        for process in (self.founder, *self.standbys.values()):
            if process.poll() is None:
                process.send_signal(signal.SIGTERM)
        for process in (self.founder, *self.standbys.values()):
            process.wait(LIMIT_S)

    def check(self) -> None:
        """One chain, one Theta, every token somewhere, on all who lived to the end."""
        chains = {folder.name: self.entries_of(folder) for folder in self.folders()}
        finished = [entries for entries in chains.values() if entries[-1].kind == "finished"]
        assert finished, {name: entries[-1].kind for name, entries in chains.items()}
        entries = finished[0]
        for other in chains.values():
            assert other == entries[: len(other)] or other[-1].kind != "finished"
        heads = {entry.fragment: (entry.version, entry.state_digest) for entry in entries if isinstance(entry, Commit)}
        for number in self.learners:
            summary = json.loads((self.learner_dir(number) / "summary.json").read_text())
            assert dict(enumerate(zip(summary["versions"], summary["state_digests"], strict=True))) == heads
        found = entries[0]
        assert isinstance(found, Found)
        tokens = summarize_tokens(self.tapes(), entries, found.num_elements)
        assert tokens.balances, tokens
        assert tokens.merged > 0


class SmallRun(ElectedRun):
    """For tests of networks and elections, which do not judge what is learned."""

    width = 16
    sequence_length = 32


def told_in(folder: Path) -> list[str]:
    """What that peer told whoever started it."""
    lines = map(json.loads, (folder / "log.jsonl").read_text().splitlines())
    return [f"{line['topic']}: {line['text']}" for line in lines]
