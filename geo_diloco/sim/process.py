"""The parts of a simulated peer that the protocol and training simulators share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from geo_diloco.manifest import BootId, MonoMs, PeerId
from geo_diloco.planning.rules.tuner import Tuner
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.effects import Effect, Note, Send
from geo_diloco.protocol.events import BlobArrived, Event, Received, Tick
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.sim.clock import Action, EventQueue


class SimProcess(ABC):
    """Feeds events to one core in virtual time. Subclasses perform its effects.

    A frozen process queues its events, at most the newest `backlog_max`, and handles them when it thaws.
    """

    def __init__(self, clock: EventQueue, core: PeerMachine, *, backlog_max: int | None = None) -> None:
        self.clock = clock
        self.core = core
        self._tuner = Tuner(core)
        self.is_alive = True
        self.is_frozen = False
        self._backlog: deque[Event] = deque(maxlen=backlog_max)
        self._tick_at: int | None = None

    @abstractmethod
    def perform(self, effect: Effect) -> None:
        """Perform one effect. Its result must be scheduled as a later event, not passed to the core directly."""

    @abstractmethod
    def record(self, event: Event, effects: list[Effect]) -> None:
        """Record and check an event and its effects, before the effects are performed."""

    @abstractmethod
    def retry_delay_ms(self) -> int:
        """Return the pause before the next attempt of `retry`."""

    def local_time(self) -> MonoMs:
        """Return the time on this process's own clock."""
        return MonoMs(self.clock.now)

    def global_time(self, local_time: MonoMs) -> int:
        """Return the simulation time at which this process's clock reaches `local_time`."""
        return local_time

    def handle(self, event: Event) -> None:
        """Pass an event to the core now, and perform its effects."""
        if not self.is_alive:
            return
        if self.is_frozen:
            self._backlog.append(event)
            return
        now = self.local_time()
        effects = self.core.handle(event, now)
        self.record(event, effects)
        for effect in effects:
            if self.is_alive and not isinstance(effect, Note):
                self.perform(effect)
        self._schedule_tick()
        if self.is_alive and self._tuner.is_due(now) and (proposal := self._tuner.review(now)) is not None:
            self.handle(proposal)

    def handle_after(self, ms: int, event: Event) -> None:
        self.clock.after(ms, lambda: self.handle(event))

    def run_after(self, ms: int, action: Action) -> None:
        """Run an action after `ms`, unless the process has died by then."""
        self.clock.after(ms, lambda: action() if self.is_alive else None)

    def retry(self, ms: int, attempt: Callable[[], bool]) -> None:
        """Call `attempt` after `ms`, and repeat it until it returns True or the process dies."""
        self.run_after(ms, lambda: None if attempt() else self.retry(self.retry_delay_ms(), attempt))

    def freeze(self) -> None:
        self.is_frozen = True

    def thaw(self) -> None:
        self.is_frozen = False
        backlog = [*self._backlog, Tick()]
        self._backlog.clear()
        for event in backlog:
            self.handle(event)

    def _schedule_tick(self) -> None:
        deadline = self.core.deadline
        if deadline is None or not self.is_alive:
            return
        now = self.clock.now
        when = max(now, self.global_time(deadline))
        if self._tick_at is not None and now < self._tick_at <= when:
            return
        self._tick_at = when
        self.clock.at(when, lambda: self._tick(when))

    def _tick(self, when: int) -> None:
        if self._tick_at == when:
            self._tick_at = None
            self.handle(Tick())


class LinkEnd(Protocol):
    """What a control connection needs from the process at each end."""

    peer: PeerId
    boot: BootId
    role: AccessRole

    def handle(self, event: Event) -> None: ...
    def link_lost(self, link: Any, peer: PeerId) -> None: ...


class SimLink[End: LinkEnd]:
    """A control connection. Each direction is ordered, and whatever is in flight is lost when the link breaks."""

    def __init__(self, clock: EventQueue, dialer: End, acceptor: End, delay_ms: Callable[[], int]) -> None:
        self.is_up = True
        self._clock = clock
        self._ends = (dialer, acceptor)
        self._delay_ms = delay_ms
        self._last_arrival = {dialer.peer: 0, acceptor.peer: 0}

    def other(self, end: End) -> End:
        return self._ends[1] if end is self._ends[0] else self._ends[0]

    def send(self, sender: End, effect: Send) -> None:
        event = received_event(sender, effect)
        self.deliver(sender, lambda receiver: receiver.handle(event))

    def deliver(self, sender: End, receive: Callable[[End], None]) -> None:
        """Call `receive` with the other end after the link's delay, if the link is still up then."""
        receiver = self.other(sender)
        when = max(self._last_arrival[receiver.peer], self._clock.now + self._delay_ms())
        self._last_arrival[receiver.peer] = when
        self._clock.at(when, lambda: receive(receiver) if self.is_up else None)

    def sever(self, dialer_ms: int, acceptor_ms: int) -> None:
        """Break the link now. Each end notices after its own delay."""
        if self.is_up:
            self.is_up = False
            dialer, acceptor = self._ends
            self._clock.after(dialer_ms, lambda: dialer.link_lost(self, acceptor.peer))
            self._clock.after(acceptor_ms, lambda: acceptor.link_lost(self, dialer.peer))


def received_event(sender: LinkEnd, effect: Send) -> Received:
    """Return the event by which the recipient gets a message."""
    return Received(sender.peer, effect.branch, effect.term, sender.boot, effect.message, role=sender.role)


class SerialResource:
    """A disk, worker thread or downlink that does one job at a time, in the order of submission."""

    def __init__(self, clock: EventQueue) -> None:
        self._clock = clock
        self._free_at = 0

    def reserve(self, ms: int, *, after_ms: int = 0) -> int:
        """Queue a job of `ms` that can start `after_ms` from now, and return the time until it ends."""
        self._free_at = max(self._free_at, self._clock.now + after_ms) + ms
        return self._free_at - self._clock.now


class UploadReceiver:
    """Stores the contributions uploaded to a syncer, and reports their arrival to its core."""

    def __init__(self, handle_after: Callable[[int, Event], None]) -> None:
        self.frames: dict[BlobRef, bytes] = {}
        self._handle_after = handle_after
        self._accepted: set[BlobRef] = set()

    def accept(self, blob: BlobRef) -> None:
        """Allow the upload of an announced blob."""
        self._accepted.add(blob)
        if blob in self.frames:
            self._handle_after(0, BlobArrived(blob))

    def receive(self, blob: BlobRef, frame: bytes) -> bool:
        """Store a complete upload. Return False if the blob was not announced."""
        if blob not in self._accepted:
            return False
        self.frames[blob] = frame
        self._handle_after(0, BlobArrived(blob))
        return True

    def forget(self, blob: BlobRef) -> bool:
        """Drop a blob, and return whether it had been accepted."""
        was_accepted = blob in self._accepted
        self._accepted.discard(blob)
        self.frames.pop(blob, None)
        return was_accepted
