"""Keep a founder or standby registered at its relays, and pass the owner's list of them on to the other servers.

A standby that has a relay uses the owner's too. One of a group's member is told them by that member instead.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from geo_diloco import system
from geo_diloco.common.proxies import ConnectError
from geo_diloco.common.relay_address import RELAYS_MAX, RelayAddress, parse_relays
from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.node.context import NodeContext
from geo_diloco.node.search import all_answers
from geo_diloco.node.startup.consent import is_member
from geo_diloco.protocol.events import RelayMissed
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.client import Session, exchange_relay_list, known_relays
from geo_diloco.runtime.server.app import HttpServer
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.relay_list import FORMER_MAX, RELAY_LIST_BYTES_MAX, RelayList
from geo_diloco.runtime.wire.urls import one_per_server, route_of, url_from_address

LIST_FILE = "relays.signed"
EXCHANGE_S = 10.0
LOOK_S = 1.0
RETURN_S = 60.0
"""How long the other peers get to come back after a relay has."""


class RelayService:
    """Use it from the event loop's thread only."""

    def __init__(self, ctx: NodeContext, server: HttpServer) -> None:
        self._ctx = ctx
        self._server = server
        self._list = RelayList(run=ctx.run)
        self._signed = b""
        self._own = ctx.config.relay
        self._failing: set[str] = set()
        has_roles = bool(ctx.manifest.token_key) or ctx.access.is_private  # otherwise anybody counts as a standby
        self._shares_list = has_roles and not is_member(ctx.run_dir)

    def addresses(self) -> list[str]:
        """Return this peer's address at each of its relays."""
        endpoints = self._server.relays.endpoints if self._server.relays else []
        return [self._address_at(each) for each in endpoints]

    async def start(self) -> str:
        """Register the listening server. Return the address to publish, or "" without a relay. Raises UserError."""
        if self._shares_list:
            with suppress(OSError, RemoteProtocolError):  # the other servers supply it again
                self._adopt(system.read_file(self._ctx.run_dir.root / LIST_FILE, RELAY_LIST_BYTES_MAX))
            self._server.exchange_relays = self._exchange
        if not self._own:
            return ""
        self._sign_if_owner()
        relays = self._wanted()
        retired = [each for each in parse_relays(self._own) if each not in relays]
        registrations = await self._server.register(*relays, retired=retired, on_change=self._log)
        return self._address_at((registrations.working or relays)[0].endpoint)

    def use(self, relays: str) -> None:
        """Replace the relays in this peer's settings, unless it has none."""
        if self._own and relays:
            self._own = relays
            self._sign_if_owner()
            self._register()

    async def follow_owner(self, session: Session, syncer: Callable[[], tuple[int, str]]) -> None:
        """Exchange lists with the syncer. `syncer` returns the number of the connection to it, and its URL."""
        while self._shares_list:
            connection, url = syncer()
            if connection:
                await self._exchange_with(session, url, self._signed)
            elif self._server.relays is not None and not self._server.relays.working:
                await self._ask_contacts(session)
            await asyncio.sleep(EXCHANGE_S if connection or self._failing else LOOK_S)

    async def _ask_contacts(self, session: Session) -> None:
        """Look for a newer list, as a syncer must that nobody can reach. A contact may be anybody, so it gets none."""
        contacts = one_per_server(known_relays(session).contacts())
        await all_answers(contacts, lambda address: self._exchange_with(session, url_from_address(address), b""))

    async def _exchange_with(self, session: Session, url: str, offered: bytes) -> None:
        with suppress(TransferError, RemoteProtocolError):
            self._exchange(await exchange_relay_list(session, url, offered))

    async def report_outages(self, driver: Driver) -> None:
        """Tell the state machine while other peers may be silent only because a relay is."""
        failed_at = -RETURN_S
        was_missed = False
        while (registrations := self._server.relays) is not None:
            if registrations.failures:
                failed_at = time.monotonic()
            is_missed = time.monotonic() - failed_at < RETURN_S
            if is_missed != was_missed:
                was_missed = is_missed
                driver.feed(RelayMissed(is_missed))
            await asyncio.sleep(LOOK_S)

    def _address_at(self, endpoint: str) -> str:
        return f"{endpoint}/{route_of(self._ctx.identity.peer_id)}"

    def _wanted(self) -> list[RelayAddress]:
        """Return the owner's relays, and this peer's own that the owner has not replaced. Its own secret counts."""
        own = [each for each in parse_relays(self._own) if each.endpoint not in self._list.former]
        by_endpoint = {each.endpoint: each for each in (*parse_relays(self._list.relays), *own)}
        return list(by_endpoint.values())[:RELAYS_MAX]

    def _register(self) -> None:
        if (registrations := self._server.relays) is not None:
            registrations.use(self._wanted())
            self._failing &= set(registrations.endpoints)

    def _sign_if_owner(self) -> None:
        ctx = self._ctx
        earlier = self._list
        if ctx.identity.peer_id != ctx.manifest.founder or self._own == earlier.relays or not self._shares_list:
            return
        listed = {each.endpoint for each in parse_relays(self._own)}
        known = [*(each.endpoint for each in parse_relays(earlier.relays)), *earlier.former]
        former = [each for each in known if each not in listed][:FORMER_MAX]
        serial = max(earlier.serial + 1, int(time.time()))  # a folder from a backup does not know the last one
        self._adopt(RelayList(run=ctx.run, serial=serial, relays=self._own, former=former).signed(ctx.identity))
        self._save()

    def _exchange(self, signed: bytes) -> bytes:
        """Take another server's list, which may be empty, and return the newest. Raises RemoteProtocolError."""
        if signed and signed != self._signed and self._adopt(signed):
            self._save()
            self._register()
        return self._signed

    def _adopt(self, signed: bytes) -> bool:
        offered = RelayList.verified(signed, run=self._ctx.run, owner=self._ctx.manifest.founder)
        if offered.serial <= self._list.serial:
            return False
        self._list = offered
        self._signed = signed
        return True

    def _save(self) -> None:
        try:
            atomic_write(self._ctx.run_dir.root / LIST_FILE, self._signed, mode=0o600)
        except OSError as exc:
            self._ctx.log.note("relay", f"the list of relays is not saved: {exc}", level="warning", cause=exc)

    def _log(self, endpoint: str, failure: ConnectError | None) -> None:
        """Warn once for each outage of a relay, however its errors vary."""
        log = self._ctx.log
        if failure is None:
            resolves = ("relay",) if endpoint in self._failing else ()
            self._failing.discard(endpoint)
            log.note("relay", f"accepting connections through the relay at {endpoint}", resolves=resolves)
        elif endpoint not in self._failing:
            self._failing.add(endpoint)
            has_other = self._server.relays is not None and bool(self._server.relays.working)
            text = f"{failure.problem}; another one works" if has_other else f"{failure}; trying again"
            log.note("relay", f"{endpoint}: {text}", level="warning")
