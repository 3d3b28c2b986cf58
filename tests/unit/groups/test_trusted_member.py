"""What members do with a run that outlives its owner's machine."""

import os
import time
from types import SimpleNamespace

import pytest

from geo_diloco.config import default_root, peer_config_from
from geo_diloco.errors import ConfigError, DiskShortageError, GeoDilocoError, ResourceError
from geo_diloco.groups import member as member_module
from geo_diloco.groups.membership import BASES_BYTES, MemberFolder
from geo_diloco.groups.standby import ATTEMPTS, RETRY_MAX_S
from geo_diloco.node.addresses.settings import with_stored_settings
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.processes import attempts as attempts_module
from geo_diloco.runtime.discovery.contacts import read_contacts
from geo_diloco.runtime.wire.group import AWAITED_MAX, DETAIL_CHARACTERS_MAX, GroupStage, MemberState, StandbyState
from geo_diloco.runtime.wire.status import RunStatus
from tests.support.scripted_member import INVITE, Bench, run_id

RUN = run_id(1)
GB = 10**9
RELAY = "relay://" + "s" * 16 + "@192.0.2.1:31331"
GOES_ON = {"ongoing": RUN, "awaited": [RUN]}
SHARED = GOES_ON | {"invite": "gd1-learner", "standbys": ["192.0.2.2:1"]}
TRUSTED = SHARED | {"is_trusted": True, "standby_invite": "gd1-standby", "relays": RELAY}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start the member, or start it again on the same folder."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(member_module, "DISK_EVERY_S", 0)
    return lambda **settings: Bench(tmp_path, monkeypatch, **settings)


@pytest.fixture
def lose_owner(monkeypatch):
    return lambda: monkeypatch.setattr(member_module, "ASK_STANDBYS_S", -1)


@pytest.fixture
def machine(monkeypatch):
    """It has 20 GB of memory and 200 GB of free disk."""
    disk = SimpleNamespace(free=200 * GB)
    monkeypatch.setattr("geo_diloco.node.control.volunteer.total_memory", lambda: 20 * GB)
    monkeypatch.setattr("shutil.disk_usage", lambda path: disk)
    return disk


def obstacle_of(bench):
    return bench.member.report()["standby_obstacle"]


def standby_of(bench):
    return bench.member.report()["standby"]


def finish_alone(bench, lose_owner, monkeypatch):
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    lose_owner()
    bench.standbys[-1].is_complete = True
    bench.end(is_finished=True)
    assert standby_of(bench) == StandbyState.COMPLETE
    monkeypatch.setattr(member_module, "LINGER_S", -1)
    bench.act()
    monkeypatch.setattr(member_module, "ASK_STANDBYS_S", 60)


def test_only_a_trusted_member_with_an_address_stands_by(start):
    for fields in (SHARED, TRUSTED | {"relays": ""}):
        bench = start()
        assert bench.tell(GroupStage.TRAINING, **fields) == MemberState.TRAINING
        assert not bench.standbys


@pytest.mark.parametrize(
    ("own", "expected"),
    [({}, {"relay": RELAY, "host": "127.0.0.1"}), ({"announce": "192.0.2.2"}, {"relay": None, "host": "0.0.0.0"})],
)
def test_a_standby_opens_a_port_only_if_its_user_says_so_and_shares_the_limits(start, own, expected):
    bench = start(max_up="8mbit", max_disk="10GB", **own)
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    (learner,), (standby,) = bench.learners, bench.standbys
    assert {name: standby.order.settings.get(name) for name in expected} == expected
    assert not learner.config.can_serve
    assert learner.config.max_up + standby.order.settings["max_up"] == 10**6
    assert learner.order.settings["max_disk"] + standby.order.settings["max_disk"] == 10**10


def test_a_standbys_download_has_a_default_limit(start):
    bench = start()
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    assert 0 < bench.standbys[-1].order.download_limit <= BASES_BYTES


def test_a_resting_member_does_not_stand_by(start):
    bench = start()
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    bench.member.is_paused = True
    bench.act()
    assert not bench.member.is_busy


@pytest.mark.parametrize(
    ("kind", "remedy"),
    [
        (DiskShortageError, "a larger --max-disk"),
        (ResourceError, "a larger --max-memory"),
        (ConfigError, "another --port"),
        (GeoDilocoError, "see its terminal"),
    ],
)
def test_a_standby_that_keeps_failing_says_why_and_leaves_the_learner_alone(start, kind, remedy, monkeypatch):
    monkeypatch.setattr(attempts_module, "RETRY_S", 0.0)
    bench = start()
    bench.standby_failure = kind("private words")
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    assert bench.act() == MemberState.TRAINING
    assert standby_of(bench) == StandbyState.FAILED
    assert len(bench.standbys) == ATTEMPTS
    obstacle = obstacle_of(bench)
    assert remedy in obstacle
    assert kind.code in obstacle
    assert "`join` is restarted" in obstacle
    assert "private words" not in obstacle
    assert len(obstacle) <= DETAIL_CHARACTERS_MAX


@pytest.mark.parametrize(("stage", "run"), [(GroupStage.CLOSED, 0), (GroupStage.CLOSED, 1), (GroupStage.PREPARING, 0)])
def test_the_owners_other_commands_leave_an_ongoing_run_alone(start, stage, run):
    bench = start()
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    assert bench.tell(stage, run, is_trusted=True, relays=RELAY, **GOES_ON) == MemberState.TRAINING
    assert standby_of(bench) == StandbyState.RUNNING


def test_a_stopped_run_stays_stopped_after_a_restart(start):
    bench = start()
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    bench.tell(GroupStage.CLOSED, **TRUSTED | {"ongoing": ""})
    assert not bench.member.is_busy
    bench = start()
    bench.act()
    assert not bench.member.is_busy
    assert bench.member.run_without_owner is None


@pytest.mark.parametrize("run", [0, 1])
def test_trust_can_be_taken_back(start, lose_owner, run):
    bench = start()
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    lose_owner()
    assert bench.tell(GroupStage.TRAINING if run else GroupStage.CLOSED, run, **SHARED) == MemberState.TRAINING
    assert standby_of(bench) == StandbyState.NONE


def test_a_learner_that_already_trains_is_told_of_a_new_standby(start):
    bench = start()
    bench.tell(GroupStage.TRAINING, invite="gd1-learner")
    bench.tell(GroupStage.TRAINING, **SHARED)
    assert list(read_contacts(RunDir(default_root(RUN)).contacts).addresses) == SHARED["standbys"]


def test_a_member_that_restarts_without_the_owner_trains_once_a_standby_serves(start):
    start().tell(GroupStage.GATHERING, **SHARED)
    bench = start()
    assert bench.member.run_without_owner.standbys == SHARED["standbys"]
    bench.member.hear_standbys([RunStatus(role="follower")])
    assert bench.act() == MemberState.IDLE
    bench.member.hear_standbys([RunStatus(role="syncer")])
    assert bench.act() == MemberState.TRAINING
    assert bench.learners[0].order.settings["contacts"] == SHARED["standbys"]


def test_a_trusted_member_that_restarts_without_the_owner_stands_by_again(start):
    start().tell(GroupStage.TRAINING, **TRUSTED)
    bench = start()
    bench.act()
    assert standby_of(bench) == StandbyState.RUNNING


def test_a_standby_completes_its_report_however_long_that_takes(start, lose_owner, monkeypatch):
    bench = start()
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    lose_owner()
    bench.end(is_finished=True)
    monkeypatch.setattr(member_module, "ABSENT_S", -1)
    bench.act()
    assert standby_of(bench) == StandbyState.RUNNING


def test_a_result_outlasts_a_restart_and_another_run_until_it_is_collected(start, lose_owner, monkeypatch):
    bench = start()
    finish_alone(bench, lose_owner, monkeypatch)
    assert not bench.member.is_busy
    assert "until its owner collects it" in bench.said[-1]

    bench = start()
    assert bench.tell(GroupStage.TRAINING, run=2, awaited=[RUN]) == MemberState.TRAINING
    assert bench.member.report()["kept"] == {RUN: True}
    assert [each.name for each in (bench.root / f"group-run-{RUN}").iterdir()] == ["standby"]

    assert bench.tell(GroupStage.FINISHED, **TRUSTED) == MemberState.IDLE
    assert standby_of(bench) == StandbyState.RUNNING
    bench.tell(GroupStage.FINISHED, **TRUSTED | {"ongoing": "", "awaited": []})
    assert not bench.member.is_busy
    assert not bench.runs()


def test_a_standby_stays_for_an_owner_that_has_not_invited_it_again_yet(start):
    bench = start()
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    bench.standbys[-1].is_complete = True
    bench.tell(GroupStage.FINISHED, **TRUSTED | {"standby_invite": ""})
    assert standby_of(bench) == StandbyState.COMPLETE
    assert len(bench.standbys) == 1


@pytest.mark.parametrize("is_complete", [True, False])
@pytest.mark.parametrize(("awaited", "stays"), [(None, True), ([RUN], True), ([], False)])
def test_age_costs_a_run_only_once_the_owner_no_longer_awaits_it(
    start, lose_owner, monkeypatch, is_complete, awaited, stays
):
    bench = start()
    finish_alone(bench, lose_owner, monkeypatch)
    membership = bench.member._membership
    membership.mark_complete(RUN, is_complete=is_complete)
    membership.awaited = awaited
    for path in bench.root.rglob("*"):
        os.utime(path, (time.time() - 86400 * 1000,) * 2)
    membership.remove_old_runs()
    assert membership.is_kept(RUN) == stays


def test_a_waiting_result_counts_towards_the_disk_limit(start, lose_owner, monkeypatch):
    bench = start(max_disk="10MB")
    finish_alone(bench, lose_owner, monkeypatch)
    (bench.root / f"group-run-{RUN}/standby/chain.jsonl").write_bytes(bytes(10**6))
    bench.tell(GroupStage.TRAINING, run=2, awaited=[RUN])
    assert bench.learners[-1].order.settings["max_disk"] == 9 * 10**6


def test_another_process_sees_which_runs_wait_for_the_owner(start, lose_owner, monkeypatch):
    bench = start()
    other = MemberFolder(INVITE, bench.root)
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    assert other.waiting_runs() == {RUN: False}
    bench.tell(GroupStage.CLOSED, **TRUSTED | {"ongoing": "", "awaited": []})
    assert other.kept_runs() == {RUN: False}
    assert other.waiting_runs() == {}
    finish_alone(bench, lose_owner, monkeypatch)
    assert other.waiting_runs() == {RUN: True}


def test_a_result_is_reported_however_many_other_runs_are_kept(start):
    bench = start()
    membership = MemberFolder(INVITE, bench.root)
    runs = [run_id(number) for number in range(1, AWAITED_MAX + 2)]
    for run in runs:
        membership.standby_folder(run).mkdir(parents=True)
        RunDir(membership.standby_folder(run)).joined.touch()
    membership.mark_complete(runs[-1])
    bench.tell(GroupStage.CLOSED, run=0, awaited=runs[-1:])
    kept = bench.member.report()["kept"]
    assert len(kept) == AWAITED_MAX
    assert kept[runs[-1]]


def test_the_holder_of_a_result_keeps_trying_to_serve_it(start, lose_owner, monkeypatch):
    finish_alone(start(), lose_owner, monkeypatch)
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(attempts_module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    bench = start(max_disk="1MB")
    bench.standby_failure = DiskShortageError("too big")
    bench.tell(GroupStage.FINISHED, **TRUSTED)

    for wait_s in (1, 2):
        clock.now += wait_s
        bench.act()

    for wait_s in (4, 8, 16, 32, 64, RETRY_MAX_S, RETRY_MAX_S):
        attempts = len(bench.standbys)
        clock.now += wait_s - 1
        bench.act()
        assert len(bench.standbys) == attempts
        clock.now += 1
        bench.member.act()
        assert len(bench.standbys) == attempts + 1
        assert standby_of(bench) == StandbyState.FAILED
        assert "it keeps trying" in obstacle_of(bench)
        bench.act()
    assert bench.member.report()["kept"] == {RUN: True}

    bench.standby_failure = None
    clock.now += RETRY_MAX_S
    bench.act()
    assert standby_of(bench) == StandbyState.RUNNING
    assert not obstacle_of(bench)


@pytest.mark.parametrize("name", ["mirror", "elector"])
def test_a_member_can_decline_to_stand_by(start, name):
    bench = start(max_memory="10GB", **{name: False})
    assert bench.tell(GroupStage.TRAINING, **TRUSTED) == MemberState.TRAINING
    assert not bench.standbys
    assert bench.learners[-1].config.max_memory == 10 * GB
    assert standby_of(bench) == StandbyState.FAILED
    assert obstacle_of(bench) == f"declines to stand by; it must join again without --no-{name}"


def test_a_member_that_declines_keeps_its_result_and_is_waited_for(start, lose_owner, monkeypatch):
    finish_alone(start(), lose_owner, monkeypatch)
    bench = start(mirror=False)
    bench.tell(GroupStage.TRAINING, run=2, awaited=[RUN])
    bench.learners[-1].leave = lambda: None  # it is slow to leave, so the member has not turned to the result yet
    bench.tell(GroupStage.FINISHED, **TRUSTED)
    assert not bench.standbys
    assert standby_of(bench) == StandbyState.FAILED
    assert "declines" in obstacle_of(bench)
    assert bench.member.report()["kept"] == {RUN: True}


@pytest.mark.parametrize(("given", "memory"), [({}, 10 * GB), ({"max_memory": "15GB"}, 15 * GB)])
def test_a_volunteers_limits_cover_learner_and_standby_together(start, machine, given, memory):
    bench = start(volunteer=True, **given)
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    learner = bench.learners[-1]
    standby = peer_config_from(bench.standbys[-1].order.settings)
    assert standby.volunteer
    assert standby.max_memory == 0.4 * memory
    assert learner.config.max_memory == 0.6 * memory
    assert standby.max_disk == 40 * GB
    assert learner.order.settings["max_disk"] == 60 * GB
    assert learner.order.download_limit == BASES_BYTES


def test_a_volunteers_disk_limit_grows_when_space_is_freed(start, machine):
    bench = start(volunteer=True)
    machine.free = 400 * GB
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    assert bench.standbys[-1].order.settings["max_disk"] == 80 * GB


def test_the_ranks_of_a_machine_share_its_memory_limit(start, machine):
    bench = start(volunteer=True, node=SimpleNamespace(local_size=4, lost_node=lambda: None))
    bench.tell(GroupStage.TRAINING, **SHARED)
    assert bench.learners[-1].config.max_memory == 2.5 * GB


def test_a_standby_does_not_inherit_the_limits_of_an_earlier_join(start):
    for settings in ({"max_disk": "2MB", "max_memory": "1GB"}, {}):
        bench = start(**settings)
        bench.tell(GroupStage.TRAINING, **TRUSTED)
        order = bench.standbys[-1].order
        config = with_stored_settings(RunDir(order.run_dir), peer_config_from(order.settings))
    assert config.max_disk == config.max_memory == 0


def test_a_waiting_result_counts_towards_the_default_limit_of_other_runs_only(start, machine, lose_owner, monkeypatch):
    bench = start()
    finish_alone(bench, lose_owner, monkeypatch)
    (bench.root / f"group-run-{RUN}/standby/chain.jsonl").write_bytes(bytes(10**6))
    bench.tell(GroupStage.TRAINING, run=2, **TRUSTED | {"ongoing": run_id(2)})
    assert bench.standbys[-1].order.download_limit == BASES_BYTES - 10**6
    bench.tell(GroupStage.FINISHED, **TRUSTED)
    assert bench.standbys[-1].run == RUN
    assert bench.standbys[-1].order.download_limit is None


def test_the_state_of_a_standby_that_has_stopped_counts_towards_the_learners_disk(start):
    bench = start(max_disk="10MB")
    bench.tell(GroupStage.TRAINING, **TRUSTED)
    (bench.root / f"group-run-{RUN}/standby/chain.jsonl").write_bytes(bytes(10**6))
    bench.tell(GroupStage.TRAINING, **SHARED)
    assert bench.learners[-1].order.settings["max_disk"] == 9 * 10**6


def test_new_relays_reach_a_running_standby_and_outlast_a_restart_without_the_owner(start):
    route = "d" * 32
    new = RELAY.replace("192.0.2.1", "192.0.2.9")
    bench = start()
    bench.tell(GroupStage.TRAINING, **TRUSTED | {"standbys": [f"192.0.2.1:31331/{route}"]})
    news = {"relays": new, "contacts": [f"192.0.2.9:31331/{'a' * 32}"]}
    bench.tell(GroupStage.CLOSED, run=0, is_trusted=True, **GOES_ON, **news)
    assert [each.relays for each in bench.standbys] == [new]

    bench = start()
    bench.act()
    settings = bench.standbys[0].order.settings
    assert settings["relay"] == new
    assert f"192.0.2.9:31331/{route}" in settings["contacts"]
