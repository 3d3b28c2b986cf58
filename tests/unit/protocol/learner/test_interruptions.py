"""Starting without a syncer, discarding work, pausing, and leaving with a time budget."""

from __future__ import annotations

from geo_diloco.manifest import Seq
from geo_diloco.protocol.effects import ReadShares, ReadyToLeave, StartTraining, TakeSample, TokensDropped
from geo_diloco.protocol.events import Paused, SharesRead, StartRequested, StopRequested, Unpaused, WorkDiscarded
from geo_diloco.protocol.messages import Decision, Hello, Progress, ShareCursor, ShareGrant, ShareReport
from tests.support.protocol.chains import ChainBuilder
from tests.support.protocol.single import P0, Learning, begun, handed_in, only, said


def test_work_from_before_the_first_welcome_is_handed_in() -> None:
    learning = Learning(ChainBuilder.opened().snapshot())
    assert len(only(learning.give(StartRequested()) + learning.give(StartRequested()), StartTraining)) == 1
    assert only(learning.give(SharesRead(())), ReadShares) == [ReadShares((), connected=False)]
    learning.train(5)
    effects = learning.connect()
    assert said(effects, Hello)[0].holds is None and only(effects, StartTraining)[0].resume_step == 5
    assert handed_in(learning).tokens_unmerged == 600


def test_discarded_work_is_dropped_and_work_in_flight_only_if_refused() -> None:
    learning, _ = begun()
    claim = handed_in(learning)
    learning.train(2)
    dropped = only(learning.give(WorkDiscarded(learning.step, learning.tokens)), TokensDropped)
    assert [(each.tokens, each.reason) for each in dropped] == [(200, "diverged"), (300, "diverged")]
    effects = learning.hear(Decision(id=claim.id, verdict="refused", reason="invalid"))
    assert only(effects, TokensDropped) == [TokensDropped(P0, 100, "diverged")]
    assert all(each.carried == each.in_flight == 0 for each in learning.core.tokens())


def test_a_pause_gives_up_the_shares_and_is_repeated_to_the_next_syncer() -> None:
    learning, _ = begun()
    learning.give(SharesRead(()))
    learning.hear(ShareGrant(seq=Seq(1), shares=(ShareCursor(3, 0),)))
    learning.give(SharesRead((ShareCursor(3, 7),)))
    effects = learning.give(Paused())
    assert said(effects, ShareReport) == [ShareReport(shares=(ShareCursor(3, 7),), wanted=0)]
    assert only(effects, ReadShares) == [ReadShares((), connected=True)]
    assert [each.activity for each in said(learning.connect(), Progress)] == ["paused"]
    assert not only(learning.hear(learning.asked()), TakeSample)
    assert said(learning.give(Unpaused()), ShareReport)[0].wanted > 0


def test_a_disk_that_fills_up_during_a_pause_is_reported():
    learning, _ = begun()
    events = Paused(), Paused(is_disk_full=True), Unpaused()
    reports = [said(learning.give(each), Progress)[0] for each in events]
    assert [each.is_disk_full for each in reports] == [False, True, False]


def test_leaving_samples_every_fragment_and_ends_with_the_budget() -> None:
    learning, _ = begun()
    learning.train(3)
    assert [each.fragment for each in only(learning.give(StopRequested("SIGTERM", 30_000)), TakeSample)] == [0, 1]
    assert not only(learning.pass_time(29_999) + learning.give(StopRequested("SIGTERM", 30_000)), ReadyToLeave)
    assert only(learning.pass_time(1), ReadyToLeave)
