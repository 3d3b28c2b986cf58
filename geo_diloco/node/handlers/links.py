"""Manages control connections: sends the state machine's messages and turns received ones into events.

Two peers can have two links, one dialed by each. Messages use the newest open link, and a peer is disconnected when its
last link closes. A peer is never dialed twice at once, because the second link would replace the first at the other
end. Each message travels in a signed envelope with the connection's nonce and a counter.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace

from geo_diloco.common.observability import EventLog
from geo_diloco.common.peer_names import machine_in, machine_of_invite, on_machine
from geo_diloco.common.tables import put_newest
from geo_diloco.common.wording import brief_text_of
from geo_diloco.errors import LocalProtocolError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import BootId, PeerId, RunId
from geo_diloco.node.handlers.names import SHARED_MAX, NameBook
from geo_diloco.node.handlers.probe import Connect, SyncerProbe
from geo_diloco.protocol.access import Rights
from geo_diloco.protocol.ballots import Append, Need, Refuse
from geo_diloco.protocol.effects import CloseConnection, Send
from geo_diloco.protocol.events import Connected, Disconnected, Received
from geo_diloco.protocol.messages import (
    Durable,
    Envelope,
    Hello,
    Message,
    NamedPeer,
    Welcome,
)
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.net.control import CLOSE_PROTOCOL, ControlLink
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Signed, seal_envelope
from geo_diloco.runtime.wire.urls import address_from_url

NONCE = re.compile(r"\?nonce=[0-9a-f]+")
"""The random part of a control URL. It is removed from logged errors, so that repeats are logged only once."""
WAITING_MAX = 32
"""The most messages queued for a peer that is being dialed. The oldest is dropped, and the core resends it."""
DIALED_MAX = 64
"""The most concurrent dials for election messages."""
DIAL_PAUSE_S = 1.0
"""The pause before a peer is dialed again, after a failed dial or a closed link."""
ASKED_MS = 600_000
"""How long a peer may push updates to this one after being sent a `Need` message, in milliseconds."""
ASKED_MAX = 4096


class Sealer:
    """Wraps outgoing messages in signed envelopes."""

    def __init__(self, identity: Identity, *, run: RunId, boot: BootId) -> None:
        self._identity = identity
        self._run = run
        self._boot = boot

    def seal(self, effect: Send, link: ControlLink) -> str:
        envelope = Envelope(
            run=self._run,
            branch=effect.branch,
            term=effect.term,
            boot=self._boot,
            sender=self._identity.peer_id,
            to=effect.to,
            nonce=link.nonce,
            number=link.next_number(),
            message=effect.message,
        )
        return seal_envelope(envelope, self._identity)


class Links:
    """Tracks a process's inbound and outbound control connections on the event loop."""

    def __init__(
        self,
        driver: Driver,
        sealer: Sealer,
        *,
        connect: Connect,
        url_of: Callable[[PeerId], str | None],
        take_entry: Callable[[Signed, Rights], None],
        heard: Callable[[PeerId, Message], None],
        log: EventLog,
        take_policy: Callable[[str], object] = lambda signed: None,
    ) -> None:
        """Create an empty set of links.

        `url_of` returns a peer's URL, if it has one. `heard` receives each message from a standby, after the core.
        """
        self._driver = driver
        self._sealer = sealer
        self._connect = connect
        self._url_of = url_of
        self._take_entry = take_entry
        self._take_policy = take_policy
        self.ignores: Callable[[Envelope], bool] = lambda envelope: False
        """Returns whether to treat a message as lost."""
        self.admits: Callable[[ControlLink, Message], bool] = lambda link, message: True
        """Returns whether the sender of a message may take part. If not, it has closed the link."""
        self._on_standby_message = heard
        self._log = log
        self._links: dict[PeerId, list[ControlLink]] = {}
        """The links to each connected peer, oldest first."""
        self._dialing: dict[PeerId, deque[Send]] = {}
        """The messages queued for each peer that is being dialed."""
        self._outbound: set[PeerId] = set()
        """The peers to which this node has an outbound link."""
        self._not_before: dict[PeerId, float] = {}
        self._asked_at: dict[PeerId, int] = {}
        """When each peer was last sent `Need`, oldest first."""
        self._probe = SyncerProbe(driver, connect, url_of, lambda peer: peer in self._links)
        self.names = NameBook()
        self._names_sent: dict[PeerId, tuple[NamedPeer, ...]] = {}
        """What each connected peer was last told."""
        log.with_names = lambda text: self.names.current().in_text(text)

    def interpreters(self) -> Mapping[type, Interpreter]:
        return {Send: self._send, CloseConnection: self._close}

    @property
    def num_peers(self) -> int:
        return len(self._links)

    @property
    def is_settled(self) -> bool:
        """Whether no link is in the middle of closing."""
        return not any(link.is_closing for links in self._links.values() for link in links)

    def rights(self) -> list[Rights]:
        """Return the verified rights of each connected peer."""
        return [link.rights for peer in self._links if (link := self._open_link(peer)) is not None]

    def was_asked(self, peer: PeerId) -> bool:
        """Whether this node recently sent `Need` to the peer, which allows it to push the updates that are awaited."""
        return peer in self._asked_at and self._driver.now() - self._asked_at[peer] < ASKED_MS

    def broadcast(self, line: str | bytes) -> None:
        for peer in list(self._links):
            self.send_line(peer, line)

    def send_line(self, peer: PeerId, line: str | bytes) -> bool:
        """Send a plain or packed line to a peer. Return False if there is no link to it."""
        link = self._open_link(peer)
        if link is not None:
            link.send(line)
        return link is not None

    def turn_away(self, peer: PeerId, code: str, detail: str) -> None:
        """Send a refusal that is not the core's, and close the peer's links."""
        chain = self._driver.core.chain
        self._send(Send(peer, chain.branch, chain.term, Refuse(reason=code, detail=detail, term=chain.term)))
        self._close(CloseConnection(peer, detail))

    def _open_link(self, peer: PeerId) -> ControlLink | None:
        return next((link for link in reversed(self._links.get(peer, [])) if not link.is_closing), None)

    # ---- inbound links: `ServerPort`

    def opened(self, link: ControlLink, envelope: Envelope) -> None:
        if not self._check_size(link, envelope):
            return
        self._add(link, seeking=False)
        self._deliver(link, envelope)

    def received(self, link: ControlLink, item: Envelope | Signed) -> None:
        """Handle an incoming message, entry or policy. An invalid one closes the link; the core ignores duplicates."""
        if link not in self._links.get(link.peer, []):
            return
        if isinstance(item, Signed):
            try:
                if item.purpose == "amendment":
                    self._take_policy(item.to_line())
                elif link.rights.role != "viewer":  # a learner may be an elector, which passes entries on
                    self._take_entry(item, link.rights)
            except RemoteProtocolError as exc:
                link.close(str(exc), code=CLOSE_PROTOCOL)
        elif self._check_size(link, item):
            self._deliver(link, item)

    def closed(self, link: ControlLink, reason: str) -> None:
        links = self._links.get(link.peer, [])
        if link not in links:
            return
        links.remove(link)
        if not links:
            del self._links[link.peer]
            self._names_sent.pop(link.peer, None)
            self._driver.feed(Disconnected(link.peer, reason))
            self._probe.disconnected(link.peer)

    def _check_size(self, link: ControlLink, envelope: Envelope) -> bool:
        """Close the link and return False if a `Hello` is too long, which keeps it off the tape.

        `Hello` is the only message whose length the sender chooses.
        """
        num_fragments = len(self._driver.core.ledger.heads)
        message = envelope.message
        if isinstance(message, Hello) and len(message.undecided) > num_fragments > 0:
            link.close("more undecided contributions than there are fragments", code=CLOSE_PROTOCOL)
            return False
        return True

    def _add(self, link: ControlLink, *, seeking: bool) -> None:
        is_first = link.peer not in self._links
        self._links.setdefault(link.peer, []).append(link)
        if is_first or seeking:
            self._driver.feed(Connected(link.peer, seeking))
        for effect in self._dialing.pop(link.peer, ()):
            self._send_on(effect, link)

    def _take_names(self, link: ControlLink, message: Message) -> Message:
        """Learn the names in a message, and return it without those that only the handlers use."""
        may_serve = link.rights.role == "standby"
        if isinstance(message, Hello):
            claimed = machine_in(message.host) if may_serve else ""  # or a learner could get another one revoked
            host = on_machine(message.host, machine_of_invite(link.rights.name) or claimed)
            self.names.learn([NamedPeer(link.peer, host, may_serve and bool(message.address))])
        if not (isinstance(message, Welcome | Durable) and message.names):
            return message
        if may_serve:
            self.names.learn(message.names[:SHARED_MAX])
        return replace(message, names=())

    def _deliver(self, link: ControlLink, envelope: Envelope) -> None:
        message = self._take_names(link, envelope.message)
        if self.ignores(envelope) or not self.admits(link, message):
            return
        self._driver.feed(
            Received(
                envelope.sender,
                envelope.branch,
                envelope.term,
                envelope.boot,
                message,
                link.evidence,
                role=link.rights.role,
            )
        )
        if link.rights.role == "standby":  # others must not name an address to dial, or speak as the syncer
            self._on_standby_message(envelope.sender, envelope.message)
            if isinstance(envelope.message, Append):
                self._probe.heartbeat(link)

    # ---- outbound links

    async def hold(
        self, url: str, expected: PeerId | None, *, seeking: bool, up: Callable[[PeerId], None] = lambda peer: None
    ) -> str:
        """Dial a peer, process its messages until the link closes, and return the close reason.

        `up` is called once connected. Raises TransferError or RemoteProtocolError if the dial fails, and RefusedError
        if the other peer refuses this one.
        """
        async with self._connect(url, expected) as link:
            peer = link.peer
            if peer == self._driver.core.peer:
                raise TransferError(f"{address_from_url(url)} is this peer itself")
            if peer not in self._outbound:
                self._outbound.add(peer)
                try:
                    up(peer)
                    return await self._receive_all(link, seeking=seeking)
                finally:
                    self._outbound.discard(peer)
        existing = self._open_link(peer)
        if seeking and existing is not None:
            up(peer)
            return await self._seek_on_link(existing)
        raise TransferError(f"{peer[:8]} already has a connection from this peer")

    async def seek(self, url: str, expected: PeerId | None, *, up: Callable[[PeerId], None]) -> str:
        """Connect to the presumed syncer like `hold`, but reuse an open link to it if there is one."""
        existing = None if expected is None else self._open_link(expected)
        if existing is not None:
            up(existing.peer)
            return await self._seek_on_link(existing)
        return await self.hold(url, expected, seeking=True, up=up)

    async def _receive_all(self, link: ControlLink, *, seeking: bool) -> str:
        self._add(link, seeking=seeking)
        try:
            async for item in link:
                self.received(link, item)
        finally:
            self.closed(link, link.close_reason or "connection lost")
        if link.is_refused:
            raise RefusedError(link.close_reason)
        return link.close_reason

    async def _seek_on_link(self, link: ControlLink) -> str:
        self._driver.feed(Connected(link.peer, seeking=True))
        await link.wait_closing()
        return link.close_reason

    def _dial(self, effect: Send) -> None:
        """Queue an election message, and dial its recipient unless a dial is in progress."""
        peer, now = effect.to, self._driver.now() / 1000
        if (waiting := self._dialing.get(peer)) is not None:
            waiting.append(effect)
            return
        url = self._url_of(peer)
        if url is None or now < self._not_before.get(peer, 0.0) or len(self._dialing) >= DIALED_MAX:
            return
        self._dialing[peer] = deque([effect], WAITING_MAX)
        self._driver.start(self._connect_for_election(peer, url), name=f"dial {peer[:8]}")

    async def _connect_for_election(self, peer: PeerId, url: str) -> None:
        try:
            await self.hold(url, peer, seeking=False)
        except (TransferError, RemoteProtocolError, RefusedError) as exc:
            self._log.note("ballots", f"{peer[:8]}: {NONCE.sub('', str(exc))}", level="debug")
        finally:
            self._dialing.pop(peer, None)
            self._not_before[peer] = self._driver.now() / 1000 + DIAL_PAUSE_S
            while len(self._not_before) > DIALED_MAX:
                del self._not_before[next(iter(self._not_before))]

    # ---- effects

    def _send(self, effect: Send) -> None:
        link = self._open_link(effect.to)
        if link is not None:
            self._send_on(effect, link)
        elif effect.dial:
            self._dial(effect)

    def _with_new_names(self, message: Welcome | Durable, to: PeerId) -> Welcome | Durable:
        names = self.names.shared(each.peer for each in self._driver.core.election.roster)
        if isinstance(message, Durable) and names == self._names_sent.get(to):
            return message
        self._names_sent[to] = names
        return replace(message, names=names)

    def _send_on(self, effect: Send, link: ControlLink) -> None:
        if isinstance(effect.message, Welcome | Durable):
            effect = replace(effect, message=self._with_new_names(effect.message, effect.to))
        if isinstance(effect.message, Refuse):  # its receiver logs the sentence
            effect = replace(effect, message=replace(effect.message, detail=brief_text_of(effect.message.detail)))

        def seal() -> str:
            try:
                return self._sealer.seal(effect, link)
            except LocalProtocolError as exc:
                self._driver.fail(exc)
                raise

        if isinstance(effect.message, Need):
            put_newest(self._asked_at, effect.to, self._driver.now(), ASKED_MAX)
        link.send_sealed(seal)

    def _close(self, effect: CloseConnection) -> None:
        for link in self._links.get(effect.peer, []):
            link.close(brief_text_of(effect.reason))
