"""A member's requests: to the owner, and while that is away, to the run's standbys."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from geo_diloco.common.proxies import ProxyError
from geo_diloco.common.retry import cancel_all
from geo_diloco.errors import InviteError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.node.search import all_answers, listed_over_http, try_peer
from geo_diloco.runtime.net.client import Session, fetch_manifest, fetch_status, known_relays, post_check_in
from geo_diloco.runtime.net.relay import RelayDownError, RelayRefusedError
from geo_diloco.runtime.net.relay_watch import probe_relay, silence_text
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.group import Announcement, CheckIn, admission_proof
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import is_relayed, one_per_server, relay_urls, split_relayed, url_from_address

ANSWER_S = 8.0
HEAD_START_S = 2.0
"""How long the address that answered last is asked alone. One whose relay was down gets as long after the others."""

_Request = asyncio.Task[Announcement | None]


class GroupClient:
    """Asks the owner what to do. Create it on the event loop."""

    def __init__(self, membership: MemberFolder, session: Session, **description: Any) -> None:
        """`description` has the fields of `CheckIn` that do not change."""
        invite = membership.invite
        self._identity = membership.identity()
        self._session = session
        self._membership = membership
        self._answering: str | None = None
        self._obstacles: dict[str, str] = {}
        """Why an address could not be used even if the owner were there. Its own absence is normal."""
        member = self._identity.peer_id
        proof = admission_proof(invite.secret, member)
        self._fields: dict[str, Any] = description | {"group": invite.group, "member": member, "proof": proof}

    @property
    def obstacle(self) -> str:
        """Why none of the owner's addresses can be used, or ""."""
        contacts = self._membership.contacts
        if not all(each in self._obstacles for each in contacts):
            return ""
        relays = [split_relayed(each)[0] for each in self._membership.told_contacts or contacts]
        return self._obstacles[contacts[0]] or silence_text(relays)

    async def check_in(self, **report: Any) -> Announcement | None:
        """Return the owner's answer, or None if none of its addresses gives one. `report` has the other fields."""
        contacts = self._membership.contacts
        message = CheckIn(**self._fields, **report, contacts=list(contacts), nonce=secrets.token_hex(16))
        first = [self._answering] if self._answering in contacts else []
        self._answering = None
        requests = {each: asyncio.create_task(self._ask(each, message)) for each in first}
        try:
            if answer := await _first_answer(requests.values(), HEAD_START_S):
                return answer
            requests |= {each: asyncio.create_task(self._ask(each, message)) for each in contacts if each not in first}
            doubtful = [request for address, request in requests.items() if address in self._obstacles]
            likely = [each for each in requests.values() if each not in doubtful]
            answer = await _first_answer(requests.values(), None, awaited=likely or doubtful)
            return answer or await _first_answer(doubtful, HEAD_START_S)
        finally:
            await cancel_all(requests.values())

    async def _ask(self, address: str, message: CheckIn) -> Announcement | None:
        url = url_from_address(address, peer=message.group)
        try:
            async with asyncio.timeout(ANSWER_S):
                data = await post_check_in(self._session, url, message.signed(self._identity))
            answer = Announcement.answering(message, data)
        except (TransferError, RemoteProtocolError, TimeoutError) as error:
            await self._note_failure(address, error)
            return None
        self._answering = self._answering or address
        self._obstacles = {each: why for each, why in self._obstacles.items() if each != address}
        return answer

    async def _note_failure(self, address: str, error: Exception) -> None:
        """An obstacle without a text is a relay that does not answer."""
        cause = error.__cause__
        if isinstance(error, TimeoutError) and is_relayed(address):
            cause = await probe_relay(split_relayed(address)[0])
            self._obstacles.pop(address, None)
        if isinstance(cause, RelayDownError | ProxyError):
            self._obstacles[address] = cause.problem if isinstance(cause, ProxyError) else ""
        elif isinstance(cause, RelayRefusedError):
            self._obstacles.pop(address, None)


async def _first_answer(
    requests: Collection[_Request], limit_s: float | None, awaited: Collection[_Request] | None = None
) -> Announcement | None:
    """Return the first answer, or None once the time is up or the `awaited` requests, by default all, have failed."""
    with suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            while not any(each.done() and each.result() for each in requests):
                if all(each.done() for each in awaited or requests):
                    break
                await asyncio.wait([each for each in requests if not each.done()], return_when=asyncio.FIRST_COMPLETED)
    return next((each.result() for each in requests if each.done() and each.result()), None)


async def ask_standbys(announced: Announcement) -> list[RunStatus]:
    """Return the statuses of the run's servers that answer: those that the owner has named, or else those listed."""

    async def status_at(url: str) -> RunStatus:
        return RunStatus.parse(await fetch_status(session, url))

    async def listed_status_at(url: str) -> RunStatus:
        """Anybody can be listed, so this can only start a learner, which verifies the run and its end."""
        await fetch_manifest(session, url, invite.run)
        return (await status_at(url)).model_copy(update={"finished": False})

    with suppress(InviteError, RefusedError):
        invite = Invite.parse(announced.invite)
        async with signed_session(Principal.of_invite(invite)) as session:
            known_relays(session).contacts = lambda: (*announced.contacts, *announced.standbys)
            named = [url_from_address(each) for each in one_per_server(announced.standbys)]
            found = await all_answers(named, lambda url: try_peer(status_at(url), ANSWER_S))
            if not any(each.role == "syncer" for each in found.values()):
                listed = await listed_over_http(invite.run, relay_urls(announced.contacts))
                found |= await all_answers(listed, lambda url: try_peer(listed_status_at(url), ANSWER_S))
            return [each for each in found.values() if each.run == announced.run]
    return []
