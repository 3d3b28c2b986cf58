"""Agree with the syncer on a script run's description, and keep a copy for a failover and for `export`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from geo_diloco.common.description import Description, check_agreement, data_warning
from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.node.context import NodeContext
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.runtime.net.client import Session, exchange_description

POLL_S = 1.0
SETTLED_POLL_S = 60.0
"""The interval once the run has merged work. A learner with another kind of script may still add a part."""
ANSWER_S = 20.0


class DescriptionHandler:
    """Runs on the event loop. `syncer` returns the number of the current connection, or 0, and the syncer's URL."""

    def __init__(
        self, ctx: NodeContext, core: PeerMachine, session: Session, syncer: Callable[[], tuple[int, str]]
    ) -> None:
        self._ctx = ctx
        self._core = core
        self._session = session
        self._syncer = syncer
        self._own: Description = {}
        self._warning: str | None = None
        self._is_due = True
        self._exchanging = asyncio.Lock()

    async def state(self, parts: Description) -> None:
        """Add to what this peer's script says. Raises ModelError if the run says otherwise.

        If the syncer does not answer, this peer's copy decides until it does.
        """
        self._own |= parts
        self._is_due = True
        if not await self._exchange():
            store = self._ctx.description
            if self._core.ledger.num_commits:
                check_agreement(self._own, store.parts)
                store.replace(self._own | store.parts)
            else:
                store.replace(dict(self._own))

    async def run(self) -> None:
        """Repeat the exchange with each new syncer. Raises ModelError if this peer's script disagrees with it."""
        connection = 0
        exchanged_at = time.monotonic()
        while True:
            await asyncio.sleep(POLL_S)
            current, _ = self._syncer()
            is_stale = not self._ctx.trains and time.monotonic() - exchanged_at > SETTLED_POLL_S
            waits_for_script = self._ctx.trains and not self._own
            if (self._is_due or is_stale or current != connection) and not waits_for_script:
                connection = current
                exchanged_at = time.monotonic()
                await self._exchange()

    async def _exchange(self) -> bool:
        """Return whether the syncer answered with a description."""
        async with self._exchanging:
            store = self._ctx.description
            is_settled = self._ctx.trains or self._core.ledger.num_commits > 0
            connection, url = self._syncer()
            if not connection:
                return False
            has_right = self._ctx.kind != "follower"
            offered = (store.parts if self._core.ledger.num_commits else {}) | self._own if has_right else {}
            self._is_due = True
            with suppress(TransferError, RefusedError, RemoteProtocolError, TimeoutError):
                async with asyncio.timeout(ANSWER_S):
                    run = await exchange_description(self._session, url, offered)
                self._is_due = not is_settled
                self._adopt(run)
                return True
            return False

    def _adopt(self, run: Description) -> None:
        self._ctx.description.replace(run)
        check_agreement(self._own, run)
        warning = data_warning(self._own, run)
        if warning not in (None, self._warning):
            self._warning = warning
            self._ctx.log.note("rows", str(warning), level="warning")
