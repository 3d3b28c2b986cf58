"""An owner and one other machine, with and without a group. Both kinds answer to the same calls."""

import json
import os
import signal
from contextlib import suppress
from pathlib import Path

import psutil

from geo_diloco.errors import DirectoryError, RunDirError
from geo_diloco.node import folder_status
from geo_diloco.node.control.channel import send_request
from tests.fixtures.generate import MANIFEST
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.waiting import LEASE_S

STANDS_BY = ("--announce", "127.0.0.1", "--host", "127.0.0.1", "--port", 0)


class SingleRun(Peers):
    """The processes named `owner` and `ada` are the two machines' `start` and `join`."""

    start_flags = ("--port", 0)

    def __init__(self, root):
        super().__init__(root)
        self.founder = root / "founder"
        (root / "run.toml").write_text(MANIFEST.replace("lease_seconds = 3.0", f"lease_seconds = {LEASE_S}"))

    def environment(self, machine):
        home = str(self.root / f"{machine}-home")
        settings = {"GEO_DILOCO_PORT_MAPPING": "false", "GEO_DILOCO_THREADS": "1", "GEO_DILOCO_DEVICE": "cpu"}
        return os.environ | settings | {"XDG_STATE_HOME": home, "XDG_CONFIG_HOME": home}

    def begin(self, machine, *arguments, name=None):
        options = {"environment": self.environment(machine), "cwd": self.root, "forks_children": True}
        return self.start(name or machine, *arguments, **options)

    def command(self, machine, *arguments):
        self.begin(machine, *arguments, name="command")
        assert self.ended("command") == 0, self.log("command")
        return self.log("command")

    def ask(self, machine, *arguments):
        return json.loads(self.command(machine, *arguments, "--json").splitlines()[-1])

    def wait_said(self, name, text):
        self.wait(lambda: text in " ".join(self.log(name).split()), f"{name} to say {text!r}")

    # ---- the owner

    def serve(self, *flags):
        source = [self.founder] if self.founder.exists() else ["run.toml", "--run-dir", self.founder]
        self.begin("owner", "start", *source, *self.start_flags, *flags)
        self.wait((self.founder / "invite.txt").exists, "the run to open")

    @property
    def invite(self):
        return self.founder / "invite.txt"

    def syncers_status(self, folder=None):
        """Return the status if the peer in this folder is the syncer, and otherwise {}."""
        with suppress(DirectoryError, RunDirError):
            status = folder_status(folder or self.founder)
            return status if status["role"] == "syncer" and status["is_founder"] == (folder is None) else {}
        return {}

    def wait_merges(self, folder=None):
        """Wait for several more commits than can have been under way."""
        before = self.wait(lambda: self.syncers_status(folder), "a syncer")["commits"]
        self.wait(lambda: self.syncers_status(folder).get("commits", 0) >= before + 4, "merges")

    # ---- the other machine

    def join(self, *flags):
        self.begin("ada", "join", self.invite, "--name", "ada", "--pace", 50, *flags)

    def join_with_standby(self, *flags):
        self.join(*STANDS_BY, *flags)

    def folder(self, *, of_standby=False):
        checkpoint = self.wait(lambda: next(self.root.glob("ada-home/**/checkpoint"), None), "ada's folder")
        return checkpoint.parent / "standby" if of_standby else checkpoint.parent

    def peer_state(self, *, of_standby=False):
        """Return what ada's learner or standby says of itself, or None while it has no process."""
        with suppress(FileNotFoundError):
            socket = (self.folder(of_standby=of_standby) / "lock").read_text()
            return send_request(Path(socket), "state") if socket else None
        return None

    def crash(self, *, of_standby=False):
        """Kill ada's learner or standby, and return the state of the process that replaces it."""
        killed = self.wait(lambda: self.peer_state(of_standby=of_standby), "a process").pid
        os.kill(killed, signal.SIGKILL)

        def successor():
            state = self.peer_state(of_standby=of_standby)
            return state if state and state.pid != killed else None

        return self.wait(successor, "another process")

    def below(self, name):
        return psutil.Process(self.processes[name].pid).children(recursive=True)

    def login_entries(self):
        found = (self.root / "ada-home").rglob("geo-diloco-*")
        return [each for each in found if not each.is_symlink()]

    def give_up_login(self):
        self.command("ada", "remove", "fixture", "--yes")


class RunOfGroup(SingleRun):
    start_flags = ("--group", "lab")

    def __init__(self, root):
        super().__init__(root)
        created = self.ask("owner", "group", "create", "lab", "--announce", "127.0.0.1", "--port", free_port(2))
        self._invite = created["invite"]

    @property
    def invite(self):
        return self._invite

    def join_with_standby(self, *flags):
        super().join_with_standby(*flags)
        self.wait(lambda: self.ask("owner", "group", "members"), "ada to check in")
        self.command("owner", "group", "trust", "lab", "ada")

    def give_up_login(self):
        self.command("ada", "group", "leave", "--yes")
