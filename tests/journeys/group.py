"""Take a journey through `finetune`. The first learner is the owner's machine, and the others are a group's members."""

import json
import math
import signal
import time
from contextlib import nullcontext, suppress

from geo_diloco.errors import DirectoryError
from geo_diloco.node import fetch_status, folder_status
from geo_diloco.node.services.setbacks import OUTAGE_MS
from tests.journeys import command, task
from tests.journeys.run import HELD_AT, MIDWAY, PACE_MS, Run
from tests.support.forks import FORK_CHILDREN, REPOSITORY
from tests.support.ports import free_port


class GroupRun(Run):
    """Each machine has its own state folder. `inside` may put it on a host of its own."""

    def __init__(self, root, journey, start, inside=lambda name: nullcontext()):
        super().__init__(root, journey, start)
        self.owner = self.learners[0]
        self.member_names = self.learners[1:]
        self.has_group = bool(self.member_names)
        self.budget = 0
        self._inside = inside
        self._data = root / f"rows.{journey.data.suffix}"
        journey.data.write(self._data, task.examples()[0])

    def state_of(self, name):
        machine = name if name in self.member_names else self.owner
        return self.root / f"{machine}-state" / "geo_diloco"

    def variables_of(self, name):
        own = {"XDG_STATE_HOME": str(self.state_of(name).parent), command.STEPS_VARIABLE: str(self._steps(name))}
        own["GEO_DILOCO_PACE_MS"] = str(PACE_MS)
        return self._environment | own | {command.GROUP_VARIABLE: "1", "PYTHONPATH": str(REPOSITORY)}

    def begin(self, name, *arguments, variables=None, code=REPOSITORY, module=command):
        environment = self.variables_of(name)
        program = self.python, FORK_CHILDREN, "-P", "-m", module.__name__
        with self._inside(name):
            self.launch(name, *program, *arguments, environment=environment | (variables or {}), cwd=self.root)

    # ---- the group

    def gather(self):
        if not self.has_group:
            return
        self.relay_flags = "--port", 0, "--http-port", free_port(), "--state-dir", "relay"
        self.begin("relay", "bootstrap", "--relay", *self.relay_flags, "--json")
        self.create("--relay", self.wait_printed("relay")["relay"])
        for name in self.member_names:
            self.start_member(name)
        self.wait_waiting(self.member_names)
        if self.journey.midway.needs_standby:
            self.trust(self.member_names[0])

    def create(self, *flags):
        self.invite = self.ask("group", "create", "lab", *flags)["invite"]

    def start_member(self, name, *flags):
        usual = "--name", name, *self.journey.training.join_flags
        self.begin(name, "join", self.invite, *usual, *flags)

    def wait_waiting(self, names):
        self.wait(lambda: all("is waiting for runs" in self.log(name) for name in names), f"{names} to start")

    def trust(self, *names):
        self.command("group", "trust", "lab", *names)

    def members(self):
        return {each["name"]: each for each in self.ask("group", "members")} if self.has_group else {}

    def disband(self):
        """Members must have removed the run's files by themselves."""
        for name in self.member_names:
            self.wait(lambda name=name: not self.run_folders(name), f"{name} to remove the run")
            assert self.stop(name) == 0
        if self.has_group:
            assert self.stop("relay") == 0

    def run_folders(self, name):
        return list(self.state_of(name).glob("memberships/*/group-run-*"))

    # ---- a fine-tune

    def finetune(self, to, *more, model=None):
        """Start the command. Its learners stop before their first step, until `allow` lets them go on."""
        journey = self.journey
        flags = [*journey.data.init_flags, *journey.training.join_flags, *journey.machine.join_flags]
        flags += [*self.plan_flags(journey.epochs), "--name", self.owner, "--to", to]
        flags += [] if journey.training.has_adapter else ["--no-lora"]
        flags += ["--group", "lab"] if self.has_group else []
        if journey.data.is_chat and journey.model.template == "chatml" and not journey.training.continues_adapter:
            flags += ["--chat-template", "chatml"]
        self.arguments = "finetune", model or self.start_folder, self._data, *flags, *more
        for name in self.learners:
            self._steps(name).unlink(missing_ok=True)
        self.allow(0)
        self.repeat()

    def repeat(self):
        self.begin(self.owner, *self.arguments)

    def wait_ready(self, names):
        self.wait(lambda: all(map(self._starts_of, names)), f"{names} to be ready")
        (pointer,) = [each for each in self.state_of(self.owner).glob("finetunes/*") if not each.suffix]
        self.folder = self.root / pointer.read_text()
        self.budget = json.loads((self.folder / "manifest.json").read_text())["stop"]["tokens"]

    def status_now(self):
        with self._inside(self.owner):
            return folder_status(self.folder)

    def reach_midway(self):
        self.allow(HELD_AT)
        self.wait(lambda: self.trained() >= MIDWAY * self.budget, "the middle of the run")
        self.wait(lambda: self.status_now()["commits"], "a commit")

    def interrupt(self):
        """Bring about the journey's midway event."""
        events = {
            "calm": lambda: None,
            "founder_killed": self._kill_owner,
            "founder_asleep": self._suspend_owner,
            "learner_killed": self._kill_member,
            "takeover": self._finish_without_owner,
        }
        events[self.journey.midway.name]()

    def _kill_owner(self):
        self.reach_midway()
        self.restart(self.owner, self.repeat)
        assert "resuming" in self.log(self.owner)

    def wait_said(self, name, text):
        self.wait(lambda: text in self.log(name), f"{name} to say {text!r}")

    def wait_syncer(self, is_owner):
        """Wait until the owner's machine or another serves the run."""

        def check():
            with suppress(DirectoryError), self._inside(self.member_names[-1]):
                status = fetch_status(self.folder / "invite.txt", self._standby_addresses())
                return status["role"] == "syncer" and status["is_founder"] == is_owner and status

        return self.wait(check, "another syncer")

    def _standby_addresses(self):
        record = json.loads((self.state_of(self.owner) / "groups/lab/group.json").read_text())
        return [each["standby_address"] for each in record["members"].values() if each["standby_address"]]

    def lose_owner(self):
        self.wait_said(self.owner, "the run would survive this machine")
        self.reach_midway()
        self.stop(self.owner, signal.SIGKILL)
        self.wait_syncer(is_owner=False)

    def _finish_without_owner(self):
        """The last member restarts while the owner is away, and the trusted one once it holds the model."""
        trusted = self.member_names[0]
        self.lose_owner()
        self.restart(self.member_names[-1], lambda: self.start_member(self.member_names[-1]))
        self.allow(math.inf)
        for name in self.member_names:
            self.wait_said(name, "finished, with")
        self.wait(lambda: list(self.state_of(trusted).glob("memberships/*/*/standby/complete")), "the report")
        assert self.stop(trusted) == 0
        self.start_member(trusted)
        self.wait_waiting([trusted])
        self.repeat()
        self.expect_end(self.owner)

    def _kill_member(self):
        self.reach_midway()
        self.restart(self.member_names[0], lambda: self.start_member(self.member_names[0]))

    def _suspend_owner(self):
        """The learners have time for all the rest of the budget, and must leave some of it."""
        self.reach_midway()
        self.processes[self.owner].send_signal(signal.SIGSTOP)
        try:
            self.allow(math.inf)
            time.sleep(OUTAGE_MS / 1000 + 1)
            self.allow(0)
        finally:
            self.processes[self.owner].send_signal(signal.SIGCONT)
        assert self.trained() < 0.95 * self.budget

    def restart(self, name, start, number=signal.SIGKILL):
        before = self._starts_of(name)
        self.stop(name, number)
        start()
        self.wait(lambda: self._starts_of(name) > before, f"{name} to train again")

    def finish(self, count=None):
        if self.owner not in self.processes:  # it has collected the model
            return

        def are_connected():
            return sum(each["connected"] for each in self.status_now()["learners"]) == (count or len(self.learners))

        self.wait(are_connected, "all learners to be connected")
        self.allow(math.inf)
        self.expect_end(self.owner)
