"""Simulated control connections, partitions and links of limited rate.

A connection is ordered and reliable while it is up, except that faults may drop or delay election ballots. When it
breaks, messages in flight are lost and each end notices after its own delay. A cut breaks the connections across it
and prevents new ones until it heals.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from geo_diloco.manifest import PeerId
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.effects import Send
from geo_diloco.protocol.events import Connected, Received
from geo_diloco.sim.clock import Action, EventQueue
from geo_diloco.sim.process import LinkEnd, SimLink, received_event
from geo_diloco.sim.protocol.context import HostState, ProcessContext, SimContext
from geo_diloco.sim.protocol.disk import SignedEntry

LATE_MS = (100, 4_000)


class NetworkProcess(LinkEnd, ProcessContext, Protocol):
    """What the network needs from a process."""

    links: dict[PeerId, Link]
    accepts_links: bool

    def receive_entry(self, signed: SignedEntry, role: AccessRole) -> None: ...


class Link(SimLink[NetworkProcess]):
    """A control connection with random delays, duplicated messages, and lost or late ballots."""

    def __init__(self, network: Network, dialer: NetworkProcess, acceptor: NetworkProcess) -> None:
        self._world = world = network.world
        self._network = network
        hosts_ms = dialer.host.plan.delay_ms + acceptor.host.plan.delay_ms
        delay_ms = (hosts_ms, hosts_ms) if hosts_ms else world.plan.delay_ms
        super().__init__(world.clock, dialer, acceptor, lambda: world.clock.between(delay_ms))

    def send(self, sender: NetworkProcess, effect: Send) -> None:
        # Only the election dials. The session's messages, its refusals included, rely on an ordered connection.
        if effect.dial and self._network.intercept_ballot(received_event(sender, effect), effect.to):
            return
        super().send(sender, effect)
        if self._world.fault_occurs(self._world.plan.odds.twice):
            super().send(sender, effect)

    def deliver_entry(self, sender: NetworkProcess, signed: SignedEntry) -> None:
        """Send a chain entry, in order with the messages."""
        self.deliver(sender, lambda receiver: receiver.receive_entry(signed, sender.role))

    def disconnect(self) -> None:
        if self.is_up:
            self.sever(self._clock.between((0, 500)), self._clock.between((0, 2_500)))

    def reset(self) -> None:
        """Break the connection as a forwarder that stops does, so that both ends notice after one delay."""
        self.sever(self._delay_ms(), self._delay_ms())

    def close_when_sent(self) -> None:
        self._clock.at(max(self._last_arrival.values()), self.disconnect)


class Network:
    """Opens connections and tracks which hosts can reach each other."""

    def __init__(
        self, world: SimContext, hosts: Sequence[HostState], process_of: Callable[[PeerId], NetworkProcess | None]
    ) -> None:
        self.world = world
        self.hosts = {host.peer: host for host in hosts}
        self._process_of = process_of
        self._cut_until: dict[frozenset[int], int] = {}
        self._undialable_until: dict[int, int] = {}
        self._refuses_until: dict[int, int] = {}
        self.mute_until: dict[PeerId, int] = {}
        self.deaf_until: dict[PeerId, int] = {}

    def intercept_ballot(self, event: Received, to: PeerId) -> bool:
        """Drop or delay a ballot if a fault applies to it, and return whether one did."""
        world, clock = self.world, self.world.clock

        def arrive() -> None:
            if (receiver := self._process_of(to)) is not None:
                receiver.handle(event)

        if clock.now < max(self.mute_until.get(event.sender, 0), self.deaf_until.get(to, 0)):
            return True
        if to in self.hosts and world.fault_occurs(world.plan.odds.ballot_late):
            clock.after(clock.between(LATE_MS), arrive)
            return True
        return world.fault_occurs(world.plan.odds.ballot_lost)

    def reaches(self, one: HostState, other: HostState) -> bool:
        """Return whether packets pass between two hosts now."""
        return self.world.clock.now >= self._cut_until.get(frozenset((one.index, other.index)), 0)

    def can_dial(self, one: HostState, other: HostState) -> bool:
        now = self.world.clock.now
        listens = other.plan.serves and not other.plan.is_firewalled and not self.is_refusing(other)
        return listens and self.reaches(one, other) and now >= self._undialable_until.get(other.index, 0)

    def cut(self, side: set[int], until: int) -> None:
        """Partition the hosts in `side` from all others until the given time."""
        hosts = list(self.hosts.values())
        for one in [hosts[index] for index in sorted(side)]:
            for other in hosts:
                if other.index not in side:
                    pair = frozenset((one.index, other.index))
                    self._cut_until[pair] = max(until, self._cut_until.get(pair, 0))
                    self._break(one, other)

    def make_undialable(self, host: HostState, until: int) -> None:
        """Break a host's connections and block incoming ones until the given time. It can still dial out."""
        self._undialable_until[host.index] = until
        for other in self.hosts.values():
            self._break(host, other)

    def refuse(self, host: HostState, until: int) -> None:
        """Close a host's connections and refuse incoming ones until the given time. It can still dial out."""
        self._refuses_until[host.index] = until
        process = self._process_of(host.peer)
        for link in [] if process is None else list(process.links.values()):
            link.reset()

    def is_refusing(self, host: HostState) -> bool:
        return self.world.clock.now < self._refuses_until.get(host.index, 0)

    def _break(self, one: HostState, other: HostState) -> None:
        process = self._process_of(one.peer)
        if process is not None and (link := process.links.get(other.peer)) is not None:
            link.disconnect()

    def heal(self) -> None:
        for faults in (self._cut_until, self._undialable_until, self._refuses_until, self.mute_until, self.deaf_until):
            faults.clear()

    def dial(self, dialer: NetworkProcess, peer: PeerId, done: Callable[[Link | None], None]) -> None:
        """Connect to a peer, and call `done` with the link, or with None on failure."""
        world = self.world
        host = self.hosts[peer]

        def arrive() -> None:
            acceptor = self._process_of(peer)
            if not dialer.is_alive:
                return
            refused = acceptor is None or acceptor.is_frozen or not acceptor.accepts_links
            if refused or not self.can_dial(dialer.host, host):
                done(None)
                return
            assert acceptor is not None
            link = dialer.links.get(peer)
            if link is None or not link.is_up:
                link = Link(self, dialer, acceptor)
                dialer.links[peer] = acceptor.links[dialer.peer] = link
                acceptor.handle(Connected(dialer.peer))
            done(link)

        world.clock.after(2 * world.clock.between(world.plan.delay_ms), arrive)


@dataclass(eq=False)
class _Flow:
    """An upload in progress."""

    left_ms: float
    """The time that the remaining bytes would take if this upload had the uplink to itself."""
    sent: Action | None
    """A callback that runs once the kernel has buffered all remaining bytes. It is then set to None."""
    done: Callable[[], None]


class SharedUplink:
    """A learner's uplink, or one direction of a server's link, shared evenly by its concurrent uploads.

    The kernel buffers `ahead_ms` worth of each upload, so the next upload starts, and competes for the link, before the
    previous one has arrived. On a slow link this decides who takes part in a round.
    """

    def __init__(self, clock: EventQueue, ahead_ms: int) -> None:
        self._clock = clock
        self._ahead_ms = ahead_ms
        self._flows: list[_Flow] = []
        self._advanced_at = 0
        self._timer_id = 0

    def begin(self, ms: int, *, sent: Action, done: Action) -> Action:
        """Start an upload that would take `ms` with the whole uplink, and return an action that cancels it.

        `sent` is called when the kernel has buffered all of it, and `done` when the link has carried all of it.
        """
        self._advance()
        flow = _Flow(ms, sent, done)
        self._flows.append(flow)
        self._notify()
        return lambda: self._cancel(flow)

    def _cancel(self, flow: _Flow) -> None:
        if flow in self._flows:
            self._advance()
            self._flows.remove(flow)
            self._notify()

    def _advance(self) -> None:
        """Credit each upload with its share of the time since the last call."""
        now = self._clock.now
        for flow in self._flows:
            flow.left_ms -= (now - self._advanced_at) / len(self._flows)
        self._advanced_at = now

    def _notify(self) -> None:
        """Run the callbacks that are due, and schedule a timer for the next one."""
        callbacks: list[Action] = []
        for flow in self._flows:
            if flow.sent is not None and flow.left_ms <= self._ahead_ms:
                callbacks.append(flow.sent)
                flow.sent = None
        callbacks += [flow.done for flow in self._flows if flow.left_ms <= 0]
        self._flows = [flow for flow in self._flows if flow.left_ms > 0]
        self._timer_id += 1
        if self._flows:
            least = min(flow.left_ms - (self._ahead_ms if flow.sent else 0) for flow in self._flows)
            timer_id = self._timer_id
            self._clock.after(math.ceil(least * len(self._flows)), lambda: self._on_timer(timer_id))
        for callback in callbacks:
            self._clock.after(0, callback)

    def _on_timer(self, timer_id: int) -> None:
        if timer_id == self._timer_id:
            self._advance()
            self._notify()


Leg = tuple[SharedUplink, int]
"""A link that a blob passes, and the time that the blob takes if it has the link to itself. 0 means unlimited."""


class BlobTransfer:
    """A blob that passes several links at once. It arrives when all have carried it, and not before `least_ms`."""

    def __init__(self, clock: EventQueue, legs: Sequence[Leg], least_ms: int, done: Action) -> None:
        self._done = done
        self._is_cancelled = False
        self._cancels = [link.begin(ms, sent=lambda: None, done=self._part_done) for link, ms in legs if ms]
        self._parts_left = len(self._cancels) + 1
        clock.after(least_ms, self._part_done)

    def cancel(self) -> None:
        """Free the links. The blob does not arrive, unless it already has."""
        self._is_cancelled = True
        for cancel in self._cancels:
            cancel()

    def _part_done(self) -> None:
        self._parts_left -= 1
        if self._parts_left == 0 and not self._is_cancelled:
            self._done()
