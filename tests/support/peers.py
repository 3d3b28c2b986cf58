"""The launcher of the tests: peers and commands as real processes, each with a name and a log."""

import json
import os
import signal
from contextlib import contextmanager, suppress

import psutil

from geo_diloco.demo.processes import Children
from tests.support.forks import FORK_CHILDREN, PYTHON, REPOSITORY, start_of
from tests.support.statuses import status_at
from tests.support.waiting import LIMIT_S, wait_until


def signal_group(process, number):
    """Signal a command as its terminal would. That reaches both a `join` and its peer."""
    os.killpg(process.pid, number)


class Peers:
    """Processes by name, each with the folder `root/NAME` and the log `root/NAME.log`. They are forks."""

    def __init__(self, root):
        self.root = root
        self.python = PYTHON
        self.processes = {}
        """The `Popen` of each process whose end no test has waited for."""
        self.may_fail = set()
        self._started = {}
        self._children = Children(root)

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        self.close()
        if kind is not None:
            print(self.last_output())

    def close(self):
        self._children.close()

    def launch(self, name, *command, environment=None, cwd=None):
        """Start any program, by default with this process's environment. Return its `Popen`."""
        environment = dict(os.environ if environment is None else environment, PYTHONUNBUFFERED="1")
        child = self._children.start(name, *map(str, command), program=(), environment=environment, cwd=cwd)
        self._started[name] = child
        self.processes[name] = child.process
        return child.process

    def start(
        self, name, *arguments, code=REPOSITORY, module="geo_diloco", environment=None, cwd=None, forks_children=False
    ):
        """Run a module. `code` is a further folder to import from."""
        environment = dict(os.environ if environment is None else environment)
        environment["PYTHONPATH"] = f"{code}{os.pathsep}{REPOSITORY}"
        options = (FORK_CHILDREN, "-P") if forks_children else ("-P",)
        return self.launch(name, self.python, *options, "-m", module, *arguments, environment=environment, cwd=cwd)

    def run(self, name, *arguments, status=0, **options):
        """Run a command to its end, check its exit status, and return its output."""
        self.start(name, *arguments, **options)
        assert self.ended(name) == status, self.log(name)
        return self.log(name)

    def last_output(self):
        return "\n".join(f"== {name}\n{self.log(name)[-3000:]}" for name in self._started)

    def found(self):
        """Found `root/run.toml`, or resume the run at its port. Returns the invite."""
        folder = self.root / "founder"
        source = [folder] if folder.exists() else [self.root / "run.toml", "--run-dir", folder]
        self.start("founder", "start", *source, "--json", "--port", self.port("founder"))
        return self.wait_printed("founder")["invite"]

    def standby(self, name, invite):
        flags = "--no-train", "--announce", "127.0.0.1", "--port", self.port(name), "--run-dir", self.root / name
        self.start(name, "join", invite, *flags)

    def learner(self, name, invite, *flags):
        usual = "--run-dir", self.root / name, "--threads", 1, "--device", "cpu", "--pace", 100
        self.start(name, "join", invite, *usual, *flags)

    def peer_of(self, name):
        """Return the `psutil.Process` in which a single run's `join` trains or serves, or None between two of them."""
        for child in psutil.Process(self.processes[name].pid).children():
            with suppress(psutil.Error, OSError):
                if start_of(child).words[-1:] == ["supervised"]:
                    return child
        return None

    def stop(self, name, number=signal.SIGTERM):
        self.processes[name].send_signal(number)
        return self.ended(name)

    @contextmanager
    def asleep(self, name):
        """Suspend a `join` with all its children, as a machine that sleeps."""
        parent = psutil.Process(self.processes[name].pid)
        parent.suspend()
        machine = [parent, *parent.children(recursive=True)]
        try:
            assert len(machine) > 1, "its learner must sleep too"
            for each in machine:
                with suppress(psutil.NoSuchProcess):
                    each.suspend()
            yield
        finally:
            for each in reversed(machine):
                with suppress(psutil.NoSuchProcess):
                    each.resume()

    def press_ctrl_c(self, name):
        signal_group(self.processes[name], signal.SIGINT)
        return self.ended(name)

    def ended(self, name):
        """Wait for a process to end, and return its exit status."""
        status = self.processes[name].wait(LIMIT_S)
        del self.processes[name]
        return status

    def wait(self, condition, what):
        """Return the condition's first true value. Fails at once if a process that is not in `may_fail` has failed."""

        def check():
            failed = {name for name, each in self.processes.items() if each.poll()} - self.may_fail
            assert not failed, f"{failed} failed before {what}"
            return condition()

        return wait_until(check, what)

    def log(self, name):
        """Return the output of the latest process with this name."""
        return self._started[name].output().decode(errors="replace")

    def printed(self, name):
        """Return the last JSON object in a process's output, or None."""
        lines = [line for line in self.log(name).split("\n")[:-1] if line.startswith("{")]
        return json.loads(lines[-1]) if lines else None

    def wait_printed(self, name):
        return self.wait(lambda: self.printed(name), f"{name} to be ready")

    def port(self, name):
        ports = self.root / name / "ports.json"
        return json.loads(ports.read_text())["http"] if ports.exists() else 0

    def status(self, name):
        """Return a peer's status, or {} if it does not answer."""
        if name not in self.processes or not self.port(name):
            return {}
        return status_at(f"127.0.0.1:{self.port(name)}", self.root / name)

    def syncer(self):
        """Return the name and status of the peer that serves, or None and {}."""
        statuses = ((name, self.status(name)) for name in self.processes)
        return next(((name, each) for name, each in statuses if each.get("role") == "syncer"), (None, {}))

    def wait_commits(self, count):
        """Wait until the syncer has made `count` more commits."""
        seen = []

        def has_advanced():
            if status := self.syncer()[1]:
                seen.append(status["commits"])
            return seen and seen[-1] >= seen[0] + count

        self.wait(has_advanced, f"{count} more commits")
