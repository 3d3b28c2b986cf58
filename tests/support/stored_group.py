"""The owner and the member of a stored group, as real processes."""

import json
import os

from tests.fixtures.groups import FINETUNE, SETTINGS, STANDBY, STANDBY_FLAGS, founder_folder, holding_variables
from tests.journeys import command
from tests.support.forks import FORK_CHILDREN, REPOSITORY
from tests.support.peers import Peers
from tests.support.stored_runs import copy_run

STOPPED, TRUSTED, WAITING = "release012/group", "release013/trusted", "release013/waiting"
RELAYED = "release014/relayed"
STOPPED_015 = "release015/group"
"""`tests/fixtures/groups.py` describes them."""


class StoredGroup(Peers):
    """A copy of a fixture. Its ports are fixed, so its tests need the `xdist_group` "fixture-ports"."""

    def __init__(self, folder, name=STOPPED):
        super().__init__(copy_run(name, folder))
        (self.membership,) = self.root.glob("member/geo_diloco/memberships/*")
        self._member_flags = STANDBY_FLAGS if name in (TRUSTED, WAITING) else ()
        if name != TRUSTED:
            self.founder = founder_folder(self.root)
            (self.members_run,) = self.run_folders()
            self.members_run.touch()  # a member deletes the files of a run that is a day old

    def begin(self, machine, *arguments, variables=None, is_held=False):
        """With `is_held`, the machine's learners train only what `allow` of the fixtures' script lets them."""
        own = {"XDG_STATE_HOME": str(self.root / machine), "PYTHONPATH": str(REPOSITORY)}
        own |= holding_variables(self.root / f"{machine}.steps") if is_held else {}
        environment = os.environ | SETTINGS | own | (variables or {})
        program = self.python, FORK_CHILDREN, "-P", "-m", command.__name__ if is_held else "geo_diloco"
        self.launch(machine, *program, *arguments, environment=environment, cwd=self.root)

    def start_member(self, **options):
        invite = self.membership / "group-invite.txt"
        self.begin("member", "join", invite, "--name", "member", *self._member_flags, **options)

    def finetune(self, *flags, **options):
        """Run the stored command to its end, and return its output. Other options make it a new run."""
        return self.owners_command(*FINETUNE, *flags, **options)

    def owners_command(self, *arguments, status=0, **options):
        self.begin("owner", *arguments, **options)
        self.may_fail |= {"owner"}
        self.wait(lambda: self.processes["owner"].poll() is not None, "the end of the owner's command")
        assert self.ended("owner") == status, self.log("owner")
        return self.log("owner")

    def run_folders(self):
        """Return the member's folders of runs."""
        return list(self.membership.glob("group-run-*"))

    def wait_model(self):
        """Wait until the member's standby has completed a run, and return its folder."""
        (mark,) = self.wait(lambda: list(self.root.glob(f"{STANDBY}/complete")), "the member to hold the model")
        return mark.parent

    def read(self, path):
        return json.loads((self.root / path).read_text())
