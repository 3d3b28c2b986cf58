"""The owner admits members and signs what it tells them. Host and clients are real, on loopback."""

import asyncio
import urllib.error
import urllib.request
from dataclasses import replace

import pytest

from geo_diloco.errors import ConfigError, InviteError, RemoteProtocolError
from geo_diloco.groups import host as host_module
from geo_diloco.groups.client import GroupClient
from geo_diloco.groups.folder import GroupAddress, GroupFolder, MemberRecord
from geo_diloco.groups.host import GroupHost
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.wire.group import Announcement, CheckIn, GroupInvite, GroupStage, MemberState
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite, encode_fields
from tests.support.ports import free_port


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    port = free_port()
    folder = GroupFolder("lab")
    folder.set_address(GroupAddress(host="127.0.0.1", port=port, contacts=(f"127.0.0.1:{port}",)))
    host = GroupHost(folder, GroupStage.CLOSED, pytest.fail)
    with host.serving():
        yield host


def check_in(invite, folder, state=MemberState.IDLE):
    async def ask():
        async with make_session() as session:
            return await GroupClient(MemberFolder(invite, folder), session, name=folder.name).check_in(state=state)

    return asyncio.run(ask())


def test_each_member_gets_only_its_own_invite(host, tmp_path):
    invite = host.folder.invite()
    ada = check_in(invite, tmp_path / "ada").member
    host.announce(stage=GroupStage.TRAINING, run="1" * 40, invites={ada: "gd1-ada"})
    assert check_in(invite, tmp_path / "ada").invite == "gd1-ada"
    other = check_in(invite, tmp_path / "bo")
    assert (other.stage, other.invite, other.run) == (GroupStage.PREPARING, "", "")


def test_only_a_trusted_member_gets_a_standby_invite_and_the_relays_secret(host, tmp_path):
    invite = host.folder.invite()
    ada = check_in(invite, tmp_path / "ada").member
    host._address = host._address.model_copy(update={"relay": "relay://secret"})
    host.announce(stage=GroupStage.TRAINING, run="1" * 40, invites={ada: "gd1-a"}, standby_invites={ada: "gd1-s"})
    for is_trusted in (True, False):
        host.folder.trust(["ada"], is_trusted=is_trusted)
        answer = check_in(invite, tmp_path / "ada")
        assert answer.is_trusted == bool(answer.standby_invite) == bool(answer.relays) == is_trusted


def test_a_stranger_learns_nothing_and_leaves_no_record(host, tmp_path):
    host.announce(stage=GroupStage.TRAINING, run="1" * 40, title="secret")
    answer = check_in(replace(host.folder.invite(), secret="guess"), tmp_path / "eve")
    assert (answer.stage, answer.run, answer.title) == (GroupStage.REFUSED, "", "")
    assert not host.members()


def test_a_removal_replaces_the_invite_and_keeps_the_others(host, tmp_path):
    old = host.folder.invite()
    for name in ("ada", "bo"):
        check_in(old, tmp_path / name)
    host.folder.remove_member("bo")
    stages = {name: check_in(old, tmp_path / name).stage for name in ("ada", "bo", "new")}
    assert stages == {"ada": GroupStage.CLOSED, "bo": GroupStage.REFUSED, "new": GroupStage.REFUSED}
    assert check_in(host.folder.invite(), tmp_path / "new").stage == GroupStage.CLOSED


def test_members_with_one_name_are_removed_by_id(host, tmp_path):
    first, second = (check_in(host.folder.invite(), tmp_path / each / "pc").member for each in "ab")
    with pytest.raises(ConfigError, match="2 members"):
        host.folder.remove_member("pc")
    host.folder.remove_member(first[:8])
    assert list(host.members()) == [second]


def test_a_member_that_leaves_is_forgotten(host, tmp_path):
    check_in(host.folder.invite(), tmp_path / "ada")
    check_in(host.folder.invite(), tmp_path / "ada", MemberState.LEFT)
    assert not host.members()


def test_a_full_group_admits_nobody(host, tmp_path, monkeypatch):
    monkeypatch.setattr(host_module, "MEMBERS_MAX", 1)
    stages = [check_in(host.folder.invite(), tmp_path / name).stage for name in ("ada", "bo", "ada")]
    assert stages == [GroupStage.CLOSED, GroupStage.REFUSED, GroupStage.CLOSED]


def test_another_server_at_the_owners_address_is_not_believed(host, tmp_path):
    assert check_in(replace(host.folder.invite(), group=Identity.generate().peer_id), tmp_path / "ada") is None


def test_plain_http_is_refused(host):
    with pytest.raises(urllib.error.HTTPError, match="403") as refusal:
        urllib.request.urlopen(f"http://{host.folder.invite().contacts[0]}/v1/group", b"x")
    refusal.value.close()


@pytest.mark.parametrize("fault", ["old", "other_member", "other_owner", "forged", "changed", "cut"])
def test_only_the_owners_answer_to_this_check_in_counts(fault):
    owner, stranger = Identity.generate(), Identity.generate()
    fields = {"group": owner.peer_id, "member": "b" * 64, "nonce": "c" * 32}
    asked = CheckIn(**fields, proof="d" * 64, name="ada", state="idle")

    def answer(signer=owner, **changes):
        return Announcement(**fields | changes, stage="training", invite="gd1-a").signed(signer)

    assert Announcement.answering(asked, answer()).invite == "gd1-a"
    data = {
        "old": answer(nonce="e" * 32),
        "other_member": answer(member="e" * 64),
        "other_owner": answer(stranger, group=stranger.peer_id),
        "forged": answer(stranger),
        "changed": answer().replace(b"gd1-a", b"gd1-b"),
        "cut": answer()[:-1],
    }
    with pytest.raises(RemoteProtocolError):
        Announcement.answering(asked, data[fault])


def test_the_two_kinds_of_invite_are_told_apart():
    group = GroupInvite(group="a" * 64, name="lab", secret="s", contacts=("192.0.2.1:1",))
    assert GroupInvite.parse(group.to_string()) == group
    assert GroupInvite.parse(Invite(run="a" * 40, bootstraps=(), contacts=group.contacts).to_string()) is None
    with pytest.raises(InviteError, match="a group's"):
        Invite.parse(group.to_string())


@pytest.mark.parametrize(
    "change", [{"name": "../x"}, {"group": "x"}, {"contacts": []}, {"contacts": [1]}, {"secret": 1}]
)
def test_a_malformed_invite_is_refused(change):
    fields = {"group": "a" * 64, "name": "lab", "secret": "s", "contacts": ["192.0.2.1:1"]}
    with pytest.raises(InviteError, match="malformed"):
        GroupInvite.parse(encode_fields(fields | change))


def test_a_resumed_run_is_credited_once():
    member = MemberRecord(name="ada")
    member.credit("first", {"a": 10})
    member.credit("second", {"b": 5})
    member.credit("second", {"b": 7, "c": 1})
    assert (member.runs, member.tokens) == (2, 18)
