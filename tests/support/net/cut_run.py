"""A run of five processes on a network that tests can partition, with checks of the final state on disk.

The founder, two standbys and two learners each have their own host. The run has no stop rule: the test ends it, so that
results do not depend on the machine's speed.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.parts.gaps import commit_key, digests_equal, is_one_chain, read_observations, read_summary
from benchmarks.parts.quality import steps_of
from geo_diloco.config import load_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import ElectionSpec, StopSpec
from geo_diloco.node import replay
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.messages import Commit, Found
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.tape import summarize_tokens
from tests.support.elected_run import SmallRun
from tests.support.net.networks import Network
from tests.support.process_run import check_nothing_left
from tests.support.waiting import LEASE_S, LIMIT_S

REACHABLE = ("founder", "standby-1", "standby-2")
HOSTS = (*REACHABLE, "learner-1", "learner-2")


class CutRun(SmallRun):
    """`SmallRun` on a network; without one, everything is on loopback."""

    def __init__(self, root: Path, network: Network | None = None) -> None:
        super().__init__(root, num_commits=1)
        self._network = network
        manifest = replace(
            load_manifest(root / "run.toml"),
            stop=StopSpec(minutes=600.0),
            election=ElectionSpec(lease_seconds=LEASE_S, electors=5, one_machine=True),
        )
        (root / "run.toml").write_text(toml_from_manifest(manifest), "utf-8")

    # ---- on their hosts

    def _start(self, name: str, *arguments: str) -> Any:
        if self._network is None:
            return super()._start(name, *arguments)
        host = HOSTS.index(name)
        own = () if name.startswith("learner") else self._network.flags(host)
        with self._network.inside(host):
            process = super()._start(name, *arguments, *own)
        self._network.started(host, process.pid)
        return process

    def status_of(self, folder: Path) -> dict[str, Any]:
        if self._network is None:
            return super().status_of(folder)
        with self._network.inside(HOSTS.index(folder.name)):
            return super().status_of(folder)

    def cut(self, one: Sequence[str], other: Sequence[str]) -> None:
        assert self._network is not None
        self._network.cut([HOSTS.index(name) for name in one], [HOSTS.index(name) for name in other])

    def heal(self) -> None:
        assert self._network is not None
        self._network.heal()

    # ---- progress

    def begin(self, *, num_learners: int = 2) -> None:
        """Start all peers, and wait until the founder and both standbys are electors and the first commits exist."""
        self.start_founder()
        for number in (1, 2):
            self.start_standby(number)
        for number in range(1, num_learners + 1):
            self.start_learner(number, "--elector")
        self.wait(lambda: self.num_durable_electors() == len(REACHABLE), "three serving electors")
        self.wait_learners()
        self.wait(lambda: self.commits() >= 6, "the first commits")
        self.wait_caught_up()

    def num_durable_electors(self) -> int:
        """Count the electors that can serve, once the syncer's roster is odd and durable."""
        election = self.syncer()[1].get("election")
        if not election or (election["durable_seq"] or 0) < election["head_seq"]:
            return 0
        return sum(bool(each["address"]) for each in election["electors"]) if len(election["roster"]) % 2 else 0

    def roles(self) -> tuple[str, list[str], int]:
        """Return the name of the syncer, the names of the other servers, and the term."""
        syncer, status = self.wait_syncer()
        return syncer.name, [each.name for each in self.folders() if each != syncer], status["term"]

    def commits_at(self, name: str) -> int:
        """Return a running server's number of durable commits."""
        return int(self.wait_status_of(self.root / name)["commits"])

    def role_of(self, name: str) -> str:
        return str(self.status_of(self.root / name).get("role", ""))

    def steps_of(self, name: str) -> int:
        """Return a learner's number of inner steps."""
        return steps_of(self.root / name)

    def wait_commits(self, names: Sequence[str], number: int) -> None:
        """Wait until one of these peers serves and has that many durable commits."""

        def is_there() -> bool:
            statuses = [self.status_of(self.root / name) for name in names]
            return any(each.get("role") == "syncer" and each["commits"] >= number for each in statuses)

        self.wait(is_there, f"{number} commits by one of {', '.join(names)}")

    def wait_caught_up(self, names: Sequence[str] = REACHABLE) -> None:
        """Wait until all named peers have the newest entry that any of them has now."""
        seq = max(self.wait_status_of(self.root / name)["seq"] for name in names)
        self.wait(
            lambda: all(self.status_of(self.root / name).get("seq", -1) >= seq for name in names),
            f"{', '.join(names)} to have entry {seq}",
        )

    def wait_merged(self, learner: str) -> None:
        """Wait until a new commit includes a contribution from `learner`."""
        peer = Identity.load_or_create(RunDir(self.root / learner).identity_key).peer_id
        seq = max(self.wait_status_of(self.root / name)["seq"] for name in REACHABLE)

        def is_merged() -> bool:
            entries = self.entries_of(self.syncer()[0] or self.root / REACHABLE[0])
            commits = [entry for entry in entries if isinstance(entry, Commit) and entry.header.seq > seq]
            return any(each.peer == peer for commit in commits for each in commit.participants)

        self.wait(is_merged, f"work of {learner} to be merged")

    def _agree(self, names: Sequence[str]) -> bool:
        statuses = [self.wait_status_of(self.root / name) for name in names]
        return len({(each["term"], each["seq"], str(each["versions"])) for each in statuses}) == 1

    # ---- the end

    def end_and_check(self, living: Sequence[str] = REACHABLE) -> list[Commit]:
        """Stop all peers, check that their folders hold one consistent run, and return its commits.

        `living` names the listening peers that are still running.
        """
        self.wait_commits(living, max(map(self.commits_at, living)) + 3)  # so that the last term has a commit
        self.wait_all_training()  # a process that is still starting has no signal handler
        for learner in self.learners.values():
            learner.send_signal(signal.SIGTERM)
        self.wait_ended()
        assert [learner.returncode for learner in self.learners.values()] == [0] * len(self.learners)
        self.wait(lambda: self._agree(living), f"{', '.join(living)} to hold the same")
        for name in sorted(living, key=self.role_of):  # a follower's name comes before the syncer's
            process = self.process_of(self.root / name)
            process.send_signal(signal.SIGTERM)
            assert process.wait(LIMIT_S) == 0, name
        self._check_disks(living)
        check_nothing_left(self)
        return self._commits

    def _check_disks(self, living: Sequence[str]) -> None:
        learners = [f"learner-{number}" for number in self.learners]
        chains = {folder.name: self.entries_of(folder) for folder in self.folders()}
        entries = max((chains[name] for name in living), key=len)  # the last to leave may have committed once more
        for name in living:
            assert is_one_chain(*sorted((chains[name], entries), key=len)), name
        self._commits = [entry for entry in entries if isinstance(entry, Commit)]
        seen = read_observations(self.root, reachable=list(chains), learners=learners)
        assert seen.applied <= {commit_key(commit) for commit in self._commits}, "durable commits were lost"
        found = entries[0]
        assert isinstance(found, Found)
        words = [read_summary(self.root / name) for name in (*living, *learners)]
        assert digests_equal(self._commits, found, words)
        tokens = summarize_tokens([self.root / name / "tape.jsonl" for name in learners], entries, found.num_elements)
        assert tokens.balances and tokens.merged > 0, tokens
        for name in (*chains, *learners):
            assert replay(self.root / name / "tape.jsonl").divergence is None, name
