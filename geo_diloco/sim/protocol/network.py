"""Simulated control connections, partitions and uplinks.

A connection is ordered and reliable while it is up, except that faults may drop or delay election ballots. When it
breaks, messages in flight are lost and each end notices after its own delay. A cut breaks the connections across it
and prevents new ones until it heals.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from geo_diloco.manifest import BootId, PeerId
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.effects import Send
from geo_diloco.protocol.events import Connected, Event, Received
from geo_diloco.sim.clock import Action, EventQueue
from geo_diloco.sim.protocol.context import HostState, ProcessContext, SimContext
from geo_diloco.sim.protocol.disk import SignedEntry

LATE_MS = (100, 4_000)


class Endpoint(Protocol):
    """One end of a control connection."""

    peer: PeerId
    boot: BootId
    role: AccessRole

    def handle(self, event: Event) -> None: ...
    def receive_entry(self, signed: SignedEntry, role: AccessRole) -> None: ...
    def lost(self, link: Link, peer: PeerId) -> None: ...


class NetworkProcess(Endpoint, ProcessContext, Protocol):
    """An endpoint that runs on a host and can dial or be dialed."""

    links: dict[PeerId, Link]
    accepts_links: bool


class Link:
    """A control connection between two processes."""

    def __init__(self, network: Network, dialer: Endpoint, accepter: Endpoint) -> None:
        self._world = world = network.world
        self._network = network
        self._ends = (dialer, accepter)
        self.up = True
        self._arrives = {dialer.peer: 0, accepter.peer: 0}
        own_ms = sum(network.hosts[process.peer].plan.delay_ms for process in self._ends)
        self._delay_ms = (own_ms, own_ms) if own_ms else world.plan.delay_ms

    def other(self, process: Endpoint) -> Endpoint:
        return self._ends[1] if process is self._ends[0] else self._ends[0]

    def send(self, sender: Endpoint, effect: Send) -> None:
        event = Received(sender.peer, effect.branch, effect.term, sender.boot, effect.message, role=sender.role)
        # Only the election dials. The session's messages, its refusals included, rely on an ordered connection.
        if effect.dial and self._network.intercept_ballot(event, effect.to):
            return
        self.deliver(sender, event)
        if self._world.mishap(self._world.plan.odds.twice):
            self.deliver(sender, event)

    def deliver(self, sender: Endpoint, event: Event) -> None:
        receiver, clock = self.other(sender), self._world.clock
        when = max(self._arrives[receiver.peer], clock.now + clock.between(self._delay_ms))
        self._arrives[receiver.peer] = when
        clock.at(when, lambda: receiver.handle(event) if self.up else None)

    def deliver_entry(self, sender: Endpoint, signed: SignedEntry) -> None:
        """The bytes of an entry, in order with the messages."""
        receiver, clock = self.other(sender), self._world.clock
        when = max(self._arrives[receiver.peer], clock.now + clock.between(self._delay_ms))
        self._arrives[receiver.peer] = when
        clock.at(when, lambda: receiver.receive_entry(signed, sender.role) if self.up else None)

    def break_off(self) -> None:
        if not self.up:
            return
        self.up = False
        for process, slowest_ms in zip(self._ends, (500, 2_500), strict=True):
            other = self.other(process).peer
            self._world.clock.after(
                self._world.clock.between((0, slowest_ms)),
                lambda process=process, other=other: process.lost(self, other),  # type: ignore[misc]
            )

    def close_when_sent(self) -> None:
        self._world.clock.at(max(self._arrives.values()), self.break_off)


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
        if to in self.hosts and world.mishap(world.plan.odds.ballot_late):
            clock.after(clock.between(LATE_MS), arrive)
            return True
        return world.mishap(world.plan.odds.ballot_lost)

    def reaches(self, one: HostState, other: HostState) -> bool:
        """Whether packets pass between them now."""
        return self.world.clock.now >= self._cut_until.get(frozenset((one.index, other.index)), 0)

    def can_dial(self, one: HostState, other: HostState) -> bool:
        now = self.world.clock.now
        listens = other.plan.serves and not other.plan.is_firewalled
        return listens and self.reaches(one, other) and now >= self._undialable_until.get(other.index, 0)

    def cut(self, side: set[int], until: int) -> None:
        """Between those hosts and all others."""
        hosts = list(self.hosts.values())
        for one in [hosts[index] for index in sorted(side)]:
            for other in hosts:
                if other.index not in side:
                    pair = frozenset((one.index, other.index))
                    self._cut_until[pair] = max(until, self._cut_until.get(pair, 0))
                    self._break(one, other)

    def make_undialable(self, host: HostState, until: int) -> None:
        """Nobody gets through to it any more; it can still dial out."""
        self._undialable_until[host.index] = until
        for other in self.hosts.values():
            self._break(host, other)

    def _break(self, one: HostState, other: HostState) -> None:
        process = self._process_of(one.peer)
        if process is not None and (link := process.links.get(other.peer)) is not None:
            link.break_off()

    def heal(self) -> None:
        for faults in (self._cut_until, self._undialable_until, self.mute_until, self.deaf_until):
            faults.clear()

    def dial(self, dialer: NetworkProcess, peer: PeerId, done: Callable[[Link | None], None]) -> None:
        """Connect, and say whether it worked."""
        world = self.world
        host = self.hosts[peer]

        def arrive() -> None:
            accepter = self._process_of(peer)
            if not dialer.alive:
                return
            refused = accepter is None or accepter.frozen or not accepter.accepts_links
            if refused or not self.can_dial(dialer.host, host):
                done(None)
                return
            assert accepter is not None
            link = dialer.links.get(peer)
            if link is None or not link.up:
                link = Link(self, dialer, accepter)
                dialer.links[peer] = accepter.links[dialer.peer] = link
                accepter.handle(Connected(dialer.peer))
            done(link)

        world.clock.after(2 * world.clock.between(world.plan.delay_ms), arrive)


@dataclass
class _Flow:
    left_ms: float
    """What the line would need for the rest of it, alone."""
    sent: Action | None
    """Not told yet."""
    done: Callable[[], None]


class SharedUplink:
    """A learner's uplink, shared evenly by its concurrent uploads.

    The kernel buffers `ahead_ms` worth of each upload, so the next upload starts, and competes for the link, before the
    previous one has arrived. On a slow link this decides who takes part in a round.
    """

    def __init__(self, clock: EventQueue, ahead_ms: int) -> None:
        self._clock = clock
        self._ahead_ms = ahead_ms
        self._flows: list[_Flow] = []
        self._at = 0
        self._number = 0

    def begin(self, ms: int, *, sent: Action, done: Action) -> None:
        """An upload for which the line needs that long if it is alone. `sent`: the kernel has all of it; `done`: the
        line has carried it."""
        self._move()
        self._flows.append(_Flow(ms, sent, done))
        self._look()

    def _move(self) -> None:
        now = self._clock.now
        for flow in self._flows:
            flow.left_ms -= (now - self._at) / len(self._flows)
        self._at = now

    def _look(self) -> None:
        """Tell what is over, and look again when the next thing is."""
        told: list[Action] = []
        for flow in self._flows:
            if flow.sent is not None and flow.left_ms <= self._ahead_ms:
                told.append(flow.sent)
                flow.sent = None
        told += [flow.done for flow in self._flows if flow.left_ms <= 0]
        self._flows = [flow for flow in self._flows if flow.left_ms > 0]
        self._number += 1
        if self._flows:
            least = min(flow.left_ms - (self._ahead_ms if flow.sent else 0) for flow in self._flows)
            number = self._number
            self._clock.after(math.ceil(least * len(self._flows)), lambda: self._look_again(number))
        for tell in told:
            self._clock.after(0, tell)

    def _look_again(self, number: int) -> None:
        if number == self._number:
            self._move()
            self._look()
