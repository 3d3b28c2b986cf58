"""Sign an access policy, send it to every serving peer, and wait until the chain holds it.

Peers enforce a policy as soon as they receive it, so a syncer can't prevent its own revocation.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, Literal

from geo_diloco.common.wording import text_of
from geo_diloco.errors import ConfigError, DirectoryError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import BranchId, PeerId
from geo_diloco.node.folder.rundir import is_held
from geo_diloco.node.search import POLL_S
from geo_diloco.protocol.access import AccessPolicy, Rights, why_not_policy
from geo_diloco.protocol.amendments import AmendmentOrder, Changes
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.control import check_peer_at
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.signed import open_amendment, seal_amendment
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.access.folder import OwnerFolder
from geo_diloco.tools.admin.locate import LocatedPeer, names_known_to
from geo_diloco.tools.admin.owner import FIND_S, VerifyingFinder, open_finder, send_order

DURABLE_S = 45.0
"""How long to wait for a policy to become durable. This allows for an election with the default lease."""
Delivery = Literal["durable", "sent", "saved"]
"""How far a policy got: onto the chain, to the peers that answered, or only into a stopped run's folder."""


class PolicyPublisher:
    def __init__(self, owner: OwnerFolder, finder: VerifyingFinder) -> None:
        self.owner, self._finder = owner, finder
        self.session = finder.session
        self._access = AccessControl(owner.manifest, owner.store, Principal(owner.run.run, owner.run.identity))
        self.servers: list[LocatedPeer] = []
        """The peers that proved their right to serve at the last refresh."""
        self.syncer: RunStatus | None = None

    @property
    def is_stopped(self) -> bool:
        """Whether nobody can be serving the run. A founder that is starting, slow or misunderstood is still live."""
        if self.servers or not self.owner.is_only_elector:
            return False
        return not (self._finder.has_heard_founder or is_held(self.owner.folder.root))

    def rights(self) -> dict[PeerId, Rights]:
        """Return the rights of the peers connected to the syncer, or to any serving peer if there is none."""
        statuses = [self.syncer] if self.syncer else [each.status for each in self.servers]
        peers = [peer for each in statuses if each.access for peer in each.access.peers]
        return {PeerId(each.peer): Rights(**each.model_dump()) for each in peers}

    def outcome(self, state: Delivery, notes: list[str]) -> dict[str, Any]:
        """Return what the results of the access commands have in common."""
        machines = names_known_to(self.servers).machines
        return {"state": state, "serial": self.owner.policy.serial, "machines": machines, "notes": notes}

    async def wait_until(self, condition: Callable[[], bool], limit_s: float) -> bool:
        """Refresh until the condition holds, and return whether it does. `limit_s` is scaled with the lease."""
        started = time.monotonic()
        while True:
            await self._refresh()
            if condition():
                return True
            if time.monotonic() - started >= self._finder.scaled(limit_s):
                return False
            await asyncio.sleep(POLL_S)

    async def send(self, policy: AccessPolicy) -> None:
        """Save the policy under the next serial if it differs from the current one, and send it once."""
        current = self.owner.policy
        if replace(policy, serial=current.serial) != current:
            policy = replace(policy, serial=current.serial + 1)
            if why_not := why_not_policy(policy):
                raise ConfigError(
                    f"{text_of(why_not)}; make room with `geo-diloco pardon` or `geo-diloco rotate-token`"
                )
            self.owner.store.offer(self._order(policy))
        self.owner.save()
        await self._deliver()

    async def publish(self, policy: AccessPolicy) -> Delivery:
        """Send the policy and wait until it is durable. Raises DirectoryError if a live run may have missed it."""
        await self.send(replace(policy, retiring=()))
        if self.is_stopped:
            return "saved"
        deadline = time.monotonic() + (
            self._finder.scaled(DURABLE_S) if self.syncer and not self.syncer.finished else 0
        )
        while True:
            await self._refresh()
            if self._is_durable():
                return "durable"
            if time.monotonic() >= deadline:
                break
            await self._deliver()
            await asyncio.sleep(POLL_S)
        serial = self.owner.policy.serial
        if any(each.status.access and each.status.access.serial >= serial for each in self.servers):
            return "sent"
        remedy = "start the founder, or run `geo-diloco access RUN_DIR --publish --contact HOST:PORT`"
        if is_held(self.owner.folder.root):
            remedy = "the founder is running, so run `geo-diloco access RUN_DIR --publish` once it answers"
        raise DirectoryError(
            f"the change is saved, but no serving peer confirmed it ({self._finder.why_nobody}); {remedy}"
        )

    async def _refresh(self) -> None:
        found: list[LocatedPeer] = []

        async def verify(peer: LocatedPeer) -> None:
            # The peer's greeting also brings its policy, which may be newer than the folder's.
            await check_peer_at(peer.url, self.owner.run.run, PeerId(peer.status.peer), access=self._access)
            found.append(peer)
            for standby in (peer.status.election.standbys or ()) if peer.status.election else ():
                self._finder.learn(standby.address)

        await self._finder.first(verify)
        self.servers = list({each.status.peer: each for each in found}.values())
        claims = [each for each in self.servers if each.status.election and (each.status.election.lease_ms or 0) > 0]
        proven = [each.status for each in claims if await self._finder.claim_error(each) is None]
        self.syncer = max(proven, key=lambda status: (status.lineage, status.term), default=None)

    def _order(self, policy: AccessPolicy) -> str:
        """Return a signed order that adds the policy to the syncer's chain as its next amendment.

        Peers other than the syncer use only the policy in the order.
        """
        run, syncer = self.owner.run, self.syncer
        number = syncer.amended[-1].number + 1 if syncer and syncer.amended else 1
        branch = BranchId(syncer.branch if syncer else "")
        order = AmendmentOrder(run=run.run, branch=branch, number=number, changes=Changes(access=policy))
        return seal_amendment(order, run.identity)

    async def _deliver(self) -> None:
        async def send_to(peer: LocatedPeer) -> None:
            with suppress(TransferError, RefusedError):  # a syncer that can't append the policy still enforces it
                await send_order(self._finder.session, peer.url, self.owner.run, "amend", signed)

        if self.owner.policy.serial and not self._is_durable():
            signed = self._order(self.owner.policy)
            await asyncio.gather(*map(send_to, self.servers))

    def _is_durable(self) -> bool:
        for each in self.syncer.amended if self.syncer else ():
            with suppress(RemoteProtocolError):
                order, signer = open_amendment(each.order)
                if signer == self.owner.manifest.founder and order.changes.access == self.owner.policy:
                    return True
        return self.owner.policy.serial == 0


@asynccontextmanager
async def publishing(owner: OwnerFolder, *, waits: bool = True) -> AsyncIterator[PolicyPublisher]:
    """Look for the run's syncer and its newest policy. The publisher has no syncer if none is found.

    Unless it `waits`, it asks each known peer only once.
    """
    async with open_finder(owner.run) as finder:
        for address in owner.addresses:
            finder.learn(address)
        publisher = PolicyPublisher(owner, finder)

        def is_settled() -> bool:
            return publisher.syncer is not None or publisher.is_stopped

        if not await publisher.wait_until(is_settled, FIND_S if waits else 0.0) and finder.allow_slow_answers():
            await publisher.wait_until(is_settled, 0.0)
        yield publisher
