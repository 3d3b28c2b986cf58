"""Tests of an elected peer: what its term waits for, and what ends it."""

from __future__ import annotations

from dataclasses import replace

from geo_diloco.manifest import Digest, FragmentId, MonoMs, StopSpec, Version
from geo_diloco.protocol.ballots import Ack, Append, Refuse
from geo_diloco.protocol.effects import (
    Announce,
    ApplyUpdate,
    Effect,
    FetchFragment,
    ForgetBlob,
    Merge,
    Note,
    PersistVote,
    Seal,
    SeekSyncer,
    Send,
)
from geo_diloco.protocol.events import (
    Applied,
    Disconnected,
    EntryArrived,
    FoundRun,
    FragmentReplaced,
    StandbyDialled,
    VotePersisted,
)
from geo_diloco.protocol.messages import Commit, Decision, Durable, Open, RosterChange, RoundOpen, Welcome
from geo_diloco.protocol.reasons import Why
from geo_diloco.sim.protocol.disk import LAYOUT, fake_digest
from tests.support.protocol.chains import ANN, BEN, CYD, FOUNDER, SYNC, ChainBuilder, contribution, participant, seat
from tests.support.protocol.single import Syncing, hello, merged, only, said
from tests.support.protocol.standing import LEASE_MS, PROMISE_MS, StandbyHarness, sealed, seated_chain, serving

QUORUM_2 = replace(SYNC, quorum=2)
"""With one learner, this keeps contributions in the inbox instead of merging them."""


def serving_on() -> tuple[ChainBuilder, StandbyHarness]:
    """Return a serving standby, with its chain up to its durable `open` entry."""
    chain = seated_chain()
    standing = StandbyHarness(chain)
    (seal,) = only(standing.elected(), Seal)
    chain.take(EntryArrived(seal.entry, sealed(seal).digest, BEN))
    return chain, standing


def commits(effects: list[Effect]) -> list[Seal]:
    return [seal for seal in only(effects, Seal) if isinstance(seal.entry, Commit)]


# ---- founding


def test_a_founder_seals_nothing_before_its_vote_for_itself_is_on_disk() -> None:
    core = Syncing().core
    theta = tuple(fake_digest("theta", p) for p in range(2))
    founding = core.handle(FoundRun(theta, theta, (100, 300), LAYOUT), MonoMs(0))
    (persist,) = founding
    assert isinstance(persist, PersistVote)
    assert persist.record.voted_for is not None and persist.record.voted_for.peer == FOUNDER
    assert len(only(core.handle(VotePersisted(persist.number), MonoMs(0)), Seal)) == 1


def test_a_sole_elector_makes_entries_durable_at_once() -> None:
    syncing = Syncing.founding()
    assert (syncing.core.serves, syncing.core.ledger.seq) == (True, 1)


# ---- elected


def test_an_elected_peer_opens_its_term_with_the_votes_as_proof() -> None:
    standing = StandbyHarness(seated_chain())
    standing.ask()
    (seal,) = only(standing.vote(), Seal)
    entry = seal.entry
    assert isinstance(entry, Open)
    assert (entry.header.seq, entry.header.term, entry.syncer, entry.address) == (3, 2, BEN, "ben:1")
    assert {(vote.elector, vote.evidence) for vote in entry.votes} == {(BEN, ""), (CYD, "signed")}


def test_a_syncer_welcomes_nobody_before_its_open_entry_is_durable() -> None:
    standing = StandbyHarness(seated_chain())
    standing.ask()
    standing.vote()
    assert not standing.core.serves and standing.core.ledger.seq == 2
    assert only(standing.hear(hello(), ANN), Send) == []
    effects = standing.ack()
    assert standing.core.serves and standing.core.ledger.seq == 3
    assert len(said(effects, Welcome, ANN)) == 1, "the Hello of before waited for it"
    assert said(standing.hear(hello(), CYD), Welcome) != []


def test_an_early_hello_from_a_disconnected_peer_is_not_answered() -> None:
    standing = StandbyHarness(seated_chain())
    standing.ask()
    standing.vote()
    standing.hear(hello(), ANN)
    standing.give(Disconnected(ANN, "connection lost"))
    assert said(standing.ack(), Welcome) == []


def test_an_early_hello_is_refused_if_the_term_never_begins() -> None:
    standing = StandbyHarness(seated_chain())
    standing.ask()
    standing.vote()
    standing.hear(hello(), ANN)
    effects = standing.pass_time(3 * LEASE_MS)
    assert not standing.core.serves and standing.core.election.role != "syncer"
    assert [refuse.reason for refuse in said(effects, Refuse, ANN)] == ["not_serving"]


def test_the_first_round_opens_as_soon_as_a_learner_joins() -> None:
    """Learners have trained on while nobody served."""
    chain = seated_chain()
    chain.commit(1)
    standing = StandbyHarness(chain)
    standing.elected()
    assert [asked.fragment for asked in said(standing.join(ANN), RoundOpen)] == [0]


def test_an_ack_of_another_head_makes_nothing_durable() -> None:
    standing = StandbyHarness(seated_chain())
    standing.ask()
    standing.vote()
    standing.ack(head=replace(standing.head, digest=Digest(fake_digest("fork"))))
    assert not standing.core.serves


def test_serving_begins_only_when_all_earlier_commits_are_applied() -> None:
    """An earlier merge would be based on a Theta that no other peer has."""
    chain = seated_chain()
    chain.commit(0)
    chain.commit(1)
    standing = StandbyHarness(chain)
    standing.slow = frozenset({ApplyUpdate})
    applies = only(standing.elected(), ApplyUpdate)
    assert [(apply.fragment, apply.version) for apply in applies] == [(0, 1), (1, 1)]
    assert standing.core.ledger.seq == 5 and not standing.core.serves
    assert only(standing.hear(hello(), ANN), Send) == []
    for apply in applies:
        assert not standing.core.serves
        standing.give(Applied(apply.fragment, apply.version, apply.state_digest))
    assert standing.core.serves


def test_a_new_syncer_continues_from_its_predecessors_commits() -> None:
    chain = seated_chain()
    chain.commit(1)
    standing = StandbyHarness(chain)
    standing.elected()
    standing.join(ANN)
    assert standing.asked().version == 1


def test_a_new_syncer_misses_a_learner_of_its_predecessor_until_it_returns() -> None:
    chain = seated_chain()
    chain.commit(0, participant(ANN, chain.bases[0], 0, 0, 8))
    standing = StandbyHarness(chain)
    standing.elected()
    assert standing.core.status(standing.now).learners == ()
    later = MonoMs(standing.now + 2 * LEASE_MS)
    (missing,) = standing.core.status(later).learners
    assert (missing.peer, missing.doing, missing.idle_ms) == (ANN, Why.AWAY(), 2 * LEASE_MS)
    standing.join(ANN)
    assert [each.connected for each in standing.core.status(later).learners] == [True]


def test_commits_are_announced_as_durable_when_a_majority_has_them() -> None:
    standing = serving()
    effects = standing.hand_in(standing.first_contribution())
    (seal,) = commits(effects)
    seq = seal.entry.header.seq
    assert Announce(seq) in effects and said(effects, Append, CYD) != []
    assert said(effects, Durable) == [] and standing.core.ledger.seq < seq
    effects = standing.ack()
    assert [durable.seq for durable in said(effects, Durable, ANN)] == [seq]
    assert standing.core.ledger.heads[1].version == 1


def test_commits_wait_while_the_electors_are_behind() -> None:
    standing = serving(replace(SYNC, num_fragments=1))
    standing.join(ANN)
    standing.asked()
    asked = {each.fragment: each for each in said(standing.hear(hello(), ANN), RoundOpen)}
    effects: list[Effect] = []
    for fragment in (0, 1):
        effects += standing.hand_in(contribution(ANN, base=asked[FragmentId(fragment)].base, fragment=fragment))
    assert len(only(effects, Merge)) == 2 and len(commits(effects)) == 1
    waiting = [each.reason for each in standing.core.status(MonoMs(standing.now)).waiting]
    assert Why.ELECTORS_BEHIND(1) in waiting
    assert len(commits(standing.ack())) == 1


def stand_by(syncing: Syncing, ms: int) -> list[Effect]:
    """BEN and CYD ack all that the founder has, after a while."""
    effects = syncing.pass_time(ms)
    election = syncing.core.election
    for peer in (BEN, CYD):
        its = seat(peer)
        ack = Ack(
            acked=election.head, sent_at=MonoMs(syncing.now), enrolment=its.enrolment, host=its.host, address="a:1"
        )
        effects += syncing.hear(ack, peer, term=election.record.term)
        effects += syncing.give(StandbyDialled(peer, "a:1", ok=True))
    return effects + syncing.pass_time(1_000)


def test_standbys_that_store_the_chain_join_the_roster() -> None:
    syncing = Syncing.founding()
    effects = stand_by(syncing, 1) + stand_by(syncing, 7_000)
    (entry,) = [seal.entry for seal in only(effects, Seal)]
    assert isinstance(entry, RosterChange) and {each.peer for each in entry.roster} == {FOUNDER, BEN, CYD}


def test_no_roster_is_changed_after_the_end() -> None:
    syncing = Syncing.founding(stop=StopSpec(commits=1))
    syncing.join(ANN)
    asked = syncing.asked_to_close()
    syncing.merged(only(syncing.hand_in(contribution(ANN, base=asked.base, fragment=1)), Merge)[0])
    assert syncing.core.ledger.finished is not None
    assert only(stand_by(syncing, 1) + stand_by(syncing, 7_000) + stand_by(syncing, 7_000), Seal) == []


def test_a_roster_change_that_is_due_while_the_tail_is_full_is_sealed_once() -> None:
    standing = serving(replace(SYNC, num_fragments=1))
    for _ in range(59):
        standing.pass_time(1_000)
        standing.ack()
        standing.ack(ANN, address="")
    claim = standing.first_contribution()
    standing.slow = frozenset({Seal})
    (late,) = commits(standing.hand_in(claim))
    for _ in range(3):
        assert only(standing.pass_time(1_000), Seal) == []
    assert only(standing.give(sealed(late)), Seal) == []
    standing.slow = frozenset()
    standing.now += 1_000
    effects = standing.ack() + standing.ack(ANN, address="")
    for _ in range(4):
        effects += standing.pass_time(1_000) + standing.ack() + standing.ack(ANN, address="")
    rosters = [{each.peer for each in seal.entry.roster} for seal in only(effects, Seal) if is_roster(seal)]  # type: ignore[union-attr]
    assert rosters == [{BEN, CYD}, {BEN, CYD, ANN}]


def is_roster(seal: Seal) -> bool:
    return isinstance(seal.entry, RosterChange)


# ---- what ends it


def test_without_a_lease_commits_wait_and_status_says_why() -> None:
    standing = serving()
    standing.slow = frozenset({Merge})
    (merge,) = only(standing.hand_in(standing.first_contribution()), Merge)
    standing.now += LEASE_MS
    assert commits(standing.give(merged(merge))) == []
    waiting = [each.reason for each in standing.core.status(MonoMs(standing.now)).waiting]
    assert any(Why.LEASE_EXPIRED.matches(reason) for reason in waiting)
    assert len(commits(standing.ack())) == 1, "the lease is back"


def test_a_syncer_that_loses_its_lease_drops_its_inbox_and_searches_for_another() -> None:
    standing = serving(QUORUM_2)
    claim = standing.first_contribution()
    standing.hand_in(claim)
    effects = standing.pass_time(2 * LEASE_MS)
    assert not standing.core.serves and standing.core.seeks
    assert [refuse.reason for refuse in said(effects, Refuse, ANN)] == ["not_serving"]
    assert ForgetBlob(claim.blob) in effects and SeekSyncer(None, "") in effects
    assert said(standing.hear(claim, ANN), Decision) == []


def test_a_higher_term_ends_the_syncers_term() -> None:
    chain, standing = serving_on()
    standing.join(ANN)
    effects = standing.give(chain.open(term=5, syncer=CYD))
    assert not standing.core.serves
    assert [refuse.reason for refuse in said(effects, Refuse, ANN)] == ["not_serving"]
    assert SeekSyncer(CYD, "") in effects


def test_an_entry_sealed_after_its_term_is_not_announced() -> None:
    standing = serving()
    standing.slow = frozenset({Seal})
    (seal,) = commits(standing.hand_in(standing.first_contribution()))
    standing.pass_time(2 * LEASE_MS)
    before = standing.head
    assert standing.core.state_ledger() is None, "the outer state may hold what is not sealed yet"
    effects = standing.give(sealed(seal))
    assert Why.SEALED_TOO_LATE(seal.entry.header.seq, 2) in [note.reason for note in only(effects, Note)]
    assert only(effects, Announce) == [] and standing.head == before
    assert standing.core.state_ledger() is None, "it holds a version that is not on the chain"


def test_the_next_term_is_opened_only_after_the_last_seal_of_the_one_before() -> None:
    """The handler seals one entry at a time, so a second request would be confused with the first."""
    standing = serving()
    standing.slow = frozenset({Seal})
    (late,) = commits(standing.hand_in(standing.first_contribution()))
    standing.pass_time(2 * LEASE_MS)
    standing.offer()
    standing.pass_time(2_000)
    assert only(standing.vote(), Seal) == []
    (seal,) = only(standing.give(sealed(late)), Seal)
    assert isinstance(seal.entry, Open) and seal.entry.header.term == 3


def test_an_abandoned_own_merge_is_replaced_before_serving_again() -> None:
    """The chain continued without this peer's last commit, so its Theta differs from every other peer's."""
    chain, standing = serving_on()
    standing.hand_in(standing.first_contribution())
    standing.pass_time(2 * LEASE_MS)
    standing.give(chain.open(term=3, syncer=CYD))
    standing.pass_time(PROMISE_MS)
    standing.offer()
    standing.pass_time(2_000)
    effects = standing.vote() + standing.ack()
    assert only(effects, FetchFragment) == [FetchFragment(FragmentId(1), Version(0))]
    assert not standing.core.serves and standing.core.state_ledger() is None
    standing.give(FragmentReplaced(FragmentId(1), Version(0), fake_digest("theta", 1, 0)))
    assert standing.core.serves and standing.core.state_ledger() is not None


def test_a_surviving_own_merge_needs_no_download_before_serving_again() -> None:
    standing = serving()
    standing.hand_in(standing.first_contribution())
    standing.pass_time(2 * LEASE_MS)
    standing.offer()
    standing.pass_time(2_000)
    effects = standing.vote() + standing.ack()
    assert only(effects, FetchFragment) == [] and only(effects, ApplyUpdate) == []
    assert standing.core.serves and standing.core.ledger.heads[1].version == 1
