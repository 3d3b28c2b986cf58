"""Take a journey's run from `init` to its end, through the command line."""

import json
import math
import os
import re
import shutil
import signal
import tomllib
from contextlib import suppress

import psutil

from geo_diloco.errors import DirectoryError
from geo_diloco.node import folder_status
from tests.journeys import command, script, task
from tests.support.forks import FORK_CHILDREN, REPOSITORY, start_of
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.prepared import prepared
from tests.support.torchrun import AGENT
from tests.support.waiting import is_alive

PLANNED_EPOCHS = 3
"""`init` plans at least 100 steps. The journey then sets its fleet's budget, which may be lower."""
SEQUENCE_LENGTH = 80
"""With the default, a step would be one sequence, which ranks and micro-batches cannot divide."""
MIDWAY = 0.25
"""The part of the budget after which the midway event begins."""
HELD_AT = 0.45
"""The part of the budget at which the learners wait for that event to end."""
_LOOPBACK = ("--host", "127.0.0.1")


class Refused(Exception):
    """`init` or `join` ended with an error. The argument is its output."""


class Run(Peers):
    """The processes of a journey. `start` is the model or adapter that it begins with."""

    def __init__(self, root, journey, start):
        super().__init__(root)
        self.journey = journey
        self.start_folder = start
        self.learners = [f"learner{index}" for index in range(journey.fleet.size)]
        self.founder = "founder"
        """The name of the process that runs in the founder's folder."""
        self.syncer = "founder"
        """The name of the folder whose peer merges."""
        self._relay_flags = ()
        self._standby_port = free_port()
        self._environment = os.environ | {
            "XDG_STATE_HOME": str(root / "state"),
            "GEO_DILOCO_PORT_MAPPING": "false",
            "GEO_DILOCO_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        if journey.training.has_defaults:
            self._environment[command.SPLITS_VARIABLE] = "1"
        if journey.step_ms:
            self._environment["GEO_DILOCO_PACE_MS"] = str(journey.step_ms)
        if journey.machine.has_gpu:
            self._environment |= {command.GPU_VARIABLE: "1", "SIMULATED_DEVICE_BFLOAT16": "0"}

    # ---- commands

    def begin(self, name, *arguments, variables=None, module=command):
        environment = self._environment | (variables or {})
        has_sidecar = self.journey.midway.needs_standby and name == self.learners[0]
        options = {"environment": environment, "cwd": self.root, "forks_children": has_sidecar}
        self.start(name, *arguments, module=module.__name__, **options)

    def command(self, *arguments):
        """Run a command that must succeed, and return its output."""
        self.begin(arguments[0], *arguments)
        self.expect_end(arguments[0])
        return self.log(arguments[0])

    def ask(self, *arguments):
        """Run a command with `--json`, and return its answer."""
        return json.loads(self.command(*arguments, "--json").splitlines()[-1])

    def expect_end(self, name):
        self.wait_while_training(lambda: self.processes[name].poll() is not None, f"the end of {name}")
        assert self.ended(name) == 0, self.log(name)

    def kill(self, name):
        """Kill a peer, with its ranks if it has any. A `join` takes its learner with it."""
        learners = list(filter(None, [self.peer_of(name)]))
        children = psutil.Process(self.processes[name].pid).children()
        ranks = [each for each in children if self._is_rank(each)]
        assert self.stop(name, signal.SIGKILL) == -signal.SIGKILL
        for rank in ranks:
            with suppress(psutil.NoSuchProcess):
                rank.kill()
        self.wait(lambda: not any(map(is_alive, ranks + learners)), f"the end of {name}'s ranks")

    @staticmethod
    def _is_rank(process):
        with suppress(psutil.Error, ProcessLookupError):
            return "RANK" in start_of(process).environment
        return False

    # ---- progress

    def allow(self, share):
        """Let the learners train this part of the budget in all, in equal parts."""
        draft = self.root / "allowance.new"
        draft.write_text(str(share * self.budget / len(self.learners)))
        draft.replace(self.root / command.ALLOWANCE_FILE)

    def trained_by(self, name):
        return sum(command.read_steps(self._steps(name)))

    def trained(self):
        return sum(map(self.trained_by, self.learners))

    def wait_while_training(self, condition, what):
        """Like `wait`, but each step renews the limit, because a busy host can need longer for a whole run."""
        while True:
            trained = self.trained()
            self.wait(lambda before=trained: condition() or self.trained() != before, what)
            if condition():
                return

    def wait_status(self, condition, what):
        """Wait for a status that comes from a syncer and meets the condition."""

        def check():
            with suppress(DirectoryError):  # a founder that restarts has not taken its folder yet
                status = folder_status(self.root / self.syncer)
                return status["role"] == "syncer" and condition(status)

        self.wait(check, what)

    # ---- the stages

    def init(self, pairs, epochs):
        journey = self.journey
        if journey.data.is_script:
            self._init_script(epochs)
            return
        data = self.root / f"rows.{journey.data.suffix}"
        journey.data.write(data, pairs)
        flags = [*journey.training.init_flags, *journey.network.init_flags, *journey.data.init_flags]
        flags += self.plan_flags(PLANNED_EPOCHS)
        if journey.data.is_chat and journey.model.template == "chatml" and not journey.training.continues_adapter:
            flags += ["--chat-template", "chatml"]
        if journey.data.is_copied:
            (self.root / "copy").mkdir()
            shutil.copy(data, self.root / "copy")
        if journey.data.stays_on_site:
            flags += ["--own-data"]
            for index, name in enumerate(self.learners):
                journey.data.write(self._site_data(name), pairs[index :: len(self.learners)])
        self.begin("init", "init", "run.toml", "--model", self.start_folder, "--data", data, "--device", "cpu", *flags)
        if self.ended("init"):
            raise Refused(self.log("init"))
        self._edit_manifest(epochs)

    def plan_flags(self, epochs):
        if self.journey.training.has_defaults:
            return []
        rate = [] if self.journey.training.is_from_scratch else ["--learning-rate", self.journey.learning_rate]
        return ["--epochs", epochs, *rate, "--sequence-length", SEQUENCE_LENGTH]

    def _init_script(self, epochs):
        flags = *self.journey.training.init_flags, *self.journey.network.init_flags
        self.command("init", "run.toml", "--model", self.start_folder, "--script", "--minimize", "eval_loss", *flags)
        self._edit_manifest(epochs)

    def _edit_manifest(self, epochs):
        manifest = self.root / "run.toml"
        text = manifest.read_text()
        if self.journey.data.is_script:
            self.budget = int(epochs * task.NUM_ROWS)
        else:
            self.budget = int(tomllib.loads(text)["stop"]["tokens"] * epochs / PLANNED_EPOCHS)
            text = re.sub(r"(?m)^tokens = .*", f"tokens = {self.budget}", text)
        if self.journey.midway.needs_standby and not self.journey.network.is_group:
            text += "\n[election]\none_machine = true\n"
        manifest.write_text(text)

    def open(self):
        if self.journey.network.has_relay:
            ports = "--port", 0, "--http-port", 0
            self.begin("relay", "bootstrap", "--relay", *ports, "--state-dir", "relay", "--json")
            self._relay_flags = "--relay", self.wait_printed("relay")["relay"], *_LOOPBACK
        self.serve("founder", "start", "run.toml", "--run-dir", "founder", "--port", free_port(), *self._relay_flags)
        self.invite = self.printed("founder")["invite"]
        self.learner_invite = self.printed("founder")["learner_invite"]

    def serve(self, name, *arguments):
        """Start the founder with `start` or `extend`, and wait until it accepts connections."""
        self.founder = name
        variables = {command.STREAMS_VARIABLE: "1"} if any(map(self.streams, self.learners)) else None
        self.begin(name, *arguments, "--json", variables=variables)
        self.wait_printed(name)

    def streams(self, name):
        """Return whether a learner streams its base. The founder then does too."""
        journey = self.journey
        is_chosen = journey.machine.streams if name == self.learners[0] else name == self.learners[-1]
        return is_chosen and journey.training.has_adapter and not journey.data.is_script

    def join(self, names):
        """Start these learners, and wait until each is ready to train."""
        before = {name: self._starts_of(name) for name in names}
        for name in names:
            self._start_learner(name)

        def are_ready():
            for name in names:
                if self.processes[name].poll() is not None:
                    raise Refused(self.log(name))
            return all(self._starts_of(name) > before[name] for name in names)

        self.may_fail = set(names)
        self.wait(are_ready, f"{names} to be ready")
        self.may_fail = set()

    def train(self):
        """Let all learners begin together, bring about the midway event, and wait for them to end."""
        self.allow(0)
        self.join(self.learners)
        if self.journey.midway.needs_standby:
            self.wait_status(self.can_fail_over, "the standby and the electors")
        if self.journey.network.has_relay:
            self.wait_status(lambda status: status["relay"]["peers"], "a learner behind the relay")
        self.journey.midway.happen(self)
        self.wait_status(self._has_all_learners, "all learners to be connected")
        self.allow(math.inf)
        for name in self.learners:
            self.expect_end(name)

    def reach_midway(self):
        """Return once a part of the run is trained and merged. The learners go on, but stop well before its end."""
        self.allow(HELD_AT)
        self.wait(lambda: self.trained() >= MIDWAY * self.budget, "the middle of the run")
        self.wait_status(lambda status: status["commits"], "a commit")

    def end(self):
        """Let the founder's last minute pass, and stop the relay."""
        self.processes[self.founder].send_signal(command.MINUTE_IS_OVER)
        self.expect_end(self.founder)
        if self.journey.network.has_relay:
            assert self.stop("relay") == 0

    def _has_all_learners(self, status):
        return sum(each["connected"] for each in status["learners"]) == len(self.learners)

    def can_fail_over(self, status):
        election = status["election"]
        electors = [each for each in election["electors"] if each["here"]]
        has_majority = len(self.learners) == 1 or len(electors) >= 3
        return has_majority and any(each["stored_seq"] is not None for each in election["standbys"])

    def _steps(self, name):
        return self.root / f"{name}.steps"

    def _starts_of(self, name):
        return command.read_steps(self._steps(name)).count(0)

    def _site_data(self, name):
        return self.root / f"{name}-rows.{self.journey.data.suffix}"

    def _start_learner(self, name):
        journey = self.journey
        variables = {command.STEPS_VARIABLE: str(self._steps(name))}
        if self.streams(name):
            variables[command.STREAMS_VARIABLE] = "1"
        flags = [name] if journey.data.is_script else ["--run-dir", name, "--device", "cpu"]
        flags += [*journey.training.join_flags, *journey.network.join_flags]
        if journey.data.stays_on_site:
            flags += ["--data-dir", self._site_data(name)]
        if name != self.learners[0]:
            self._begin_learner(name, self.learner_invite, *flags, variables=variables)
            return
        invite = self.learner_invite
        if journey.midway.needs_standby:
            invite = self.invite
            flags += ["--port", self._standby_port, *(self._relay_flags or ("--announce", "127.0.0.1"))]
        arguments = invite, *flags, *journey.machine.join_flags
        if journey.machine.ranks == 1:
            self._begin_learner(name, *arguments, variables=variables)
            return
        ranks = f"--nproc-per-node={journey.machine.ranks}", "--master-addr=127.0.0.1", f"--master-port={free_port()}"
        environment = self._environment | variables | {"PYTHONPATH": str(REPOSITORY)}
        torchrun = self.python, FORK_CHILDREN, "-c", AGENT, *ranks, "-m", command.__name__
        self.launch(name, *torchrun, "join", *arguments, environment=environment, cwd=self.root)

    def _begin_learner(self, name, *arguments, **options):
        journey = self.journey
        if journey.data.is_script:
            self.begin(name, journey.epochs, journey.learning_rate, *arguments, module=script, **options)
        else:
            self.begin(name, "join", *arguments, **options)


def earlier_adapter(journey, base):
    """Return the adapter that a short run of `journey` exports, after it has taught `base` other facts."""

    def build(folder):
        with Run(folder, journey, base) as run:
            run.init(task.examples("earlier")[0], epochs=0.6)
            run.open()
            run.train()
            run.command("export", "founder", "--to", "adapter")
            run.end()

    return prepared(f"journey-adapter-{journey.model.name}", build) / "adapter"
