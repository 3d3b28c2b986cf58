"""When a candidate asks for votes, on which head, and when an attempt ends (rules 10 to 14)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from geo_diloco.manifest import MonoMs, PeerId, Seq, Term
from geo_diloco.protocol.ballots import Append, Ask, Head, Need, Rank, Refuse, Serving, Vote
from geo_diloco.protocol.election.candidacy import (
    ATTEMPT_GROWTH_MAX,
    BACKOFF_MAX,
    BETTER_CANDIDATE_DELAY_MS,
    OFFER_FRESH_MS,
    OFFERS_MAX,
    RESEND_ASK_MS,
    START_DELAY_MS,
)
from geo_diloco.protocol.election.events import EntriesArrived, SealOpen
from geo_diloco.protocol.events import EntryLost, Sighted, Sighting
from geo_diloco.protocol.reasons import Why
from tests.support.protocol.elections import (
    RULES,
    A,
    B,
    C,
    Chain,
    D,
    E,
    Harness,
    ballots,
    boot,
    notes,
    offer_of,
    seat,
    served,
)

PROMISE_MS = RULES.promise_ms
ATTEMPT_MS = RULES.vote_ms
BOUND_MS = 30


def candidate(chain: Chain, *, may_serve: bool = True) -> Harness:
    """Return peer B after its startup promise has expired."""
    harness = Harness(B, chain=chain, may_serve=may_serve)
    harness.wait(PROMISE_MS)
    return harness


def offer(
    harness: Harness, sender: PeerId, *, held: Rank | None = None, term: int = 1, free: bool = True
) -> list[object]:
    return list(harness.hear(sender, offer_of(sender, held=held, free=free), term=term))


def asks(effects: list[object]) -> list[PeerId]:
    return [to for to, _ in ballots(effects, Ask)]


def asking(chain: Chain) -> Harness:
    """Return peer B in the middle of an election attempt."""
    harness = candidate(chain)
    for elector in chain.roster[1:]:
        offer(harness, elector.peer)
    harness.wait(START_DELAY_MS)
    assert harness.role == "candidate"
    return harness


def vote_of(harness: Harness, sender: PeerId, on: Head, *, term: int = 2, **lies: object) -> list[SealOpen]:
    fields: dict[str, object] = {"candidate": boot(B), "head": on.digest, "enrolment": seat(sender).enrolment}
    before = len(harness.effects)
    harness.hear(sender, Vote(**{**fields, **lies}), term=term)  # type: ignore[arg-type]
    return [effect for effect in harness.effects[before:] if isinstance(effect, SealOpen)]


# ---- whether to ask ---------------------------------------------------------------------------------------------


def test_a_candidate_asks_once_a_majority_offers_and_none_is_ahead() -> None:
    harness = candidate(served())
    harness.wait(2 * START_DELAY_MS)
    assert harness.machine.status(harness.now).candidacy == Why.TOO_FEW_ELECTORS(1, 2)
    offer(harness, C)
    assert asks(harness.wait(START_DELAY_MS)) == [A, C]
    assert harness.machine.record.term == 2 and harness.machine.record.voted_for == boot(B)


def test_offers_expire() -> None:
    harness = candidate(served((A, B, C, D)))
    offer(harness, C)
    harness.wait(OFFER_FRESH_MS)
    offer(harness, D)
    assert asks(harness.wait(2 * START_DELAY_MS)) == []
    assert harness.machine.status(harness.now).candidacy == Why.TOO_FEW_ELECTORS(2, 3)


def test_offers_from_outside_the_roster_or_with_another_enrolment_or_a_promise_do_not_count() -> None:
    harness = candidate(served())
    offer(harness, D)
    harness.hear(C, offer_of(C, enrolment="new disk"), term=1)
    harness.hear(A, offer_of(A, free=False), term=1)
    assert asks(harness.wait(2 * START_DELAY_MS)) == []


def test_a_candidate_catches_up_before_it_asks() -> None:
    chain = served()
    harness = candidate(chain)
    longer = chain.fork()
    longer.commits(1)
    said = offer(harness, C, held=longer.head.rank)
    assert [to for to, _ in ballots(said, Need)] == [C]
    assert asks(harness.wait(START_DELAY_MS)) == []
    assert harness.machine.status(harness.now).candidacy == Why.CATCHING_UP(1, 2)
    harness.take(longer, sender=C, stored=False)
    assert asks(harness.wait(START_DELAY_MS)) == [], "the updates are still missing"
    harness.take(longer, sender=C)
    offer(harness, C, held=longer.head.rank)
    assert asks(harness.wait(START_DELAY_MS)) == [A, C]


def test_a_peer_that_lost_an_update_does_not_ask() -> None:
    chain = served()
    harness = candidate(chain)
    harness.give(EntryLost(chain.entries[-1].digest))
    offer(harness, C)
    assert asks(harness.wait(START_DELAY_MS)) == []
    assert harness.machine.status(harness.now).candidacy == Why.DATA_LOST(Why.RANK(3, 1))


def test_a_peer_that_may_not_serve_never_asks() -> None:
    harness = candidate(served(), may_serve=False)
    assert offer(harness, C) == []
    assert asks(harness.wait(4 * START_DELAY_MS)) == []
    assert harness.machine.status(harness.now).candidacy == Why.CANNOT_SERVE()


def test_a_peer_with_a_promise_does_not_ask_and_names_its_syncer() -> None:
    chain = served()
    harness = candidate(chain)
    harness.hear(A, Append(head=chain.head, durable_seq=Seq(1), sent_at=MonoMs(1)), term=1)
    assert ballots(offer(harness, C), Serving)
    assert asks(harness.wait(PROMISE_MS - 1)) == []


def test_a_new_term_is_above_every_term_heard_of() -> None:
    harness = candidate(served())
    offer(harness, C, term=7)
    harness.wait(START_DELAY_MS)
    assert harness.machine.record.term == 8


def test_a_candidate_waits_longer_while_a_better_one_is_online() -> None:
    chain = served()
    harness = candidate(chain)
    better = Rank(0, Term(1), Seq(99))
    harness.give(Sighted((Sighting(C, better, None),)))
    offer(harness, C)
    assert asks(harness.wait(BETTER_CANDIDATE_DELAY_MS)) == []
    offer(harness, C)
    assert asks(harness.wait(START_DELAY_MS)) == [A, C]


def test_a_candidates_own_vote_counts_only_if_it_has_a_seat() -> None:
    chain = served((A, C, D))
    harness = candidate(chain)
    offer(harness, C)
    offer(harness, D)
    harness.wait(START_DELAY_MS)
    assert harness.role == "candidate"
    assert vote_of(harness, C, chain.head) == []
    [seal] = vote_of(harness, D, chain.head)
    assert [vote.elector for vote in seal.votes] == [C, D]


# ---- the attempt ------------------------------------------------------------------------------------------------


def test_a_majority_of_votes_elects_and_goes_into_the_open_entry() -> None:
    chain = served()
    harness = asking(chain)
    [seal] = vote_of(harness, C, chain.head)
    assert (seal.term, seal.head, [vote.elector for vote in seal.votes]) == (2, chain.head, [B, C])
    assert harness.role == "syncer"
    assert vote_of(harness, A, chain.head) == [], "a later vote changes nothing"


def test_votes_for_another_head_process_or_enrolment_do_not_count() -> None:
    chain = served()
    harness = asking(chain)
    assert vote_of(harness, C, chain.head, head=chain.entries[0].digest) == []
    assert vote_of(harness, C, chain.head, candidate=boot(B, 2)) == []
    assert vote_of(harness, C, chain.head, enrolment="new disk") == []
    assert vote_of(harness, D, chain.head) == []


def test_late_votes_count_together_with_the_earlier_ones() -> None:
    chain = served((A, B, C, D, E))
    harness = asking(chain)
    vote_of(harness, C, chain.head)
    harness.wait(ATTEMPT_MS)
    assert harness.role == "peer"
    [seal] = vote_of(harness, D, chain.head)
    assert (seal.term, [vote.elector for vote in seal.votes]) == (2, [B, C, D])


@pytest.mark.parametrize("change", ["term", "head", "syncer"])
def test_a_late_vote_does_not_count_after_a_change(change: str) -> None:
    chain = served()
    harness = asking(chain)
    harness.wait(ATTEMPT_MS)
    later = chain.fork()
    if change == "term":
        offer(harness, A, term=3)
    elif change == "head":
        later.commits(1)
        harness.take(later, sender=A)
    else:
        later.open(A, 2)
        harness.take(later, sender=A, stored=False)
    assert vote_of(harness, C, chain.head) == [] and harness.role == "peer"


def test_a_rival_ends_the_attempt_once_the_electors_in_contact_cannot_elect_this_peer() -> None:
    chain = served((A, B, C, D, E))
    harness = asking(chain)
    harness.hear(C, Ask(head=chain.head), term=2)
    assert harness.role == "candidate"
    harness.hear(D, Ask(head=chain.head), term=2)
    assert notes(harness.effects)[-1] == Why.ELECTION_LOST(2, Why.VOTES_SPLIT(D))


def test_a_candidate_lets_one_with_a_lower_id_go_first_but_only_once() -> None:
    chain = served()
    harness = candidate(chain)
    began_at = harness.now
    while harness.role != "candidate" and harness.now < began_at + 2 * ATTEMPT_MS:
        offer(harness, A, held=chain.head.rank)
        harness.wait(100)
    assert ATTEMPT_MS <= harness.now - began_at <= ATTEMPT_MS + START_DELAY_MS + 100


def test_a_candidate_does_not_wait_for_an_elector_that_cannot_serve() -> None:
    chain = served()
    harness = candidate(chain)
    harness.hear(A, replace(offer_of(A, held=chain.head.rank), address=""), term=1)
    assert asks(harness.wait(START_DELAY_MS)) == [A, C]


def test_an_attempt_repeats_its_request_to_missing_voters_and_times_out() -> None:
    chain = served((A, B, C, D, E))
    harness = asking(chain)
    began_at = harness.now
    assert vote_of(harness, C, chain.head) == []
    assert asks(harness.wait(RESEND_ASK_MS)) == [A, D, E]
    harness.wait(ATTEMPT_MS)
    assert harness.role == "peer" and harness.machine.record.term == 2
    assert notes(harness.effects)[-1] == Why.ELECTION_LOST(2, Why.TOO_FEW_VOTES(2, 3, ATTEMPT_MS // 1000))
    assert harness.now > began_at + ATTEMPT_MS


def test_an_attempt_ends_when_the_complete_chain_changes() -> None:
    chain = served()
    harness = asking(chain)
    longer = chain.fork()
    longer.commits(1)
    harness.take(longer, sender=C)
    assert harness.role == "peer"
    assert vote_of(harness, C, chain.head) == []


def test_entries_without_their_updates_do_not_end_an_attempt() -> None:
    chain = served()
    harness = asking(chain)
    longer = chain.fork()
    longer.commits(1)
    harness.take(longer, sender=C, stored=False)
    [seal] = vote_of(harness, C, chain.head)
    assert seal.head == chain.head


def test_a_higher_term_ends_the_attempt() -> None:
    harness = asking(served())
    harness.hear(C, Refuse(reason="term", detail="", term=Term(9)), term=9)
    assert (harness.role, harness.machine.record.term, harness.machine.record.voted_for) == ("peer", 9, None)


def test_a_term_opened_by_another_ends_the_attempt() -> None:
    chain = served()
    harness = asking(chain)
    rival = chain.fork()
    rival.open(C, 2, voters=(seat(A), seat(C)))
    harness.give(EntriesArrived(C, rival.summaries()))
    assert harness.role == "peer" and harness.machine.record.term == 2


def test_a_vote_for_somebody_else_ends_the_attempt() -> None:
    chain = served()
    harness = asking(chain)
    assert ballots(list(harness.hear(C, Ask(head=chain.head), term=3)), Vote)
    assert harness.role == "peer"


def test_each_failure_lengthens_the_delay_and_the_attempt_up_to_a_bound() -> None:
    chain = served()
    harness = candidate(chain)
    for growth, doubled in ((1, 2), (2, 4), (ATTEMPT_GROWTH_MAX, BACKOFF_MAX), (ATTEMPT_GROWTH_MAX, BACKOFF_MAX)):
        waited = 0
        while harness.role != "candidate":
            offer(harness, C, term=harness.machine.record.term)
            harness.wait(BOUND_MS)
            waited += BOUND_MS
        assert waited <= START_DELAY_MS * doubled // 1 + BOUND_MS
        harness.wait(growth * ATTEMPT_MS - 2 * BOUND_MS)
        assert harness.role == "candidate"
        harness.wait(2 * BOUND_MS)
        assert harness.machine._candidacy._backoff == doubled


def test_winning_resets_the_backoff() -> None:
    chain = served()
    harness = asking(chain)
    harness.wait(ATTEMPT_MS)
    offer(harness, C, term=2)
    while harness.role != "candidate":
        offer(harness, C, term=2)
        harness.wait(100)
    vote_of(harness, C, chain.head, term=int(harness.machine.record.term))
    assert harness.role == "syncer" and harness.machine._candidacy._backoff == 1


def test_an_elector_that_offers_during_an_attempt_is_asked_for_its_vote() -> None:
    chain = served((A, B, C, D, E))
    harness = candidate(chain)
    for sender in (C, D):
        offer(harness, sender)
    harness.wait(START_DELAY_MS)
    assert asks(offer(harness, A, term=2)) == [A]


def test_stored_offers_are_bounded_and_strangers_evict_no_elector() -> None:
    harness = candidate(served())
    offer(harness, C)
    for number in range(2 * OFFERS_MAX):
        stranger = PeerId(f"{number:064d}")
        harness.hear(stranger, offer_of(stranger), term=1)
    assert len(harness.machine._candidacy._offers) == OFFERS_MAX
    assert asks(harness.wait(START_DELAY_MS)) == [A, C]


def test_a_heartbeat_from_a_stranger_does_not_delay_an_attempt() -> None:
    chain = served()
    harness = candidate(chain)
    offer(harness, C)
    for _ in range(10):
        harness.hear(D, Append(head=chain.head, durable_seq=Seq(1), sent_at=MonoMs(1)), term=1)
        harness.wait(START_DELAY_MS // 10)
    assert harness.role == "candidate"
