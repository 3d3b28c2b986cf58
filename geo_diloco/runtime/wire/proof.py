"""Verify who a run's syncer is, starting from the manifest alone.

A proof is every `found`, `roster`, `open` and `reform` entry in order. The founder, whose key is in the manifest, signs
`found` and `reform`. Each `open` carries the votes of a majority of the previous roster, and each roster is signed by
the syncer of its term. A proof can't rule out a later election; the reply to a Hello reveals that.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import BranchId, PeerId, RunId, Seq, Term
from geo_diloco.protocol.ballots import Opened, Roster
from geo_diloco.protocol.chain.base import is_well_formed
from geo_diloco.protocol.chain.ledger import facts_of, opened_of
from geo_diloco.protocol.election.validity import why_not_elected, why_not_next_roster
from geo_diloco.protocol.events import ChainBase
from geo_diloco.protocol.messages import Entry, Found, Open, Reform, RosterChange, Snapshot
from geo_diloco.runtime.wire.signed import Signed, open_entry

PROOF_ENTRIES_MAX = 262_144


@dataclass
class Authority:
    """The syncers and rosters that a proof establishes."""

    found: Found
    branch: BranchId
    rosters: list[tuple[Seq, Roster]]
    """From which entry on each was in force, oldest first."""
    founder: PeerId
    lineage: int = 0
    opened: dict[Term, Opened] = field(default_factory=dict)
    """Of this branch."""
    _last: tuple[Term, Seq] = (Term(0), Seq(0))

    @property
    def term(self) -> Term:
        """The highest that is shown to be open."""
        return next(reversed(self.opened), Term(0))

    @property
    def seq(self) -> Seq:
        """Of the newest entry shown."""
        return self._last[1]

    def roster_at(self, seq: Seq) -> tuple[Seq, Roster]:
        return [each for each in self.rosters if each[0] <= seq][-1]

    def add(self, signed: Signed, entry: Entry) -> None:
        """Raises RemoteProtocolError unless what was shown before allows it."""
        header = entry.header
        place = header.term, header.seq
        if header.run != self.found.header.run or header.branch != self.branch or place[1] <= self._last[1]:
            raise _wrong(signed, f"entry {header.seq} of another chain, or out of order")
        self._last = place
        if isinstance(entry, Reform):
            self._add_reform(signed, entry)
        elif isinstance(entry, Open):
            self._add_open(signed, entry)
        elif isinstance(entry, RosterChange):
            self._add_roster(signed, entry)
        else:
            raise _wrong(signed, f"an entry of kind {entry.kind}")

    def _add_reform(self, signed: Signed, entry: Reform) -> None:
        if signed.signer != self.founder or entry.lineage <= self.lineage or not entry.roster:
            raise _wrong(signed, f"a reform of number {entry.lineage} that the run's owner did not sign")
        self.branch, self.lineage, self.opened = BranchId(signed.digest), entry.lineage, {}
        self.rosters.append((entry.header.seq, entry.roster))

    def _add_open(self, signed: Signed, entry: Open) -> None:
        term = entry.header.term
        if term <= self.term:
            raise _wrong(signed, f"term {term} after {self.term}")
        opened = opened_of(entry)
        facts = facts_of(entry, signed.digest, signed.signer)
        if why_not := why_not_elected(facts, opened, self.rosters[-1][1]):
            raise _wrong(signed, why_not)
        self.opened[term] = opened

    def _add_roster(self, signed: Signed, entry: RosterChange) -> None:
        opened = self.opened.get(entry.header.term)
        if opened is None or opened.syncer != signed.signer:
            raise _wrong(signed, f"a roster that the syncer of term {entry.header.term} did not sign")
        if why_not := why_not_next_roster(self.rosters[-1][1], entry.roster, signed.signer):
            raise _wrong(signed, why_not)
        self.rosters.append((entry.header.seq, entry.roster))


def read_proof(entries: Sequence[Signed], *, run: RunId, founder: PeerId) -> Authority:
    """Raises RemoteProtocolError if it proves nothing."""
    if not entries or len(entries) > PROOF_ENTRIES_MAX:
        raise RemoteProtocolError(f"a proof of {len(entries)} entries")
    first = open_entry(entries[0])
    if not isinstance(first, Found) or entries[0].signer != founder or first.header.run != run or not first.roster:
        raise _wrong(entries[0], "it does not begin with the founder's `found` of this run")
    authority = Authority(first, BranchId(entries[0].digest), [(first.header.seq, first.roster)], founder)
    for signed in entries[1:]:
        authority.add(signed, open_entry(signed))
    return authority


def check_entry(signed: Signed, entry: Entry, authority: Authority) -> None:
    """Raises RemoteProtocolError unless whoever served its term signed it, or the owner what is his to sign."""
    if isinstance(entry, Found | Reform):
        if BranchId(signed.digest) != authority.branch or entry.header.seq > authority.seq:
            raise _wrong(signed, f"a {entry.kind} that does not begin the branch")
        return
    opened = authority.opened.get(entry.header.term)
    if entry.header.branch != authority.branch or opened is None or opened.syncer != signed.signer:
        raise _wrong(signed, f"an entry that the syncer of term {entry.header.term} did not sign")


def check_snapshot(signed: Signed, snapshot: Snapshot, authority: Authority) -> None:
    """Raises RemoteProtocolError unless the syncer of its term signed it, and it says of that what the proof says."""
    opened = authority.opened.get(snapshot.term)
    if opened is None or opened.syncer != signed.signer:
        raise _wrong(signed, f"a snapshot that the syncer of term {snapshot.term} did not sign")
    said = snapshot.run, (snapshot.branch, snapshot.lineage), snapshot.opened, (snapshot.roster_seq, snapshot.roster)
    branch = authority.branch, authority.lineage
    shown = authority.found.header.run, branch, opened, authority.roster_at(snapshot.seq)
    if said != shown:
        raise _wrong(signed, "a snapshot that names another run, branch, syncer or roster than the proof")
    numbers = [each.number for each in snapshot.amended]
    strange = [each for each in snapshot.amended if each.owner != authority.founder or each.seq > snapshot.seq]
    if strange or numbers != sorted(set(numbers)):
        raise _wrong(signed, "a snapshot with amendments that the run's owner did not order")
    parts = {len(part) for part in (snapshot.heads, snapshot.theta, snapshot.momentum, snapshot.num_elements)}
    if len(parts) != 1 or len(snapshot.tokens_per_fragment) not in parts:
        raise _wrong(signed, "a snapshot whose parts don't fit together")


def check_base(
    signed: Signed, base: ChainBase, proof: Sequence[Signed], *, run: RunId, founder: PeerId
) -> tuple[Signed, ...]:
    """Return the part of the proof that a base covers.

    Raises RemoteProtocolError unless the base agrees with the proof and is signed by the newest syncer or by an elector
    that can serve. An election may need the vote of the peer that is behind, so a syncer cannot be required.
    """
    at, authority = base.position, read_proof(proof[:1], run=run, founder=founder)

    def in_force() -> tuple[object, ...]:
        term = max(Term(1), authority.term)
        return authority.branch, authority.lineage, term, authority.opened.get(term), *authority.rosters[-1]

    count, shown = 1, in_force()
    for each in proof[1:]:
        authority.add(each, open_entry(each))
        if authority.seq <= at.seq:
            count, shown = count + 1, in_force()
    trusted = {elector.peer for elector in authority.rosters[-1][1] if elector.address}
    if authority.opened:
        trusted.add(authority.opened[authority.term].syncer)
    if signed.signer not in trusted:
        raise _wrong(signed, "a chain base that neither the syncer nor a standby on the roster signed")
    if at.seq < 0 or (at.branch, at.lineage, at.term, at.opened, at.roster_seq, at.roster) != shown:
        raise _wrong(signed, "a chain base that names another branch, syncer or roster than the proof")
    if any(each.owner != founder or each.seq > at.seq for each in at.amended):
        raise _wrong(signed, "a chain base with amendments that the run's owner did not order")
    layout = authority.found.layout_digest, authority.found.num_elements
    if (at.layout_digest, at.num_elements) != layout or not is_well_formed(base):
        raise _wrong(signed, "a chain base whose parts don't fit together")
    return tuple(proof[:count])


def _wrong(signed: Signed, why: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"not proven: {why}", peer=signed.signer)


def is_of_proof(entry: Entry) -> bool:
    return isinstance(entry, Found | Open | RosterChange | Reform)
