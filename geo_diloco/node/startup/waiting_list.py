"""Ask for a place in the run, and wait for one while it is full."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from geo_diloco.common.observability import EventLog, duration_text
from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.search import fetch_authority, first_answer, try_peer
from geo_diloco.protocol.places import ABSENT_MS, WAITING_MAX, ask_again_ms
from geo_diloco.runtime.net.access import AccessDenied
from geo_diloco.runtime.net.client import Session, post_place
from geo_diloco.runtime.wire.places import USED_UP, PlaceAnswer
from geo_diloco.runtime.wire.urls import pinned, url_from_address

NOT_NOW = "not-now"
ANSWER_S = 20.0
RETRY_S = 2.0
END_CHECK_S = 15.0
"""How often a machine without a syncer looks whether the public page says that the run has ended."""
KEEP_S = ABSENT_MS / 4000
REMIND_S = 300.0
MOVED_S = 10.0
"""The least time between two lines about the position."""


class PlaceSeeker:
    """Anybody may say that there is room, which the syncer checks later. Only a proven syncer can say otherwise."""

    def __init__(
        self, session: Session, manifest: RunManifest, log: EventLog, find_servers: Callable[[], Awaitable[list[str]]]
    ) -> None:
        self._session = session
        self._manifest = manifest
        self._log = log
        self._find_servers = find_servers
        self._syncer = ""
        self._noted: tuple[float, int] | None = None
        """The time and the position of the last line."""
        self.has_waited = False

    async def wait(self, first: str = "", check_end: Callable[[], Awaitable[None]] | None = None) -> PlaceAnswer:
        """Return once this machine may take part, or the run is finished. Raises AccessDenied for a used-up invite.

        `check_end` is called now and then while no syncer answers.
        """
        self._noted = None
        now = asyncio.get_running_loop().time
        check_at = now() + END_CHECK_S
        while True:
            answer = await self._ask_for_room(first) or await self._ask()
            if answer is not None and not answer.position:
                break
            if answer is None and check_end is not None and now() >= check_at:
                check_at = now() + END_CHECK_S
                await check_end()
            self._note(answer)
            await asyncio.sleep(RETRY_S if answer is None else ask_again_ms(answer.position) / 1000)
        if self.has_waited and not answer.is_finished:
            self._log.note("place", "a place is free, and this machine takes it", resolves=("place",))
        return answer

    async def _ask_for_room(self, url: str) -> PlaceAnswer | None:
        """Return the answer of the peer at which the run was found, unless only the syncer can decide."""
        if not url or self.has_waited:
            return None
        try:
            async with asyncio.timeout(ANSWER_S):
                answer = await post_place(self._session, url)
        except (TimeoutError, TransferError, RemoteProtocolError) as exc:
            is_limited = isinstance(exc, TransferError) and exc.refusal in (NOT_NOW, USED_UP)
            return None if is_limited or self._manifest.sync.places else PlaceAnswer()
        return None if answer.position else answer

    async def keep(self) -> None:
        """Keep the place during the downloads, until cancelled."""
        while True:
            await asyncio.sleep(KEEP_S)
            await try_peer(self._ask(), None)

    async def _ask(self) -> PlaceAnswer | None:
        if self._syncer and (answer := await self._ask_syncer(self._syncer)) is not None:
            return answer
        return await first_answer(await self._find_servers(), self._ask_through)

    async def _ask_through(self, url: str) -> PlaceAnswer | None:
        """Ask the syncer that a server proves. `url` may be a shorter way to it than its announced address."""
        manifest = self._manifest
        proving = fetch_authority(self._session, url, run=manifest.run_id(), founder=manifest.founder)
        authority = await try_peer(proving, ANSWER_S)
        if authority is None or not authority.opened:
            return None
        opened = authority.opened[authority.term]
        urls = pinned(url, opened.syncer), url_from_address(opened.address, peer=opened.syncer)
        return await first_answer(list(dict.fromkeys(urls)), self._ask_syncer)

    async def _ask_syncer(self, url: str) -> PlaceAnswer | None:
        try:
            async with asyncio.timeout(ANSWER_S):
                answer = await post_place(self._session, url)
        except (TimeoutError, TransferError, RemoteProtocolError) as exc:
            if isinstance(exc, TransferError) and exc.refusal == USED_UP:
                raise AccessDenied(USED_UP) from None
            self._log.note("place request", f"no answer about a place: {exc}", level="debug")
            return None
        self._syncer = url
        return answer

    def _note(self, answer: PlaceAnswer | None) -> None:
        if answer is None:
            lease = duration_text(self._manifest.election.lease_seconds)
            text = f"waiting for the syncer, which gives out the places; a standby takes over in about {lease}"
            self._log.note("place", f"{text}, if the run has one. If this lasts, the run may be over")
            self._noted = None
            return
        self.has_waited = True
        now = asyncio.get_running_loop().time()
        if self._noted is not None:
            noted_at, position = self._noted
            if now - noted_at < (REMIND_S if position == answer.position else MOVED_S):
                return
        self._noted = now, answer.position
        self._log.forget("place")
        self._log.note("place", waiting_text(answer), level="warning")  # a group's member shows nothing else


def waiting_text(answer: PlaceAnswer) -> str:
    full = f"the run is full ({answer.places} at once)"
    if answer.position > WAITING_MAX:
        return f"{full}, and so is its waiting list; this machine keeps asking, and downloads nothing"
    if answer.wait_s is None:
        estimate = "No place has been freed lately, so the wait may be long"
    else:
        estimate = f"Its turn comes in about {duration_text(max(1, answer.wait_s))}"
    position = f"this machine is number {answer.position} of {answer.num_waiting} on the waiting list"
    return f"{full}: {position}. {estimate}. It downloads nothing until then, and starts by itself"
