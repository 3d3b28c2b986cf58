"""The election as a whole: founding, restarts, terms, branches and forged input (rules 1-3, 7, 24-29)."""

from __future__ import annotations

import pytest

from geo_diloco.manifest import Digest, MonoMs, PeerId, Seq, Term
from geo_diloco.protocol.ballots import (
    NO_HEAD,
    Ack,
    Append,
    Ask,
    Ballot,
    Head,
    Need,
    Rank,
    Refuse,
    Release,
    Serving,
    Vote,
)
from geo_diloco.protocol.effects import PersistVote
from geo_diloco.protocol.election.events import (
    ChainMoved,
    EntriesArrived,
    EntrySealed,
    FoundingAsked,
    SealFound,
    SealOpen,
    ServiceBegan,
    ServiceEnded,
    StoreEntries,
)
from geo_diloco.protocol.election.tenure import CONNECT_REFORM_MS
from geo_diloco.protocol.events import EntryStored, HandoverAsked, Sighted, Sighting
from geo_diloco.protocol.reasons import Why
from tests.support.protocol.elections import (
    OWNER,
    RULES,
    THREE,
    A,
    B,
    C,
    Chain,
    D,
    ElectedSyncer,
    Harness,
    ballots,
    boot,
    founded,
    notes,
    offer_of,
    seat,
    served,
)

# ---- founding ---------------------------------------------------------------------------------------------------


def test_a_founder_votes_for_itself_on_disk_before_it_founds() -> None:
    harness = Harness(OWNER)
    harness.disk_answers = False
    effects = harness.give(FoundingAsked())
    assert [type(effect) for effect in effects] == [PersistVote]
    record = harness.machine.record
    assert (record.term, record.voted_for) == (1, boot(OWNER))


def test_founding_opens_term_one_and_is_durable_by_its_own_disk() -> None:
    harness, _ = founded()
    [seal] = [effect for effect in harness.effects if isinstance(effect, SealFound)]
    assert (seal.term, [elector.peer for elector in seal.roster]) == (1, [OWNER])
    [opened] = [effect for effect in harness.effects if isinstance(effect, SealOpen)]
    assert [vote.elector for vote in opened.votes] == [OWNER]
    assert ServiceBegan(Term(1)) in harness.effects
    assert harness.machine.status(harness.now).candidacy == Why.SERVING(1)
    assert harness.machine.begin_append(Term(1), harness.now) is None


def test_a_run_is_not_founded_twice() -> None:
    harness, chain = founded()
    again = Harness(OWNER, start=2, record=harness.machine.record, chain=chain)
    effects = again.give(FoundingAsked())
    assert not [effect for effect in effects if isinstance(effect, SealFound)]
    lost_log = Harness(OWNER, start=2, record=harness.machine.record)
    assert notes(lost_log.give(FoundingAsked())) == [Why.ALREADY_FOUNDED()]


def test_a_founder_that_died_before_it_founded_does_so_in_a_later_term() -> None:
    first = Harness(OWNER)
    first.give(FoundingAsked())
    again = Harness(OWNER, start=2, record=first.machine.record)
    [seal] = [effect for effect in again.give(FoundingAsked()) if isinstance(effect, SealFound)]
    assert seal.term == 2


def test_a_founder_that_restarts_is_elected_in_a_later_term_and_appends_nothing_in_the_old_one() -> None:
    harness, chain = founded()
    again = Harness(OWNER, start=2, record=harness.machine.record, chain=chain)
    assert again.machine.begin_append(Term(1), again.now) == Why.NOT_SYNCER_OF_TERM(1)
    effects = again.wait(2_000)
    assert [effect.term for effect in effects if isinstance(effect, SealOpen)] == [2]


@pytest.mark.parametrize("num_entries", [1, 2, 4])
def test_a_restarted_process_is_neither_syncer_nor_candidate(num_entries: int) -> None:
    harness, chain = founded()
    chain.commits(2)
    chain.entries = chain.entries[:num_entries]
    again = Harness(OWNER, start=2, record=harness.machine.record, chain=chain)
    assert again.role == "peer" and again.machine.durable_seq is None


def test_a_disk_without_its_record_is_another_elector() -> None:
    harness = Harness(B, chain=served())
    assert harness.machine._state.has_seat()
    record = harness.machine.record
    assert Harness(B, record=record).machine.record.enrolment == record.enrolment
    stranger = Harness(D, chain=served())
    assert not stranger.machine._state.has_seat()


# ---- terms ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "ballot",
    [
        Ask(head=NO_HEAD),
        Vote(candidate=boot(B), head=Digest(""), enrolment=""),
        Append(head=NO_HEAD, durable_seq=Seq(0), sent_at=MonoMs(0)),
        Ack(acked=NO_HEAD, sent_at=MonoMs(0), enrolment="", host="", address=""),
        Release(to=B),
    ],
    ids=lambda ballot: ballot.kind,
)
def test_a_ballot_of_a_lower_term_is_refused_and_otherwise_ignored(ballot: Ballot) -> None:
    harness = Harness(B, chain=served(term=5))
    before = harness.machine.status(harness.now)
    [(to, refuse)] = ballots(list(harness.hear(C, ballot, term=4)), Refuse)
    assert (to, refuse.reason, refuse.term) == (C, "term", 5)
    assert harness.machine.status(harness.now) == before


def test_an_electors_higher_term_is_adopted_and_clears_the_vote() -> None:
    harness = Harness(B, chain=served())
    harness.wait(RULES.promise_ms)
    harness.hear(C, Ask(head=served().head), term=2)
    assert harness.machine.record.voted_for == boot(C)
    harness.hear(A, Serving(term=Term(6), syncer=A), term=6)
    assert (harness.machine.record.term, harness.machine.record.voted_for) == (6, None)


def test_a_higher_term_of_a_stranger_raises_nothing() -> None:
    harness = Harness(B, chain=served())
    harness.hear(D, Serving(term=Term(6), syncer=A), term=6)
    harness.hear(D, Append(head=NO_HEAD, durable_seq=Seq(0), sent_at=MonoMs(0)), term=6)
    assert harness.machine.record.term == 1


def test_an_adopted_entry_raises_the_term() -> None:
    chain = served()
    harness = Harness(B, chain=chain)
    longer = chain.fork()
    longer.open(C, 8)
    harness.give(EntriesArrived(D, longer.summaries()))
    assert harness.machine.record.term == 8


def test_a_syncer_steps_down_when_a_higher_term_is_opened() -> None:
    harness, chain = founded()
    longer = chain.fork()
    longer.open(A, 2, start=2)
    effects = harness.give(EntriesArrived(D, longer.summaries()))
    assert ServiceEnded(Term(1), Why.TERM_OPENED(2)) in effects
    assert harness.role == "peer"


# ---- entries ----------------------------------------------------------------------------------------------------


def test_new_entries_are_stored_and_a_changed_head_is_reported() -> None:
    chain = served()
    harness = Harness(B, chain=chain)
    rival = Chain()
    rival.entries = chain.entries[:2]
    rival.branch = chain.branch
    rival.open(C, 2)
    effects = harness.give(EntriesArrived(C, rival.summaries()))
    assert StoreEntries((rival.entries[-1],)) in effects
    assert ChainMoved(Seq(1), rival.head) in effects
    assert not [
        e for e in harness.give(EntriesArrived(C, rival.summaries())) if isinstance(e, StoreEntries | ChainMoved)
    ]


def test_missing_entries_are_requested_without_immediate_repeats() -> None:
    chain = served()
    harness = Harness(B, chain=served(num_commits=0))
    needs = [to for to, _ in ballots(harness.give(EntriesArrived(C, chain.summaries()[3:])), Need)]
    assert needs == [C]
    assert not ballots(harness.give(EntriesArrived(C, chain.summaries()[3:])), Need)


def test_conflicting_entries_raise_an_alarm() -> None:
    chain = served()
    other = served(num_commits=1)
    other.add("commit", digest="another")
    harness = Harness(B, chain=chain)
    effects = harness.give(EntriesArrived(C, other.summaries()))
    assert notes(effects) == notes(effects, "error") == [Why.ENTRY_REJECTED(C, Why.DUPLICATE_ENTRY(1, 3))]


def test_a_heartbeat_from_the_wrong_syncer_raises_an_alarm() -> None:
    chain = served()
    harness = Harness(B, chain=chain)
    before = len(harness.effects)
    harness.hear(C, Append(head=chain.head, durable_seq=Seq(0), sent_at=MonoMs(0)), term=1)
    effects = harness.effects[before:]
    assert notes(effects, "error") == [Why.WRONG_SYNCER(C, 1)]
    assert ballots(effects, Refuse)[0][0] == C


def test_an_invalid_stored_entry_is_skipped_and_logged() -> None:
    chain = served()
    forged = chain.fork()
    forged.add("commit", signer=C)
    harness = Harness(B, chain=forged)
    assert harness.machine.head == chain.head
    assert Why.LOG_TRUNCATED(Why.ENTRY_NOT_BY_SYNCER(4, 1)) in notes(harness.effects)


def test_forgetting_keeps_what_elections_need() -> None:
    chain = served(num_commits=5)
    harness = Harness(B, chain=chain)
    assert len(harness.machine.forget(Seq(4))) == 4
    assert (harness.machine.head, harness.machine.roster) == (chain.head, THREE)
    chain.commits(1)
    harness.take(chain)
    assert harness.machine.best == chain.head


# ---- branches ---------------------------------------------------------------------------------------------------


def reformed(chain: Chain, roster: tuple[PeerId, ...] = (B, C, D), *, number: int = 1, at: int | None = None) -> Chain:
    """Return the chain, or its first `at` entries, followed by a reform."""
    new = chain.fork()
    new.entries = new.entries[:at]
    new.add("reform", branch="", term=Term(1), signer=OWNER, roster=tuple(map(seat, roster)), lineage=number)
    new.branch, new.lineage = new.entries[-1].digest, number  # type: ignore[assignment]
    return new


def test_a_reform_takes_an_elector_to_the_new_branch_free_of_votes_and_promises() -> None:
    chain = served(term=4)
    harness = Harness(B, chain=chain)
    harness.hear(A, Append(head=chain.head, durable_seq=Seq(0), sent_at=MonoMs(0)), term=4)
    new = reformed(chain)
    harness.take(new)
    record = harness.machine.record
    assert (record.branch, record.lineage, record.term, record.voted_for) == (new.branch, 1, 1, None)
    assert harness.machine.status(harness.now).follows is None
    assert ballots(list(harness.hear(C, Ask(head=new.head), term=2)), Vote)


def test_a_peer_never_votes_or_acks_in_a_branch_that_it_left() -> None:
    chain = served(term=4)
    harness = Harness(B, chain=chain)
    harness.take(reformed(chain))
    old = Append(head=chain.head, durable_seq=Seq(0), sent_at=MonoMs(0))
    for ballot in (old, Ask(head=chain.head)):
        said = list(harness.hear(A, ballot, term=9, branch=chain.branch))
        assert not ballots(said, Vote) and not ballots(said, Ack)
        assert ballots(said, Refuse)[0][1].reason == "branch"
    again = Harness(B, start=2, record=harness.machine.record, chain=chain)
    again.wait(RULES.promise_ms)
    assert not ballots(list(again.hear(A, Ask(head=chain.head), term=9, branch=chain.branch)), Vote)


def test_a_syncer_that_meets_a_later_branch_releases_its_electors_and_stops() -> None:
    harness, chain = founded()
    harness.hear(B, offer_of(B), term=1)
    new = reformed(chain)
    new.open(C, 2)
    before = len(harness.effects)
    harness.give(EntriesArrived(D, new.summaries()))
    effects = harness.effects[before:]
    assert (B, Release(to=C)) in ballots(effects, Release)
    assert ServiceEnded(Term(1), Why.BRANCH_REPLACED(new.branch)) in effects
    assert harness.role == "peer" and harness.machine.record.branch == new.branch


def test_the_release_of_a_handover_is_not_repeated_on_a_later_branch() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.harness.give(HandoverAsked(C))
    assert syncer.harness.role == "peer"
    new = reformed(syncer.chain)
    new.open(C, 2)
    syncer.harness.give(EntriesArrived(D, new.summaries()))
    assert (syncer.harness.machine.record.branch, syncer.harness.machine.record.term) == (new.branch, 2)
    assert ballots(syncer.harness.wait(RULES.lease_ms), Release) == []


def test_a_syncer_of_the_later_branch_keeps_serving_and_refuses_the_earlier_one() -> None:
    harness, chain = founded()
    earlier = reformed(chain, (B,), number=1)
    harness.take(reformed(chain, (A,), number=2))
    harness.wait(2_000)
    assert harness.role == "syncer"
    append = Append(head=earlier.head, durable_seq=Seq(0), sent_at=MonoMs(0))
    said = list(harness.hear(B, append, term=3, branch=earlier.branch))
    assert ballots(said, Refuse)[0][1].reason == "branch"
    harness.give(EntriesArrived(B, earlier.summaries()))
    assert harness.role == "syncer" and harness.machine.record.lineage == 2


def test_a_branch_refusal_triggers_a_request_for_entries() -> None:
    chain = served()
    harness = Harness(B, chain=chain)
    said = list(harness.hear(C, Refuse(reason="branch", detail="", term=Term(1)), term=1, branch="later"))
    assert [to for to, _ in ballots(said, Need)] == [C]


def test_an_offer_from_an_earlier_branch_is_refused_and_not_counted() -> None:
    chain = served()
    harness = Harness(B, chain=chain)
    harness.take(reformed(chain))
    harness.wait(RULES.promise_ms)
    for peer in (C, D):
        said = list(harness.hear(peer, offer_of(peer), term=1, branch=chain.branch))
        assert ballots(said, Refuse)[0][1].reason == "branch"
    harness.wait(2_000)
    assert harness.role == "peer" and harness.machine.status(harness.now).candidacy == Why.TOO_FEW_ELECTORS(1, 2)


def test_an_elector_named_by_a_reform_hears_of_it_from_the_candidate_that_asks() -> None:
    chain = served()
    new = reformed(chain)
    for harness in (Harness(B, chain=chain), Harness(D)):
        said = list(harness.hear(C, Ask(head=new.head), term=2, branch=new.branch))
        assert [to for to, _ in ballots(said, Need)] == [C] and not ballots(said, Vote)


def test_a_syncer_hears_of_a_later_branch_from_the_directory() -> None:
    harness, _ = founded()
    effects = harness.give(
        Sighted((Sighting(C, Rank(1, Term(2), Seq(9)), Term(2)), Sighting(D, Rank(0, Term(9), Seq(9)), None)))
    )
    assert [to for to, _ in ballots(effects, Need)] == [C]


def test_a_peer_does_not_ask_for_votes_until_the_reform_is_stored() -> None:
    chain = served()
    harness = Harness(B, chain=chain)
    harness.take(reformed(chain), stored=False)
    for peer in (C, D):
        harness.hear(peer, offer_of(peer), term=1)
    harness.wait(2_000)
    assert harness.role == "peer"
    assert harness.machine.status(harness.now).candidacy == Why.REFORM_INCOMPLETE()


def test_an_entry_sealed_for_the_branch_that_was_left_is_dropped() -> None:
    harness, chain = founded()
    assert harness.machine.begin_append(Term(1), harness.now) is None
    late = chain.fork()
    late.commits(1)
    new = reformed(chain, (A,))
    harness.take(new)
    harness.wait(2_000)
    assert harness.role == "syncer" and harness.machine.record.term == 2
    assert notes(harness.give(EntrySealed(late.entries[-1]))) == [Why.SEALED_TOO_LATE(2, 1)]
    assert harness.machine.head == new.head


def test_a_peer_that_forgot_the_reforms_parent_leaves_its_branch_and_is_stranded() -> None:
    harness, chain = founded()
    new = reformed(chain)
    new.open(C, 2)
    chain.commits(3)
    for entry in chain.entries[2:]:
        harness.machine.begin_append(Term(1), harness.now)
        harness.give(EntrySealed(entry))
    assert harness.machine.forget(Seq(4))
    harness.give(EntriesArrived(C, new.summaries()))
    assert harness.role == "syncer" and harness.machine.stranded is None
    harness.wait(CONNECT_REFORM_MS)
    harness.give(EntriesArrived(C, new.summaries()))
    assert harness.role == "peer" and harness.machine.record.branch == new.branch
    assert harness.machine.stranded is not None
    harness.wait(60_000)
    assert harness.role == "peer"
    again = Harness(A, start=2, record=harness.machine.record, chain=chain)
    assert again.machine.stranded is None
    again.take(new)
    assert again.machine.best == new.head
    late = Harness(A, start=3, record=harness.machine.record, chain=chain)
    assert late.machine.forget(Seq(4))
    late.give(EntriesArrived(C, new.summaries()))
    assert late.machine.stranded is None
    late.wait(CONNECT_REFORM_MS)
    late.give(EntriesArrived(C, new.summaries()))
    assert late.machine.stranded is not None, "its snapshots are of the branch that it left"
    assert late.machine.stranded not in notes(late.give(EntriesArrived(C, new.summaries()))), "logged only once"


def test_a_peer_stranded_by_missing_entries_recovers_when_they_arrive() -> None:
    harness, chain = founded()
    new = chain.fork()
    new.open(B, 2, voters=(seat(A),))
    new.commits(2)
    new = reformed(new)
    new.open(C, 2)
    for _ in range(2):
        harness.give(EntriesArrived(C, new.summaries()[-2:]))
        harness.wait(CONNECT_REFORM_MS)
    assert harness.role == "peer" and harness.machine.stranded == Why.BRANCH_UNCONNECTED(new.branch)
    assert not ballots(list(harness.hear(B, Ask(head=chain.head), term=9, branch=chain.branch)), Vote)
    harness.take(new)
    assert harness.machine.stranded is None and harness.machine.best == new.head


# ---- status -----------------------------------------------------------------------------------------------------


def test_status_gives_the_reasons_of_a_syncer_and_a_follower() -> None:
    harness, chain = founded()
    status = harness.machine.status(harness.now)
    assert (status.role, status.append, status.roster_plan) == ("syncer", "", Why.NEEDS_SECOND_MACHINE())
    chain.open(A, 2, start=2)
    follower = Harness(B, chain=chain)
    follower.hear(A, Append(head=chain.head, durable_seq=Seq(0), sent_at=MonoMs(0)), term=2, start=2)
    status = follower.machine.status(follower.now)
    assert (status.follows, status.vote) == (A, Why.NO_VOTE_PROMISED(Why.PROMISE_TO_SYNCER(2, 15_300)))
    assert status.candidacy == Why.FOLLOWING(A, 2)


def test_the_deadline_is_in_the_future_after_each_tick() -> None:
    harness, _ = founded()
    for _ in range(50):
        assert harness.machine.deadline is not None and harness.machine.deadline > harness.now
        harness.wait(int(harness.machine.deadline - harness.now))


def test_a_repeated_or_unknown_entry_stored_event_changes_nothing() -> None:
    chain = served()
    harness = Harness(B, chain=chain)
    before = harness.machine.status(harness.now)
    harness.give(EntryStored(chain.entries[-1].digest))
    harness.give(EntryStored(Digest("nothing")))
    assert harness.machine.status(harness.now) == before


def test_head_of_an_empty_chain_is_below_every_other() -> None:
    assert Harness(B).machine.head == NO_HEAD == Harness(B).machine.best
    assert NO_HEAD.rank < Head(Rank(0, Term(1), Seq(0)), Digest("x")).rank
