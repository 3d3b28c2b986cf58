"""Run three elections while Hypothesis reorders, loses and repeats messages, crashes peers and moves clocks.

The protocol simulator draws likely faults; this test draws arbitrary ones, and shrinks a failure to a few steps. It
uses the simulator's checks: invariants I0 to I6, and that state is on disk before a ballot is sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from benchmarks.protocol.chain_checkers import ElectionInvariants
from geo_diloco.manifest import BootId, BranchId, Digest, MonoMs, PeerId, Seq, Term
from geo_diloco.protocol.ballots import EntrySummary, Opened, PeerBoot, VoteRecord
from geo_diloco.protocol.effects import DialStandby, PersistVote, Send, SendEntries
from geo_diloco.protocol.election.events import (
    BallotReceived,
    DurableReached,
    ElectionEvent,
    EntriesArrived,
    EntrySealed,
    FoundingAsked,
    LeaveAsked,
    SealFound,
    SealOpen,
    SealRoster,
    SendBallot,
    Started,
    StoreEntries,
)
from geo_diloco.protocol.election.machine import Election
from geo_diloco.protocol.election.state import ElectionIdentity, ElectionRules
from geo_diloco.protocol.events import (
    EntryLost,
    EntryStored,
    HandoverAsked,
    Sighted,
    Sighting,
    StandbyDialled,
    Tick,
    VotePersisted,
)
from geo_diloco.sim.protocol.disk import fake_digest

PEERS = 3
INDEX = st.integers(0, PEERS - 1)
RULES = ElectionRules(owner=PeerId(fake_digest("peer", 0)), lease_ms=2_000, silent_ms=10**9, electors_wanted=3)


@dataclass
class Disk:
    """The storage of a bare election machine."""

    enrolment: str
    record: VoteRecord | None = None
    known: dict[Digest, EntrySummary] = field(default_factory=dict)
    stored: dict[Digest, None] = field(default_factory=dict)
    whole: set[Digest] = field(default_factory=set)
    """Entries that it has ever held together with all their ancestors."""

    def write(self, entry: EntrySummary) -> None:
        self.known.setdefault(entry.digest, entry)

    def store(self, digest: Digest) -> None:
        self.stored[digest] = None
        for entry in self.known.values():
            if entry.digest in self.stored and (entry.kind == "found" or entry.prev in self.whole):
                self.whole.add(entry.digest)


@dataclass
class Member:
    """One peer's process and disk. Its writes stay queued until a rule completes them."""

    index: int
    disk: Disk
    starts: int = 0
    now: int = 1_000
    writes: deque[Callable[[], None]] = field(default_factory=deque)
    sealing: bool = False
    machine: Election = field(init=False)

    @property
    def peer(self) -> PeerId:
        return PeerId(fake_digest("peer", self.index))

    @property
    def boot(self) -> BootId:
        return BootId(fake_digest(self.index, self.starts)[:16])


class Elections(RuleBasedStateMachine):
    """Three peers and the network between them."""

    def __init__(self) -> None:
        super().__init__()
        self.checker = ElectionInvariants()
        self.members = [Member(index, Disk(f"disk {index}")) for index in range(PEERS)]
        self.in_flight: list[tuple[int, ElectionEvent]] = []

    # -- handlers -------------------------------------------------------------------------------------------------

    def start(self, member: Member) -> None:
        member.starts += 1
        member.writes.clear()
        member.sealing = False
        me = ElectionIdentity(
            peer=PeerBoot(member.peer, member.boot),
            fresh_enrolment=member.disk.enrolment,
            host=f"host {member.index}",
            address="here",
            may_serve=True,
            may_elect=True,
        )
        member.machine = Election(me, RULES, member.disk.record, jitter=member.starts * 7 + member.index)
        self.give(member, Started(tuple(member.disk.known.values()), tuple(member.disk.stored)))

    def give(self, member: Member, event: ElectionEvent) -> None:
        effects = member.machine.handle(event, MonoMs(member.now))
        member.machine.check_invariants()
        record = member.machine.record
        self.checker.record(member.disk.record, record)
        for effect in effects:
            match effect:
                case PersistVote():
                    member.writes.append(lambda effect=effect: self._persist(member, effect))
                case StoreEntries():
                    member.writes.append(lambda effect=effect: self._on_valid_entry(member, effect.entries))
                case SealFound() | SealOpen() | SealRoster():
                    member.writes.append(lambda effect=effect: self._seal(member, effect))
                case DurableReached():
                    assert self.checker.entries[effect.digest].seq == effect.seq
                    holders = {each.peer for each in self.members if effect.digest in each.disk.whole}
                    head = member.machine.head.digest
                    self.checker.durable(effect.digest, record.term, head, lambda e, holders=holders: e.peer in holders)
                case DialStandby():
                    self._send(member.peer, StandbyDialled(effect.peer, effect.address, ok=True))
                case SendBallot():
                    send = Send(effect.to, effect.branch, effect.term, effect.ballot)
                    self.checker.sent(send, member.disk.record, record)
                    heard = BallotReceived(member.peer, effect.branch, effect.term, member.boot, effect.ballot)
                    self._send(effect.to, heard)
                case SendEntries():
                    known = member.disk.known
                    entries = tuple(known[each] for each in effect.digests if each in known)
                    self._send(effect.to, EntriesArrived(member.peer, entries))
                case _:
                    pass

    def _send(self, to: PeerId, event: ElectionEvent) -> None:
        self.in_flight += [(each.index, event) for each in self.members if each.peer == to]
        del self.in_flight[:-60]

    def _persist(self, member: Member, effect: PersistVote) -> None:
        member.disk.record = effect.record
        self.give(member, VotePersisted(effect.number))

    def _on_valid_entry(self, member: Member, entries: tuple[EntrySummary, ...]) -> None:
        for entry in entries:
            member.disk.write(entry)
            if entry.kind != "commit":
                self._store(member, entry.digest)

    def _store(self, member: Member, digest: Digest) -> None:
        member.disk.store(digest)
        self.give(member, EntryStored(digest))

    def _seal(self, member: Member, effect: SealFound | SealOpen | SealRoster | Term) -> None:
        """Draft an entry, and queue its write behind those that are pending."""
        machine, now = member.machine, MonoMs(member.now)
        head, fields = machine.head, {}  # type: ignore[var-annotated]
        match effect:
            case SealFound():
                kind, term, fields = "found", effect.term, {"roster": effect.roster}
            case SealOpen():
                opened = Opened(member.peer, member.boot, "here", effect.votes)
                kind, term, head, fields = "open", effect.term, effect.head, {"opened": opened}
            case SealRoster():
                kind, term, fields = "roster", effect.term, {"roster": effect.roster}
            case _:
                kind, term = "commit", effect
        if kind in ("roster", "commit") and (
            member.sealing or machine.begin_append(term, now, roster=kind == "roster") is not None
        ):
            return
        branch = BranchId("") if kind == "found" else machine.branch
        entry = EntrySummary(
            kind=kind,  # type: ignore[arg-type]
            branch=branch,
            term=term,
            seq=Seq(head.rank.seq + 1),
            prev=head.digest,
            digest=fake_digest(kind, term, head.digest, member.boot, len(self.checker.entries)),
            signer=member.peer,
            **fields,
        )
        member.sealing = True
        member.writes.append(lambda: self._sealed(member, entry))

    def _put(self, member: Member, entry: EntrySummary) -> None:
        member.disk.write(entry)
        member.disk.store(entry.digest)
        self.checker.sealed(entry, member.boot)

    def _sealed(self, member: Member, entry: EntrySummary) -> None:
        member.sealing = False
        self._put(member, entry)
        self.give(member, EntrySealed(entry))

    # -- rules ----------------------------------------------------------------------------------------------------

    @initialize(settled=st.booleans())
    def found(self, settled: bool) -> None:
        for member in self.members:
            self.start(member)
        self.give(self.members[0], FoundingAsked())
        if settled:
            self.run_without_faults(seconds=12)
            assert len(self.members[0].machine.roster) == PEERS

    @rule(index=INDEX, number=st.integers(1, 4))
    def write(self, index: int, number: int) -> None:
        """Complete some of a peer's pending writes, in order."""
        member = self.members[index]
        for _ in range(min(number, len(member.writes))):
            member.writes.popleft()()

    @precondition(lambda self: self.in_flight)
    @rule(data=st.data(), copies=st.integers(0, 2))
    def deliver(self, data: st.DataObject, copies: int) -> None:
        """Deliver any message once, twice or not at all."""
        index, event = self.in_flight.pop(data.draw(st.integers(0, len(self.in_flight) - 1)))
        for _ in range(copies):
            self.give(self.members[index], event)

    @rule(index=INDEX, ms=st.sampled_from((1, 100, 700, 1_000, 2_100)))
    def wait(self, index: int, ms: int) -> None:
        """Advance one peer's clock."""
        member = self.members[index]
        member.now += ms
        self.give(member, Tick())

    @rule(index=INDEX)
    def leave(self, index: int) -> None:
        self.give(self.members[index], LeaveAsked(10_000))

    @rule(index=INDEX)
    def crash(self, index: int) -> None:
        self.start(self.members[index])

    @rule(index=INDEX)
    def commit(self, index: int) -> None:
        member = self.members[index]
        if member.machine.role == "syncer" and not member.sealing:
            self._seal(member, member.machine.record.term)

    @rule(index=INDEX, source=INDEX)
    def fetch(self, index: int, source: int) -> None:
        """Copy a missing update from another peer."""
        disk, other = self.members[index].disk, self.members[source].disk
        missing = [digest for digest in disk.known if digest not in disk.stored and digest in other.stored]
        if missing:
            self._store(self.members[index], missing[0])

    @rule(index=INDEX, back=st.integers(1, 4))
    def lose(self, index: int, back: int) -> None:
        """Lose one of a peer's updates."""
        disk = self.members[index].disk
        commits = [digest for digest in disk.stored if disk.known[digest].kind == "commit"]
        if len(commits) >= back:
            del disk.stored[commits[-back]]
            self.give(self.members[index], EntryLost(commits[-back]))

    @rule(index=INDEX, to=st.none() | INDEX)
    def hand_over(self, index: int, to: int | None) -> None:
        self.give(self.members[index], HandoverAsked(None if to is None else self.members[to].peer))

    @rule(seconds=st.integers(1, 6))
    def run_without_faults(self, seconds: int) -> None:
        """Let everything work for a while. Otherwise no peer would ever be elected."""
        for tenth in range(10 * seconds):
            for member in self.members:
                member.now += 100
                self.give(member, Sighted(self._sightings()) if tenth % 10 == 0 else Tick())
                if tenth % 5 == 0:
                    self.commit(member.index)
                while member.writes:
                    member.writes.popleft()()
                for source in range(PEERS):
                    self.fetch(member.index, source)
            arrived, self.in_flight = self.in_flight, []
            for index, event in arrived:
                self.give(self.members[index], event)

    def _sightings(self) -> tuple[Sighting, ...]:
        found = []
        for member in self.members:
            machine = member.machine
            serves = machine.record.term if machine.role == "syncer" else None
            found.append(Sighting(member.peer, machine.best.rank, serves))
        return tuple(found)


Elections.TestCase.settings = settings(max_examples=12, stateful_step_count=60, deadline=None)
TestElections = Elections.TestCase
