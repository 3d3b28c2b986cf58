"""Inject a plan's faults and the run owner's commands."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Protocol

from geo_diloco.manifest import Seq, Term
from geo_diloco.protocol.amendments import AmendmentOrder, Changes, newest_number
from geo_diloco.protocol.ballots import ELECTORS_MAX, Elector
from geo_diloco.protocol.events import AmendmentAsked, EntryLost, HandoverAsked
from geo_diloco.protocol.messages import Commit, EntryHeader, Reform
from geo_diloco.sim.protocol.disk import RUN, Disk, SignedEntry, fake_digest
from geo_diloco.sim.protocol.plans import ACTOR, SYNCER, PlannedFault
from geo_diloco.sim.protocol.process import Host, Process, WorldContext

PREEMPT_MS = 10_000
RESUBMIT_MS = (200, 1_500)


class FaultContext(WorldContext, Protocol):
    """The parts of a simulated run that faults and the owner's commands may read and change."""

    hosts: list[Host]
    gone: set[int]
    event_log: deque[str]

    def processes(self) -> list[Process]: ...
    def syncer(self) -> Process | None: ...
    def start(self, host: Host) -> None: ...
    def reformed(self, signed: SignedEntry) -> None: ...


class FaultInjector:
    """Applies the faults of a plan and ends them when their time is up."""

    def __init__(self, world: FaultContext) -> None:
        self._world = world
        self._waiting = [fault for fault in world.plan.faults if fault.trigger]

    def schedule(self) -> None:
        for fault in self._world.plan.faults:
            if not fault.trigger:
                self._world.clock.at(fault.at_ms, partial(self._inject, fault))

    def trigger(self, actor: Host, kind: str) -> None:
        """Inject the faults whose trigger is this kind of ballot or entry, which `actor` has just produced.

        A fault without a delay takes effect before any other host receives the ballot or entry.
        """
        if not self._waiting:
            return
        clock = self._world.clock
        for fault in [each for each in self._waiting if each.trigger == kind and each.at_ms <= clock.now]:
            self._waiting.remove(fault)
            if clock.now + fault.delay_ms + fault.for_ms >= self._world.plan.faults_until_ms:
                continue
            targeted = replace(fault, host=actor.index) if fault.host == ACTOR else fault
            if fault.delay_ms:
                clock.after(fault.delay_ms, partial(self._inject, targeted))
            else:
                self._inject(targeted)

    def _host_of(self, index: int) -> Host:
        if index != SYNCER:
            return self._world.hosts[index]
        syncer = self._world.syncer()
        return self._world.hosts[0] if syncer is None else syncer.host

    def _inject(self, fault: PlannedFault) -> None:
        world, host = self._world, self._host_of(fault.host)
        process, until = host.process, world.clock.now + fault.for_ms
        world.event_log.append(
            f"{world.clock.now:>7} {fault.kind} {host.index} {fault.side or ''} for {fault.for_ms} ms"
        )
        match fault.kind:
            case "crash" | "vanish" | "lose disk":
                if process is not None:
                    process.crash(with_host=fault.kind != "crash")
                if fault.kind == "lose disk":
                    host.disk = Disk(enrolment=f"disk {host.index}, {host.starts}")
                self._schedule_recovery(fault, host, lambda: world.start(host))
            case "join":
                world.start(host)
            case "leave" | "preempt":
                if process is not None:
                    process.leave(within_ms=PREEMPT_MS if fault.kind == "preempt" else 0)
                self._schedule_recovery(fault, host, lambda: self._start_when_gone(host))
            case "freeze" if process is not None:
                process.freeze()
                self._schedule_recovery(
                    fault, host, lambda: process.thaw() if process.is_alive and process.is_frozen else None
                )
            case "pause" if process is not None and process.learner_handler is not None:
                process.learner_handler.training.paused_until = until
            case "diverge" if process is not None and process.learner_handler is not None:
                process.learner_handler.training.has_diverged = True
            case "cut" | "cut apart":
                side = fault.side if fault.kind == "cut apart" else (host.index,)
                world.network.cut({self._host_of(index).index for index in side}, until)
            case "unreachable":
                world.network.make_undialable(host, until)
            case "refuse":
                world.network.refuse(host, until)
            case "mute" | "deafen":
                (world.network.mute_until if fault.kind == "mute" else world.network.deaf_until)[host.peer] = until
            case "slow disk":
                host.slow_disk_until = until
            case "lose blob" if process is not None:
                self._damage_update(process)
            case "hand over" if process is not None:
                process.handle(HandoverAsked(None if fault.successor is None else world.hosts[fault.successor].peer))
            case "amend":
                assert fault.changes is not None
                Amender(world, fault.changes).submit()
            case "reform":
                Reformer(world, without=fault.side).submit()

    def _damage_update(self, process: Process) -> None:
        """Damage a host's copy of the newest update that another host also has.

        An update's last copy is spared, because losing it can stall the run.
        """
        others = [host.disk for host in self._world.candidates if host is not process.host]
        for signed in reversed(process.disk.log):
            if not isinstance(signed.entry, Commit) or not process.disk.is_stored(signed):
                continue
            if any(disk.can_send(signed.entry.update.digest) for disk in others):
                process.disk.damaged.add(signed.entry.update.digest)
                process.handle(EntryLost(signed.digest))
                return

    def _schedule_recovery(self, fault: PlannedFault, host: Host, recover: Callable[[], None]) -> None:
        """Schedule the recovery from a fault. A fault that outlasts `faults_until_ms` is permanent."""
        if self._world.clock.now + fault.for_ms > self._world.plan.faults_until_ms:
            self._world.gone.add(host.index)
        else:
            self._world.clock.after(fault.for_ms, recover)

    def _start_when_gone(self, host: Host) -> None:
        process = host.process
        if process is not None and process.is_leaving:
            self._world.clock.after(500, lambda: self._start_when_gone(host))
        else:
            self._world.start(host)


class Amender:
    """Signs an amendment once and submits it to the current syncer until it is durable."""

    def __init__(self, world: FaultContext, changes: Changes) -> None:
        self._world = world
        self._changes = changes
        self._request: AmendmentAsked | None = None

    def submit(self) -> None:
        """Submit the order, and repeat until an amendment with its number is durable or the run has ended."""
        world, syncer = self._world, self._world.syncer()
        if syncer is not None and not syncer.is_frozen:
            ledger = syncer.core.ledger
            request = self._request or self._signed(newest_number(ledger.amended) + 1)
            self._request = request
            if newest_number(ledger.amended) >= request.order.number or ledger.finished is not None:
                return
            syncer.handle(request)
        world.clock.after(world.clock.between(RESUBMIT_MS), self.submit)

    def _signed(self, number: int) -> AmendmentAsked:
        syncer = self._world.syncer()
        assert syncer is not None
        order = AmendmentOrder(run=RUN, branch=syncer.core.ledger.branch, number=number, changes=self._changes)
        return AmendmentAsked(order, self._world.rules.founder, str(fake_digest("order", order, self._world.clock.now)))


class Reformer:
    """Signs a reform that makes the reachable electors the roster, and submits it until it is durable."""

    def __init__(self, world: FaultContext, without: tuple[int, ...] = ()) -> None:
        self._world = world
        self._without = without
        self._reform: SignedEntry | None = None

    def submit(self) -> None:
        """Sign the reform once a possible syncer is reachable, and submit it until it is durable on some peer."""
        world = self._world
        if self._reform is None:
            self._reform = self._sign()
        if self._reform is not None and not self._deliver(self._reform):
            return
        world.clock.after(world.clock.between(RESUBMIT_MS), self.submit)

    def _reachable(self) -> list[Process]:
        return [each for each in self._world.processes() if not each.is_frozen and each.host.index not in self._without]

    def _deliver(self, reform: SignedEntry) -> bool:
        """Submit the reform to the peers that have its parent. Return False if it is already durable."""
        assert isinstance(reform.entry, Reform)
        lineage = reform.entry.lineage
        if any(each.core.ledger.lineage >= lineage for each in self._world.processes()):
            return False
        for process in self._reachable():
            held = process.core.election.digest_at(Seq(reform.entry.header.seq - 1))
            if held == reform.entry.header.prev:
                process.chain_handler.arrived(reform)
        return True

    def _sign(self) -> SignedEntry | None:
        world = self._world
        electors = [each for each in self._reachable() if each.host.plan.elects and each.accepts_links]
        candidates = [each for each in electors if each.host.plan.serves]
        if not candidates:
            return None
        parent = max(candidates, key=lambda each: each.core.election.best.rank)
        head, election = parent.core.election.best, parent.core.election
        if election.digest_at(head.rank.seq) != head.digest:
            return None
        lineage = 1 + max(each.core.election.record.lineage for each in world.processes())
        roster = [*candidates, *(each for each in electors if each not in candidates)][:ELECTORS_MAX]
        entry = Reform(
            header=EntryHeader(
                run=RUN, branch=election.branch, term=Term(1), seq=Seq(head.rank.seq + 1), prev=head.digest
            ),
            lineage=lineage,
            roster=tuple(_elector(each) for each in roster),
        )
        signed = SignedEntry(entry, fake_digest("reform", entry), world.rules.founder)
        world.reformed(signed)
        return signed


def reform_if_stuck(world: FaultContext) -> None:
    """Reform the run if so many electors have replaced their disks that no majority is left."""
    roster = max((each.core.election for each in world.processes()), key=lambda each: each.head.rank).roster
    remaining = [elector for elector in roster if world.by_peer[elector.peer].disk.enrolment == elector.enrolment]
    if 2 * len(remaining) <= len(roster):
        Reformer(world).submit()


def _elector(process: Process) -> Elector:
    enrolment = process.core.election.record.enrolment
    return Elector(process.peer, enrolment, f"host {process.host.index}", process.host.address)
