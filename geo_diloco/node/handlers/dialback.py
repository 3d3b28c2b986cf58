"""Checks for the syncer that a standby can be reached at the address it announces."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import PeerId
from geo_diloco.protocol.effects import DialStandby
from geo_diloco.protocol.events import StandbyDialled
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.control import check_peer_at
from geo_diloco.runtime.net.relay import RelayDownError
from geo_diloco.runtime.net.relay_choice import KnownRelays
from geo_diloco.runtime.wire.urls import url_from_address

DIALS_MAX = 16
PENDING_MAX = 1024
"""The limit on pending dials. Further requests are dropped, and the state machine repeats them."""


class DialBackHandler:
    """Performs `DialStandby`, with at most one dial per peer in progress."""

    def __init__(self, driver: Driver, access: AccessControl, log: EventLog, relays: KnownRelays) -> None:
        self._driver, self._access, self._log = driver, access, log
        self._relays = relays
        self._pending: set[PeerId] = set()
        self._slots = asyncio.Semaphore(DIALS_MAX)

    def interpreters(self) -> Mapping[type, Interpreter]:
        return {DialStandby: self._start}

    def _start(self, effect: DialStandby) -> None:
        if effect.peer not in self._pending and len(self._pending) < PENDING_MAX:
            self._pending.add(effect.peer)
            self._driver.start(self._dial(effect.peer, effect.address), name=f"dial back {effect.peer[:8]}")

    async def _dial(self, peer: PeerId, address: str) -> None:
        topic, ok = f"standby {peer[:8]}", False
        try:
            url = url_from_address(address, peer=peer)
            async with self._slots:
                await check_peer_at(url, self._access.own.run, peer, access=self._access, relays=self._relays)
            ok = True
            self._log.forget(topic)
        except (TransferError, RefusedError, RemoteProtocolError) as exc:
            self._log.note(topic, str(exc))
            has_seat = any(each.peer == peer for each in self._driver.core.election.roster)
            if has_seat and isinstance(exc.__cause__, RelayDownError):
                return  # that says nothing about the standby, and the state machine asks again
        finally:
            self._pending.discard(peer)
        self._driver.feed(StandbyDialled(peer, address, ok))
