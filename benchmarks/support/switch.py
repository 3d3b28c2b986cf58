"""Route packets between namespaces in user space, because not every kernel can delay or drop them.

The switch reads IP packets from one TUN device per host. A packet waits in its sender's queue, is delayed and possibly
lost by both hosts' links, and waits in its receiver's queue. Packets between two hosts keep their order. A partition
also drops packets in flight.

It runs as a separate process, so that it never waits for its parent's interpreter. It answers each JSON command on
standard input with one line, and exits when the input closes. It inherits open devices, so it needs no privileges.
"""

from __future__ import annotations

import heapq
import json
import os
import random
import select
import sys
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import ceil
from typing import Any

PACKET_BYTES_MAX = 65_536
FULL_BYTES = 1400
MESSAGE_PACKETS = 8
"""A short message has at most this many full packets."""
FLOW = slice(12, 24)
"""The addresses and ports in a packet."""
BURST = 64
"""Packets read from one device before the others have their turn."""
QUEUE_S = 0.2
"""Length of a link's queue in seconds. Packets that would wait longer are dropped."""
SUBNET = bytes((10, 77, 0))


@dataclass
class Line:
    """A host's link, in each direction."""

    delay_s: float = 0.0
    bytes_per_s: float = 0.0
    """0: no limit."""
    loss: float = 0.0
    down_factor: float = 1.0
    """The link receives this many times as fast as it sends."""
    queue_s: float = QUEUE_S
    short_weight: float = 1.0
    """The factor on the size of a short message. A scaled-down model needs scaled-down control messages."""
    _full_packets: dict[bytes, int] = field(default_factory=dict)
    """How many full packets each connection has sent since its last short one, which ended a message."""
    flow_packets: int = 0
    """A full queue still takes this many packets of each connection, as a router with fair queueing does."""
    _departures: dict[bytes, deque[float]] = field(default_factory=dict)
    """When each connection's latest packets leave, by its addresses and ports."""
    free_at: list[float] = field(default_factory=lambda: [0.0, 0.0])
    """When the last packet is out: up, down."""
    carried: list[int] = field(default_factory=lambda: [0, 0])
    """The bytes that a limited link has accepted: up, down."""
    dropped: list[int] = field(default_factory=lambda: [0, 0])
    """The bytes that found the queue full: up, down."""

    def served_at(self, now: float, size: int, direction: int, flow: bytes = b"") -> float | None:
        """Queue a packet, and return when it leaves the link, or None if the queue is full."""
        if not self.bytes_per_s:
            return now
        full_packets = self._full_packets.get(flow, 0) + 1 if size >= FULL_BYTES else 0
        is_scaled = full_packets <= MESSAGE_PACKETS and self.short_weight < 1
        if is_scaled:
            size = ceil(self.short_weight * size)
        elif full_packets == MESSAGE_PACKETS + 1:  # a long message after all, so its start is charged now
            size += round(MESSAGE_PACKETS * size * (1 - self.short_weight))
        latest = self._departures.setdefault(flow if self.flow_packets else b"", deque(maxlen=self.flow_packets))
        is_within_share = sum(at > now for at in latest) < self.flow_packets
        begins = max(now, self.free_at[direction])
        if begins - now > self.queue_s and not (is_scaled or is_within_share):
            self.dropped[direction] += size
            return None
        self._full_packets[flow] = full_packets
        self.carried[direction] += size
        self.free_at[direction] = begins + size / self.bytes_per_s / (self.down_factor if direction else 1)
        latest.append(self.free_at[direction])
        return self.free_at[direction]


class Switch:
    """`devices[i]` is host i's, non-blocking; host i has the address 10.77.0.(i+1)."""

    def __init__(self, devices: Sequence[int]) -> None:
        self._devices = list(devices)
        self._lines = [Line() for _ in devices]
        self._cut: set[tuple[int, int]] = set()
        self._ahead: list[tuple[float, int, int, int, bytes, bool]] = []
        """(when, count, from, to, packet, whether it has passed the receiver's queue), a heap."""
        self._count = 0
        self._late_s = 0.0
        self._last: dict[tuple[int, int], float] = {}

    def obey(self, order: dict[str, Any]) -> str:
        """Execute a command, and return the response."""
        if order["do"] == "late":
            late_s, self._late_s = self._late_s, 0.0
            return repr(late_s)
        if order["do"] == "traffic":
            line = self._lines[order["host"]]
            return json.dumps([line.carried, line.dropped])
        if order["do"] == "cut":
            self._cut |= {(a, b) for a, b in order["pairs"]}
        elif order["do"] == "heal":
            self._cut.clear()
        elif order["do"] == "line":
            self._lines[order["host"]] = Line(**{name: order[name] for name in order.keys() - {"do", "host"}})
        else:
            raise ValueError(f"no such order: {order}")
        return "done"

    def take_in(self, host: int) -> None:
        """Read and route a burst of packets from a host."""
        for _ in range(BURST):
            try:
                packet = os.read(self._devices[host], PACKET_BYTES_MAX)
            except BlockingIOError:
                return
            self._send(host, packet, time.monotonic())

    def _send(self, sender: int, packet: bytes, now: float) -> None:
        if len(packet) < 20 or packet[0] >> 4 != 4 or packet[16:19] != SUBNET:
            return
        to = packet[19] - 1
        if not 0 <= to < len(self._devices):
            return
        out, into = self._lines[sender], self._lines[to]
        at = out.served_at(now, len(packet), 0, packet[FLOW])
        if at is None or (out.loss and random.random() < out.loss) or (into.loss and random.random() < into.loss):
            return
        at = max(at + out.delay_s + into.delay_s, self._last.get((sender, to), 0.0))
        self._last[sender, to] = at
        self._later(at, sender, to, packet, queued=False)

    def _later(self, at: float, sender: int, to: int, packet: bytes, *, queued: bool) -> None:
        self._count += 1
        heapq.heappush(self._ahead, (at, self._count, sender, to, packet, queued))

    def give_out(self) -> float | None:
        """Deliver the packets that are due, and return the seconds until the next one."""
        while self._ahead:
            now = time.monotonic()
            at, _, sender, to, packet, queued = self._ahead[0]
            if at > now:
                return at - now
            heapq.heappop(self._ahead)
            self._late_s = max(self._late_s, now - at)
            if (sender, to) in self._cut:
                continue
            arrives = at if queued else self._lines[to].served_at(at, len(packet), 1, packet[FLOW])
            if arrives is None:
                continue
            if arrives > at:  # even if that is past, because an earlier packet may still be queued
                self._later(arrives, sender, to, packet, queued=True)
            else:
                self._write(to, packet)
        return None

    def _write(self, to: int, packet: bytes) -> None:
        try:
            os.write(self._devices[to], packet)
        except OSError:
            return  # its queue is full, or its namespace is going: lost, as packets are


def run(devices: Sequence[int]) -> None:
    """Route packets until standard input closes."""
    switch = Switch(devices)
    poll = select.epoll()
    for device in devices:
        poll.register(device, select.EPOLLIN)
    poll.register(sys.stdin.fileno(), select.EPOLLIN)
    hosts = {device: host for host, device in enumerate(devices)}
    orders = b""
    while True:
        wait_s = switch.give_out()
        for ready, _ in poll.poll(-1 if wait_s is None else wait_s):
            if ready in hosts:
                switch.take_in(hosts[ready])
                continue
            read = os.read(ready, PACKET_BYTES_MAX)
            if not read:
                return
            *lines, orders = (orders + read).split(b"\n")
            for line in lines:
                print(switch.obey(json.loads(line)), flush=True)


if __name__ == "__main__":
    run([int(device) for device in sys.argv[1:]])
