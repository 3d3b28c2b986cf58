"""Build the entries that a hostile peer can sign. Each would pass the real handlers' signature checks."""

from __future__ import annotations

from dataclasses import replace

from geo_diloco.manifest import BootId, BranchId, FragmentId, PeerId, Seq, Term, Version
from geo_diloco.protocol.amendments import UNSTRETCHED, Changes
from geo_diloco.protocol.ballots import Elector, EntryKind, PeerBoot, Roster, SignedVote
from geo_diloco.protocol.messages import (
    Amendment,
    BlobRef,
    Commit,
    Entry,
    EntryHeader,
    Finished,
    Found,
    LeaseChange,
    Open,
    PlanChange,
    Record,
    Reform,
    RosterChange,
)
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.sim.protocol.disk import LAYOUT, SignedEntry, fake_digest

BOOT = BootId(fake_digest("forger")[:16])
TERMS_SKIPPED = 1_000
RUINOUS_PLAN = FleetPlan(
    batch_size=1,
    own_batches=(),
    learning_rate=1.0,
    betas=(0.0, 0.0),
    warmup_steps=0,
    interval_steps=1,
    interval_limit="budget",
    merge="mean",
    eta=1.0,
)


def forged(kind: EntryKind, parent: SignedEntry, key: PeerId) -> SignedEntry:
    """Return an entry of this kind that follows `parent` and is signed with `key`."""
    header, elector = _next_header(parent), Elector(key, "forged", "forger", "forger:1")
    entry: Entry
    match kind:
        case "found":
            entry = Found(
                header=header,
                boot=BOOT,
                state_digests=(),
                momentum_digests=(),
                layout_digest=LAYOUT,
                num_elements=(),
                roster=(elector,),
            )
        case "open":
            entry = _open(header, elector)
        case "commit":
            entry = _commit(header)
        case "leases":
            entry = LeaseChange(header=header, leases=())
        case "roster":
            entry = RosterChange(header=header, roster=(elector,))
        case "reform":
            entry = Reform(header=replace(header, term=Term(1)), lineage=9, roster=(elector,))
        case "amendment":
            entry = Amendment(
                header=header, owner=key, number=1, changes=Changes(quorum=99), stretch=UNSTRETCHED, order="forged"
            )
        case "plan":
            entry = PlanChange(header=header, plan=RUINOUS_PLAN)
        case "record":
            entry = Record(header=header, measured_seq=parent.entry.header.seq, heldout_loss=0.0)
        case "finished":
            entry = Finished(header=header, reason="a lie", tokens_total=0)
    return _signed(entry, key)


def conflicting_entry(original: SignedEntry) -> SignedEntry:
    """Return a second entry for the same position, by the same signer."""
    entry = original.entry
    if isinstance(entry, Open):
        return _signed(replace(entry, address="forger:1"), original.signer)
    return _signed(LeaseChange(header=entry.header, leases=()), original.signer)


def takeover(parent: SignedEntry, roster: Roster) -> list[SignedEntry]:
    """Return the entries by which the signer of `parent` removes all other electors and then elects itself."""
    key, chain = parent.signer, [parent]
    elector = next((each for each in roster if each.peer == key), None)
    if elector is None:
        return []
    for other in [each for each in roster if each != elector]:
        roster = tuple(each for each in roster if each != other)
        chain.append(_signed(RosterChange(header=_next_header(chain[-1]), roster=roster), key))
    return [*chain[1:], _signed(_open(_next_header(chain[-1]), elector), key)]


def _signed(entry: Entry, key: PeerId) -> SignedEntry:
    return SignedEntry(entry, fake_digest("forged", key, entry), key)


def _next_header(parent: SignedEntry) -> EntryHeader:
    header = parent.entry.header
    branch = BranchId(parent.digest) if isinstance(parent.entry, Found | Reform) else header.branch
    return replace(header, branch=branch, seq=Seq(header.seq + 1), prev=parent.digest)


def _open(header: EntryHeader, elector: Elector) -> Open:
    """Return an entry that opens a term with only the forger's own vote."""
    assert header.prev
    term = Term(header.term + TERMS_SKIPPED)
    vote = SignedVote(elector.peer, elector.enrolment, term, PeerBoot(elector.peer, BOOT), header.prev)
    return Open(
        header=replace(header, term=term), syncer=elector.peer, boot=BOOT, address=elector.address, votes=(vote,)
    )


def _commit(header: EntryHeader) -> Commit:
    digest = fake_digest("forged update", header)
    return Commit(
        header=header,
        fragment=FragmentId(0),
        version=Version(1),
        round=1,
        attempt=1,
        update=BlobRef(digest, 1_000),
        state_digest=digest,
        momentum_digest=digest,
        eta=1.0,
        mu=0.0,
        participants=(),
        left_out=(),
        quorum_wait_ms=0,
        grace_ms=0,
        close_reason="a lie",
        rbar=1.0,
        rho=None,
        tokens_total=0,
        progress=1.0,
    )
