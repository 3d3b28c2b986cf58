"""Keep the public location current while this peer is the syncer: its blobs, and the page of an open run.

A failure never stops the run. It only sends the peers to the servers until the location accepts files again.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from geo_diloco.common.retry import Backoff, at_most
from geo_diloco.config import PeerConfig
from geo_diloco.errors import BackupError, BlobError, RemoteProtocolError, TransferError
from geo_diloco.monitoring.public_page.render import page_files
from geo_diloco.monitoring.public_page.summary import (
    PEOPLE_LISTED,
    PublicSummary,
    VolunteerNeeds,
    public_people,
    summarize,
)
from geo_diloco.node.backup.location import BackupUnavailable, off_loop
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.credit import CreditBook
from geo_diloco.node.folder.finished import mark_page, unfinished_page_advice
from geo_diloco.node.publishing.blobs import BlobKind, PublishedBlobs
from geo_diloco.node.publishing.location import PublicLocation, check_settings
from geo_diloco.node.resources.estimates import LIBRARY_BYTES, disk_bytes, host_bytes, sweep_bytes
from geo_diloco.node.resources.training_memory import ModelMemory, Workload
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.runtime.server.responses import Refusal
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.published import PAGE_FILE, PublishedBlob
from geo_diloco.runtime.wire.status import PublishingInfo, RunStatus
from geo_diloco.runtime.wire.urls import public_contacts

POLL_S = 0.25
PAGE_EVERY_S = (5.0, 60.0)
"""The least and the most time between two versions of the page. It grows with the age of the term."""
RETRY_S = 3.0
RETRY_S_MAX = 300.0
CHECK_EVERY_S = 60.0
CLOSE_S = 20.0
STATE_COPIES = 6
STATE_BYTES_MIN = 64 << 20
"""The published weights and updates may take this much, or `STATE_COPIES` times the model in float32."""
CHECKED_FILE = "public-location"
"""The file that records the last location that worked. An outage of that location does not prevent a restart."""


def state_bytes_max(num_parameters: int) -> int:
    return max(STATE_BYTES_MIN, STATE_COPIES * 4 * num_parameters)


def page_period_s(age_s: float) -> float:
    return min(PAGE_EVERY_S[1], max(PAGE_EVERY_S[0], age_s / 20))


async def check_public_location(ctx: NodeContext) -> None:
    """Raise ConfigError or BackupError if the settings or the location are unusable."""
    url = ctx.config.publish
    check_settings(ctx.config, ctx.public_url, ctx.run_dir.root)
    if not url:
        if ctx.public_url:
            text = "this run publishes its downloads and its page, and this peer would not after a takeover"
            ctx.log.note("publish", f"{text}; give it the same --publish as the founder", level="warning")
        return
    checked = ctx.run_dir.root / CHECKED_FILE
    try:
        await off_loop(partial(PublicLocation(url).check, ctx.run))
    except BackupUnavailable as exc:
        if not checked.exists() or checked.read_bytes() != url.encode():
            raise
        ctx.log.note("publish", f"starting anyway: {exc}", level="warning", cause=exc)
    else:
        atomic_write(checked, url.encode())
    what = "encrypted downloads, and no page," if ctx.access.is_private else "downloads and page"
    page = "" if ctx.access.is_private else PAGE_FILE
    ctx.log.note("publish", f"while this peer is the syncer, it publishes the run's {what} at {ctx.public_url}/{page}")


def public_invite(invite: Invite) -> Invite:
    """Return an invite without any credential, and without addresses in the server's own network."""
    contacts = public_contacts(invite.contacts)
    bootstraps = () if invite.bootstrap_urls else invite.bootstraps
    return replace(invite, token="", secret="", grant=None, contacts=contacts, bootstraps=bootstraps)


class Publisher:
    """Runs on the event loop, and writes on other threads."""

    def __init__(
        self,
        ctx: NodeContext,
        core: PeerMachine,
        transfers: TransferContext,
        status: Callable[[], dict[str, Any]],
        credit_book: Callable[[], CreditBook],
    ) -> None:
        self._ctx = ctx
        self._core = core
        self._transfers = transfers
        self._status = status
        self._credit_book = credit_book
        self._location = PublicLocation(ctx.config.publish)
        self._blobs: PublishedBlobs | None = None
        self._failure: BackupError | None = None
        """Why nothing is published now."""
        self._unreadable = ""
        """Why this peer can't read its own files at the public URL. Others may be able to."""
        self._backoff = Backoff(RETRY_S, RETRY_S_MAX)
        self._uploaded = 0
        self.invite: Invite | None = None
        """This peer's invite, from which that of the page is derived."""
        self.is_closing = False

    def status(self) -> PublishingInfo:
        is_responsible = self.is_responsible()
        return PublishingInfo(
            url=self._ctx.public_url,
            problem=("it takes no files" if self._failure else self._unreadable) if is_responsible else "",
            stored_bytes=0 if self._blobs is None else self._blobs.num_bytes,
            uploaded_bytes=self._uploaded,
        )

    def is_responsible(self) -> bool:
        """After the end nobody serves, so it falls to the last syncer, and to a founder that is started again."""
        core = self._core
        if core.ledger.finished is None or core.serves:
            return core.serves
        last = core.ledger.opened
        return self._ctx.identity.peer_id in (self._ctx.manifest.founder, last and last.syncer)

    # ---- peers' requests

    async def offer(self, ref: BlobRef, store: BlobStore, *, again: bool) -> PublishedBlob | None:
        """Return where a blob is published, or None while it is being uploaded. Raises Refusal."""
        kind = self._kind_of(ref, store)
        if kind is None:
            raise Refusal(404, "unknown-blob", f"blob {ref.digest[:12]} is no update, weights or file of the run")
        try:
            if (blobs := self._blobs_to_offer()) is not None:
                offered = await blobs.offer(ref, store, kind, again=again)
                if self._blobs_to_offer() is blobs:
                    return offered
        except BlobError as exc:
            raise Refusal(404, "unknown-blob", f"blob {ref.digest[:12]} can't be published") from exc
        except BackupError:
            pass
        raise Refusal(404, "not-publishing", "this peer does not publish now; download the blob from it")

    def _blobs_to_offer(self) -> PublishedBlobs | None:
        blobs = self._blobs
        is_current = blobs is not None and blobs.is_private == self._ctx.access.is_private
        return blobs if is_current and self._failure is None else None

    def _kind_of(self, ref: BlobRef, store: BlobStore) -> BlobKind | None:
        ctx = self._ctx
        if store is ctx.assets.blobs:
            return "file"
        if ref.digest in ctx.chain.updates:
            return "update"
        return "weights" if ref.digest in ctx.snapshots.named else None

    # ---- upkeep

    async def run(self) -> None:
        while True:
            if self.is_responsible():
                await self._publish()
            await asyncio.sleep(POLL_S)

    async def _publish(self) -> None:
        """Publish until another peer takes over or the run becomes private."""
        blobs = PublishedBlobs(
            self._location,
            self._ctx.public_url,
            state_bytes_max=state_bytes_max(sum(self._ctx.layout.num_elements)),
            is_private=self._ctx.access.is_private,
            up=self._transfers.bandwidth.up,
            on_uploaded=self._count_upload,
            on_failure=self._fail,
        )
        tasks: list[asyncio.Task[None]] = []
        try:
            async with asyncio.TaskGroup() as group:
                tasks.append(group.create_task(self._keep_blobs(blobs)))
                tasks.append(group.create_task(self._keep_page()))
                while self.is_responsible() and blobs.is_private == self._ctx.access.is_private:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
                for task in tasks:
                    task.cancel()
        finally:
            self._blobs = None
            await blobs.close()

    async def _keep_blobs(self, blobs: PublishedBlobs) -> None:
        """A location that is down is tried often. One that fails only with blobs holds up the peers on each try."""
        while True:
            try:
                await self._claim(blobs)
            except BackupError as exc:
                self._fail(exc)
                await asyncio.sleep(RETRY_S)
                continue
            working_since = time.monotonic()
            try:
                while self._failure is None:
                    await blobs.prune()
                    await asyncio.sleep(POLL_S)
            except BackupError as exc:
                self._fail(exc)
            if time.monotonic() - working_since > RETRY_S_MAX:
                self._backoff.reset()
            await self._backoff.wait()

    async def _claim(self, blobs: PublishedBlobs) -> None:
        """Make sure that the location is this run's and takes files, at the start and after a failure."""
        await off_loop(partial(self._location.claim, self._ctx.run))
        if self._blobs is None:
            if blobs.is_private:
                await off_loop(self._location.delete_page)
            await blobs.load()
        self._blobs = blobs
        if self._failure is not None:
            self._ctx.log.note("publish", "the public location takes files again", resolves=("publish",))
        self._failure = None

    def _fail(self, failure: BackupError) -> None:
        if self._failure is None:
            text = f"peers download from the servers for now: {failure}"
            self._ctx.log.note("publish", text, level="warning")
        self._failure = failure

    def _count_upload(self, size: int) -> None:
        self._uploaded += size
        self._transfers.counters.blob_out += size

    # ---- the page

    async def _keep_page(self) -> None:
        began_at = time.monotonic()
        written_at = checked_at = -math.inf
        was_finished = False
        while True:
            await asyncio.sleep(POLL_S)
            now = time.monotonic()
            is_finished = self._core.ledger.finished is not None
            every_s = page_period_s(now - began_at)
            if self._blobs_to_offer() is None or (now - written_at < every_s and is_finished == was_finished):
                continue
            written_at = now
            was_finished = is_finished
            try:
                await self._write_page(is_leaving=False)
            except BackupError as exc:
                self._fail(exc)
            if self._unreadable or now - checked_at >= CHECK_EVERY_S:
                checked_at = now
                await self._check_public_url()

    async def _write_page(self, *, is_leaving: bool) -> None:
        ctx = self._ctx
        if ctx.access.is_private:
            return mark_page(ctx.run_dir, is_open=False)
        has_roles = bool(ctx.policy.current.token_key)  # otherwise a stranger could become the syncer
        invite = public_invite(self.invite).to_string() if self.invite is not None and has_roles else ""
        summary = self.summary(RunStatus.parse(self._status()), invite, is_leaving=is_leaving)
        others = public_people(self._credit_book().people(PEOPLE_LISTED))[len(summary.leaders) :]
        summary = replace(summary, others=others)
        await off_loop(lambda: self._location.write_page(page_files(summary)))
        mark_page(ctx.run_dir, is_open=summary.state != "finished")

    @cached_property
    def _needs(self) -> VolunteerNeeds:
        manifest, layout = self._ctx.manifest, self._ctx.layout
        count = sum(layout.num_elements)
        on_gpu = Workload(rows=1, micro_batch=1, is_half=True, on_cpu=False)
        return VolunteerNeeds(
            gpu=ModelMemory(manifest, layout).state_bytes(on_gpu) + 4 * count,
            memory=LIBRARY_BYTES + host_bytes(manifest, layout, "learner", PeerConfig()),
            disk=disk_bytes(manifest, layout, "learner", PeerConfig()),
            download=4 * count + sum(asset.size for asset in manifest.assets),
            per_sweep=sweep_bytes(manifest, count),
            num_fragments=layout.num_fragments,
            module=(manifest.model.factory or "").partition(":")[0],
        )

    def summary(self, status: RunStatus, invite: str, *, is_leaving: bool) -> PublicSummary:
        parameters = sum(self._ctx.layout.num_elements)
        told: dict[str, Any] = {"about": self._ctx.manifest.about, "needs": self._needs, "parameters": parameters}
        return summarize(status, invite=invite, now=time.time(), is_stopped=is_leaving, **told)

    async def _check_public_url(self) -> None:
        mark = self._location.mark_of(self._ctx.run)
        url = f"{self._ctx.public_url}/{mark}"
        try:
            found = await self._transfers.published.web.read(url, len(mark), is_nearby=True)
            problem = "" if found == mark.encode() else f"{url} has other content"
        except (TransferError, RemoteProtocolError) as exc:
            problem = str(exc)
        if problem and not self._unreadable:
            remedy = f"check that --public-url serves the files of {self._location.url} to anybody"
            self._ctx.log.note("public-url", f"the published files can't be read: {problem}; {remedy}", level="warning")
        elif self._unreadable and not problem:
            self._ctx.log.note("public-url", "the published files can be read again", resolves=("public-url",))
        self._unreadable = "its files can't be read at the public URL" if problem else ""

    async def close(self) -> None:
        """Leave a last page that says how the run ended, or that it waits. The node's tasks must have stopped."""
        if not self.is_responsible():
            return
        self.is_closing = True
        with suppress(BackupError):
            async with at_most(CLOSE_S):
                await off_loop(partial(self._location.claim, self._ctx.run))
                await self._write_page(is_leaving=True)
        if self._core.ledger.finished is not None and (advice := unfinished_page_advice(self._ctx.run_dir)):
            self._ctx.log.note("publish", advice, level="warning")
        self.is_closing = False
