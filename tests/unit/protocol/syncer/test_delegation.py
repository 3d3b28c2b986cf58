"""Whom a slow syncer asks for the held-out loss, how often, and how long it waits."""

from dataclasses import replace

import pytest

from geo_diloco.manifest import EvalSpec
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import Send
from geo_diloco.protocol.messages import EvaluationReport, Hello, Progress
from geo_diloco.protocol.syncer.delegation import FINAL_ATTEMPTS_MAX, GATHER_MS, REQUEST_TIMEOUT_MS, Delegation
from geo_diloco.protocol.syncer.lottery import Lottery
from geo_diloco.protocol.syncer.membership import Membership


class InOrder:
    """A lottery that draws the fastest first."""

    def shuffled(self, members):
        return list(members)


class Fleet:
    """Learners "0", "1" and so on, fastest first."""

    def __init__(self, *offers, lottery=None):
        self.ledger = Ledger()
        self.members = Membership(8, checks_claims=False, cadence=None)
        self.delegation = Delegation(self.ledger, self.members, lottery or InOrder())
        self.delegation.is_wanted = True
        texts = dict.fromkeys(("layout_digest", "host", "software", "address", "proof"), "")
        counts = {"step": 1, "tokens": 1}
        for index, offer in enumerate(offers):
            hello = Hello(wire_version=0, trains=True, head_seq=0, undecided=(), **texts, **counts)
            self.members.hello(str(index), "boot", hello, 0)
            self.hello = hello
            progress = Progress(
                step_time_us=1000 + index,
                upload_bytes_per_s=0,
                loss=None,
                cursor=0,
                evaluates=offer,
                **counts,
            )
            self.members.progress(str(index), progress, 0)

    def ask(self, now=0, *, is_final=False):
        return receivers(self.delegation.request_if_due(EvalSpec(), now, is_final=is_final))

    def answer(self, peer, loss, paused_ms=0):
        self.delegation.reported(
            self.members[peer], EvaluationReport(seq=self.ledger.seq, loss=loss, paused_ms=paused_ms)
        )


def receivers(effects):
    return "".join(each.to for each in effects if isinstance(each, Send))


@pytest.mark.parametrize("wrong", [0.0, -1.0, 1e300, None])
def test_three_of_eight_measure_and_one_wrong_answer_does_not_count(wrong):
    fleet = Fleet("none", "none", "quantized", *["exact"] * 5)
    assert fleet.ask() == "345"
    for peer, loss in {"7": 0.0, "3": wrong, "4": 2.0, "5": 2.0}.items():
        assert fleet.delegation.conclude(1) is None
        fleet.answer(peer, loss)
    result = fleet.delegation.conclude(1)
    assert result.loss == 2.0
    assert result.peers == ("3", "4", "5")
    assert receivers(fleet.delegation.announce(result)) == "01234567"


def test_a_new_syncer_waits_briefly_for_three_offers():
    alone = Fleet("exact")
    three = Fleet(*["exact"] * 3)
    alone.ledger.num_commits = three.ledger.num_commits = 11
    assert three.ask(1) == "012"
    assert not alone.ask(1)
    assert alone.ask(1 + GATHER_MS) == "0"


def test_standbys_learn_who_measured():
    fleet = Fleet("exact")
    fleet.members.hello("S", "boot", replace(fleet.hello, trains=False), 0)
    fleet.ask()
    fleet.answer("0", 2.0)
    assert receivers(fleet.delegation.announce(fleet.delegation.conclude(1))) == "0S"


def test_the_syncer_measures_if_no_learner_can():
    assert not Fleet("none", "none").delegation.is_in_charge


def measured(*pauses_ms):
    """Return a fleet whose answers came after ten seconds."""
    fleet = Fleet(*["exact"] * len(pauses_ms))
    for peer, paused_ms in zip(fleet.ask(), pauses_ms, strict=True):
        fleet.answer(peer, 2.0, paused_ms)
    fleet.delegation.conclude(10_000)
    fleet.ledger.num_commits += 1
    return fleet


@pytest.mark.parametrize(
    ("pauses_ms", "believed_ms"), [((1000, 2000, 1000), 2000), ((1000, 10**9, 1000), 3000), ((10**9,), 10_000)]
)
def test_measuring_takes_half_a_percent_of_the_slowest_plausible_learner(pauses_ms, believed_ms):
    fleet = measured(*pauses_ms)
    due = 10_000 + round(believed_ms / 0.005)
    assert not fleet.ask(due - 1)
    assert len(fleet.ask(due)) == len(pauses_ms)


def test_a_short_run_keeps_its_curve_and_its_final_loss_by_three_learners():
    fleet = measured(5000, 5000, 5000)
    fleet.ledger.progress = 0.06
    assert not fleet.ask(100_000)
    fleet.ledger.progress = 0.07
    assert fleet.ask(100_000) == "012"
    assert measured(5000, 5000, 5000).ask(10_001, is_final=True) == "012"


def test_measuring_takes_a_tenth_of_the_time_of_a_learner_that_reports_no_pause():
    fleet = Fleet("exact")
    fleet.ask()
    fleet.answer("0", 2.0)
    fleet.delegation.conclude(30_000)
    fleet.ledger.num_commits += 1
    assert not fleet.ask(299_999)
    assert fleet.ask(300_000)


def test_another_learner_replaces_one_that_left():
    fleet = Fleet("exact", "exact")
    assert fleet.ask() == "0"
    fleet.members.disconnected("0", 1)
    assert fleet.delegation.conclude(1) is None
    assert fleet.ask(1) == "1"


def test_learners_that_never_answer_do_not_hold_up_the_end():
    fleet = Fleet(*["exact"] * 8)
    asked = ""
    for attempt in range(FINAL_ATTEMPTS_MAX):
        asked += fleet.ask(attempt * REQUEST_TIMEOUT_MS, is_final=True)
        assert fleet.delegation.conclude(fleet.delegation.deadline) is None
    assert asked == "012345"
    assert not fleet.delegation.is_in_charge


def test_an_answer_across_a_rollback_is_ignored():
    fleet = Fleet("exact")
    fleet.ask()
    fleet.delegation.abandon()
    fleet.answer("0", 2.0)
    assert fleet.delegation.conclude(1) is None


def drawing(size, *, veterans, commits=100, secret="secret"):
    """Return a fleet in which only the `veterans` have a record."""
    fleet = Fleet(*["exact"] * size, lottery=Lottery(secret))
    fleet.ledger.num_commits = commits
    fleet.members.standings.begin(fleet.ledger)
    for number in [*veterans] * 4:
        fleet.members.standings.grade(str(number), "good", "")
    return fleet


def test_every_learner_with_a_record_is_drawn_and_no_other():
    panels = [drawing(9, veterans=range(3, 9), secret=str(secret)).ask() for secret in range(30)]
    assert set("".join(panels)) == set("345678")
    assert {len(each) for each in panels} == {3}
    assert drawing(9, veterans=range(3, 9), secret="7").ask() == panels[7]


def test_new_keys_measure_only_while_nobody_can_have_a_record():
    assert len(drawing(3, veterans=[2], commits=1).ask()) == 3
    assert len(drawing(3, veterans=[]).ask()) == 3
    assert drawing(3, veterans=[2]).ask(is_final=True) == "2"
    assert not drawing(3, veterans=["absent"]).delegation.is_in_charge


def test_a_lab_does_not_wait_for_its_slow_machine():
    for secret in range(10):
        fleet = drawing(4, veterans=range(4), secret=str(secret))
        fleet.members["1"].step_time_us *= 10
        assert sorted(fleet.ask()) == ["0", "2", "3"]


def test_two_liars_that_are_drawn_together_are_outvoted():
    fleet = drawing(10, veterans=range(10))
    for peer, loss in zip(fleet.ask(), (0.1, 0.1, 2.0), strict=True):
        fleet.answer(peer, loss)
    while further := receivers(fleet.delegation.ask_more_if_disputed(1)):
        assert fleet.delegation.conclude(1) is None
        for peer in further:
            fleet.answer(peer, 2.0)
    result = fleet.delegation.conclude(1)
    assert (result.loss, len(result.peers)) == (2.0, 7)
