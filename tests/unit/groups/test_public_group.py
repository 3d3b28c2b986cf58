"""A public group gives strangers a public run's invite and nothing more, and adds up their credit."""

import asyncio
import json
import shlex
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from geo_diloco.cli import app as cli
from geo_diloco.config import PeerConfig, manifest_template
from geo_diloco.errors import ConfigError
from geo_diloco.groups import host as host_module
from geo_diloco.groups import member
from geo_diloco.groups.client import GroupClient
from geo_diloco.groups.consent import check_is_public
from geo_diloco.groups.folder import GroupAddress, GroupFolder, GroupPublishing, StageRecord, taking_turns
from geo_diloco.groups.host import GroupHost
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.manifest import RunManifest
from geo_diloco.monitoring.public_page.render import page_files
from geo_diloco.monitoring.public_page.summary import summarize
from geo_diloco.node.folder.rundir import RunDir, quota_path
from geo_diloco.node.publishing.location import PublicLocation
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.transfer.throttle import Quota
from geo_diloco.runtime.wire.credit import PersonRow
from geo_diloco.runtime.wire.group import GroupInvite, GroupStage, MemberState
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.serving import public_group
from geo_diloco.serving.public_group import MemberPage, PublicRun, group_history, group_summary
from tests.support.ports import free_port
from tests.support.public_status import MARKUP, public_status
from tests.support.scripted_member import INVITE, Bench

RUN = "1" * 40
LAN = "192.168.7.7:1"


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def command(monkeypatch, capsys):
    def run(line, status=0):
        monkeypatch.setattr(sys, "argv", ["geo-diloco", *shlex.split(line)])
        try:
            cli.main()
        except SystemExit as end:
            assert (end.code or 0) == status
        else:
            assert status == 0
        printed = capsys.readouterr()
        return printed.err if status else printed.out

    return run


def group(public):
    port = free_port()
    folder = GroupFolder("lab")
    folder.set_address(GroupAddress(host="127.0.0.1", port=port, contacts=(f"127.0.0.1:{port}", LAN)), public)
    return folder


def check_in(invite, name):
    async def ask():
        async with make_session() as session:
            membership = MemberFolder(replace(invite, contacts=invite.contacts[:1]), Path(name))
            return await GroupClient(membership, session, name=name).check_in(state=MemberState.IDLE)

    return asyncio.run(ask())


def test_volunteers_get_the_public_invite_leave_no_record_and_never_fill_the_group(monkeypatch):
    monkeypatch.setattr(host_module, "MEMBERS_MAX", 1)
    monkeypatch.setattr(host_module, "VOLUNTEERS_KEPT", 2)
    folder = group(GroupPublishing())
    host = GroupHost(folder, GroupStage.PREPARING, pytest.fail)
    with host.serving():
        ada = check_in(folder.invite(), "ada").member
        folder.trust([ada], is_trusted=True)
        with folder.editing() as record:
            record.share(RUN)
        stored = folder.read()
        own = {"invites": {ada: "gd1-own"}, "standby_invites": {ada: "gd1-standby"}}
        host.announce(stage=GroupStage.TRAINING, run=RUN, public_invite="gd1-public", **own)
        assert check_in(folder.invite(), "ada").standby_invite == "gd1-standby"
        for name in ("ada", "bo", "cy", "di"):  # the key of a trusted member gives nothing with this invite
            answer = check_in(folder.volunteers_invite(), name)
            assert (answer.stage, answer.invite) == (GroupStage.TRAINING, "gd1-public")
            assert not (answer.is_trusted or answer.standby_invite or answer.relays or answer.awaited)
            assert LAN not in answer.contacts
        assert len(host._volunteers) == 2
    assert folder.read() == stored
    assert LAN not in folder.volunteers_invite().contacts
    with pytest.raises(ConfigError, match="no members"):
        folder.trust([answer.member], is_trusted=True)


def test_a_private_group_refuses_a_volunteer():
    folder = group(None)
    host = GroupHost(folder, GroupStage.TRAINING, pytest.fail)
    with host.serving():
        assert check_in(replace(folder.invite(), secret="", is_public=True), "eve").stage == GroupStage.REFUSED


def test_a_volunteer_never_stands_by_and_keeps_its_host_name(tmp_path, monkeypatch):
    bench = Bench(tmp_path, monkeypatch, invite=replace(INVITE, secret="", is_public=True))
    offer = {"is_trusted": True, "standby_invite": "gd1-s", "relay": "relay://r", "relays": "relay://r"}
    assert bench.tell(GroupStage.TRAINING, invite="gd1-x", **offer) == MemberState.TRAINING
    (learner,) = bench.learners
    assert not bench.standbys
    assert (learner.config.name, learner.order.public_group) == ("", INVITE.group)


def test_a_group_keeps_its_kind(command):
    created = json.loads(command("group create lab --public --announce 127.0.0.1 --json"))
    assert GroupInvite.parse(created["invite"]).is_for_volunteers
    assert not GroupInvite.parse(created["members_invite"]).is_for_volunteers
    assert json.loads(command("group create lab --json")) == created
    moved = json.loads(command("group create lab --announce 127.0.0.1 --port 2000 --json"))
    assert GroupInvite.parse(moved["invite"]).is_for_volunteers
    published = json.loads(command("group create lab --publish www --public-url https://example.org/lab --json"))
    assert published == moved | {"page": "https://example.org/lab/index.html"}

    command("group create own --announce 127.0.0.1")
    assert "GD-103: --public: own is private" in command("group create own --public", status=2)
    assert "only a public group" in command("group create own --publish w --public-url https://a.org", status=2)
    assert GroupFolder("own").read().public is None


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("start private.toml --group lab", "GD-103: this run is private, and anybody can join lab"),
        ("finetune m rows.jsonl --group lab", "GD-103: --group: the runs of `finetune` are private"),
        ("start open.toml --group lab --publish www --public-url https://example.org", "share one location"),
        ("join INVITE --announce 127.0.0.1", "a volunteer can't take over"),
    ],
)
def test_what_a_public_group_refuses(command, line, expected):
    folder = group(GroupPublishing())
    Path("rows.jsonl").touch()
    Path("private.toml").write_text(manifest_template())
    Path("open.toml").write_text(manifest_template().replace('admission = "token"', 'admission = "open"'))
    assert expected in " ".join(command(line.replace("INVITE", folder.volunteers_invite().to_string()), 2).split())
    assert not list(Path("state").glob("*/runs/*"))


def test_a_stored_open_run_without_roles_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="could become its syncer"):
        check_is_public(RunManifest(admission="open"), "lab", tmp_path)


def test_the_page_adds_up_the_runs_and_invites_after_the_end():
    def stage(name, *people, **facts):
        rows = [PersonRow(digit * 12, person, tokens, 1) for digit, person, tokens in people]
        return StageRecord(run=RUN, name=name, place=name, folder="", founder="", served_at=0, people=rows, **facts)

    first = stage(MARKUP, ("a", "ada", 50), ("b", "bo", 30), ("c", "rude", 10), is_finished=True)
    second = stage("chat", ("b", "", 40), ("d", "di", 5), hidden=["c" * 12])
    folder = group(GroupPublishing())
    history = group_history(folder, [first, second])
    own = summarize(public_status(finished=True), invite="", parameters=1, now=0)
    summary = group_summary(own, history, second.people, second.hidden)
    assert [(each.name, each.tokens) for each in summary.leaders] == [("bo", 70), ("ada", 50), ("", 10), ("di", 5)]
    assert (summary.people, summary.stages[0].tokens) == (4, 90)
    files = page_files(summary) | {"group.json": history.model_dump_json()}
    assert folder.volunteers_invite().to_string() in files["index.html"]
    assert MARKUP not in files["index.html"]
    assert not any(secret in text for secret in ("rude", folder.invite().to_string()) for text in files.values())


def server_of(people, **changes):
    """Stands in for a founder or a standby."""
    status = public_status(run=RUN, **changes)
    Path("run").mkdir(exist_ok=True)
    Path("run/invite.txt").write_text(Invite(run=RUN, bootstraps=(), contacts=("192.0.2.1:1",)).to_string())
    return SimpleNamespace(
        info=SimpleNamespace(run=RUN, name="chat", run_dir=Path("run"), peer="ab" * 32),
        status=lambda: status.model_dump(mode="json"),
        failure=None,
        is_finished=status.finished,
        _writes_page=True,
        _ctx=SimpleNamespace(public_url="https://example.org/run-1", access=SimpleNamespace(is_private=False)),
        _public_figures=lambda *_, **__: (people, frozenset(), summarize(status, invite="", parameters=1, now=0)),
    )


def serve(folder, people, **changes):
    run = PublicRun(GroupHost(folder, GroupStage.TRAINING, pytest.fail), server_of(people, **changes), print)
    run.close(goes_on=False)


def page():
    return json.loads(Path("www/run.json").read_text())


@pytest.fixture
def published():
    folder = group(GroupPublishing(publish=str(Path("www").absolute()), public_url="https://example.org"))
    people = [PersonRow("a" * 12, "ada", 50, 1)]
    folder.save_stage(StageRecord(run="2" * 40, name="a", place="a", folder="", founder="", served_at=0, people=people))
    return folder


def test_a_run_opens_and_claims_the_groups_location_once(published, monkeypatch):
    opened = []
    claims = []
    monkeypatch.setattr(public_group, "PublicLocation", lambda url: opened.append(url) or PublicLocation(url))
    monkeypatch.setattr(PublicLocation, "claim", lambda *arguments: claims.append(arguments))
    serve(published, [])
    assert (len(opened), len(claims), page()["people"]) == (1, 1, 1)


def test_everybody_can_find_their_rank(published):
    serve(published, [PersonRow(f"{n:012x}", MARKUP if n == 149 else f"p{n}", 1000 - n, 1) for n in range(150)])
    assert 'href="people.html"' in Path("www/index.html").read_text()
    others = Path("www/people.html").read_text()
    assert '<td>151</td><td><bdi class="name">ada</bdi>' in others
    assert ">p100<" in others and ">p99<" not in others and MARKUP not in others


@pytest.mark.parametrize(("run", "tokens"), [(RUN, 57), ("3" * 40, 50)])
def test_a_member_keeps_the_page_unless_the_owner_has_gone_on_to_another_run(published, run, tokens):
    serve(published, [])
    history = Path("www/group.json")
    history.write_text(history.read_text().replace(RUN, run))
    kept = MemberPage(published.read().public.publish, pytest.fail)
    kept.update(server_of([PersonRow("a" * 12, "", 7, 1)]))
    kept._page.wait()
    assert [(each["name"], each["tokens"]) for each in page()["leaders"]] == [("ada", tokens)]
    assert page()["invite"] == published.volunteers_invite().to_string()


def test_a_closed_group_invites_nobody_until_its_next_run(published, command, monkeypatch):
    monkeypatch.setattr(host_module, "ROLL_CALL_S", 0)
    serve(published, [], finished=True)
    before = page()
    with taking_turns(published.turn, pytest.fail):
        assert "is going on" in command("group close lab", 2)
    command("group close lab")
    assert page() == before | {"invite": ""}
    assert "The group is closed" in Path("www/index.html").read_text()

    monkeypatch.setattr(member, "_describe_device", lambda *_: ("cpu", False, False))
    invite = published.volunteers_invite()
    membership = MemberFolder(invite, Path("ada"))
    said = []
    with GroupHost(published, GroupStage.CLOSED, pytest.fail).serving():
        member.serve_group(membership, PeerConfig(), said.append, at_login=False)
    assert "lab has closed" in said[-1] and not list(Path("ada").glob("group-*"))

    serve(published, [], finished=True)
    assert page()["invite"] == ""
    serve(published, [])
    assert page()["invite"] == invite.to_string()


@pytest.mark.parametrize("learner", ["", "cuda-1"])
def test_the_quota_lasts_from_one_run_to_the_next(learner):
    membership = MemberFolder(INVITE, Path("ada"))
    first, second = (RunDir(membership.run_folder(digit * 40) / learner) for digit in "12")
    first.root.mkdir(parents=True)
    Quota(quota_path(first), 1000, clock=lambda: 0).spend(700)
    membership.remove_runs()
    assert Quota(quota_path(second), 1000, clock=lambda: 0).used == 700
    membership.end()
    assert not list(membership.root.iterdir())
