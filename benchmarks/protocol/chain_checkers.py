"""Check that there is one chain: elections, durability, leases and branches.

Plain numbers refer to docs/design/protocol.md. Invariants (I) and rules (R) refer to docs/design/election.md.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace

from geo_diloco.manifest import Digest, Seq, Term
from geo_diloco.protocol.ballots import (
    Ack,
    Append,
    Ask,
    Elector,
    EntrySummary,
    Head,
    PeerBoot,
    Rank,
    Release,
    Vote,
    VoteRecord,
)
from geo_diloco.protocol.chain.ledger import summarize_entry
from geo_diloco.protocol.effects import Effect, FetchEntries, Seal, Send
from geo_diloco.protocol.events import EntryArrived, Event, Received, Tick
from geo_diloco.protocol.messages import Entry, Found, Open, Reform, RosterChange
from geo_diloco.sim.protocol.disk import Disk, SignedEntry
from geo_diloco.sim.protocol.process import Process
from geo_diloco.sim.protocol.world import Watch, World

STALL_CHECK_MS = 500
STALL_MS = 2_000
"""Time, beyond one lease, in which an entry on a majority's disks must become durable."""


class ElectionInvariants:
    """Checks the election's safety rules on entries, ballots and vote records, independently of any simulator.

    Rules R0, R4, R15 and R21 of docs/design/election.md are checked directly, because breaking one of them violates an
    invariant only after several more faults.
    """

    def __init__(self) -> None:
        self.entries: dict[Digest, EntrySummary] = {}
        self._rosters: dict[Digest, EntrySummary] = {}
        """For each entry, the entry that sets the roster in force there."""
        self._owners: dict[tuple[str, int], str] = {}
        self._released: set[tuple[str, int]] = set()
        self._durable: dict[tuple[str, int], Digest] = {}
        """The last entry that each term's syncer declared durable, keyed by branch and term."""
        self.opens: list[EntrySummary] = []
        self._records: dict[str, VoteRecord] = {}
        self._votes: dict[tuple[str, str, int], PeerBoot] = {}

    def add(self, entry: EntrySummary) -> None:
        self.entries[entry.digest] = entry
        self._rosters[entry.digest] = entry if entry.roster else self._rosters[entry.prev]

    def _roster(self, digest: Digest) -> set[Elector]:
        return set(self._rosters[digest].roster or ())

    def _is_ancestor(self, old: Digest, new: Digest) -> bool:
        while self.entries[new].seq > self.entries[old].seq:
            new = self.entries[new].prev
        return new == old

    def sealed(self, entry: EntrySummary, boot: str) -> None:
        """Check an entry that the process `boot` wrote to its disk."""
        self.add(entry)
        term, place = entry.term, (entry.branch or entry.digest, entry.term)
        assert self._owners.setdefault(place, boot) == boot, f"I1: two processes append in term {term}"
        assert place not in self._released, f"I7: an append in term {term} after its handover"
        if entry.kind == "found":
            assert entry.seq == 0
            return
        last, roster = self.entries[entry.prev], self._roster(entry.prev)
        assert entry.seq == last.seq + 1, f"I2: seq {entry.seq} after {last.seq}"
        if entry.opened is not None:
            assert term > last.term or last.kind == "found", f"I2: term {term} after {last.term}"
            votes = [v for v in entry.opened.votes if (v.head, v.term, v.candidate.boot) == (entry.prev, term, boot)]
            voters = {(v.elector, v.enrolment) for v in votes} & {(e.peer, e.enrolment) for e in roster}
            assert 2 * len(voters) > len(roster), f"I12: open of term {term} without a majority"
            self.opens.append(entry)
            for digest in self._durable.values():
                self._check_inherited(self.entries[digest], entry)
            return
        assert term == last.term and last.kind != "found", f"I2: term {term} is not open"
        assert last.kind != "finished", "an entry after the end"
        if entry.roster is not None:
            changed = roster ^ set(entry.roster)
            alone = [each.peer for each in roster - changed] == [entry.signer] and len(roster) == 1
            assert alone or len(changed) == 1, f"R21: {len(changed)} electors change at once"
            assert place in self._durable, f"R21: a roster before term {term} is durable"
            previous = self._rosters[entry.prev].digest
            assert self._is_ancestor(previous, self._durable[place]), "R21: a roster before the last one is durable"

    def durable(self, digest: Digest, term: int, head: Digest, holds: Callable[[Elector], bool]) -> None:
        """Check an entry that the syncer of `term`, whose newest entry is `head`, calls durable."""
        entry, roster = self.entries[digest], self._roster(head)
        assert entry.term == term, f"R15: term {term} calls an entry of term {entry.term} durable"
        before = self._durable.get((entry.branch, term))
        if before == digest:
            return
        assert before is None or self._is_ancestor(before, digest), f"I4: entry {entry.seq} is off the durable chain"
        copies = sum(map(holds, roster))
        assert 2 * copies > len(roster), f"I6: entry {entry.seq} is durable on {copies} of {len(roster)} disks"
        self._durable[entry.branch, term] = digest
        for opened in self.opens:
            self._check_inherited(entry, opened)

    def is_durable(self, digest: Digest) -> bool:
        """Whether the entry became durable on any branch, including one that a reform had already superseded."""
        return any(self._is_ancestor(digest, top) for top in self._durable.values())

    def _check_inherited(self, durable: EntrySummary, opened: EntrySummary) -> None:
        if opened.branch == durable.branch and opened.term > durable.term:
            assert self._is_ancestor(durable.digest, opened.digest), f"I3: term {opened.term} lacks entry {durable.seq}"

    def record(self, written: VoteRecord | None, memory: VoteRecord) -> None:
        """Check that a vote record's term and stored chain position never decrease, on disk or in memory."""
        if written is None:
            return
        for old, new in ((self._records.get(written.enrolment, written), written), (written, memory)):
            grows = new.held >= old.held and (new.lineage, new.term) >= (old.lineage, old.term)
            assert grows, f"I5: {new} after {old}"
        self._records[written.enrolment] = written

    def sent(self, send: Send, written: VoteRecord | None, memory: VoteRecord) -> None:
        """Check an outgoing ballot against its sender's vote record."""
        ballot, term = send.message, send.term
        if send.branch != memory.branch:
            return  # queued before its sender moved to a later branch
        if isinstance(ballot, Release):
            self._released.add((send.branch, term))
        if not isinstance(ballot, Vote | Ask | Ack | Append):
            return
        assert written is not None and written.term >= term, f"R0: term {term} was sent before it was on disk"
        if isinstance(ballot, Ack):
            assert written.term == term, f"R4: an ack of term {term} in a later term"
            assert written.held >= ballot.acked.rank, "R0: an ack was sent before it was on disk"
        if isinstance(ballot, Vote):
            first = self._votes.setdefault((ballot.enrolment, send.branch, term), ballot.candidate)
            assert first == ballot.candidate, f"I0: a disk voted twice in term {term}"
            assert written.term > term or written.voted_for == first, "R0: a vote was sent before it was on disk"


class ElectionChecker(Watch):
    """Applies `ElectionInvariants` to the processes of a run."""

    def __init__(self) -> None:
        self.invariants = ElectionInvariants()
        self._disks: dict[str, Disk] = {}
        """Every disk by its enrolment id. Lost disks are kept, because an acknowledgement may count after its disk is
        lost.
        """
        self._ranks: dict[str, Rank] = {}

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        self.invariants.sealed(summarize_entry(signed.entry, signed.digest, signed.signer), process.boot)

    def reformed(self, signed: SignedEntry) -> None:
        self.invariants.add(summarize_entry(signed.entry, signed.digest, signed.signer))

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        election, disk, disks = process.core.election, process.disk, self._disks
        record, head = election.record, election.head
        disks[disk.enrolment] = disk
        assert head.rank >= self._ranks.get(process.boot, head.rank), f"the head went back to {head.rank}"
        self._ranks[process.boot] = head.rank
        if isinstance(event, Tick) and not effects and election.deadline is not None:
            assert election.deadline > process.local_time(), (
                "busy loop: a tick did nothing and its deadline is still due"
            )
        self.invariants.record(disk.vote, record)
        for effect in effects:
            if isinstance(effect, Send):
                self.invariants.sent(effect, disk.vote, record)
            elif isinstance(effect, Seal) and not isinstance(effect.entry, Found):
                assert effect.entry.header.branch == record.branch == election.branch, (
                    "I10: an append to another branch"
                )
        if election.durable_seq is not None and (top := election.digest_at(election.durable_seq)) is not None:
            self.invariants.durable(
                top, record.term, head.digest, lambda each: disks[each.enrolment].stores_chain_to(top)
            )


class DurableChecker(Watch):
    """Checks invariant 3 (I3, I4, I6).

    A durable entry is on a majority's disks and on every later syncer's chain, and all peers apply the same entries in
    the same order.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self.chain: list[SignedEntry] = []
        """The durable entries that at least one peer has applied."""
        self._durable_in: list[tuple[int, Term]] = []
        """For each entry, the reform number and term in which it became durable. The term may be later than its own."""
        self._applied: dict[str, Digest] = {}
        """The last entry that each process applied, by boot id."""
        self.num_branches = 0

    @property
    def _head(self) -> Digest:
        return self.chain[-1].digest if self.chain else Digest("")

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        ledger = process.core.ledger
        if ledger.seq < 0 or self._applied.get(process.boot) == ledger.head_digest:
            return
        self._applied[process.boot] = ledger.head_digest
        self.num_branches = max(self.num_branches, lineage_at(self._world, ledger.head_digest) + 1)
        if lineage_at(self._world, ledger.head_digest) < lineage_at(self._world, self._head):
            return  # this process is on an abandoned branch, and does not know it yet
        if ledger.seq >= len(self.chain) or ledger.lineage > lineage_at(self._world, self._head):
            self._extend(process, ledger.head_digest)
        assert self.chain[ledger.seq].digest == ledger.head_digest, (
            f"host {process.host.index} applied a different entry {ledger.seq} than other hosts"
        )

    def _extend(self, process: Process, head: Digest) -> None:
        new: list[SignedEntry] = []
        at: Digest | str = head
        while at and not self._holds(Digest(at)):
            new.append(self._world.entries[Digest(at)])
            at = new[-1].entry.header.prev
        if at != self._head:
            reforms = lineage_at(self._world, head) > lineage_at(self._world, self._head)
            assert reforms, "a durable entry is off the durable chain"
            del self.chain[new[-1].entry.header.seq :], self._durable_in[new[-1].entry.header.seq :]
            self._world.abandoned(self.chain)
        durable_in = lineage_at(self._world, head), self._world.entries[head].entry.header.term
        for signed in reversed(new):
            self.chain.append(signed)
            self._durable_in.append(durable_in)
            self._world.durable(process, signed)
        self._check_majority_stores(process, head)

    def _holds(self, digest: Digest) -> bool:
        seq = self._world.entries[digest].entry.header.seq
        return seq < len(self.chain) and self.chain[seq].digest == digest

    def _check_majority_stores(self, process: Process, head: Digest) -> None:
        newest = process.core.election.head.digest if process.core.serves else head
        roster = roster_at(self._world, newest)
        disks = [(self._world.by_peer[elector.peer].disk, elector.enrolment) for elector in roster]
        storing = [disk for disk, enrolment in disks if disk.enrolment == enrolment and disk.stores_chain_to(head)]
        lost = [disk for disk, enrolment in disks if disk.enrolment != enrolment]
        assert 2 * (len(storing) + len(lost)) > len(roster), f"durable on {len(storing)} of {len(roster)} disks"

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        """Check that the chain of a new term contains the entries that became durable in earlier terms.

        Entries of later terms need not be there. An election's winner that was frozen may open its term after a later
        one has begun, but none of that winner's entries can become durable.
        """
        term = signed.entry.header.term
        if not isinstance(signed.entry, Open):
            return
        lineage = lineage_at(self._world, signed.digest)
        num_before = bisect_left(self._durable_in, (lineage, term))
        if not num_before or lineage != lineage_at(self._world, self._head):
            return  # the first term, or a term of another branch
        at: Digest | str = signed.entry.header.prev
        last = self.chain[num_before - 1]
        while at and self._world.entries[Digest(at)].entry.header.seq > last.entry.header.seq:
            at = self._world.entries[Digest(at)].entry.header.prev
        assert at == last.digest, f"term {term} lacks the durable entry {last.entry.header.seq}"


class LeaseChecker(Watch):
    """Checks I8: at any moment, at most one process of a branch believes that it holds the lease."""

    def __init__(self, world: World) -> None:
        self._world = world

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        if process.core.election.role != "syncer":
            return
        holders = []
        for each in self._world.candidate_processes():
            if each.core.election.role != "syncer" or each.core.election.branch != process.core.election.branch:
                continue
            until = each.core.election.lease_until(each.local_time())
            if until is not None and each.local_time() < until:
                holders.append(each.host.index)
        assert len(holders) <= 1, f"I8: hosts {holders} hold a lease"


class BranchChecker(Watch):
    """Checks I10: a peer that has entered a later branch never goes back or opens a term in an earlier one, even after
    a restart.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._entered: dict[str, int] = defaultdict(int)
        """The reform number stored on each disk, by enrolment id."""

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        record = process.core.election.record
        assert record.lineage >= self._entered[record.enrolment], (
            f"host {process.host.index} went from branch {self._entered[record.enrolment]} to {record.lineage}"
        )
        if process.disk.vote is not None and process.disk.vote.enrolment == record.enrolment:
            # Only the stored record counts: a process sends nothing before it is on disk.
            self._entered[record.enrolment] = process.disk.vote.lineage

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        if isinstance(signed.entry, Open):
            lineage = lineage_at(self._world, signed.digest)
            entered = self._entered[process.core.election.record.enrolment]
            assert lineage >= entered, f"host {process.host.index} opens a term in branch {lineage} after {entered}"


class AuthorityChecker(Watch):
    """Checks I13: forged entries, and messages from peers other than standbys and electors, change no term or chain."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._before: dict[str, tuple[VoteRecord, tuple[Head, Head, Seq]]] = {}
        """Each process's vote record and chain position after its previous event, by boot id."""

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        election = process.core.election
        record, chain = after = election.record, (election.head, election.best, process.core.ledger.seq)
        old_record, old_chain = self._before.get(process.boot, after)
        self._before[process.boot] = after
        if isinstance(event, EntryArrived) and event.digest not in self._world.entries:
            what = f"I13: a {event.role}'s forged {event.entry.kind}"
            assert not election.knows(event.digest), f"{what} was accepted by host {process.host.index}"
        elif isinstance(event, Received) and event.sender not in self._world.by_peer and event.role != "standby":
            what = f"I13: a {event.role}'s {event.message.kind}"
        else:
            return
        assert chain == old_chain, f"{what} moved head, best and ledger from {old_chain} to {chain}"
        # Any event may be the one at which a candidate's timer is found to be due.
        candidate_record = replace(
            old_record, term=Term(old_record.term + 1), voted_for=PeerBoot(process.peer, process.boot)
        )
        is_candidacy = record.voted_for == candidate_record.voted_for and (
            election.role == "candidate" or record == candidate_record
        )
        assert record == old_record or is_candidacy, f"{what} changed the vote record from {old_record} to {record}"
        if isinstance(event, Received):
            assert not any(isinstance(each, FetchEntries) for each in effects), f"{what} started a download"


class StallChecker(Watch):
    """Checks I14: even during faults, an entry becomes durable soon after a healthy majority has stored it."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._limit_ms = round(world.plan.election.lease_seconds * 1000) + STALL_MS
        self._due_since: dict[tuple[str, Digest], int] = {}
        """The time since which each entry has met the conditions for durability, by syncer's boot id and entry digest.
        """
        world.clock.after(STALL_CHECK_MS, self._check)

    def _check(self) -> None:
        clock, before, self._due_since = self._world.clock, self._due_since, {}
        for syncer in self._world.candidate_processes():
            head, durable_seq = syncer.core.election.head, syncer.core.election.durable_seq
            if syncer.core.election.role != "syncer" or durable_seq == head.rank.seq or not self._is_healthy(syncer):
                continue
            entry = head.digest if durable_seq is None else syncer.core.election.digest_at(Seq(durable_seq + 1))
            assert entry is not None
            roster = syncer.core.election.roster
            if 2 * sum(self._can_acknowledge(each, syncer, entry) for each in roster) > len(roster):
                since = self._due_since[syncer.boot, entry] = before.get((syncer.boot, entry), clock.now)
                assert clock.now - since <= self._limit_ms, (
                    f"I14: not live: host {syncer.host.index} has made nothing durable since {since} ms"
                )
        clock.after(STALL_CHECK_MS, self._check)

    def _is_healthy(self, process: Process) -> bool:
        network, now = self._world.network, self._world.clock.now
        cut_until = max(network.mute_until.get(process.peer, 0), network.deaf_until.get(process.peer, 0))
        return (
            not process.is_frozen and not process.disk.damaged and now >= max(cut_until, process.host.slow_disk_until)
        )

    def _can_acknowledge(self, elector: Elector, syncer: Process, entry: Digest) -> bool:
        process, link = self._world.by_peer[elector.peer].process, syncer.links.get(elector.peer)
        if process is None or process.disk.enrolment != elector.enrolment or not self._is_healthy(process):
            return False
        if process is not syncer and (link is None or not link.is_up):
            return False
        # After a reform, an elector may first need a snapshot of the new branch.
        disk = process.disk
        snapshot = disk.snapshot if disk.checkpoint is None else disk.checkpoint.accounts.resume_at
        return (0 if snapshot is None else snapshot.lineage) == lineage_at(self._world, entry) and disk.stores_chain_to(
            entry
        )


def lineage_at(world: World, digest: Digest) -> int:
    """Return the number of the reform that began an entry's branch, or 0 on the original branch."""
    if digest not in world.lineages:
        entry = world.entries[digest].entry if digest else None
        before = lineage_at(world, Digest(entry.header.prev)) if entry is not None and entry.header.prev else 0
        world.lineages[digest] = entry.lineage if isinstance(entry, Reform) else before
    return world.lineages[digest]


def roster_at(world: World, digest: Digest) -> tuple[Elector, ...]:
    """Return the roster in force at an entry."""
    entry: Entry = world.entries[digest].entry
    while not isinstance(entry, Found | RosterChange | Reform):
        entry = world.entries[Digest(entry.header.prev)].entry
    return entry.roster
