"""Fetch what an audit needs on a learner that the syncer has asked for one."""

from __future__ import annotations

import asyncio
from functools import partial

from torch import Tensor

from geo_diloco.errors import BlobError, RemoteProtocolError, TransferError
from geo_diloco.learner.port import AuditJob
from geo_diloco.node.context import NodeContext
from geo_diloco.node.handlers.mailbox import Mailbox
from geo_diloco.protocol.messages import Audit, Audited, BlobRef
from geo_diloco.protocol.syncer.delegation import REQUEST_TIMEOUT_MS
from geo_diloco.protocol.syncer.inbox import blob_size_max
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.outer_state import audit_losses
from geo_diloco.runtime.transfer.sources import SourcePool


class RequestedAudits:
    """Handles a learner's `Audit` on the event loop, and leaves the forward passes to the training thread."""

    def __init__(self, ctx: NodeContext, driver: Driver, sources: SourcePool, mailbox: Mailbox) -> None:
        self._ctx = ctx
        self._driver = driver
        self._sources = sources
        self._mailbox = mailbox

    def start(self, audit: Audit) -> None:
        """The fragment is read at once, because the commit that merges the audited work follows the request."""
        theta = self._ctx.worker.begin(partial(self._ctx.outer.theta, audit.fragment), audit.fragment)
        self._driver.start(self._prepare(audit, theta), name="audit")

    async def _prepare(self, audit: Audit, pending: asyncio.Future[Tensor]) -> None:
        layout = self._ctx.layout
        theta = await pending
        size_max = blob_size_max(layout.num_elements[audit.fragment])
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_MS / 1000):
                frames = [await self._frame(each.blob, size_max) for each in audit.inputs]
        except (TransferError, BlobError, RemoteProtocolError, TimeoutError) as exc:
            self._ctx.log.note("audit", f"the work to audit did not arrive: {exc}", level="debug")
            self._driver.feed(Audited(audit.fragment, ()))
        else:
            self._mailbox.audit = AuditJob(audit.fragment, theta, partial(audit_losses, audit, frames, theta, layout))

    async def _frame(self, blob: BlobRef, size_max: int) -> bytes:
        store = self._ctx.store
        if blob.size > size_max:
            raise RemoteProtocolError(f"no delta has {blob.size} bytes")
        if store.find(blob.digest) is not None:  # this learner's own work
            return await asyncio.to_thread(store.get, blob)
        try:
            await self._sources.blob_from(await self._sources.base_url(), blob)
            return await asyncio.to_thread(store.get, blob)
        finally:
            if blob.digest not in self._ctx.chain.updates:
                store.delete(blob)
