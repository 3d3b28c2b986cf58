"""What the owner decides about its trusted members."""

import json
import math
import time
from contextlib import closing, nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from geo_diloco.errors import TransferError
from geo_diloco.groups.folder import GroupAddress, GroupRecord, MemberRecord, MemberSighting, RunCopy
from geo_diloco.runtime.storage.archive import Shortfall
from geo_diloco.runtime.wire.group import AWAITED_MAX, StandbyState
from geo_diloco.serving import succession
from geo_diloco.serving.crew import GroupCrew
from geo_diloco.serving.succession import RECLAIM_S, check_has_model, patience

RUN = "1" * 40
ADA = MemberRecord(name="ada", is_trusted=True, copies={RUN: RunCopy(address="192.0.2.1:1")})
FINISHER = ADA.model_copy(update={"copies": {RUN: RunCopy(is_finished=True)}})
BOB = MemberRecord(name="bob")
OFFLINE = MemberSighting()


def online(**fields):
    return MemberSighting(**{"at": time.time() + 3600, "state": "idle", "run": RUN, "standby": "none"} | fields)


def crew_of(*members, has_relay=True, is_cut_off=False):
    crew = object.__new__(GroupCrew)
    crew.run = RUN
    crew.members = {f"{number:064x}": each for number, each in enumerate(members)}
    crew.is_shared = True
    crew._is_overtaken = False
    crew._host = SimpleNamespace(has_relay=has_relay, is_cut_off=is_cut_off, contacts=())
    return crew


@pytest.mark.parametrize(
    ("ada", "bob", "behind_s", "expected"),
    [
        (OFFLINE, online(), 5, RECLAIM_S),
        (OFFLINE, online(), 1800, 1800),
        (OFFLINE, online(), 7200, math.inf),
        (OFFLINE, online(has_seen_end=True), 5, math.inf),
        (OFFLINE, OFFLINE, 5, math.inf),
        (online(state="resting", kept={RUN: False}), online(), 5, math.inf),
        (online(standby=StandbyState.FAILED, kept={RUN: False}), online(), 5, math.inf),
    ],
)
def test_the_owner_waits_for_as_long_as_the_work_at_stake_is_worth(ada, bob, behind_s, expected):
    assert patience(crew_of((ADA, ada), (BOB, bob)), behind_s) == expected


def test_a_finished_model_is_awaited_whatever_a_witness_says():
    assert patience(crew_of((FINISHER, OFFLINE), (BOB, online())), 5) == math.inf


def test_a_holder_whose_standby_has_failed_gets_an_invite_to_try_again():
    crew = crew_of()
    assert crew._may_stand_by(FINISHER, online(standby_obstacle="has a full disk", kept={RUN: True}))
    assert not crew._may_stand_by(ADA, online(standby_obstacle="has a full disk"))


def test_a_model_that_was_finished_out_of_reach_neither_stops_the_run_nor_is_overwritten():
    seen = online(kept={RUN: True})
    crew = crew_of((FINISHER, seen))
    assert crew.has_result
    crew._is_overtaken = True
    assert not crew.has_result
    assert not crew._may_stand_by(FINISHER, seen)


def test_the_holders_in_a_record_of_0_13_0_are_known():
    members = {
        "a": {"name": "ada", "is_trusted": True, "standby_address": "192.0.2.1:1"},
        "b": {"name": "bob", "is_trusted": True, "standby_address": ""},
        "c": {"name": "cy", "is_trusted": False, "standby_address": ""},
    }
    stored = {"secret": "s", "address": {}, "members": members, "awaited": [RUN, "2" * 40]}
    record = GroupRecord.model_validate_json(json.dumps(stored))
    assert [list(record.holders(run)) for run in record.awaited] == [["a", "b"], ["a", "b"]]
    assert [record.standby_addresses(run) for run in record.awaited] == [[], ["192.0.2.1:1"]]
    assert GroupRecord.model_validate_json(record.model_dump_json()) == record


@pytest.mark.parametrize(
    ("seen", "has_relay", "expected"),
    [
        (OFFLINE, True, "is offline"),
        (online(standby=StandbyState.FAILED), True, "could not stand by; its terminal says why"),
        (online(standby_obstacle="has a full disk"), True, "has a full disk"),
        (online(), False, "must join with --announce or --relay"),
        (online(has_address=True), False, ""),
        (online(), True, ""),
    ],
)
def test_the_owner_learns_why_a_trusted_member_cannot_take_over(seen, has_relay, expected):
    why = crew_of(has_relay=has_relay).why_no_standby(seen)
    assert why.startswith(expected)
    assert bool(why) == bool(expected)


def test_a_run_is_awaited_until_the_owner_has_everything():
    record = GroupRecord(secret="s", address=GroupAddress())
    runs = [f"{number:040x}" for number in range(AWAITED_MAX + 1)]
    for run in runs:
        record.share(run)
    record.settle(runs[-1], has_everything=False)
    record.settle(runs[1], has_everything=True)
    assert (record.ongoing, record.awaited) == ("", runs[2:])


def test_a_model_is_not_collected_while_updates_are_missing(monkeypatch):
    def status(complete_seq):
        return SimpleNamespace(seq=9, election=SimpleNamespace(best=(0, 2, complete_seq, "digest")))

    check_has_model(status(9))
    with pytest.raises(TransferError, match="repeat this command"):
        check_has_model(status(7))
    assert succession.status_with_model(iter([status(7), status(9)]).__next__) == status(9)
    monkeypatch.setattr(succession, "STORE_S", 0)
    with pytest.raises(TransferError):
        succession.status_with_model(lambda: status(7))


@pytest.mark.parametrize("was_asleep", [True, False], ids=["asleep", "cut off"])
def test_an_owner_that_hears_another_member_first_keeps_the_trusted_ones_work(was_asleep, tmp_path, monkeypatch):
    now = 0
    clock = SimpleNamespace(monotonic=lambda: now, time=lambda: time.time() + now)
    monkeypatch.setattr(succession, "time", clock)
    monkeypatch.setattr("geo_diloco.groups.stakes.time", clock)
    monkeypatch.setattr(succession, "folder_principal", Mock())
    monkeypatch.setattr(succession, "signed_session", nullcontext)
    reform = Mock()
    monkeypatch.setattr("geo_diloco.tools.admin.reform.reform", reform)
    (tmp_path / "chain.jsonl").touch()
    crew = crew_of((ADA, OFFLINE), (BOB, OFFLINE))
    with closing(succession.Succession(Mock(run_dir=tmp_path), crew, "lab", Mock())) as owner:
        for now in range(600 * was_asleep, 1300, 5):
            crew.members[f"{1:064x}"] = BOB, online() if now >= 600 else OFFLINE
            owner.reclaim_if_lost(has_syncer=False)
            assert reform.called == (now >= 1200)


def test_an_owner_without_a_relay_neither_takes_the_run_back_nor_advises_to_revoke(tmp_path, monkeypatch):
    now = 0
    monkeypatch.setattr(succession, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(succession, "folder_principal", Mock())
    monkeypatch.setattr(succession, "signed_session", nullcontext)
    (tmp_path / "chain.jsonl").touch()
    crew = crew_of((ADA, OFFLINE), is_cut_off=True)
    said = []
    with closing(succession.Succession(Mock(run_dir=tmp_path), crew, "lab", said.append)) as owner:
        for now in range(0, 600, 5):
            crew._host.is_cut_off = now < 500
            owner.reclaim_if_lost(has_syncer=False)
            assert bool(said) == (now >= 505)


def collection_from(*members, shortfall=None):
    """Return what `collect_snapshots` decides and says, if every copy ends with this shortfall."""
    said = []
    deciding = object.__new__(succession.Succession)
    deciding._founder = Mock(run_dir="founder", **{"_copy_snapshots.return_value": shortfall})
    deciding._crew = crew_of(*members)
    deciding._say = said.append
    deciding._collecting_since = 0.0
    return deciding.collect_snapshots(), " ".join(said)


COMPLETE = online(standby=StandbyState.COMPLETE, kept={RUN: True})


def test_a_collection_is_complete_once_every_holder_has_been_copied():
    assert collection_from((ADA, COMPLETE), (BOB, OFFLINE)) == (True, "")


def test_a_holder_that_is_offline_keeps_the_run_awaited():
    has_all, said = collection_from((ADA, COMPLETE), (ADA.model_copy(update={"name": "cy"}), OFFLINE))
    assert has_all is False
    assert "cy does not answer" in said and "geo-diloco start founder" in said


@pytest.mark.parametrize("shortfall", [Shortfall.SILENT, Shortfall.DOWNLOAD_FAILED])
def test_a_holder_that_is_online_is_asked_again_and_never_taken_for_copied(shortfall, monkeypatch):
    assert collection_from((ADA, COMPLETE), shortfall=shortfall) == (None, "")
    monkeypatch.setattr(succession, "COLLECT_S", 0.0)
    assert collection_from((ADA, COMPLETE), shortfall=shortfall)[0] is False
