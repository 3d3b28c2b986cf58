"""The owner and the member of the group that 0.12.0 stored, as real processes of any release."""

import json
import os

from tests.fixtures.groups import FINETUNE, SETTINGS, founder_folder
from tests.support.forks import FORK_CHILDREN, REPOSITORY
from tests.support.peers import Peers
from tests.support.stored_runs import copy_run

STORED_GROUP = "release012/group"


class StoredGroup(Peers):
    """A copy of the fixture. Its ports are fixed, so its tests need the `xdist_group` "fixture-ports"."""

    def __init__(self, folder):
        super().__init__(copy_run(STORED_GROUP, folder))
        self.founder = founder_folder(self.root)
        (self.membership,) = self.root.glob("member/geo_diloco/memberships/*")
        (self.members_run,) = self.membership.glob("group-run-*")
        self.members_run.touch()  # a member deletes the files of a run that is a day old

    def begin(self, machine, *arguments, code=REPOSITORY, variables=None):
        own = {"XDG_STATE_HOME": str(self.root / machine), "PYTHONPATH": str(code)}
        environment = os.environ | SETTINGS | own | (variables or {})
        program = self.python, FORK_CHILDREN, "-P", "-m", "geo_diloco"
        self.launch(machine, *program, *arguments, environment=environment, cwd=self.root)

    def start_member(self, code=REPOSITORY):
        self.begin("member", "join", self.membership / "group-invite.txt", "--name", "member", code=code)

    def finetune(self, *flags, **options):
        """Run the stopped command to its end, and return its output. Further flags make it a new run."""
        self.begin("owner", *FINETUNE, *flags, **options)
        self.wait(lambda: self.processes["owner"].poll() is not None, "the end of the fine-tune")
        assert self.ended("owner") == 0, self.log("owner")
        return self.log("owner")

    def read(self, path):
        return json.loads((self.root / path).read_text())
