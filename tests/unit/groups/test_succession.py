"""What the owner decides about its trusted members."""

import math
import time
from contextlib import closing, nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from geo_diloco.errors import TransferError
from geo_diloco.groups.folder import GroupAddress, GroupRecord, MemberRecord, MemberSighting
from geo_diloco.groups.runs import succession
from geo_diloco.groups.runs.crew import GroupCrew
from geo_diloco.groups.runs.succession import RECLAIM_S, check_has_model, patience
from geo_diloco.runtime.wire.group import AWAITED_MAX, StandbyState

RUN = "1" * 40
ADA = MemberRecord(name="ada", is_trusted=True, standby_address="192.0.2.1:1")
BOB = MemberRecord(name="bob")
OFFLINE = MemberSighting()


def online(**fields):
    return MemberSighting(**{"at": time.time() + 3600, "state": "idle", "run": RUN, "standby": "none"} | fields)


def crew_of(*members, has_relay=True):
    crew = object.__new__(GroupCrew)
    crew.run = RUN
    crew.members = dict(enumerate(members))
    crew._host = SimpleNamespace(has_relay=has_relay)
    return crew


@pytest.mark.parametrize(
    ("ada", "bob", "behind_s", "expected"),
    [
        (OFFLINE, online(), 5, RECLAIM_S),
        (OFFLINE, online(), 7200, 7200),
        (OFFLINE, online(has_seen_end=True), 5, math.inf),
        (OFFLINE, OFFLINE, 5, math.inf),
        (online(state="resting", kept={RUN: False}), online(), 5, math.inf),
        (online(standby=StandbyState.FAILED, kept={RUN: False}), online(), 7200, 0),
    ],
)
def test_the_owner_waits_for_as_long_as_the_work_at_stake_is_worth(ada, bob, behind_s, expected):
    assert patience(crew_of((ADA, ada), (BOB, bob)), behind_s) == expected


@pytest.mark.parametrize(
    ("seen", "has_relay", "expected"),
    [
        (OFFLINE, True, "is offline"),
        (online(standby=StandbyState.UNABLE), True, "needs a newer geo-diloco"),
        (online(), False, "must join with --announce or --relay"),
        (online(has_address=True), False, ""),
        (online(), True, ""),
    ],
)
def test_the_owner_learns_why_a_trusted_member_cannot_take_over(seen, has_relay, expected):
    why = crew_of(has_relay=has_relay).why_no_standby(ADA, seen)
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


def test_a_model_is_not_collected_while_updates_are_missing():
    def status(complete_seq):
        return SimpleNamespace(seq=9, election=SimpleNamespace(best=(0, 2, complete_seq, "digest")))

    check_has_model(status(9))
    with pytest.raises(TransferError, match="repeat this command"):
        check_has_model(status(7))


@pytest.mark.parametrize("was_asleep", [True, False], ids=["asleep", "cut off"])
def test_an_owner_that_hears_another_member_first_keeps_the_trusted_ones_work(was_asleep, tmp_path, monkeypatch):
    now = 0
    monkeypatch.setattr(succession, "time", SimpleNamespace(monotonic=lambda: now, time=lambda: time.time() + now))
    monkeypatch.setattr(succession, "folder_principal", Mock())
    monkeypatch.setattr(succession, "signed_session", nullcontext)
    reform = Mock()
    monkeypatch.setattr("geo_diloco.tools.admin.reform.reform", reform)
    (tmp_path / "chain.jsonl").touch()
    crew = crew_of((ADA, OFFLINE), (BOB, OFFLINE))
    crew.is_shared = True
    with closing(succession.Succession(Mock(run_dir=tmp_path), crew, "lab", Mock())) as owner:
        for now in range(600 * was_asleep, 1300, 5):
            crew.members[1] = BOB, online() if now >= 600 else OFFLINE
            owner.reclaim_if_lost(has_syncer=False)
            assert reform.called == (now >= 1200)
