"""Check the way to a group's owner, without becoming a member."""

from __future__ import annotations

import asyncio
import secrets

from geo_diloco.runtime.net.client import Session, make_session, post_check_in
from geo_diloco.runtime.wire.group import Announcement, CheckIn, GroupInvite
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.urls import is_relayed, url_from_address
from geo_diloco.tools.doctor.probes import ProbeFailure, Prober
from geo_diloco.tools.doctor.report import CheckResult, finding, passed


async def check_group(prober: Prober, invite: GroupInvite) -> list[CheckResult]:
    """The owner answers only while one of its commands runs, so its absence is no error."""
    prober.on_wait("the group's owner")
    async with make_session() as session:
        answers = await asyncio.gather(*(prober.request(each, _ask(session, invite, each)) for each in invite.contacts))
    failures = [each for each in answers if isinstance(each, ProbeFailure)]
    named = passed("invite", f"of the group {invite.name}")
    if len(failures) < len(answers):
        return [named, passed("syncer", "the group's owner answers")]
    if any(each.kind == "unregistered" for each in failures):
        return [named, passed("syncer", "the group's relay answers, and its owner serves no run now")]
    if is_relayed(invite.contacts[0]):
        return [named, finding("syncer-relay-down", f"no relay of the group answers: {failures[0].problem}")]
    problem = f"the group's owner does not answer at {invite.contacts[0]}: {failures[0].problem}"
    fix = "that is normal between runs; during one, ask the owner to check the group's address and the firewall"
    return [named, finding("syncer-unreachable", problem, fix, fatal=False)]


async def _ask(session: Session, invite: GroupInvite, address: str) -> Announcement:
    """Take leave under a new key, which gets a signed answer and changes nothing."""
    stranger = Identity.generate()
    nonce = secrets.token_hex(16)
    message = CheckIn(group=invite.group, member=stranger.peer_id, nonce=nonce, proof="0" * 64, name="", state="left")
    data = await post_check_in(session, url_from_address(address, peer=invite.group), message.signed(stranger))
    return Announcement.answering(message, data)
