"""A syncer's lease, durable head and handover (rules 15 to 20)."""

from __future__ import annotations

from dataclasses import replace

from geo_diloco.manifest import MonoMs, PeerId, Seq, Term
from geo_diloco.protocol.ballots import Append, Ask, Head, Need, Offer, Rank, Refuse, Release, Vote
from geo_diloco.protocol.election.events import (
    ServiceBegan,
    ServiceEnded,
)
from geo_diloco.protocol.election.service import HANDOVER_LEASES
from geo_diloco.protocol.election.tenure import RELEASE_SENDS, RESEND_RELEASE_MS
from geo_diloco.protocol.events import EntryLost, HandoverAsked
from geo_diloco.protocol.reasons import Why
from tests.support.protocol.elections import (
    LEASE_MS,
    RULES,
    A,
    B,
    C,
    Chain,
    D,
    E,
    ElectedSyncer,
    Harness,
    ballots,
    durable,
    notes,
    offer_of,
    seat,
)

# ---- durable ----------------------------------------------------------------------------------------------------


def test_nothing_is_appended_before_open_is_durable() -> None:
    syncer = ElectedSyncer()
    assert syncer.why_not() == Why.OPEN_NOT_DURABLE(2)
    effects = syncer.ack(C)
    assert durable(effects) == [2] and ServiceBegan(Term(2)) in effects
    assert syncer.why_not() is None


def test_an_ack_of_an_older_terms_entry_makes_nothing_durable() -> None:
    syncer = ElectedSyncer()
    older = Head(Rank(0, Term(1), Seq(1)), syncer.chain.entries[1].digest)
    assert durable(syncer.ack(C, head=older)) == []
    assert syncer.harness.machine.durable_seq is None


def test_an_ack_of_an_entry_off_the_chain_does_not_count() -> None:
    syncer = ElectedSyncer()
    other = Head(Rank(0, Term(2), Seq(2)), syncer.chain.entries[0].digest)
    assert durable(syncer.ack(C, head=other)) == []


def test_a_majority_of_the_newest_roster_is_needed() -> None:
    syncer = ElectedSyncer((A, B, C, D, E))
    assert durable(syncer.ack(C)) == []
    assert durable(syncer.ack(PeerId("f" * 64))) == []
    assert durable(syncer.ack(D, enrolment="new disk")) == []
    assert durable(syncer.ack(D)) == [2]


def test_an_ack_covers_earlier_entries_and_the_durable_seq_never_decreases() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    for _ in range(3):
        syncer.commit()
    assert durable(syncer.ack(A)) == [5]
    syncer.harness.give(EntryLost(syncer.chain.entries[3].digest))
    assert syncer.harness.machine.durable_seq == 5
    effects = syncer.harness.wait(RULES.heartbeat_ms)
    assert {append.durable_seq for _, append in ballots(effects, Append)} == {5}


def test_an_update_that_the_syncer_lost_does_not_count_and_is_requested() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.commit()
    syncer.harness.give(EntryLost(syncer.chain.entries[-1].digest))
    effects = syncer.ack(C)
    assert durable(effects) == []
    assert [to for to, _ in ballots(effects, Need)] == [C]
    assert durable(syncer.ack(A)) == [3]


def test_the_tail_beyond_the_durable_head_is_bounded() -> None:
    syncer = ElectedSyncer(rules=replace(RULES, tail_max=3))
    syncer.ack(C)
    for _ in range(3):
        syncer.commit()
    assert syncer.why_not() == Why.ELECTORS_BEHIND(3)
    syncer.ack(C)
    assert syncer.why_not() is None


def test_one_entry_is_sealed_at_a_time() -> None:
    """Two drafts on the same head would become conflicting entries."""
    syncer = ElectedSyncer()
    syncer.ack(C)
    for roster in (False, True):
        assert syncer.harness.machine.begin_append(Term(2), syncer.harness.now) in (None, Why.SEALING())
        why_not = syncer.harness.machine.begin_append(Term(2), syncer.harness.now, roster=roster)
        assert why_not == Why.SEALING()
    syncer.chain.commits(1)
    syncer.sealed()
    assert syncer.harness.machine.begin_append(Term(2), syncer.harness.now) is None


# ---- lease ------------------------------------------------------------------------------------------------------


def test_a_lease_runs_from_the_sending_time_of_the_acked_heartbeat() -> None:
    syncer = ElectedSyncer()
    sent_at = syncer.harness.now
    syncer.harness.wait(500)
    syncer.ack(C, sent_at=sent_at)
    assert syncer.harness.machine.lease_until(syncer.harness.now) == sent_at + LEASE_MS
    syncer.harness.wait(LEASE_MS - 501)
    assert syncer.why_not() is None
    syncer.harness.wait(1)
    assert syncer.why_not() == Why.LEASE_EXPIRED(0, 3)
    assert syncer.harness.machine.begin_append(Term(2), syncer.harness.now) is not None


def test_a_syncer_steps_down_one_lease_period_after_its_lease_ends() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.harness.wait(2 * LEASE_MS - 1)
    assert syncer.harness.role == "syncer"
    effects = syncer.harness.wait(1)
    assert ServiceEnded(Term(2), Why.LEASE_LOST(LEASE_MS)) in effects
    assert syncer.harness.machine.begin_append(Term(2), syncer.harness.now) == Why.NOT_SYNCER_OF_TERM(2)


def test_an_expired_lease_ends_the_service_before_the_next_event_is_handled() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.harness.now = MonoMs(syncer.harness.now + 3 * LEASE_MS)
    effects = syncer.ack(C)
    assert any(isinstance(effect, ServiceEnded) for effect in effects) and durable(effects) == []


def test_an_elected_syncer_that_nobody_acks_gives_up() -> None:
    syncer = ElectedSyncer()
    syncer.harness.wait(2 * LEASE_MS - 1)
    assert syncer.harness.role == "syncer"
    syncer.harness.wait(1)
    assert syncer.harness.role == "peer"


def test_an_echo_from_the_future_lengthens_no_lease() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C, sent_at=syncer.harness.now + 10**6)
    assert syncer.harness.machine.lease_until(syncer.harness.now) == syncer.harness.now + LEASE_MS


def test_an_older_echo_shortens_no_lease() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    until = syncer.harness.machine.lease_until(syncer.harness.now)
    syncer.ack(C, sent_at=1)
    assert syncer.harness.machine.lease_until(syncer.harness.now) == until


def test_electors_hear_a_heartbeat_five_times_a_lease() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    effects = syncer.harness.wait(LEASE_MS)
    assert [to for to, _ in ballots(effects, Append)].count(A) == 5


def test_a_syncer_answers_an_offer_with_append() -> None:
    syncer = ElectedSyncer()
    to, append = ballots(list(syncer.harness.hear(D, offer_of(D), term=2)), Append)[0]
    assert (to, append.head) == (D, syncer.chain.head)


# ---- other terms ------------------------------------------------------------------------------------------------


def test_a_syncer_with_a_lease_answers_a_higher_term_with_a_new_attempt() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    before = len(syncer.harness.effects)
    syncer.harness.hear(C, Refuse(reason="term", detail="", term=Term(7)), term=7)
    effects = syncer.harness.effects[before:]
    assert any(isinstance(effect, ServiceEnded) for effect in effects)
    assert syncer.harness.role == "candidate" and syncer.harness.machine.record.term == 8
    assert {to for to, _ in ballots(effects, Ask)} == {A, C}


def test_a_syncer_without_a_lease_steps_down_for_a_higher_term() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.harness.wait(LEASE_MS)
    syncer.harness.hear(C, Refuse(reason="term", detail="", term=Term(7)), term=7)
    assert syncer.harness.role == "peer" and syncer.harness.machine.record.term == 7


def test_a_higher_term_of_a_stranger_changes_nothing() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.harness.hear(D, Refuse(reason="term", detail="", term=Term(7)), term=7)
    assert syncer.harness.role == "syncer" and syncer.harness.machine.record.term == 2


def test_an_ask_during_the_lease_is_refused() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    [(_, refuse)] = ballots(list(syncer.harness.hear(C, Ask(head=syncer.chain.head), term=3)), Refuse)
    assert refuse.detail == Why.NO_VOTE_SERVING(2)
    assert syncer.harness.role == "syncer"


def test_an_ask_after_the_lease_ends_the_service() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.harness.wait(LEASE_MS)
    syncer.harness.hear(C, Ask(head=syncer.chain.head), term=3)
    assert syncer.harness.role == "peer" and syncer.harness.machine.record.term == 3


def test_an_entry_sealed_too_late_is_dropped_and_logged() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    assert syncer.harness.machine.begin_append(Term(2), syncer.harness.now) is None
    syncer.chain.commits(1)
    syncer.harness.hear(C, Refuse(reason="term", detail="", term=Term(7)), term=7)
    head = syncer.harness.machine.head
    effects = syncer.sealed()
    assert notes(effects) == [Why.SEALED_TOO_LATE(3, 2)]
    assert syncer.harness.machine.head == head


# ---- handover ---------------------------------------------------------------------------------------------------


def test_a_handover_waits_for_durability_and_then_releases_all_electors() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.commit()
    syncer.harness.give(HandoverAsked(None))
    assert syncer.why_not() == Why.HANDING_OVER()
    before = len(syncer.harness.effects)
    syncer.ack(A)
    effects = syncer.harness.effects[before:]
    releases = ballots(effects, Release)
    assert {to for to, _ in releases} == {A, C} and {release.to for _, release in releases} == {A}
    assert syncer.harness.role == "peer"
    assert syncer.harness.machine.begin_append(Term(2), syncer.harness.now) is not None


def test_release_is_repeated_until_a_later_term_begins() -> None:
    syncer = ElectedSyncer()
    for peer in (A, C):
        syncer.ack(peer)
    syncer.harness.give(HandoverAsked(A))
    repeated = ballots(syncer.harness.wait(RESEND_RELEASE_MS), Release)
    assert {to for to, _ in repeated} == {A, C} and {release.to for _, release in repeated} == {A}
    assert ballots(list(syncer.harness.hear(A, Ask(head=syncer.chain.head), term=3)), Vote)
    assert ballots(syncer.harness.wait(RELEASE_SENDS * RESEND_RELEASE_MS), Release) == []


def test_release_is_sent_a_bounded_number_of_times() -> None:
    syncer = ElectedSyncer()
    for peer in (A, C):
        syncer.ack(peer)
    before = len(syncer.harness.effects)
    syncer.harness.give(HandoverAsked(A))
    syncer.harness.wait(10 * RELEASE_SENDS * RESEND_RELEASE_MS)
    releases = ballots(syncer.harness.effects[before:], Release)
    assert [to for to, _ in releases].count(C) == RELEASE_SENDS


def test_a_handover_waits_for_an_entry_that_is_being_sealed() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.ack(A)
    assert syncer.harness.machine.begin_append(Term(2), syncer.harness.now) is None
    syncer.harness.give(HandoverAsked(None))
    assert syncer.harness.role == "syncer"
    syncer.chain.commits(1)
    syncer.sealed()
    assert syncer.harness.role == "syncer"
    syncer.ack(C)
    assert syncer.harness.role == "peer"


def test_a_handover_to_one_peer_waits_for_that_one() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.ack(A)
    syncer.commit()
    syncer.harness.give(HandoverAsked(A))
    syncer.ack(C)
    assert syncer.harness.role == "syncer"
    syncer.ack(A)
    assert syncer.harness.role == "peer"


def test_a_handover_without_a_successor_is_refused_at_once() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C, address="")
    syncer.ack(A, address="")
    effects = syncer.harness.give(HandoverAsked(None))
    assert notes(effects) == [Why.NO_SUCCESSOR()]
    assert syncer.why_not() is None
    effects = syncer.harness.give(HandoverAsked(D))
    assert notes(effects) == [Why.SUCCESSOR_UNAVAILABLE(D)]


def test_a_handover_that_takes_too_long_is_given_up() -> None:
    syncer = ElectedSyncer()
    syncer.ack(C)
    syncer.ack(A)
    syncer.commit()
    syncer.harness.give(HandoverAsked(A))
    for _ in range(HANDOVER_LEASES * LEASE_MS // 1_000):
        syncer.ack(C)
        syncer.harness.wait(1_000)
    assert syncer.harness.role == "syncer" and syncer.why_not() is None


def test_released_electors_offer_to_the_target_and_it_asks_without_delay() -> None:
    chain = Chain()
    chain.open(A, 1)
    elector, target = Harness(B, chain=chain), Harness(C, chain=chain)
    for harness in (elector, target):
        harness.wait(RULES.promise_ms)
        harness.hear(A, Append(head=chain.head, durable_seq=Seq(1), sent_at=MonoMs(1)), term=1)
        harness.hear(A, Release(to=C), term=1)
        harness.hear(A, Release(to=C), term=1)
    made = ballots([effect for effect in elector.said if isinstance(effect.ballot, Offer)][-2:], Offer)
    assert made[0][0] == C and made[0][1].free
    asked = ballots(list(target.hear(B, made[0][1], term=1)), Ask)
    assert {to for to, _ in asked} == {A, B}


def test_a_release_from_anyone_but_the_followed_syncer_is_ignored() -> None:
    chain = Chain()
    chain.open(A, 1)
    harness = Harness(B, chain=chain)
    harness.hear(A, Append(head=chain.head, durable_seq=Seq(1), sent_at=MonoMs(1)), term=1)
    harness.hear(C, Release(to=C), term=1)
    harness.hear(A, Release(to=C), term=1, start=2)
    assert harness.machine.status(harness.now).follows == A


# ---- status -----------------------------------------------------------------------------------------------------


def test_a_syncers_status_lists_online_electors_and_standbys() -> None:
    syncer = ElectedSyncer()
    harness = syncer.harness
    syncer.ack(A, address="")
    syncer.ack(D)
    harness.wait(2_000)
    status = harness.machine.status(harness.now)
    seen = {each.elector.peer: (each.here, each.heard_ms) for each in status.seats}
    assert seen == {A: (True, 2_000), B: (True, 0), C: (False, None)}
    assert [each.elector.peer for each in status.standbys] == [D], "A only dials out"
    harness.wait(LEASE_MS)
    status = harness.machine.status(harness.now)
    assert {each.elector.peer: each.here for each in status.seats} == {A: False, B: True, C: False}
    assert status.standbys == (), "D was not heard of for a lease"


def test_a_non_syncers_status_shows_its_syncer_and_offering_electors_as_online() -> None:
    chain = Chain((seat(A), seat(B), seat(C)))
    chain.open(A, 1)
    harness = Harness(B, chain=chain)
    harness.hear(A, Append(head=chain.head, durable_seq=Seq(0), sent_at=MonoMs(0)), term=1)
    here = {each.elector.peer: each.here for each in harness.machine.status(harness.now).seats}
    assert here == {A: True, B: True, C: False}
    harness.wait(RULES.promise_ms)
    harness.hear(C, offer_of(C), term=1)
    harness.wait(1_000)
    status = harness.machine.status(harness.now)
    assert {each.elector.peer: (each.here, each.heard_ms) for each in status.seats} == {
        A: (False, RULES.promise_ms + 1_000),
        B: (True, 0),
        C: (True, 1_000),
    }
    assert [each.elector.peer for each in status.standbys] == [B, C]
