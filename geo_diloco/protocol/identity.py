"""Describe the local peer for its Hello message and for elections."""

from __future__ import annotations

from dataclasses import dataclass, field

from geo_diloco.manifest import OPTIONAL, WIRE_VERSION, BootId, PeerId, RunRules
from geo_diloco.protocol.ballots import PeerBoot, VoteRecord
from geo_diloco.protocol.chain.retention import ENTRIES_KEPT
from geo_diloco.protocol.election.machine import Election
from geo_diloco.protocol.election.state import ElectionIdentity, ElectionRules


@dataclass(frozen=True, kw_only=True, slots=True)
class HelloInfo:
    """The description of this process that its `Hello` message carries."""

    host: str = ""
    software: str = ""
    address: str = ""
    """The `host:port` at which it serves. Empty if it accepts no connections."""
    proof: str = ""
    wire_version: int = WIRE_VERSION
    """The wire protocol's version."""
    is_volunteer: bool | None = field(default=None, metadata=OPTIONAL, repr=False)


@dataclass(frozen=True, kw_only=True, slots=True)
class LocalPeer:
    """This process's election roles, stored vote and retention limits. By default it takes no part in elections."""

    may_serve: bool = False
    """Whether this peer can become the syncer: it is reachable, admitted and has the whole chain."""
    may_elect: bool = False
    """Whether this peer is willing to be an elector, which keeps the chain and its updates on disk."""
    record: VoteRecord | None = None
    """The vote record read from disk, if there is one."""
    fresh_enrolment: str = ""
    """A random enrolment nonce, used if the disk has no vote record."""
    machine: str = ""
    """An id of the machine, used to keep two electors off the same one."""
    jitter: int = 0
    """The secret seed for the election's random delays, and for drawing evaluators and auditors."""
    updates_bytes_kept: int | None = None
    """The disk space allowed for updates that snapshots already contain. None keeps them all."""
    entries_kept: int = ENTRIES_KEPT
    """The number of entries kept in memory for rollback. Each participant of a commit counts as one more entry."""
    saves_allotment: bool = field(default=False, metadata=OPTIONAL)
    """Whether checkpoints store the learner's `Allotment`, and a syncer refuses an outdated claim to one.

    This applies to runs without leased shares. It is off in the simulators and in tapes that were recorded without it.
    """
    uses_collectors: bool = field(default=False, metadata=OPTIONAL)
    """Whether this peer, as the syncer, hands fragments to collectors."""
    may_collect: bool = field(default=False, metadata=OPTIONAL)
    """Whether this peer, as a standby, offers to be a collector."""


def election_of(peer: PeerId, boot: BootId, rules: RunRules, local: LocalPeer, address: str) -> Election:
    """Create this process's election from the run's rules."""
    me = ElectionIdentity(
        peer=PeerBoot(peer, boot),
        fresh_enrolment=local.fresh_enrolment,
        host=local.machine,
        address=address if local.may_serve else "",
        may_serve=local.may_serve,
        may_elect=local.may_elect,
    )
    spec = rules.election
    election_rules = ElectionRules(
        owner=rules.founder,
        lease_ms=round(spec.lease_seconds * 1000),
        tail_max=rules.sync.num_fragments,
        electors_wanted=spec.electors,
        one_machine=spec.one_machine,
    )
    return Election(me, election_rules, local.record, jitter=local.jitter)
