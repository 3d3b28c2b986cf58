"""Entries arriving in any order: which fork wins, what is stored, and that only durable entries are applied."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geo_diloco.manifest import BootId, Digest, MonoMs, Seq, Term, Version
from geo_diloco.protocol.ballots import PeerBoot
from geo_diloco.protocol.chain import tail as tail_module
from geo_diloco.protocol.chain.fold import Step
from geo_diloco.protocol.chain.machine import Chain
from geo_diloco.protocol.chain.notices import LedgerHooks, Outcome, SyncerChanged
from geo_diloco.protocol.chain.retention import RetentionPolicy
from geo_diloco.protocol.effects import ApplyUpdate, FetchEntries, FetchFragment, KeepEntry, Note, PersistVote, Prune
from geo_diloco.protocol.election.machine import Election
from geo_diloco.protocol.election.state import ElectionIdentity, ElectionRules
from geo_diloco.protocol.events import (
    Applied,
    EntryArrived,
    EntryStored,
    FragmentReplaced,
    SnapshotKept,
    UpdateLost,
    VotePersisted,
)
from geo_diloco.protocol.messages import BlobRef, Commit, Entry
from geo_diloco.protocol.reasons import Why
from geo_diloco.sim.protocol.disk import fake_digest
from tests.support.protocol.chains import ANN, BEN, CYD, FOUNDER, FOUNDER_SEAT, ChainBuilder, chain_of, seat

NOW = MonoMs(0)


class ChainHarness:
    """One peer's chain, started from a snapshot after the first `loaded` entries."""

    def __init__(self, builder: ChainBuilder, loaded: int = 2, *, whole_chain: bool = False) -> None:
        me = ElectionIdentity(
            peer=PeerBoot(ANN, BootId("1" * 16)),
            fresh_enrolment="disk",
            host="machine",
            address="",
            may_serve=False,
            may_elect=False,
        )
        self.folded: list[Entry] = []
        election = Election(me, ElectionRules(owner=FOUNDER), None, jitter=0)
        retention = RetentionPolicy(versions_kept=1, bytes_kept=0)
        hooks = LedgerHooks(applied=self._on_folded, skipped=lambda: None, rewound=lambda to: [])
        self.chain = Chain(election, hooks, retention, entries_kept=0)
        self.chain.load(builder.fork(loaded - 1).snapshot(whole_chain=whole_chain))

    def _on_folded(self, entry: Entry) -> None:
        assert self.chain.ledger.seq == entry.header.seq, "the ledger has just applied this entry"
        self.folded.append(entry)

    def new(self) -> list[int]:
        """Return the seqs that the ledger has applied since the last call."""
        new, self.folded = [entry.header.seq for entry in self.folded], []
        return new

    def begin(self, *disk: EntryArrived) -> Outcome:
        outcome: Outcome = []
        for event in disk:
            outcome += self.chain.arrived(event, NOW)
        return self._persisted(outcome + self.chain.loaded(NOW))

    def hear(self, *events: EntryArrived) -> Outcome:
        return self._persisted([item for event in events for item in self.chain.arrived(event, NOW)])

    def stored(self, *events: EntryArrived) -> Outcome:
        return self._persisted([item for e in events for item in self.chain.stored(EntryStored(e.digest), NOW)])

    def durable(self, event: EntryArrived) -> Outcome:
        return self.chain.durable(event.entry.header.seq, event.digest)

    def applied(self, fragment: int, version: int) -> Outcome:
        return self.chain.applied(Applied(fragment, version, fake_digest("theta", fragment, version)))  # type: ignore[arg-type]

    def _persisted(self, outcome: Outcome) -> Outcome:
        """Confirm each `PersistVote` at once, and remove it from the outcome."""
        for item in outcome:
            if isinstance(item, PersistVote):
                outcome = outcome + self.chain.handle_election_event(VotePersisted(item.number), NOW)
        return [item for item in outcome if not isinstance(item, PersistVote)]

    @property
    def seq(self) -> int:
        return self.chain.ledger.seq


def started(builder: ChainBuilder, loaded: int = 2) -> ChainHarness:
    harness = ChainHarness(builder, loaded)
    harness.begin()
    return harness


def update_of(event: EntryArrived) -> BlobRef:
    assert isinstance(event.entry, Commit)
    return event.entry.update


# ---- what is durable


def test_an_entry_is_kept_and_its_update_fetched_before_it_is_durable() -> None:
    builder = chain_of(1)
    harness = started(builder)
    commit = builder.events[2]
    assert harness.hear(commit) == [KeepEntry(commit.digest, update_of(commit))]
    assert harness.stored(commit) == [] and harness.seq == 1, "nobody said that it is durable"


def test_a_stored_commit_is_applied_as_soon_as_it_is_durable() -> None:
    builder = chain_of(1)
    harness = started(builder)
    commit = builder.events[2]
    harness.hear(commit)
    harness.stored(commit)
    (apply,) = harness.durable(commit)
    assert harness.folded == [commit.entry]
    assert isinstance(apply, ApplyUpdate) and apply.update == update_of(commit)
    (step,) = harness.applied(0, 1)
    assert isinstance(step, Step) and (step.version, step.base) == (1, commit.digest)
    assert harness.chain.fold.matches_ledger


def test_everything_before_a_durable_entry_is_durable_and_nothing_after() -> None:
    builder = chain_of(4)
    harness = started(builder)
    harness.hear(*builder.events[2:])
    harness.durable(builder.events[4])
    assert harness.new() == [2, 3, 4]
    assert harness.seq == 4
    assert harness.durable(builder.events[3]) == [], "already applied"


def test_durable_entries_are_applied_when_they_arrive() -> None:
    builder = chain_of(3)
    harness = started(builder)
    harness.hear(builder.events[2])
    assert harness.durable(builder.events[4]) == [FetchEntries(Seq(2))]
    harness.hear(builder.events[3])
    assert harness.new() == []
    harness.hear(builder.events[4])
    assert harness.new() == [2, 3, 4]


def test_an_update_that_comes_after_its_commit_is_durable_is_applied_then() -> None:
    builder = chain_of(1)
    harness = started(builder)
    commit = builder.events[2]
    harness.hear(commit)
    harness.durable(commit)
    assert harness.new() == [2] and not harness.chain.fold.matches_ledger
    assert [type(item) for item in harness.stored(commit)] == [ApplyUpdate]


# ---- gaps and repeats


def test_a_repeated_entry_is_ignored() -> None:
    builder = chain_of(1)
    harness = started(builder)
    harness.hear(builder.events[2])
    assert harness.hear(builder.events[2]) == []
    harness.durable(builder.events[2])
    assert harness.hear(builder.events[2]) == []


def test_missing_entries_are_requested_once_per_head() -> None:
    builder = chain_of(5)
    harness = started(builder)
    assert harness.hear(builder.events[4], builder.events[5]) == [FetchEntries(Seq(2))]
    harness.hear(builder.events[2])
    assert harness.hear(builder.events[6]) == [FetchEntries(Seq(2))], "everything after the ledger"


def test_a_gap_is_asked_about_again_on_another_connection() -> None:
    builder = chain_of(2)
    harness = started(builder)
    harness.hear(builder.events[3])
    harness.chain.reset_gap_request()
    assert harness.hear(builder.events[3]) == [FetchEntries(Seq(2))]


def test_entries_far_beyond_what_is_durable_are_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tail_module, "TAIL_MAX", 2)
    builder = chain_of(3)
    harness = started(builder)
    assert len(harness.hear(*builder.events[2:4])) == 2
    assert harness.hear(builder.events[4]) == []


def test_entries_signed_by_anyone_but_the_syncer_are_not_kept() -> None:
    builder = chain_of(1)
    harness = started(builder)
    (note,) = harness.hear(replace(builder.events[2], signer=BEN))
    assert isinstance(note, Note) and note.reason == Why.ENTRY_REJECTED(BEN, Why.ENTRY_NOT_BY_SYNCER(2, 1))
    assert harness.hear(builder.events[2]) == [KeepEntry(builder.events[2].digest, update_of(builder.events[2]))]


# ---- forks


def forked(ours: int = 1, theirs: int = 1) -> tuple[ChainBuilder, ChainBuilder]:
    """Return two chains: one with extra commits of term 1, and one where term 2 opens without them."""
    builder = ChainBuilder.opened()
    builder.change_roster(FOUNDER_SEAT, seat(BEN), seat(CYD))
    other = builder.fork(2)
    for _ in range(ours):
        builder.commit(0)
    other.open(term=2, syncer=BEN)
    for _ in range(theirs):
        other.commit(0)
    return builder, other


def test_the_fork_of_the_later_term_wins_and_the_other_is_never_applied() -> None:
    ours, theirs = forked()
    harness = started(ours)
    harness.hear(*ours.events[2:])
    harness.stored(*ours.events[2:])
    outcome = harness.hear(*theirs.events[3:])
    assert [item for item in outcome if isinstance(item, SyncerChanged)] == [SyncerChanged(Term(2), BEN, "")]
    harness.durable(theirs.events[4])
    assert harness.new() == [2, 3, 4]
    assert harness.chain.ledger.head_digest == theirs.events[4].digest
    assert len(harness.chain._tail) == 1 and ours.events[3].digest in harness.chain._tail, (
        "a later reform may lead there"
    )
    for seq in (3, 4):
        harness.stored(theirs.events[seq])
    for _ in range(2):
        harness.chain.snapshot_kept(SnapshotKept(Seq(4)), NOW)
    assert not harness.chain._tail, "entries that no rollback can reach are dropped"


def test_a_shorter_chain_of_a_later_term_counts() -> None:
    ours, theirs = forked(ours=5, theirs=0)
    harness = started(ours)
    harness.hear(*ours.events[2:])
    harness.hear(theirs.events[3])
    assert harness.chain.term == 2
    harness.durable(theirs.events[3])
    assert harness.new() == [2, 3]


def test_late_entries_of_an_older_term_do_not_change_the_syncer() -> None:
    ours, theirs = forked()
    harness = started(theirs)
    harness.hear(*theirs.events[2:])
    assert not [item for item in harness.hear(*ours.events[3:]) if isinstance(item, SyncerChanged)]
    assert harness.chain.term == 2


def test_an_entry_that_a_later_term_abandoned_is_not_applied_as_durable() -> None:
    """A former syncer that is cut off may still call its own entries durable."""
    ours, theirs = forked()
    harness = started(ours)
    harness.hear(*ours.events[2:], *theirs.events[3:])
    harness.durable(ours.events[3])
    assert harness.new() == []
    assert harness.seq == 1


def test_the_update_of_an_entry_that_fell_off_the_chain_is_not_waited_for() -> None:
    ours, theirs = forked()
    harness = started(ours)
    harness.hear(*ours.events[2:], *theirs.events[3:])
    harness.stored(*theirs.events[2:])
    harness.durable(theirs.events[4])
    assert harness.chain.update_lost(UpdateLost(ours.events[3].digest, "gone")) == []
    assert harness.stored(ours.events[3]) == []
    assert harness.applied(0, 1) != [] and harness.chain.fold.matches_ledger


# ---- lost updates


def test_an_update_lost_before_its_commit_was_durable_is_asked_for_again() -> None:
    """No snapshot can contain the commit yet, but its syncer has the update for as long as it serves."""
    builder = chain_of(1)
    harness = started(builder)
    commit = builder.events[2]
    keep = KeepEntry(commit.digest, update_of(commit))
    harness.hear(commit)
    assert harness.chain.update_lost(UpdateLost(commit.digest, "not kept")) == [keep]
    assert harness.durable(commit) == [] and harness.new() == [2]
    assert [type(item) for item in harness.stored(commit)] == [ApplyUpdate]


def test_an_update_lost_of_a_durable_commit_is_replaced_by_a_snapshot() -> None:
    builder = chain_of(1)
    harness = started(builder)
    commit = builder.events[2]
    harness.hear(commit)
    harness.durable(commit)
    outcome = harness.chain.update_lost(UpdateLost(commit.digest, "not kept"))
    assert FetchFragment(0, Version(1)) in outcome  # type: ignore[arg-type]
    harness.chain.replaced(FragmentReplaced(0, Version(1), fake_digest("theta", 0, 1)))  # type: ignore[arg-type]
    assert harness.chain.fold.matches_ledger


# ---- from disk


def test_entries_are_not_processed_until_loading_has_finished() -> None:
    builder = chain_of(2)
    harness = ChainHarness(builder)
    for event in builder.events[2:]:
        assert harness.chain.arrived(event, NOW) == []
    assert not harness.chain.election.knows(builder.events[2].digest)
    harness.begin()
    assert harness.chain.election.head.digest == builder.events[3].digest


def test_of_entries_on_disk_only_what_is_missing_is_fetched() -> None:
    builder = chain_of(2)
    harness = ChainHarness(builder)
    outcome = harness.begin(replace(builder.events[2], stored=True), builder.events[3])
    assert outcome == [KeepEntry(builder.events[3].digest, update_of(builder.events[3]))]
    assert harness.seq == 1, "durability is not stored, so the syncer must report it again"
    harness.durable(builder.events[3])
    assert harness.new() == [2, 3]


def test_loading_the_whole_chain_rebuilds_the_ledger_but_applies_no_update() -> None:
    builder = chain_of(3)
    harness = ChainHarness(builder, loaded=4, whole_chain=True)
    outcome = harness.begin(*(replace(event, stored=True) for event in builder.events))
    assert harness.new() == [0, 1, 2, 3], "up to where the snapshot was durable"
    assert not [item for item in outcome if isinstance(item, ApplyUpdate)]
    assert harness.chain.fold.matches_ledger
    assert [type(item) for item in harness.durable(builder.events[4])] == [ApplyUpdate]


def test_a_stored_entry_with_an_unknown_parent_is_accepted_when_it_arrives_again() -> None:
    """A disk that joined twice has a log with a gap."""
    builder = chain_of(4)
    harness = ChainHarness(builder)
    harness.begin(builder.events[2], *builder.events[4:])
    assert len(harness.chain._tail) == 1
    harness.hear(*builder.events[3:])
    harness.durable(builder.events[5])
    assert harness.new() == [2, 3, 4, 5]


def test_commits_in_the_snapshot_are_stored_without_their_updates() -> None:
    """A peer that joins from a snapshot fetches the earlier entries only for its ledger."""
    builder = chain_of(2)
    harness = ChainHarness(builder, loaded=4, whole_chain=True)
    harness.begin()
    outcome = harness.hear(*builder.events)
    assert [item for item in outcome if isinstance(item, KeepEntry)] == [
        KeepEntry(event.digest, None) for event in builder.events
    ]
    assert harness.new() == [0, 1, 2, 3]


def test_forks_on_disk_are_known_again() -> None:
    ours, theirs = forked()
    harness = ChainHarness(ours)
    harness.begin(*(replace(event, stored=True) for event in (*ours.events[2:], *theirs.events[3:])))
    assert harness.chain.term == 2
    harness.durable(theirs.events[4])
    assert harness.new() == [2, 3, 4]


# ---- any order


@given(st.integers(0, 2**32))
def test_any_order_of_entries_and_updates_gives_the_same_ledger(seed: int) -> None:
    """There are two forks, and every request is eventually answered."""
    chance = random.Random(seed)
    ours, theirs = forked(ours=3, theirs=6)
    harness = started(ours)
    everything: list[EntryArrived] = [*ours.events[2:], *theirs.events[3:]]
    by_digest: dict[Digest, EntryArrived] = {event.digest: event for event in everything}
    todo: list[object] = [*everything, *theirs.events[4:]]
    chance.shuffle(todo)
    reached: list[int] = []
    rounds = 0
    while harness.seq < theirs.events[-1].entry.header.seq or not harness.chain.fold.matches_ledger:
        rounds += 1
        assert rounds < 1_000, "the ledger does not reach the last entry"
        if not todo:
            todo = [*theirs.events[2:], ("durable", theirs.events[-1])]
        item = todo.pop(chance.randrange(len(todo)))
        match item:
            case EntryArrived():
                outcome = harness.hear(item)
            case KeepEntry():
                outcome = harness.stored(by_digest[item.digest])
            case ApplyUpdate():
                outcome = harness.applied(item.fragment, item.version)
            case ("durable", EntryArrived() as event):
                outcome = harness.durable(event)
            case _:
                raise AssertionError(item)
        reached += [step.version for step in outcome if isinstance(step, Step)]
        todo += [each for each in outcome if isinstance(each, KeepEntry | ApplyUpdate)]
    assert harness.chain.ledger.head_digest == theirs.events[-1].digest
    assert reached == list(range(1, 7))


# ---- pruning


def test_data_in_two_snapshots_is_pruned_but_its_digests_stay_known() -> None:
    builder = chain_of(6, fragments=1)
    harness = started(builder)
    events = builder.events
    harness.hear(*events[2:])
    harness.stored(*events[2:])
    harness.durable(events[-1])
    harness.chain.snapshot_kept(SnapshotKept(Seq(4)), NOW)
    (prune,) = harness.chain.snapshot_kept(SnapshotKept(Seq(7)), NOW)
    assert prune == Prune(tuple(map(update_of, events[2:5])), tuple(event.digest for event in events[1:4]))
    assert not harness.chain.election.knows(events[2].digest)
    assert harness.chain.election.digest_at(Seq(2)) == events[2].digest
    assert harness.hear(*events) == [], "repeated entries are ignored"
    following = builder.commit(0)
    assert harness.hear(following) == [KeepEntry(following.digest, update_of(following))]


def test_a_lost_durable_update_is_requested_again_only_when_the_ledger_reaches_it() -> None:
    """Otherwise a peer that is far behind would keep requesting updates that all peers have pruned."""
    builder = chain_of(3, fragments=1)
    harness = started(builder)
    first, second, last = builder.events[2:]
    harness.hear(first, second)
    harness.durable(last)
    lost = UpdateLost(first.digest, "gone")
    assert harness.chain.update_lost(lost) == []
    assert KeepEntry(first.digest, update_of(first)) in harness.hear(last)
    assert [type(each) for each in harness.chain.update_lost(lost)] == [Note, FetchFragment]


def test_lost_updates_are_logged_once_per_replaced_fragment() -> None:
    builder = chain_of(4, fragments=1)
    harness = started(builder)
    harness.hear(*builder.events[2:])
    harness.durable(builder.events[-1])
    first, *others = builder.events[2:]
    assert [type(each) for each in harness.chain.update_lost(UpdateLost(first.digest, "gone"))] == [Note, FetchFragment]
    assert [harness.chain.update_lost(UpdateLost(each.digest, "gone")) for each in others] == [[], [], []]
