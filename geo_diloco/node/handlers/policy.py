"""Store and broadcast the newest access policy, and remove electors whose access has ended."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import asdict

from geo_diloco.errors import RunDirError
from geo_diloco.manifest import PeerId
from geo_diloco.node.context import NodeContext
from geo_diloco.node.handlers.links import Links
from geo_diloco.protocol.access import Rights
from geo_diloco.protocol.amendments import AmendmentOrder, Changes, newest_number, policy_of
from geo_diloco.protocol.events import AmendmentAsked, HandoverAsked, SeatsWithdrawn
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.access import AccessDenied
from geo_diloco.runtime.storage.policy import POLICY_FILE, PolicyStore
from geo_diloco.runtime.wire.signed import seal_amendment
from geo_diloco.runtime.wire.status import AccessInfo, RightsInfo

CHECK_S = 1.0
EXPIRY_MARGIN_S = 120
"""A peer loses its seat this long before its invite expires, because the change may need its vote."""


class PolicyHandler:
    def __init__(self, ctx: NodeContext, driver: Driver, links: Links) -> None:
        self._ctx, self._driver, self._links = ctx, driver, links
        self._saved, self._modified_ns = "", 0
        self._withdrawn: tuple[PeerId, ...] = ()

    async def run(self) -> None:
        ctx = self._ctx
        ctx.policy.listeners.append(self._changed)
        try:
            while True:
                self._reload()
                self._reconcile_with_chain()
                if ctx.may_serve:
                    self._withdraw_seats()
                    self._hand_over_if_withdrawn()
                if self._saved != ctx.policy.signed:
                    await asyncio.to_thread(self._save)
                await asyncio.sleep(CHECK_S)
        finally:
            if self._saved != ctx.policy.signed:
                self._save()

    def _changed(self) -> None:
        self._ctx.log.note("access", f"the owner's access policy {self._ctx.policy.current.serial} is in force")
        self._links.broadcast(self._ctx.policy.signed)
        if self._ctx.may_serve:
            self._withdraw_seats()

    def _reload(self) -> None:
        """Reload the policy file if it changed. The owner's commands write it even if they can't reach this process."""
        ctx = self._ctx
        try:
            modified_ns = (ctx.run_dir.root / POLICY_FILE).stat().st_mtime_ns
            if modified_ns != self._modified_ns:
                self._modified_ns, self._saved = modified_ns, PolicyStore(ctx.manifest, ctx.run_dir.root).signed
        except (OSError, RunDirError):
            self._saved = ""
        if self._saved:
            ctx.policy.offer(self._saved)

    def _save(self) -> None:
        signed = self._ctx.policy.signed
        with suppress(OSError):  # retried at the next check; the disk monitor reports a full disk
            self._ctx.policy.save()
            self._saved = signed

    def _reconcile_with_chain(self) -> None:
        """Adopt the chain's policy. The founder also appends one that was made offline or lost in a reform."""
        ctx, core = self._ctx, self._driver.core
        amended = core.ledger.amended
        for each in amended:
            if each.changes.access and each.changes.access.serial > ctx.policy.current.serial:
                ctx.policy.offer(each.order)
        on_chain = policy_of(amended)
        is_missing = ctx.policy.current.serial > (on_chain.serial if on_chain else 0)
        if is_missing and core.serves and core.peer == ctx.manifest.founder:
            changes, number = Changes(access=ctx.policy.current), newest_number(amended) + 1
            order = AmendmentOrder(run=ctx.run, branch=core.ledger.branch, number=number, changes=changes)
            asked = AmendmentAsked(order, core.peer, seal_amendment(order, ctx.identity))
            if core.why_not_amend(asked) is None:
                self._driver.feed(asked)

    def _withdraw_seats(self) -> None:
        ctx, core, soon = self._ctx, self._driver.core, time.time() + EXPIRY_MARGIN_S
        expiring = {each.peer for each in _known_rights(ctx, self._links) if 0 < each.expires <= soon}
        withdrawn = tuple(sorted({*expiring, *self._without_access(), *ctx.policy.current.retiring}))
        if core.peer in expiring and core.peer not in self._withdrawn:
            text = "this peer's invite is about to expire; join again with a new one to keep serving"
            ctx.log.note("access", text, level="warning")
        if withdrawn != self._withdrawn:
            self._withdrawn = withdrawn
            self._driver.feed(SeatsWithdrawn(withdrawn))

    def _without_access(self) -> set[PeerId]:
        """Return the peers that must not keep or get a seat.

        A peer without a seat counts too: it answers the syncer until its link closes, and looks online a while longer.
        """
        ctx, connected = self._ctx, {each.peer: each for each in self._links.rights()}
        standbys = {each.peer for each in self._driver.core.election.roster if each.address}
        standbys.update(peer for peer, rights in connected.items() if rights.role == "standby")
        standbys.update(peer for peer in self._withdrawn if peer not in connected)
        revoked = {peer for peer, rights in connected.items() if ctx.policy.current.revokes(peer, rights.invite)}
        return revoked.union(filter(ctx.access.has_lost_role, standbys))

    def _hand_over_if_withdrawn(self) -> None:
        core = self._driver.core
        if (
            core.peer in self._withdrawn
            and not core.election.handing_over
            and core.election.has_successor(self._driver.now())
        ):
            self._driver.feed(HandoverAsked(None))


def access_status(ctx: NodeContext, links: Links) -> AccessInfo:
    policy = ctx.policy.current
    return AccessInfo(
        serial=policy.serial,
        tls=policy.tls,
        roles=bool(policy.token_key),
        generation=policy.generation,
        revoked=len(policy.revoked_peers) + len(policy.revoked_invites),
        peers=[RightsInfo(**asdict(each)) for each in _known_rights(ctx, links)],
    )


def _known_rights(ctx: NodeContext, links: Links) -> list[Rights]:
    try:
        return [ctx.access.own_rights(), *links.rights()]
    except AccessDenied:
        return links.rights()
