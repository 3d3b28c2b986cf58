"""Accept connections through a relay: stay registered there, and dial back for each client."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, cast

from geo_diloco.common.proxies import ConnectError, open_transport
from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.common.retry import Backoff
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.runtime.discovery.addresses import WILDCARD_HOSTS
from geo_diloco.runtime.net.client import CONNECT_S
from geo_diloco.runtime.net.relay import (
    ANSWER_S,
    RelayChannel,
    RelayRefusedError,
    is_dialable,
    translate_relay_errors,
)
from geo_diloco.runtime.net.sockets import socket_factory
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.relay import (
    ACCEPT_S,
    PING_S,
    SILENCE_S,
    Accept,
    Challenge,
    Incoming,
    Introduce,
    Ping,
    Register,
    RelayReport,
    Returning,
    Wanted,
)
from geo_diloco.runtime.wire.status import RelayInfo
from geo_diloco.runtime.wire.urls import host_port

DIALS_MAX = 512
"""The most dial-backs in progress. The relay tells further clients that this peer did not answer."""
RETRY_S_MAX = 1.0
"""The longest pause between attempts to register. It is short so that a relay's restart ends within the lease."""
REFUSED_RETRY_S = 5.0
REPORTS_KEPT = 21
"""The load is measured over this many reports, which is a minute."""
_FINAL_REFUSALS = ("off", "malformed", "wrong-secret", "wrong-key")


def is_final(failure: ConnectError) -> bool:
    """Whether the relay will keep refusing until somebody changes a setting."""
    return isinstance(failure, RelayRefusedError) and failure.code in _FINAL_REFUSALS


def setting_error(relay: RelayAddress, failure: ConnectError) -> ConfigError:
    return ConfigError(f"--relay at {relay.endpoint}: {failure.problem}", remedy=failure.remedy)


async def try_relay(relay: RelayAddress) -> ConnectError | None:
    """Register under a new key and leave again. Return why that failed, or None."""
    registration = Registration(relay, Identity.generate(), secrets.token_hex(20))
    try:
        (await registration.register()).transport.close()
    except ConnectError as failure:
        return failure
    return None


class Registration:
    """One server's registration at a relay. Use it from the event loop's thread only."""

    def __init__(
        self,
        relay: RelayAddress,
        identity: Identity,
        run: str,
        *,
        listening: tuple[str, int] | None = None,
        congestion: Sequence[str] = (),
        receive_bytes: int = 0,
        on_wanted: Callable[[Wanted], None] = lambda wanted: None,
    ) -> None:
        """`listening` is the host and port of this peer's own listener, which its neighbours dial directly."""
        self.has_cache = False
        """Whether the relay had a cache at the last registration."""
        self.on_circuit: Callable[[asyncio.Transport], None] = lambda raw: None
        """Gets each connection that is opened for a client."""
        self._on_wanted = on_wanted
        self._is_cancelled = False
        self._relay = relay
        self._identity = identity
        self._run = run
        self._listening = listening
        self._make_socket = socket_factory(congestion=congestion, receive_bytes=receive_bytes)
        self._process = secrets.token_hex(16)
        self._reports: deque[RelayReport] = deque(maxlen=REPORTS_KEPT)
        self._returned_at: float | None = None
        self._failure: ConnectError | None = None
        self._dials: set[asyncio.Task[None]] = set()
        self._channel: RelayChannel | None = None
        self._task: asyncio.Task[None] | None = None

    async def start(
        self, make_protocol: Callable[[], asyncio.Protocol], on_change: Callable[[ConnectError | None], None]
    ) -> None:
        """Register, and keep doing so in the background. `on_change` receives each failure, and None on success.

        A relay that does not answer is no error. Raises ConfigError if it refuses this peer for good, and RunDirError
        if another process has this peer's identity.
        """
        self._on_change = on_change
        self._channel = await self._register_first()
        self.begin(make_protocol, on_change)

    def begin(
        self, make_protocol: Callable[[], asyncio.Protocol], on_change: Callable[[ConnectError | None], None]
    ) -> None:
        """Like `start`, but without waiting for the first attempt. A refusal is then a failure like any other."""
        self._make_protocol = make_protocol
        self._on_change = on_change
        if self._is_cancelled:
            self.cancel()
        else:
            self._task = asyncio.create_task(self._stay_registered(), name="relay")

    @property
    def is_registered(self) -> bool:
        return self._channel is not None

    @property
    def failure(self) -> ConnectError | None:
        """Why the last attempt has failed or the registration has ended, until the next succeeds."""
        return self._failure

    def cancel(self) -> None:
        """Leave the relay. Connections that are open stay open."""
        self._is_cancelled = True
        for task in self._tasks():
            task.cancel()
        if self._channel is not None:
            self._channel.transport.abort()

    async def stop(self) -> None:
        """Cancel, and wait until that is done."""
        self.cancel()
        await asyncio.gather(*self._tasks(), return_exceptions=True)

    def _tasks(self) -> list[asyncio.Task[None]]:
        return [*self._dials, *([self._task] if self._task else [])]

    async def _register_first(self) -> RelayChannel | None:
        """An earlier process whose machine crashed holds the route until the relay notices its silence."""
        loop = asyncio.get_running_loop()
        give_up_at = loop.time() + SILENCE_S + PING_S
        while True:
            try:
                return await self.register()
            except ConnectError as failure:
                if is_final(failure):
                    raise setting_error(self._relay, failure) from failure
                is_in_use = isinstance(failure, RelayRefusedError) and failure.code == "in-use"
                if not is_in_use:
                    self._set_failure(failure)
                    return None
                if loop.time() > give_up_at:
                    raise RunDirError(failure.problem, remedy=failure.remedy) from failure
            await asyncio.sleep(RETRY_S_MAX)

    async def register(self) -> RelayChannel:
        """Open a registration. Raises ConnectError."""
        with translate_relay_errors():
            channel = RelayChannel(await self._dial())
            try:
                async with asyncio.timeout(ANSWER_S):
                    channel.send(Introduce())
                    challenge = await channel.answer(Challenge)
                    channel.send(self._claim(challenge, channel.transport))
                    report = await channel.answer(RelayReport)
            except BaseException as exc:
                if isinstance(exc, TimeoutError):
                    channel.send(Returning())
                channel.transport.abort()
                raise
        self.has_cache = challenge.has_cache
        self._returned_at = time.monotonic() if self._reports else None
        self._reports.clear()
        self._reports.append(report)
        return channel

    def _claim(self, challenge: Challenge, transport: asyncio.Transport) -> Register:
        local = None
        if self._listening is not None:
            host, port = self._listening
            own_host = transport.get_extra_info("sockname")[0] if host in WILDCARD_HOSTS else host
            local = host_port(own_host.lower(), port)
        return Register.create(
            self._identity,
            self._relay.secret,
            challenge.nonce,
            run=self._run,
            process=self._process,
            local=local if local and is_dialable(local) else None,
        )

    async def _dial(self) -> asyncio.Transport:
        return await open_transport(self._relay.bootstrap_url, self._make_socket, CONNECT_S)

    async def _stay_registered(self) -> None:
        backoff = Backoff(max_s=RETRY_S_MAX)
        while True:
            try:
                self._channel = self._channel or await self.register()
                self._set_failure(None)
                backoff.reset()
                await self._serve(self._channel)
            except ConnectError as failure:
                self._channel = None
                self._set_failure(failure)
                await asyncio.sleep(REFUSED_RETRY_S if is_final(failure) else backoff.next_s())

    def _set_failure(self, failure: ConnectError | None) -> None:
        self._failure = failure
        self._on_change(failure)

    async def _serve(self, channel: RelayChannel) -> None:
        """Take the relay's messages until the registration ends. Raises ConnectError."""
        pings = asyncio.create_task(_ping(channel))
        try:
            with translate_relay_errors():
                while True:
                    async with asyncio.timeout(SILENCE_S):
                        message: Incoming | RelayReport | Wanted = await channel.answer(Incoming, RelayReport, Wanted)
                    if isinstance(message, RelayReport):
                        self._reports.append(message)
                    elif isinstance(message, Wanted):
                        self._on_wanted(message)
                    elif len(self._dials) < DIALS_MAX:
                        dial = asyncio.create_task(self._accept(message), name="relayed connection")
                        self._dials.add(dial)
                        dial.add_done_callback(self._dials.discard)
        except ConnectError:
            channel.send(Returning())
            raise
        finally:
            pings.cancel()
            channel.transport.abort()

    async def _accept(self, incoming: Incoming) -> None:
        with suppress(ConnectError), translate_relay_errors():  # the client gets the relay's refusal
            async with asyncio.timeout(ACCEPT_S):
                raw = await self._dial()
            self.on_circuit(raw)
            raw.write(Accept(ticket=incoming.ticket).to_line())
            protocol = self._make_protocol()
            raw.set_protocol(protocol)
            protocol.connection_made(cast(asyncio.Transport, _RelayedTransport(raw, incoming.source)))

    def status(self, peers: Sequence[str]) -> RelayInfo:
        """Describe the relay. `peers` are those that reach this server through it."""
        returned_s = None if self._returned_at is None else round(time.monotonic() - self._returned_at, 1)
        info = RelayInfo(address=self._relay.endpoint, peers=list(peers), returned_s=returned_s)
        if self._failure is not None:
            return info.model_copy(update={"problem": self._failure.problem, "remedy": self._failure.remedy})
        if len(self._reports) < 2:
            return info
        first = self._reports[0]
        last = self._reports[-1]
        seconds = max(last.time_s - first.time_s, 1e-3)
        load = {
            "measured_s": round(seconds, 1),
            "bytes_per_s": round((last.run_bytes - first.run_bytes) / seconds),
            "limit_bytes_per_s": round(last.limit_bytes_per_s),
            "held_share": round((last.held_s - first.held_s) / seconds, 3),
            "busy_share": round((last.busy_s - first.busy_s) / seconds, 3),
        }
        return info.model_copy(update=load)


async def _ping(channel: RelayChannel) -> None:
    while True:
        await asyncio.sleep(PING_S)
        channel.send(Ping())


class _RelayedTransport:
    """A connection to the relay that gives the client's address as its other end, for the limits per address."""

    def __init__(self, raw: asyncio.Transport, source: str) -> None:
        self._raw = raw
        self._info = {"peername": (source, 0), "is_relayed": True}

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._info[name] if name in self._info else self._raw.get_extra_info(name, default)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._raw, name)
