"""A member's requests: to the owner, and while that is away, to the run's standbys."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from typing import Any

from geo_diloco.common.proxies import ProxyError
from geo_diloco.errors import InviteError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.node.search import all_answers, try_peer
from geo_diloco.runtime.net.client import Session, fetch_status, post_check_in
from geo_diloco.runtime.net.relay import RelayDownError, RelayRefusedError
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.group import Announcement, CheckIn, admission_proof
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import url_from_address

ANSWER_S = 8.0


class GroupClient:
    """Asks the owner what to do. Create it on the event loop."""

    def __init__(self, membership: MemberFolder, session: Session, **description: Any) -> None:
        """`description` has the fields of `CheckIn` that do not change."""
        invite = membership.invite
        self._identity = membership.identity()
        self._session = session
        self._urls = [url_from_address(each, peer=invite.group) for each in invite.contacts]
        self._answering: str | None = None
        self.obstacle = ""
        """Why the owner could not be reached even if it were there. Its own absence is normal."""
        member = self._identity.peer_id
        proof = admission_proof(invite.secret, member)
        self._fields = description | {"group": invite.group, "member": member, "proof": proof}

    async def check_in(self, **report: Any) -> Announcement | None:
        """Return the owner's answer, or None if none of its addresses gives one. `report` has the other fields."""
        message = CheckIn(**self._fields, **report, nonce=secrets.token_hex(16))
        urls = [self._answering] if self._answering else self._urls
        requests = [asyncio.create_task(self._ask(url, message)) for url in urls]
        self._answering = None
        try:
            for request in asyncio.as_completed(requests):
                if answer := await request:
                    return answer
        finally:
            for each in requests:
                each.cancel()
            await asyncio.gather(*requests, return_exceptions=True)
        return None

    async def _ask(self, url: str, message: CheckIn) -> Announcement | None:
        try:
            async with asyncio.timeout(ANSWER_S):
                data = await post_check_in(self._session, url, message.signed(self._identity))
            answer = Announcement.answering(message, data)
        except (TransferError, RemoteProtocolError, TimeoutError) as error:
            if isinstance(error.__cause__, RelayDownError | ProxyError):
                self.obstacle = error.__cause__.problem
            elif isinstance(error.__cause__, RelayRefusedError):
                self.obstacle = ""
            return None
        self._answering = url
        self.obstacle = ""
        return answer


async def ask_standbys(announced: Announcement) -> list[RunStatus]:
    """Return the statuses of those that answer."""

    async def status_at(address: str) -> RunStatus:
        return RunStatus.parse(await fetch_status(session, url_from_address(address)))

    with suppress(InviteError, RefusedError):
        async with signed_session(Principal.of_invite(Invite.parse(announced.invite))) as session:
            found = await all_answers(announced.standbys, lambda address: try_peer(status_at(address), ANSWER_S))
            return [each for each in found.values() if each.run == announced.run]
    return []
