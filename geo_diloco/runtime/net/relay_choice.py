"""Choose the relay through which a client reaches a server.

A server has the same route at every relay, and its key is checked against that route. The relay in its address is
therefore only one of the places to try, and an address in the chain stays usable after that relay is gone.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, NamedTuple

from geo_diloco.common.relay_address import RELAYS_MAX
from geo_diloco.common.tables import put_newest
from geo_diloco.runtime.net.relay import RelayDownError, RelayRefusedError
from geo_diloco.runtime.wire.urls import is_relayed, relay_endpoints, split_relayed

RELAYS_HEADER = "X-Relays"
"""The response header in which a server lists the endpoints of its relays."""
CANDIDATES_MAX = 3 * RELAYS_MAX
ROUTES_MAX = 1024
HEAD_START_S = 1.0
"""How long the likely relays are tried alone. It is longer if the last connection took over half of that."""
COMPARE_EVERY_S = 300.0
"""How often all of a server's relays are tried at once, so that a nearer one is used again after its return."""
AFTER_REFUSAL_S = 4.0
"""How long other relays get once one of the server's own has said that it is not there."""


class _Choice(NamedTuple):
    endpoint: str
    took_s: float
    compared_at: float


class KnownRelays:
    """What one client knows about relays. Use it from the event loop's thread only."""

    def __init__(self) -> None:
        self.contacts: Callable[[], Iterable[str]] = lambda: ()
        """Returns addresses of the run's servers, the newest first. Their relays are tried for every server."""
        self._stated: dict[str, tuple[str, ...]] = {}
        self._choices: dict[str, _Choice] = {}

    def take_statement(self, route: str, header: str) -> None:
        """Note the relays that a server has listed, after it has proved the key of its route."""
        endpoints = tuple(each for each in header.split(",")[:RELAYS_MAX] if is_relayed(f"{each}/{route}"))
        if endpoints != self._stated.get(route, ()):
            put_newest(self._stated, route, endpoints, ROUTES_MAX)

    def addresses_of(self, address: str) -> list[str]:
        """Return a server's addresses at the relays that it has listed, or else the given one."""
        _, route = split_relayed(address)
        return [f"{each}/{route}" for each in self._stated.get(route, ())] or [address]

    def stated(self) -> list[str]:
        """Return the endpoints that servers have listed, the newest first."""
        endpoints = (endpoint for each in reversed(self._stated.values()) for endpoint in each)
        return list(dict.fromkeys(endpoints))[:CANDIDATES_MAX]

    def endpoints(self) -> list[str]:
        named = relay_endpoints(self.contacts())
        return list(dict.fromkeys((*named[:RELAYS_MAX], *self.stated(), *named)))[:CANDIDATES_MAX]

    def in_use(self, address: str) -> str:
        """Return the endpoint of the relay that has last led to the server with this address."""
        endpoint, route = split_relayed(address)
        return self._choices[route].endpoint if route in self._choices else endpoint

    def give_up(self, endpoint: str) -> None:
        """Stop preferring a relay that has fallen silent."""
        self._choices = {route: each for route, each in self._choices.items() if each.endpoint != endpoint}

    async def connect[T](
        self, address: str, attempt: Callable[[str], Coroutine[Any, Any, T]], discard: Callable[[T], None]
    ) -> T:
        """Return the result of the first relay at which `attempt` succeeds, or raise the most telling failure.

        `attempt` gets a relay's endpoint, and `discard` the results that came second.
        """
        named, route = split_relayed(address)
        stated = self._stated.get(route, ())
        candidates = list(dict.fromkeys((*stated, named, *self.endpoints())))
        if len(candidates) == 1:
            return await attempt(named)
        began_at = time.monotonic()
        last = self._choices.get(route)
        head_start_s = max(HEAD_START_S, 2 * last.took_s if last else 0.0)
        race = _Race(attempt, discard)
        if last is not None and last.endpoint in candidates and began_at - last.compared_at < COMPARE_EVERY_S:
            likely: Sequence[str] = [last.endpoint]
            compared_at = last.compared_at
        else:
            likely = stated or candidates
            compared_at = began_at
        try:
            race.start(likely)
            if not await race.wait(head_start_s):
                race.start(candidates)
                await race.wait(None, decisive=stated)
            endpoint, result = race.take_winner()
        finally:
            await race.close()
        took_s = time.monotonic() - began_at if endpoint in likely else 0.0
        put_newest(self._choices, route, _Choice(endpoint, took_s, compared_at), ROUTES_MAX)
        return result


class _Race[T]:
    """Attempts at several relays, of which one may win."""

    def __init__(self, attempt: Callable[[str], Coroutine[Any, Any, T]], discard: Callable[[T], None]) -> None:
        self._attempt = attempt
        self._discard = discard
        self._tasks: dict[str, asyncio.Task[T]] = {}

    def start(self, endpoints: Iterable[str]) -> None:
        for endpoint in endpoints:
            if endpoint not in self._tasks:
                self._tasks[endpoint] = asyncio.create_task(self._attempt(endpoint), name="relayed dial")

    async def wait(self, limit_s: float | None, *, decisive: Sequence[str] = ()) -> bool:
        """Return whether an attempt has succeeded in time. A refusal by a `decisive` relay sets a limit."""
        deadline = None if limit_s is None else time.monotonic() + limit_s
        while not self._successes():
            failures = self._failures()
            if deadline is None and any(isinstance(failures.get(each), RelayRefusedError) for each in decisive):
                deadline = time.monotonic() + AFTER_REFUSAL_S
            pending = [each for each in self._tasks.values() if not each.done()]
            left_s = None if deadline is None else deadline - time.monotonic()
            if not pending or (left_s is not None and left_s <= 0):
                return False
            await asyncio.wait(pending, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        return True

    def take_winner(self) -> tuple[str, T]:
        if not (successes := self._successes()):
            raise min(self._failures().values(), key=_vagueness)
        return successes[0], self._tasks.pop(successes[0]).result()

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
            task.add_done_callback(self._drop)
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _drop(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled() and task.exception() is None:
            self._discard(task.result())

    def _successes(self) -> list[str]:
        return [endpoint for endpoint, task in self._tasks.items() if task.done() and task.exception() is None]

    def _failures(self) -> dict[str, BaseException]:
        ended = {endpoint: task.exception() for endpoint, task in self._tasks.items() if task.done()}
        return {endpoint: failure for endpoint, failure in ended.items() if failure is not None}


def _vagueness(failure: BaseException) -> int:
    """Rank failures by how little they say about the server. One that still holds a registration has not stopped."""
    if isinstance(failure, RelayDownError):
        return 3
    if isinstance(failure, RelayRefusedError):
        return {"offline": 2, "left": 1}.get(failure.code, 0)
    return 0
