"""Keep a server registered at several relays, and change which while it runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

from geo_diloco.common.proxies import ConnectError
from geo_diloco.common.relay_address import RELAYS_MAX, RelayAddress
from geo_diloco.common.retry import cancel_all
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.runtime.net.relay_watch import RelayWatch
from geo_diloco.runtime.server.relayed import Registration
from geo_diloco.runtime.wire.status import RelayInfo

STRAGGLER_S = 2.0
"""How long a start waits for the other relays once one has accepted the server."""

OnChange = Callable[[str, ConnectError | None], None]
"""Gets a relay's endpoint with each failure there, and with None on success."""


class Registrations:
    """One server's registrations. Use it from the event loop's thread only.

    A relay that leaves the list is *retired*: the server stays there until that fails, for peers that know no other.
    """

    def __init__(
        self,
        make_registration: Callable[[RelayAddress], Registration],
        make_protocol: Callable[[], asyncio.Protocol],
        on_change: OnChange,
    ) -> None:
        self._make_registration = make_registration
        self._make_protocol = make_protocol
        self._on_change = on_change
        self._all: dict[RelayAddress, Registration] = {}
        self._listed: Sequence[RelayAddress] = ()
        self._tasks: set[asyncio.Task[None]] = set()
        self._watch = RelayWatch(lambda: [each.endpoint for each in self._all])

    @property
    def endpoints(self) -> list[str]:
        """Those of the listed relays, whether they work or not."""
        return [each.endpoint for each in self._listed]

    @property
    def working(self) -> list[RelayAddress]:
        """The relays at which the server is registered now, the retired ones last."""
        relays = dict.fromkeys((*self._listed, *self._all))
        return [each for each in relays if self._all[each].is_registered]

    @property
    def failures(self) -> dict[RelayAddress, ConnectError]:
        return {each: failure for each in self._listed if (failure := self._all[each].failure) is not None}

    @property
    def has_cache(self) -> bool:
        return any(each.has_cache for each in self._all.values())

    async def start(self, relays: Sequence[RelayAddress], retired: Sequence[RelayAddress] = ()) -> None:
        """Register, and keep doing so. Unless some relay accepts the server, raises as `Registration.start` does."""
        self._listed = relays
        errors: list[Exception] = []

        async def begin(relay: RelayAddress, registration: Registration) -> None:
            try:
                await registration.start(self._make_protocol, partial(self._changed, relay))
            except (ConfigError, RunDirError) as error:
                errors.extend([error] if relay in relays else [])
                registration.begin(self._make_protocol, partial(self._changed, relay))

        pending = {self._spawn(begin(each, self._add(each))) for each in (*relays, *retired)}
        while pending and not self.working:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        if pending:
            await asyncio.wait(pending, timeout=STRAGGLER_S)
        if errors and not self.working:
            raise errors[0]

    def use(self, relays: Sequence[RelayAddress]) -> None:
        """Replace the list. New relays are tried in the background."""
        self._listed = relays
        retired = [each for each in self._all if each not in relays]
        for relay in retired:
            has_new_secret = relay.endpoint in self.endpoints
            if has_new_secret or self._all[relay].failure is not None or relay in retired[:-RELAYS_MAX]:
                self._drop(relay)
        for relay in relays:
            if relay not in self._all:
                self._add(relay).begin(self._make_protocol, partial(self._changed, relay))

    async def stop(self) -> None:
        """Leave the relays. Connections that are open stay open."""
        await cancel_all(self._tasks)
        await asyncio.gather(*(each.stop() for each in self._all.values()))
        await self._watch.close()

    def status(self, peers: Sequence[str]) -> RelayInfo:
        """Describe the busiest relay that works, or else the first. `peers` are those that come through any."""
        found = [self._all[each].status(peers) for each in self.working or self._listed[:1]]
        busiest = max(found, key=lambda each: each.bytes_per_s)
        down = [each.endpoint for each in self.failures if each.endpoint != busiest.address]
        return busiest.model_copy(update={"down": down})

    def _add(self, relay: RelayAddress) -> Registration:
        registration = self._all[relay] = self._make_registration(relay)
        registration.on_circuit = partial(self._watch.add, relay.endpoint)
        return registration

    def _drop(self, relay: RelayAddress) -> None:
        registration = self._all.pop(relay)
        registration.cancel()
        self._spawn(registration.stop())

    def _changed(self, relay: RelayAddress, failure: ConnectError | None) -> None:
        if relay not in self._listed and relay in self._all and failure is not None:
            self._drop(relay)
        if relay in self._listed:
            self._on_change(relay.endpoint, failure)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="relay")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
