"""Hostile peers that send every kind of message and entry to the hosts of a run, from its start to its end.

There is one for each role: a viewer, a stranger that an open run admits as a learner, and a revoked standby whose
credential still passes. Each signs with its own key or that of a former syncer, never with the owner's. They upload
nothing and never acknowledge the real chain, since that would make them electors. Their input arrives at once and draws
on a separate random generator, and replies are discarded.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import get_args

from benchmarks.protocol.chain_checkers import lineage_at, roster_at
from benchmarks.protocol.forgery import conflicting_entry, forged, takeover
from geo_diloco.manifest import (
    WIRE_VERSION,
    BootId,
    BranchId,
    CodecSpec,
    Digest,
    FragmentId,
    MonoMs,
    PeerId,
    Seq,
    Term,
    Version,
)
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.ballots import (
    Ack,
    Append,
    Ask,
    EntryKind,
    Head,
    Need,
    Offer,
    PeerBoot,
    Rank,
    Refuse,
    Release,
    Serving,
    Vote,
)
from geo_diloco.protocol.effects import Effect
from geo_diloco.protocol.events import Disconnected, Event, Received, Sealed
from geo_diloco.protocol.messages import (
    Audit,
    Audited,
    AuditReport,
    AuditRequest,
    Backlog,
    BlobRef,
    Collector,
    CollectorTable,
    Contribution,
    ContributionChecked,
    ContributionId,
    Decision,
    DeltaReport,
    DropDelta,
    Durable,
    EvaluationReport,
    EvaluationRequest,
    ExpectDelta,
    Goodbye,
    Hello,
    LearnerLoss,
    Merge,
    Merged,
    MergeReport,
    MergeRequest,
    Message,
    Open,
    Progress,
    RoundOpen,
    Sampled,
    ShareCursor,
    ShareGrant,
    ShareReport,
    TrainingLimit,
    Welcome,
)
from geo_diloco.sim.protocol.disk import LAYOUT, SignedEntry, fake_digest, fake_peer
from geo_diloco.sim.protocol.process import Process
from geo_diloco.sim.protocol.world import Watch, World

HOSTILE: dict[AccessRole, PeerId] = {role: fake_peer(f"hostile {role}") for role in get_args(AccessRole)}
BOOT = BootId(fake_digest("hostile")[:16])
UNKNOWN_DIGEST = fake_digest("nothing")
HUGE = 2**53 - 1
"""The largest integer that the wire format accepts."""
PAUSE_MS = (20, 500)
LATE_ENTRIES = 12
"""Number of entries that a hostile former syncer appends to its old term before the next term becomes durable."""


class HostilePeers(Watch):
    """Sends one false message, or a few forged entries, to some host several times a second."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"hostile {world.plan.seed}")
        self._durable_term = (0, 0)
        """The reform number and term of the newest durable entry."""
        self._signed: list[SignedEntry] = []
        """All entries that hosts other than the owner have signed as syncers."""
        self._forks: dict[PeerId, SignedEntry] = {}
        """For each host, the last entry of the fork that a former syncer has sent it."""
        world.clock.after(500, self._attack)

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        if signed.signer != self._world.rules.founder:
            self._signed.append(signed)

    def durable(self, process: Process, signed: SignedEntry) -> None:
        self._durable_term = self._term_of(signed)
        if isinstance(signed.entry, Open) and (fork := self._forks.get(process.peer)) is not None:
            self._world.clock.after(0, lambda: self._take_over(process, fork))

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        if not isinstance(event, Sealed) or process.core.election.head.digest != event.digest:
            return
        entry = self._world.entries[event.digest].entry
        if isinstance(entry, Open):
            last = self._world.entries[Digest(entry.header.prev)]
            if last.signer not in (self._world.rules.founder, process.peer):
                self._world.clock.after(0, lambda: self._send_fork(process, last))

    def _term_of(self, signed: SignedEntry) -> tuple[int, int]:
        return lineage_at(self._world, signed.digest), signed.entry.header.term

    def _attack(self) -> None:
        world, rng = self._world, self._rng
        world.clock.after(rng.randint(*PAUSE_MS), self._attack)
        role = rng.choice(list(HOSTILE))
        # Anybody can dial a serving peer. A learner dials only peers with a standby's credential.
        running = world.processes() if role == "standby" else world.candidate_processes()
        targets = [each for each in running if each.accepts_links and not each.is_frozen and each.core.ledger.heads]
        if not targets:
            return
        syncers = [each for each in targets if each.core.election.role == "syncer"]
        behind = [each for each in targets if (each.core.ledger.lineage, each.core.ledger.term) < self._durable_term]
        target = rng.choice(rng.choice((syncers, behind, targets)) or targets)
        if rng.random() < (0.7 if target in behind else 0.3):
            for signed in self._entries(target, role):
                target.receive_entry(signed, role)
        elif rng.random() < 0.03:
            target.handle(Disconnected(HOSTILE[role], "cut"))
        else:
            election = target.core.election
            term = Term(max(0, election.record.term + rng.choice((0, 0, 0, 0, 1, 5, -1))))
            branch = election.branch if rng.random() < 0.95 else BranchId(UNKNOWN_DIGEST)
            message = rng.choice((self._message, self._ballot))(target, role)
            target.handle(Received(HOSTILE[role], branch, term, BOOT, message, role=role))

    # -- entries --------------------------------------------------------------------------------------------------

    def _entries(self, target: Process, role: AccessRole) -> list[SignedEntry]:
        rng, world, election = self._rng, self._world, target.core.election
        head = world.entries[election.head.digest]
        former = [each for each in self._signed if self._term_of(each) < self._durable_term]
        if not former or rng.random() < 0.3:
            parent = head if rng.random() < 0.7 else replace(head, digest=UNKNOWN_DIGEST)
            return [forged(rng.choice(get_args(EntryKind)), parent, HOSTILE[role])]
        old = rng.choice(former[-rng.choice((4, len(former))) :])
        # If it were accepted, a reform on an unknown entry would reopen all durable positions.
        far = replace(head.entry, header=replace(head.entry.header, seq=Seq(10**9)))
        entries = [forged("reform", SignedEntry(far, UNKNOWN_DIGEST, head.signer), HOSTILE[role])] * rng.randrange(2)
        is_held = election.knows(old.digest) and self._term_of(old) < self._term_of(head)
        if (is_held and old.signer != target.peer) or self._must_refuse(target, role, old):
            entries.append(conflicting_entry(old))
        parent = rng.choice((old, head, self._forks.get(target.peer, old)))
        if parent.signer != world.rules.founder and self._must_refuse(target, role, parent):
            if rng.random() < 0.5:
                return entries + takeover(parent, roster_at(world, parent.digest))
            entries.append(forged(rng.choice(get_args(EntryKind)), parent, parent.signer))
        return entries

    def _must_refuse(self, target: Process, role: AccessRole, signed: SignedEntry) -> bool:
        """Return whether the target's core must reject entries forged with the key of the syncer that signed `signed`.

        A peer that knows no durable entry of a later term, or awaits a reform, still accepts entries from a standby,
        and from a learner if its election needs learners. Only the access policy, which is not simulated, stops a
        former syncer then, so the result is False.
        """
        term, ledger = self._term_of(signed), target.core.ledger
        if term >= self._durable_term or signed.signer == target.peer:
            return False
        if role == "viewer" or (role == "learner" and not target.core.election.needs_learners(target.local_time())):
            return True
        return term < (ledger.lineage, ledger.term) and ledger.lineage == self._world.newest_reform

    def _send_fork(self, successor: Process, last: SignedEntry) -> None:
        """Send a new syncer a conflicting copy of the previous term's last entry.

        Then send further validly signed entries of that term, which look as if the network had delayed them.
        """
        if successor.is_frozen or self._term_of(last) < self._durable_term or last.entry.kind == "finished":
            return
        successor.receive_entry(conflicting_entry(last), "standby")
        for _ in range(LATE_ENTRIES):
            last = forged("record", last, last.signer)
            self._world.entries[last.digest] = self._forks[successor.peer] = last
            successor.receive_entry(last, "standby")

    def _take_over(self, successor: Process, fork: SignedEntry) -> None:
        """Send the new syncer forged entries by which its predecessor removes all other electors and elects itself.

        They extend the predecessor's `fork`, and are sent only once the new syncer's term is durable.
        """
        if not successor.is_frozen and self._must_refuse(successor, "standby", fork):
            for signed in takeover(fork, roster_at(self._world, fork.digest)):
                successor.receive_entry(signed, "standby")

    # -- messages -------------------------------------------------------------------------------------------------

    def _message(self, target: Process, role: AccessRole) -> Message:
        rng, ledger = self._rng, target.core.ledger
        p = FragmentId(rng.choice([0, 0, len(self._world.plan.num_elements), -1, 10**6]))
        base = rng.choice([ledger.heads[0].base, UNKNOWN_DIGEST])
        somebody = rng.choice(self._world.hosts).peer
        claim = ContributionId(rng.choice([HOSTILE[role], somebody]), p, base, rng.choice([7, 0, HUGE]))
        shares = (ShareCursor(rng.choice([0, -1, HUGE]), HUGE),)
        messages: list[Message] = [
            self._hello(claim),
            self._hello(claim),
            self._contribution(claim, ledger.heads[0].version),
            self._progress(),
            Sampled(round=rng.choice([1, ledger.num_commits + 1]), fragment=p, attempt=1),
            RoundOpen(round=1, fragment=p, attempt=1, version=Version(0), base=base, collect_at=""),
            Decision(id=claim, verdict="rejected", reason="a lie"),
            ShareReport(shares=shares, wanted=10**6),
            ShareGrant(seq=Seq(10**6), shares=shares),
            TrainingLimit(tokens=0, is_closing=True),
            EvaluationRequest(seq=Seq(0), commits=0, sequences=HUGE, is_final=True),
            EvaluationReport(seq=Seq(0), loss=0.0),
            LearnerLoss(seq=Seq(0), loss=0.0, peers=()),
            Goodbye(reason="not really"),
            Durable(seq=target.core.election.head.rank.seq, digest=target.core.election.head.digest),
            Welcome(head_seq=Seq(10**6), head_digest=base, merged_until=(), resume_step=HUGE, allotment=None),
            _collector_message(rng, claim),
            _collector_message(rng, claim),
        ]
        return rng.choice(messages)

    def _contribution(self, claim: ContributionId, version: Version) -> Contribution:
        rng = self._rng
        return Contribution(
            id=claim,
            round=rng.choice([1, -5]),
            attempt=1,
            base_version=Version(rng.choice([version, 3])),
            first_step=rng.choice([0, 5, -1]),
            steps=rng.choice([1, 7, 0]),
            tokens=rng.choice([100, HUGE, 0]),
            tokens_unmerged=rng.choice([100, HUGE]),
            cursor=rng.choice([0, HUGE]),
            blob=BlobRef(fake_digest("lie", rng.random()), rng.choice([50, 10**12, 0])),
        )

    def _hello(self, claim: ContributionId) -> Hello:
        return Hello(
            wire_version=WIRE_VERSION,
            layout_digest=LAYOUT,
            trains=self._rng.random() < 0.2,
            host="liar",
            software="",
            address="",
            step=self._rng.choice([0, HUGE]),
            tokens=0,
            head_seq=Seq(10**9),
            undecided=(claim,),
            proof="",
        )

    def _progress(self) -> Progress:
        return Progress(
            step=10**6,
            tokens=HUGE,
            step_time_us=self._rng.choice([0, -5, 1, HUGE]),
            upload_bytes_per_s=-1,
            loss=float("nan"),
            cursor=HUGE,
            backlog=Backlog(seq=Seq(HUGE), tokens=self._rng.choice([-1, HUGE]), is_waiting=True, fragments=None),
        )

    def _ballot(self, target: Process, role: AccessRole) -> Message:
        rng, election, peer = self._rng, target.core.election, HOSTILE[role]
        head = Head(Rank(rng.choice([0, 1]), Term(10**9), Seq(10**9)), UNKNOWN_DIGEST)
        if rng.random() < 0.5:
            head = replace(head, rank=election.head.rank)
        known = head if role == "standby" else election.head  # a standby may stand for election
        candidate = rng.choice([PeerBoot(peer, BOOT), PeerBoot(target.peer, target.boot)])
        enrolment = rng.choice(["liar", election.record.enrolment])
        address = rng.choice(["", "liar:1"])
        at = rng.choice([MonoMs(0), target.local_time(), MonoMs(HUGE)])
        reason = rng.choice(["term", "branch", "vote", "not_serving", "token"])
        messages: list[Message] = [
            Offer(held=head.rank, can_serve=head, enrolment=enrolment, host="liar", address=address, free=True),
            Need(points=rng.choice([(), (head,)])),
            Ask(head=known),
            Vote(candidate=candidate, head=election.best.digest, enrolment=enrolment),
            Append(head=head, durable_seq=Seq(10**9), sent_at=at),
            Ack(acked=head, sent_at=at, enrolment=enrolment, host="liar", address=address),
            Release(to=peer),
            Serving(term=Term(10**9), syncer=rng.choice([peer, rng.choice(self._world.hosts).peer])),
            Refuse(reason=reason, detail="a lie", term=Term(10**9)),
        ]
        return rng.choice(messages)


def _collector_message(rng: random.Random, claim: ContributionId) -> Message:
    """Return a message that only the syncer or a fragment's collector may send."""
    p, blob = claim.fragment, BlobRef(UNKNOWN_DIGEST, 50)
    messages: list[Message] = [
        CollectorTable(collectors=(Collector(claim.peer, "liar:1", (p,)),)),
        ExpectDelta(id=claim, blob=blob, fetch=True),
        DropDelta(id=claim),
        MergeRequest(base=claim.base, merge=Merge(p, 1, 1, Version(1), (), 1.0, 0.0, CodecSpec())),
        AuditRequest(audit=Audit(p, ())),
        DeltaReport(blob=blob, result=ContributionChecked(claim, True, "", 1.0)),
        MergeReport(result=Merged(p, 1, 1, blob, UNKNOWN_DIGEST, UNKNOWN_DIGEST, 1.0, None)),
        AuditReport(result=Audited(p, (0.0, 9.0))),
    ]
    return rng.choice(messages)
