"""What `status` tells people: where the run stands, who serves, who could, and who is missing."""

from __future__ import annotations

from typing import Any

import pytest

from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.errors import RemoteProtocolError
from tests.support.election_status import A, B, C, election, seat
from tests.support.status_document import STATUS

SERVED = STATUS | {"served_by": {"peer": A, "address": "192.0.2.1:31340"}}
OVERDUE = {"activity": {"no_syncer_s": 90.0}}


def said(status: dict[str, Any], **changed: Any) -> list[str]:
    return status_text(status | {"election": election(**changed)}).splitlines()


def test_status_tells_people_where_the_run_stands() -> None:
    text = status_text(STATUS)
    for part in (
        "25% done",
        "5 commits",
        "held-out loss 2.1000 nats per token at entry 7 (first 5.6000)",
        "cdcdcdcd  box  away, step 24, loss -\n",
        "round 3, fragment 2: 3 of 4 learners, quorum after 12 ms, grace 8 ms: all expected delivered",
        "fragment 1 waits: quorum: 0 of 1",
    ):
        assert part in text
    here = STATUS | {"learners": [STATUS["learners"][0] | {"connected": True}]}
    assert "cdcdcdcd  box  step 24, 900 tokens/s, loss -, training\n" in status_text(here)


@pytest.mark.parametrize(
    ("changes", "age"),
    [
        ({"curve": [[7, 5, 950, 2.1]], "rollback": 7}, ""),
        ({"curve": [[7, 2, 400, 2.1]]}, ", measured at 400 of 1,000 tokens"),
        ({"curve": [[7, 5, 950, 2.1]], "rollback": 8}, ", measured before the rollback"),
    ],
)
def test_status_says_when_an_old_loss_was_measured(changes, age):
    assert f"held-out loss 2.1000 nats per token at entry 7{age} (first 5.6000)" in status_text(STATUS | changes)


@pytest.mark.parametrize("verbose", [False, True])
def test_status_names_outages_and_missing_work(verbose):
    setbacks = {"outage_s": 40.0, "missing_share": 0.073, "missing_learners": 1}
    text = status_text(STATUS | {"finished": True, "setbacks": setbacks}, verbose=verbose)
    assert "out of touch for 40 s" in text
    assert "The model lacks 7.3% of the training, which 1 learner did not deliver." in text


def test_status_prints_no_control_character_that_a_peer_sent() -> None:
    hostile = election(electors=[seat("a\x1b", address="\x1b", here=False)] * 3, append="\x1b", roster=["\x1b"] * 3)
    assert "\x1b" not in status_text(SERVED | {"election": hostile, "finish_reason": "\x1b", "from_folder": "\x1b"})


def test_status_names_limits_and_what_each_transfer_is_doing() -> None:
    moving = {
        "what": "blob 12ab\x1b",
        "direction": "down",
        "with": ["http://192.0.2.1:31340"],
        "bytes": 12_000_000,
        "bytes_total": 100_000_000,
        "bytes_per_s": 1_250_000,
        "left_s": 70.4,
        "resumed": 2,
    }
    limits = {"max_up": 1_250_000, "quota": 50 * 10**9, "quota_used": 5 * 10**8}
    transfers = {"limits": limits, "transfers": [moving, moving | {"left_s": None, "resumed": 0}], "mirror": "used up"}
    lines = status_text(STATUS | transfers).splitlines()[-3:]
    assert lines == [
        "limits of abababab: max up 10 Mbit/s, 0.50 of 50 GB used today, not mirroring: used up",
        "  down blob 12ab?: 12.0 of 100.0 MB, 10.00 Mbit/s, 70 s left, with 192.0.2.1:31340, resumed 2 times",
        "  down blob 12ab?: 12.0 of 100.0 MB, 10.00 Mbit/s, stalled, with 192.0.2.1:31340",
    ]


def test_status_of_a_run_without_learners_or_measurements_is_readable() -> None:
    text = status_text(STATUS | {"learners": [], "heldout": [], "rounds": [], "waiting": [], "finished": True})
    assert "no learners yet" in text
    assert "finished" in text


def test_who_serves_and_who_could_are_named_with_their_addresses() -> None:
    lines = said(SERVED)
    assert "served by abababab at 192.0.2.1:31340: term 1, lease 4.9 s, durable up to entry 84" in lines
    electors = "abababab (syncer), cdcdcdcd (learner), efefefef (standby)"
    assert f"3 electors: {electors}; 3 electors as wanted" in lines
    assert "standby ready to take over: efefefef at 192.0.2.2:31340" in lines
    assert not any("do not answer" in line for line in lines)
    assert "no standby: nobody can take over from the syncer" in "\n".join(said(SERVED, standbys=[]))


def test_electors_that_are_missing_are_named_and_a_reform_only_where_a_majority_is() -> None:
    gone = seat(C, heard_ms=42_000, address="192.0.2.2:31340", here=False)
    lines = said(SERVED, electors=[seat(A), seat(B), gone])
    named = "electors that do not answer: efefefef (no contact for 42 s, was at 192.0.2.2:31340)"
    assert named in lines and not any("reform" in line for line in lines)
    both = [seat(A), seat(B, heard_ms=None, here=False), gone]
    lines = said(SERVED | OVERDUE, electors=both, append="no lease for 9 s", lease_ms=-9000)
    assert "served by abababab at 192.0.2.1:31340: term 1, no lease for 9.0 s, durable up to entry 84" in lines
    assert "commits are paused: no lease for 9 s" in lines
    assert "cdcdcdcd (no contact in this term), efefefef (no contact for 42 s" in "\n".join(lines)
    assert [line for line in lines if "until 1 of them is back" in line and "geo-diloco reform RUN_DIR" in line]


def test_a_standby_says_whom_it_follows_or_that_nobody_serves() -> None:
    standby = SERVED | {"role": "follower", "peer": C, "learners": []}
    lines = said(standby, role="peer", follows=A, electors=[seat(A), seat(B, heard_ms=None, here=False), seat(C)])
    assert "served by abababab at 192.0.2.1:31340, according to efefefef, a standby that follows it" in "\n".join(lines)
    assert not any("do not answer" in line or "no learners" in line for line in lines), "it can't know"
    gone = [seat(A, heard_ms=None, here=False), seat(B, heard_ms=None, here=False), seat(C)]
    lines = said(standby | OVERDUE | {"served_by": None}, role="peer", electors=gone, standbys=[seat(C)])
    assert "efefefef, a standby, reaches no syncer: 1 of the 2 electors needed are here" in lines
    assert any("geo-diloco reform" in line for line in lines)


def test_a_run_that_is_over_misses_nobody() -> None:
    over = SERVED | {"finished": True, "finish_reason": "3 minutes are over"}
    lines = said(over, electors=[seat(A), seat(B, here=False), seat(C, here=False)], standbys=[])
    assert lines[0].endswith("finished: 3 minutes are over")
    assert not any("do not answer" in line or "no standby" in line for line in lines)


def test_what_a_folder_holds_of_a_run_that_is_over_is_told_with_the_way_to_its_model() -> None:
    held = {
        key: STATUS[key] for key in ("run", "name", "term", "seq", "heldout", "tokens_total", "commits", "progress")
    }
    held |= {"finished": True, "finish_reason": "done", "learners": [], "rounds": [], "waiting": []}
    lines = status_text(held | {"from_folder": "/a b", "holds_model": True}).splitlines()
    assert "no peer is online; showing what /a b holds" in lines
    assert lines[-1] == "the model: geo-diloco export '/a b' --to my-model"
    lines = status_text(held | {"from_folder": "/l", "holds_model": False, "commits": None}).splitlines()
    assert "term 1, log entry 7: 1000 tokens merged (average over fragments)" in lines and "(first" not in "\n".join(
        lines
    )
    assert lines[-1] == "the model: geo-diloco export /l --to my-model"


def test_fragments_that_wait_for_the_same_are_one_line_and_of_those_not_due_yet_the_next_is_told() -> None:
    alone = [{"fragment": fragment, "reason": "no learner is here", "due_ms": None} for fragment in range(3)]
    assert status_text(STATUS | {"waiting": alone}).splitlines()[-1] == "  fragments 0, 1, 2 wait: no learner is here"
    due = [{"fragment": fragment, "reason": "due", "due_ms": 97_000 - fragment} for fragment in (3, 4)]
    assert status_text(STATUS | {"waiting": alone[:1] + due}).splitlines()[-2:] == [
        "  fragment 0 waits: no learner is here",
        "  the next round, of fragment 4, is due in 97.0 s",
    ]


@pytest.mark.parametrize("bad", [{"seq": "7"}, {"learners": [3]}, {"heldout": [[1]]}, {"bytes_in": 10**400}])
def test_a_malformed_status_is_a_protocol_error(bad: dict[str, Any]) -> None:
    with pytest.raises(RemoteProtocolError, match="not a run's status"):
        status_text(STATUS | bad)


def test_an_unreadable_section_is_named_and_the_rest_is_shown() -> None:
    *lines, warning = status_text(STATUS | {"transfers": 3, "new_key": 1}).splitlines()
    assert lines == status_text(STATUS).splitlines()
    assert warning.startswith("warning: could not read transfers;")


def test_a_quota_is_shown_before_any_of_it_is_used() -> None:
    assert "0.00 of 5 GB used today" in status_text(STATUS | {"limits": {"quota": 5 * 10**9}})


@pytest.mark.parametrize("cooldown_from", [0, 900])
def test_status_names_a_cooldown_and_not_its_bookkeeping(cooldown_from):
    values = {"tokens": 2000, "commits": 0, "keep_at": 900, "cooldown_from": cooldown_from}
    rules = {name: {"value": value, "amended_at": 7} for name, value in values.items()}
    text = status_text(STATUS | {"rules": rules}, verbose=False)
    assert [line for line in text.splitlines() if "amended" in line] == ["tokens is amended to 2000"]
    assert ("the learning rate is falling to zero" in text) == bool(cooldown_from)
    assert ("the run has no limit on commits" in text) == (not cooldown_from)
