"""A run whose peers each have their own network namespace."""

import json

import pytest

from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.wire.identity import Identity
from tests.support.elected_run import SmallRun
from tests.support.forks import FORK_CHILDREN, PYTHON


class GatewayRun(SmallRun):
    """Gives each peer its own environment and state folder, on the host that `hosts` has for its name."""

    def __init__(self, root, network, hosts):
        super().__init__(root, num_commits=100_000)
        self.network = network
        self.hosts = hosts
        self.proxies = {}

    def program(self, name):
        """`doctor` checks the machine in a child process."""
        return (PYTHON, FORK_CHILDREN, "-m", "geo_diloco") if name == "tool" else super().program(name)

    def _start(self, name, *arguments):
        host = self.hosts[name]
        with self.network.inside(host), pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_STATE_HOME", str(self.root / f"state-{host}"))
            patch.setenv("http_proxy", self.proxies.get(host, ""))
            return super()._start(name, *arguments)

    def start_bootstrap(self, *flags):
        """Start the bootstrap, or start it again. Return its process and what it prints."""
        own = *self.network.flags(self.hosts["bootstrap"]), "--http-port", "31331", "--no-port-mapping"
        return self._start_until_printed("bootstrap", "bootstrap", *own, *flags)

    def start_founder(self, *flags):
        """Found the run or resume it. Each host has the default ports to itself."""
        folder = str(self.root / "founder")
        source = [folder] if self._ready else [str(self.root / "run.toml"), "--run-dir", folder]
        self.founder, self._ready = self._start_until_printed("founder", "start", *source, *flags)

    def _start_until_printed(self, name, *arguments):
        seen = len(self.printed(name))
        process = self._start(name, *arguments, "--json")
        self.wait(lambda: process.poll() is not None or len(self.printed(name)) > seen, name)
        assert process.poll() is None, self.log(name)
        return process, self.printed(name)[-1]

    def start_standby(self, number, *flags):
        """Without flags, the standby announces its host's address."""
        name = f"standby-{number}"
        flags = flags or (*self.network.flags(self.hosts[name]), "--no-port-mapping")
        folder = str(self.standby_dir(number))
        self.standbys[number] = self._start(name, "join", self.invite, "--no-train", "--run-dir", folder, *flags)

    @property
    def invite(self):
        return self._ready["invite"]

    def status_of(self, folder):
        with self.network.inside(self.hosts[folder.name]):
            return super().status_of(folder)

    def election(self, name):
        return self.status_of(self.root / name).get("election", {})

    def log(self, name):
        path = self.root / f"{name}.log"
        return path.read_text() if path.exists() else ""

    def printed(self, name):
        """Return the JSON objects in a process's output."""
        return [json.loads(line) for line in self.log(name).split("\n")[:-1] if line.startswith("{")]

    def tool(self, command, *flags, status=0):
        """Run a command on the invite, and return its output."""
        (self.root / "tool.log").unlink(missing_ok=True)
        assert self._start("tool", command, self.invite, *flags).wait() == status, self.log("tool")
        return self.log("tool")

    def peer_of(self, name):
        return Identity.load_or_create(RunDir(self.root / name).identity_key).peer_id

    def wait_merged(self, learner, syncer, *, after_term=-1, after_seq=-1):
        self.wait_training(learner)
        peer = self.peer_of(f"learner-{learner}")

        def is_merged():
            commits = [each for each in self.entries_of(self.root / syncer) if isinstance(each, Commit)]
            later = [each for each in commits if each.header.term > after_term and each.header.seq > after_seq]
            return any(part.peer == peer for each in later for part in each.participants)

        self.wait(is_merged, f"work of learner {learner} at {syncer}")
