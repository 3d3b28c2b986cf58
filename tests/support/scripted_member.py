"""A group's member whose processes are stand-ins. tests/integration/groups has real ones."""

from geo_diloco.config import PeerConfig
from geo_diloco.groups import member as member_module
from geo_diloco.groups import standby as standby_module
from geo_diloco.groups.member import GroupMember
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.processes.process import LearnerOutcome, PeerProcess
from geo_diloco.runtime.wire.group import Announcement, GroupInvite

INVITE = GroupInvite(group="a" * 64, name="lab", secret="s", contacts=("192.0.2.1:1",))


def run_id(number):
    return f"{number:040x}" if number else ""


class ScriptedProcess:
    state = PeerProcess.state
    can_join = PeerProcess.can_join

    def __init__(self, config, failure=None):
        """With a `failure`, it ends as soon as it is told to join."""
        self._failure = failure
        self.config = config
        self.run = ""
        self.folder = None
        self.is_ready = self.has_begun = self.is_leaving = self.is_complete = False
        self.outcome = None
        self.stepped_at = 0.0
        self.relays = ""

    def join(self, run, order):
        self.run = run
        self.order = order
        self.folder = order.run_dir
        if self._failure is not None:
            self.outcome = LearnerOutcome(failure=self._failure)
            return
        self.is_ready = True
        order.run_dir.mkdir(exist_ok=True, parents=True)
        RunDir(order.run_dir).joined.touch()

    def use_relays(self, relays):
        self.relays = relays

    def begin(self):
        self.has_begun = True

    def leave(self):
        self.is_leaving = True
        self.outcome = LearnerOutcome(is_finished=self.is_complete)

    def poll(self):
        return self.outcome


class Bench:
    def __init__(self, root, monkeypatch, node=None, *, is_job=False, exits_with_run=False, invite=INVITE, **settings):
        self.root = root
        self.learners = []
        self.standbys = []
        self.said = []
        self.standby_failure = None
        monkeypatch.setattr(member_module, "start_learners", self._start_learner)
        monkeypatch.setattr(standby_module, "PeerProcess", self._start_standby)
        job = {"is_job": is_job, "exits_with_run": exits_with_run}
        self.member = GroupMember(MemberFolder(invite, root), PeerConfig(**settings), self.said.append, node, **job)

    def _start_learner(self, config, *_):
        self.learners.append(ScriptedProcess(config))
        return self.learners[-1]

    def _start_standby(self, config, *_, role):
        self.standbys.append(ScriptedProcess(config, self.standby_failure))
        return self.standbys[-1]

    def tell(self, stage, run=1, **fields):
        fields |= {"group": "a" * 64, "member": "b" * 64, "nonce": "c" * 32, "run": run_id(run)}
        self.member.hear(Announcement(**fields, stage=stage))
        return self.act()

    def act(self):
        for _ in range(4):
            self.member.act()
        return self.member.report()["state"]

    def end(self, **outcome):
        self.learners[-1].outcome = LearnerOutcome(**outcome)
        return self.act()

    def runs(self):
        return sorted(each.name[-1] for each in self.root.glob("group-run-*"))
