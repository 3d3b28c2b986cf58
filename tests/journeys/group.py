"""Take a journey through a group: with `start --group`, whose learners are all members, or with `finetune`."""

import json
import math
import os
import signal
from collections import Counter
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest

from benchmarks.support.internet import DATA_CENTRE, Internet, Site, why_no_internet
from geo_diloco.errors import DirectoryError, RunDirError
from geo_diloco.node import folder_status
from geo_diloco.node.control.channel import send_request
from tests.journeys import command, task
from tests.journeys.run import HELD_AT, MIDWAY, Refused, Run
from tests.support.forks import FORK_CHILDREN, REPOSITORY
from tests.support.ports import free_port
from tests.support.torchrun import AGENT


class GroupRun(Run):
    """Each machine has its own state folder. `inside` may put it on a host of its own."""

    def __init__(self, root, journey, start, inside=lambda name: nullcontext()):
        super().__init__(root, journey, start)
        self.owner = "founder"
        self.member_names = self.learners
        self.folder = root / "founder"
        self.budget = 0
        self._inside = inside
        self._joined = Counter()
        self._finished = Counter()

    def state_of(self, name):
        machine = name if name in self.member_names else self.owner
        return self.root / f"{machine}-state" / "geo_diloco"

    def variables_of(self, name):
        own = {"XDG_STATE_HOME": str(self.state_of(name).parent), command.STEPS_VARIABLE: str(self._steps(name))}
        return self._environment | own | {command.GROUP_VARIABLE: "1", "PYTHONPATH": str(REPOSITORY)}

    def begin(self, name, *arguments, variables=None, module=command, launcher=()):
        environment = self.variables_of(name) | (variables or {})
        program = self.python, FORK_CHILDREN, "-P", *launcher, "-m", module.__name__
        with self._inside(name):
            self.launch(name, *program, *arguments, environment=environment, cwd=self.root)

    def wait_said(self, name, text):
        self.wait(lambda: text in self.log(name), f"{name} to say {text!r}")

    # ---- the group

    def gather(self):
        if not self.member_names:
            return
        self.begin("relay", *self.relay_command(), "--json")
        self.create("--relay", self.wait_printed("relay")["relay"])
        for name in self.member_names:
            self.start_member(name)
        self.wait_waiting(self.member_names)
        if self.journey.midway.needs_standby:
            self.trust(self.member_names[0])

    def relay_command(self):
        return "bootstrap", "--relay", "--port", 0, "--http-port", free_port(), "--state-dir", "relay"

    def create(self, *flags):
        self.invite = self.ask("group", "create", "lab", *flags)["invite"]

    def start_member(self, name, *flags, job=()):
        """`job` has options of torchrun, which starts the first learner if that has several ranks."""
        journey = self.journey
        usual = ["--name", name, *journey.training.join_flags]
        if journey.data.stays_on_site:
            usual += ["--data-dir", self._site_data(name)]
        if self._has_copy(name):
            usual += self._lend_links() if name == self.member_names[0] else ["--data-dir", "copy"]
        if name == self.learners[0]:
            usual += journey.machine.join_flags
        if name == self.learners[0] and journey.machine.ranks > 1:
            job = f"--nproc-per-node={journey.machine.ranks}", f"--master-port={free_port()}"
        forked_ranks = "--no-python", self.python, FORK_CHILDREN  # so that a member's own children are forks too
        launcher = ("-c", AGENT, "--master-addr=127.0.0.1", *job, *forked_ranks) if job else ()
        self.begin(name, "join", self.invite, *usual, *flags, launcher=launcher)
        self._finished[name] = 0

    def _has_copy(self, name):
        return self.journey.data.is_copied and name in self.member_names[::2]

    def _lend_links(self):
        """Make a folder of links to the copy, and return the flags that lend it."""
        links = self.root / "links"
        if not links.exists():
            links.mkdir()
            for each in (self.root / "copy").iterdir():
                (links / each.name).symlink_to(each)
        return ["--data-dir", "links", "--follow-links"]

    def crash_learner(self, name):
        """Kill the process that holds the member's folder of the run."""
        (folder,) = self.run_folders(name)
        os.kill(send_request(Path((folder / "lock").read_text()), "state").pid, signal.SIGKILL)

    def stop_member(self, name):
        """torchrun itself would answer a signal with a traceback."""
        self.begin("leave", "leave", variables={"XDG_STATE_HOME": str(self.state_of(name).parent)})
        self.expect_end("leave")
        assert self.ended(name) == 0

    def wait_waiting(self, names):
        self.wait(lambda: all("is waiting for runs" in self.log(name) for name in names), f"{names} to start")

    def trust(self, *names):
        self.command("group", "trust", "lab", *names)

    def fail_to_remove(self, holder):
        self.may_fail = {"remove"}
        self.begin("remove", "group", "remove", "lab", holder)
        assert self.ended("remove") == 2
        assert "would lose the finished model" in self.log("remove")

    def members(self):
        return {each["name"]: each for each in self.ask("group", "members")} if self.member_names else {}

    def run_folders(self, name):
        return list(self.state_of(name).glob("memberships/*/group-run-*"))

    # ---- the stages

    def open(self):
        self.allow(0)
        self.gather()
        self.serve("founder", "start", "run.toml", "--group", "lab", "--run-dir", "founder")

    def serve(self, name, *arguments):
        """Start the owner's command, and wait until it has opened the run."""
        if self.founder in self.processes:
            self.expect_end(self.founder)
        self.founder = name
        self.arguments = arguments
        self.may_fail = {name}
        self.repeat()
        self.wait(lambda: "  learner" in self.log(name) or self.processes[name].poll(), "the run to open")
        self.may_fail = set()
        if self.processes[name].poll():
            raise Refused(self.log(name))

    def repeat(self):
        self.begin(self.founder, *self.arguments)

    def streams(self, name):
        return False

    def join(self, names):
        """Start those members that were stopped, and wait until each has a new learner that is ready."""
        for name in set(names).intersection(self.member_names) - self.processes.keys():
            self.start_member(name)
        self.wait(lambda: all(self._starts_of(name) > self._joined[name] for name in names), f"{names} to be ready")
        for name in filter(self._has_copy, names):
            self.wait_said(name, "from this machine's copy")
        self._joined |= {name: self._starts_of(name) for name in names}

    def expect_end(self, name):
        """A member stays, and says that it has finished."""
        if name in self.member_names:
            before = self._finished[name]
            self.wait_while_training(lambda: self.log(name).count("finished, with") > before, f"{name} to finish")
            self._finished[name] += 1
        elif name in self.processes:
            super().expect_end(name)

    def train(self):
        self.join(self.learners)
        if self.journey.midway.needs_standby:
            self._finish_without_owner()
            return
        self.journey.midway.happen(self)
        self.finish()

    def finish(self, count=None):
        def are_connected():
            return sum(each["connected"] for each in self.status_now()["learners"]) == (count or len(self.learners))

        self.wait(are_connected, "all learners to be connected")
        self.allow(math.inf)
        self.expect_end(self.founder)

    def end(self):
        """Members must have removed the run's files by themselves."""
        self.contributions = self.members()
        for name in self.member_names:
            self.wait(lambda name=name: not self.run_folders(name), f"{name} to remove the run")
            self.stop_member(name)
        if self.member_names:
            assert self.stop("relay") == 0

    # ---- events

    def status_now(self):
        with self._inside(self.owner):
            return folder_status(self.folder)

    def reach_midway(self):
        self.allow(HELD_AT)
        self.wait(lambda: self.trained() >= MIDWAY * self.budget, "the middle of the run")
        self.wait(lambda: self.status_now()["commits"], "a commit")

    def wait_syncer(self, is_owner):
        """Wait until the owner's machine serves the run, or else the trusted member."""
        trusted = self.member_names[0]
        standbys = self.state_of(trusted).glob("memberships/*/*/standby")
        folder = self.folder if is_owner else next(standbys)

        def check():
            with suppress(DirectoryError, RunDirError), self._inside(self.owner if is_owner else trusted):
                status = folder_status(folder)
                return status["role"] == "syncer" and status["is_founder"] == is_owner and status

        return self.wait(check, "another syncer")

    def lose_owner(self):
        """Kill the owner's command. Without a third machine for an election, close its terminal instead."""
        has_voter = len(self.member_names) > 1
        self.wait_said(self.founder, "would survive this machine" if has_voter else "--detach hands it over")
        self.reach_midway()
        if self.owner in self.learners:  # its unmerged work is lost with it
            self.wait(lambda: self._num_credited() >= len(self.learners), "merged work of every learner")
        self.stop(self.founder, signal.SIGKILL if has_voter else signal.SIGHUP)
        self.wait_syncer(is_owner=False)

    def _num_credited(self):
        status = self.status_now()
        return sum(each["tokens_merged"] > 0 for each in status["learners"] + status["contributors"])

    def _finish_without_owner(self):
        """The last member restarts while the owner is away, and the trusted one once it holds the model.

        That one first declines to serve it, so the owner must wait.
        """
        trusted = self.member_names[0]
        last = self.member_names[-1]
        self.lose_owner()
        self.restart(last, lambda: self.start_member(last))
        self.allow(math.inf)
        for name in self.member_names:
            self.expect_end(name)
        self.wait(lambda: list(self.state_of(trusted).glob("memberships/*/*/standby/complete")), "the report")
        self.stop_member(trusted)
        self.start_member(trusted, "--no-mirror")
        self.wait_waiting([trusted])
        self.repeat()
        self.wait_said(self.founder, f"waiting for the finished model, but {trusted} declines")
        self.fail_to_remove(trusted)
        self.stop_member(trusted)
        self.start_member(trusted)
        self.expect_end(self.founder)

    def restart(self, name, start, number=signal.SIGKILL):
        before = self._starts_of(name)
        self.stop(name, number)
        start()
        self.wait(lambda: self._starts_of(name) > before, f"{name} to train again")


class FinetuneRun(GroupRun):
    """The first learner is the owner's machine, and the others are members. One command does it all."""

    def __init__(self, root, journey, start, inside=lambda name: nullcontext()):
        super().__init__(root, journey, start, inside)
        self.owner = self.founder = self.learners[0]
        self.member_names = self.learners[1:]
        self._data = root / f"rows.{journey.data.suffix}"
        journey.data.write(self._data, task.examples()[0])

    def init(self, pairs, epochs):
        pass

    def open(self):
        self.gather()
        self.finetune("model")
        self.wait_ready(self.learners)
        (self.root / "founder").symlink_to(self.folder)

    def kill(self, name):
        super().kill(self.owner if name == "founder" else name)

    def serve(self, name, *arguments):
        self.repeat()
        self.join([self.owner])
        assert "resuming" in self.log(self.owner)

    def finetune(self, to, *more, model=None):
        """Start the command. Its learners stop before their first step, until `allow` lets them go on."""
        journey = self.journey
        flags = [*journey.data.init_flags, *journey.training.join_flags, *journey.machine.join_flags]
        flags += [*self.plan_flags(journey.epochs), "--name", self.owner, "--to", to]
        flags += [] if journey.training.has_adapter else ["--no-lora"]
        flags += ["--group", "lab"] if self.member_names else []
        if journey.data.is_chat and journey.model.template == "chatml" and not journey.training.continues_adapter:
            flags += ["--chat-template", "chatml"]
        self.arguments = "finetune", model or self.start_folder, self._data, *flags, *more
        for name in self.learners:
            self._steps(name).unlink(missing_ok=True)
        self.allow(0)
        self.repeat()

    def wait_ready(self, names):
        self.wait(lambda: all(map(self._starts_of, names)), f"{names} to be ready")
        (pointer,) = [each for each in self.state_of(self.owner).glob("finetunes/*") if not each.suffix]
        self.folder = self.root / pointer.read_text()
        self.budget = json.loads((self.folder / "manifest.json").read_text())["stop"]["tokens"]


class InternetRun(FinetuneRun):
    """Each machine is behind a router, with round trips of 150 ms to the relay, packet loss and a home's uplink."""

    def __init__(self, root, journey, start):
        if why := why_no_internet():
            pytest.skip(why)
        super().__init__(root, journey, start, lambda name: self._network.inside(self._hosts.get(name, 1)))
        self._hosts = {name: host for host, name in enumerate(["relay", *self.learners])}
        self._network = Internet(DATA_CENTRE, *[Site(nat=True)] * len(self.learners))

    def close(self):
        super().close()
        self._network.close()

    def relay_command(self):
        return "relay", self._network.address(0)
