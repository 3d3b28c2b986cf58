"""`group trust`, `--revoke`, `group remove` and `group leave` hit the right machine, and ask before work is lost."""

import json
import os
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from geo_diloco.cli import group as group_commands
from geo_diloco.cli.app import app
from geo_diloco.errors import ConfigError
from geo_diloco.groups import rights, stakes
from geo_diloco.groups.folder import MEMBERS_MAX, GroupAddress, GroupFolder, RunCopy, taking_turns
from geo_diloco.groups.host import GroupHost
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.runtime.wire.group import AWAITED_MAX, CheckIn, GroupStage, admission_proof
from geo_diloco.serving import group_run
from geo_diloco.serving.run import RunObserver
from geo_diloco.tools.admin.access.invites import access, create_invite
from tests.support.owner import Owner
from tests.support.ports import free_port
from tests.support.script_runs import command

ADA = "ad" * 32
BOB = "b0" * 32
EVE = "e0" * 32
RUN = "1" * 40


class Lab:
    """A group, served by a command that holds its turn until `release`."""

    def __init__(self, stack):
        port = free_port()
        self.folder = GroupFolder("lab")
        self.folder.set_address(GroupAddress(host="127.0.0.1", port=port, contacts=(f"127.0.0.1:{port}",)))
        self.host = GroupHost(self.folder, GroupStage.CLOSED, pytest.fail)
        self.secret = self.folder.read().secret
        self.release = stack.close
        stack.enter_context(taking_turns(self.folder.turn, pytest.fail))

    def check_in(self, key, name, **report):
        fields = {"group": "a" * 64, "nonce": "c" * 32, "proof": admission_proof(self.secret, key), "state": "idle"}
        fields |= {"standby": "none", "has_address": True}
        answer = self.host._answer(CheckIn(member=key, name=name, device="cpu", **fields | report))
        self.host._save()
        return answer

    def share(self, run, **copies):
        """Trust these members, and have each report whether its copy of the run is finished."""
        with self.folder.editing() as record:
            record.share(run)
        for name, is_finished in copies.items():
            key = {"ada": ADA, "bob": BOB}[name]
            self.check_in(key, name)
            self.folder.trust([key], is_trusted=True)
            self.check_in(key, name, run=run, kept={run: is_finished})

    def trusted(self):
        return {key for key, each in self.folder.read().members.items() if each.is_trusted}


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("geo_diloco.groups.host.ROLL_CALL_S", 0.0)
    with ExitStack() as stack:
        yield Lab(stack)


@pytest.fixture
def founder(tmp_path, lab, direct_peers):
    """The folder of a stopped run, to which ada has had three invites."""
    owner = Owner(tmp_path)
    owner.found().close()
    for number, role in enumerate(["standby", "standby", "learner"]):
        create_invite(owner.folder, role=role, name=f"{rights.invite_stem(role, ADA)}-{number:08x}")
    return owner.folder


def run_of(founder):
    return read_manifest(RunDir(founder)).run_id()


def valid_roles(founder):
    return [each["role"] for each in access(founder)["invites"] if ADA[:8] in each["name"] and each["state"] == "valid"]


# ---- which machine


def test_an_id_is_not_diverted_by_a_member_with_that_name(lab):
    lab.check_in(EVE, ADA[:8])
    with pytest.raises(ConfigError, match="counts only as an id"):
        command("group", "trust", "lab", ADA[:8])
    lab.check_in(ADA, "ada")
    said = command("group", "trust", "lab", ADA[:8])
    assert said == f"ada (id {ADA[:8]}, cpu) may now take over the runs of lab\n"
    assert lab.trusted() == {ADA}
    lab.check_in(EVE, "eve")
    assert f"removed eve (id {EVE[:8]}" in command("group", "remove", "lab", "eve")


@pytest.mark.parametrize("wanted", ["ada", ADA[:6]])
def test_a_name_that_fits_two_members_changes_nothing(lab, wanted):
    lab.check_in(EVE, wanted)
    lab.check_in(ADA, "ada")
    with pytest.raises(ConfigError, match="2 members") as refusal:
        command("group", "trust", "lab", wanted)
    assert all(key[:8] in refusal.value.problem for key in (ADA, EVE))
    assert not lab.trusted()


def test_a_member_is_asked_for_before_its_name_is_given_to_another(lab, monkeypatch):
    lab.check_in(EVE, "ada")
    lab.release()
    monkeypatch.setattr(GroupHost, "wait_roll_call", lambda host: lab.check_in(ADA, "ada"))
    with pytest.raises(ConfigError, match="2 members"):
        command("group", "trust", "lab", "ada")


def test_a_member_keeps_the_name_with_which_it_was_admitted(lab):
    lab.check_in(EVE, "eve")
    lab.check_in(EVE, "ada")
    with pytest.raises(ConfigError, match="no members"):
        command("group", "trust", "lab", "ada")
    removed = json.loads(command("group", "remove", "lab", "eve", "--json"))
    assert removed.items() >= {"removed": "eve", "id": EVE, "device": "cpu"}.items()


@pytest.mark.parametrize("arguments", [("trust", "lab", "ada", "--revoke"), ("remove", "lab", "ada")])
@pytest.mark.parametrize(("has_relay", "was_trusted"), [(True, True), (True, False), (False, True)])
def test_the_owner_is_told_who_keeps_the_relays_secrets(lab, arguments, has_relay, was_trusted):
    lab.check_in(ADA, "ada")
    lab.folder.trust([ADA], is_trusted=was_trusted)
    if has_relay:
        address = lab.folder.read().address
        lab.folder.set_address(address.model_copy(update={"relay": f"relay://{'s' * 32}@127.0.0.1:{address.port}"}))
    said = CliRunner().invoke(app, ["group", *arguments], catch_exceptions=False).stderr
    assert ("may keep the secrets of the group's relays" in said) == (has_relay and was_trusted)


def test_a_member_that_says_it_has_left_can_be_removed(lab):
    lab.check_in(EVE, "eve")
    lab.check_in(EVE, "eve", state="left")
    with pytest.raises(ConfigError, match="has left lab"):
        command("group", "trust", "lab", "eve")
    assert f"removed eve (id {EVE[:8]}, cpu)" in command("group", "remove", "lab", "eve")
    assert lab.check_in(EVE, "eve").stage == GroupStage.REFUSED


def test_a_member_that_returns_has_its_name_and_no_trust(lab):
    lab.share(RUN, ada=False)
    lab.check_in(ADA, "ada", state="left")
    assert not lab.check_in(ADA, "bob").is_trusted
    assert lab.folder.read().members[ADA].name == "ada"


def test_only_the_latest_departures_are_remembered(lab):
    lab.check_in(ADA, "ada")
    record = lab.folder.read()
    keys = [f"{number:064x}" for number in range(MEMBERS_MAX + 1)]
    for key in keys:
        record.members[key] = record.members[ADA]
        record.dismiss(key)
    assert list(record.departed) == keys[1:]


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        ({"standby_obstacle": "declines to stand by"}, "declines to stand by"),
        ({"has_address": False}, "must join with --announce or --relay"),
    ],
)
def test_a_trusted_member_that_cannot_take_over_is_named(lab, report, expected):
    lab.check_in(ADA, "ada", **report)
    assert command("group", "trust", "lab", "ada").startswith(f"ada (id {ADA[:8]}, cpu) is trusted, but {expected}")
    assert f"; it {expected}" in command("group", "members")


def test_trust_says_when_it_reaches_a_run_that_is_handed_over(lab):
    lab.share(RUN, ada=False)
    lab.check_in(BOB, "bob")
    assert "once you repeat its command" in command("group", "trust", "lab", "bob")
    assert "once you repeat its command" not in command("group", "trust", "lab", "ada")


# ---- in which runs


@pytest.mark.parametrize("state", ["another command has the turn", "a later run has opened"])
@pytest.mark.parametrize(("words", "left"), [("trust lab ada --revoke", ["learner"]), ("remove lab ada", [])])
def test_rights_end_in_every_awaited_run(lab, founder, state, words, left):
    lab.share(run_of(founder), ada=False)
    if state == "a later run has opened":
        lab.share(RUN)
        lab.release()
    command("group", *words.split(), "--yes")
    assert valid_roles(founder) == left


def test_rights_end_before_the_founder_of_a_resumed_run_starts(lab, founder, monkeypatch):
    lab.check_in(ADA, "ada")

    def start(*arguments, **options):
        raise SystemExit(valid_roles(founder))

    monkeypatch.setattr("geo_diloco.node.api.founder.Founder", start)
    run = group_run.GroupRun(lab.folder, None, None, pytest.fail)
    run._founder_config = lambda: None
    with pytest.raises(SystemExit) as start_of_founder:
        run.serve(founder, RunObserver())
    assert start_of_founder.value.code == ["learner"]


def test_only_a_trusted_member_holds_up_the_next_run(lab):
    lab.check_in(EVE, "eve", run=RUN, standby="running")
    assert not group_run._is_still_served(lab.host, RUN)
    lab.folder.trust([EVE], is_trusted=True)
    assert group_run._is_still_served(lab.host, RUN)


# ---- what would be lost


@pytest.mark.parametrize("words", ["trust lab ada --revoke", "remove lab ada"])
def test_a_waiting_model_is_not_given_up_without_a_yes(lab, words):
    lab.share(RUN, ada=True)
    lab.check_in(ADA, "ada", state="offline")
    with pytest.raises(ConfigError, match=f"would lose the finished model of run {RUN[:8]}.*--yes"):
        command("group", *words.split())
    assert lab.trusted() == {ADA}
    command("group", *words.split(), "--yes")
    assert not lab.trusted()


@pytest.mark.parametrize(("reply", "stays"), [("n", True), ("", True), ("y", False)])
def test_a_terminal_is_asked(lab, monkeypatch, reply, stays):
    lab.share(RUN, ada=True)
    monkeypatch.setattr(group_commands, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    result = CliRunner().invoke(app, ["group", "remove", "lab", "ada"], input=f"{reply}\n")
    assert "would lose the finished model" in result.stderr
    assert bool(lab.trusted()) == bool(result.exit_code) == stays


def test_nobody_is_asked_while_another_member_holds_the_model(lab):
    lab.share(RUN, ada=True, bob=True)
    with pytest.raises(ConfigError, match="the finished model"):
        command("group", "trust", "lab", "ada", "bob", "--revoke")
    command("group", "remove", "lab", "ada")
    assert lab.trusted() == {BOB}


def test_unfinished_work_counts_if_it_is_much_or_may_have_ended(lab, founder):
    run = run_of(founder)

    def losses():
        return " ".join(stakes.losses_without(lab.folder, [ADA]))

    lab.share(run, ada=False)
    assert not losses()
    lab.check_in(ADA, "ada", state="offline")
    assert "even the finished model" in losses()
    long_ago = time.time() - 3 * 3600
    os.utime(founder / "chain.jsonl", (long_ago, long_ago))
    assert losses() == f"up to 3.0 h of the merged work of run {run[:8]}"
    with lab.folder.editing() as record:
        record.members[ADA].copies[run].may_be_ahead = False
    assert not losses()


def test_removing_the_owners_folder_names_the_waiting_model(lab, founder):
    lab.share(run_of(founder), ada=True)
    with pytest.raises(ConfigError, match="the only way to collect the model"):
        command("remove", founder)


def test_removing_the_owners_folder_lets_the_members_delete_that_run(lab, founder):
    """An awaited copy never expires, and would take a member's disk for good."""
    run = run_of(founder)
    lab.share(RUN, ada=True)
    lab.share(run, bob=False)
    assert lab.check_in(BOB, "bob", run=run, kept={run: False}).awaited == [RUN, run]
    command("remove", founder, "--yes")
    assert lab.check_in(BOB, "bob", run=run, kept={run: False}).awaited == [RUN]
    assert not lab.folder.read().ongoing


def test_a_member_is_asked_before_it_leaves_with_a_model(lab):
    membership = MemberFolder(lab.folder.invite())
    membership.root.mkdir(parents=True)
    membership.enter()
    joined = RunDir(membership.standby_folder(RUN)).joined
    joined.parent.mkdir(parents=True)
    joined.touch()
    membership.mark_complete(RUN)
    with pytest.raises(ConfigError, match="leaving lab would lose the finished model"):
        command("group", "leave")
    assert joined.exists()
    assert "Its owner is away" in command("group", "leave", "--yes")
    assert not joined.exists()


# ---- who holds what


def test_a_holder_is_remembered_until_it_says_that_its_copy_is_gone(lab):
    lab.share(RUN, ada=True)
    lab.check_in(EVE, "eve", kept={RUN: True})
    lab.share("2" * 40)
    lab.check_in(ADA, "ada", state="offline")
    assert list(lab.folder.read().holders(RUN)) == [ADA]
    assert [each["holds_model"] for each in json.loads(command("group", "members", "--json"))] == [True, False]
    lab.check_in(ADA, "ada")
    assert not lab.folder.read().holders(RUN)


def test_later_runs_never_push_a_finished_model_out(lab):
    lab.share(RUN, ada=True)
    with lab.folder.editing() as record:
        for number in range(2 * AWAITED_MAX):
            record.share(f"{number:040x}")
    assert record.waiting_models() == [RUN]
    assert len(record.awaited) == AWAITED_MAX
    group_run._check_has_room(lab.host, "")

    with lab.folder.editing() as record:
        record.members[ADA].copies = {run: RunCopy(is_finished=True) for run in record.awaited}
    group_run._check_has_room(lab.host, RUN)
    with pytest.raises(ConfigError, match="can keep no more"):
        group_run._check_has_room(lab.host, "")
