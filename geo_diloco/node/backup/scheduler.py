"""Schedule backups while this peer is the syncer: when its term begins, periodically, after a rollback and at the end.

A partly rolled-back model is never backed up: it would displace the complete ones.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial

from geo_diloco.common.description import description_bytes
from geo_diloco.common.observability import TaskProgress
from geo_diloco.errors import BackupError, BlobError, GeoDilocoError
from geo_diloco.manifest import Seq
from geo_diloco.node.backup.location import BackupUnavailable, in_thread, off_loop
from geo_diloco.node.backup.record import BackupRecord, seal_document
from geo_diloco.node.backup.repository import BackupRepository, DocumentKind
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.credentials import INVITES_FILE
from geo_diloco.node.folder.credit import CreditBook
from geo_diloco.node.services.compaction import Compactor, export_base
from geo_diloco.node.services.locator import PeerLocator
from geo_diloco.node.services.snapshots import PinnedSnapshot, SnapshotKeeper
from geo_diloco.node.startup.corpus import served_blobs
from geo_diloco.protocol.messages import is_partly_restored
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.storage.assets import ref_of
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.people import owners_text
from geo_diloco.runtime.wire.credit import MachineOwner
from geo_diloco.runtime.wire.signed import Signed
from geo_diloco.runtime.wire.status import BackupInfo

POLL_S = 0.5
RETRY_S = 30.0
STALL_S = 120.0
"""At shutdown, the last backup is abandoned after this long without progress."""
CHECKED_FILE = "backup-location"
"""The file that records the last backup URL that worked. An outage of that URL does not prevent a restart."""


async def check_backup_location(ctx: NodeContext) -> None:
    """Raise BackupError if the location is unusable."""
    url = ctx.config.backup
    checked = ctx.run_dir.root / CHECKED_FILE
    repository = BackupRepository(url)
    try:
        await off_loop(partial(repository.check, ctx.run))
    except BackupUnavailable as exc:
        if not checked.exists() or checked.read_bytes() != url.encode():
            raise
        ctx.log.note("backup", f"starting anyway: {exc}", level="warning", cause=exc)
    else:
        atomic_write(checked, url.encode())
        ctx.log.note("backup", f"while this peer is the syncer, it backs up the run to {url}")
    if ctx.identity.peer_id == ctx.manifest.founder:
        ctx.log.note("backup", f"keep a copy of {ctx.run_dir.key} elsewhere: restoring needs it")


class BackupScheduler:
    """Schedules backups on the event loop and uploads them on other threads. A failed backup raises nothing."""

    def __init__(
        self,
        ctx: NodeContext,
        core: PeerMachine,
        keeper: SnapshotKeeper,
        compactor: Compactor,
        locator: PeerLocator,
        credit: Callable[[], CreditBook],
    ) -> None:
        self._credit = credit
        self._ctx = ctx
        self._core = core
        self._keeper = keeper
        self._compactor = compactor
        self._locator = locator
        self._url = ctx.config.backup
        self._repository = BackupRepository(self._url)
        self._documents: dict[DocumentKind, bytes] = {}
        self._saved = ""
        """The last entry of the newest complete backup."""
        self._wanted = ""
        """The last entry of the backup in progress. Changing it cancels that upload."""
        self._upload: Future[None] | None = None
        self._progress_at = 0.0
        self._pending_since: float | None = None
        self._last_success: tuple[float, int] | None = None
        """The Unix time and the commit count of the newest complete backup."""
        self._failures = 0
        self.is_closing = False

    def status(self) -> BackupInfo:
        since = self._pending_since if self._is_pending() else None
        saved_at, commits = self._last_success or (None, None)
        return BackupInfo(
            every_s=self._ctx.config.backup_every,
            pending_s=0.0 if since is None else round(time.monotonic() - since, 3),
            saved_at=saved_at,
            commits=commits,
            failures=self._failures,
        )

    def _is_pending(self) -> bool:
        core = self._core
        return core.serves and core.ledger.head_digest != self._saved and not is_partly_restored(core.ledger.heads)

    async def run(self) -> None:
        core = self._core
        every_s = self._ctx.config.backup_every
        due_at, saved_phase = -math.inf, None
        while True:
            await asyncio.sleep(POLL_S)
            began, ledger = time.monotonic(), core.ledger
            phase = ledger.branch, ledger.term, ledger.finished, [head.rollback for head in ledger.heads]
            if not self._is_pending():
                self._pending_since, self._failures = None, 0
                continue
            self._pending_since = self._pending_since or began
            if began < due_at and phase == saved_phase:
                continue
            try:
                if pinned := await self._keeper.pin(self._ctx.store):
                    await asyncio.wrap_future(self._start(pinned))
                    now, saved_phase = time.monotonic(), phase
                    self._pending_since, self._failures = began, 0  # entries added during the upload are not saved
                    due_at = now + max(every_s, now - began)  # leaves a slow link free for half of the time
            except (GeoDilocoError, OSError) as exc:
                self._failures += 1
                pause_s = max(POLL_S, min(every_s, RETRY_S * self._failures))
                self._ctx.log.note("backup", f"failed, retrying in {pause_s:.0f} s: {exc}", level="warning", cause=exc)
                await asyncio.sleep(pause_s)

    async def sync_documents(self) -> None:
        """Store revocations, issued invites and addresses as they change, even during a long upload."""
        while True:
            await asyncio.sleep(POLL_S)
            try:
                if changed := self._changed_documents():
                    await off_loop(partial(self._write_documents, changed))
            except (GeoDilocoError, OSError) as exc:
                self._ctx.log.note(
                    "backup", f"access and address changes are not saved yet: {exc}", level="warning", cause=exc
                )
                await asyncio.sleep(RETRY_S)

    async def close(self, *, has_served: bool) -> None:
        """Write the last backup. Call this after the node's tasks have stopped."""
        self.is_closing = True
        try:
            await self._finish(in_thread(partial(self._write_documents, self._changed_documents())))
            head = self._core.ledger.head_digest
            if has_served and self._upload is not None and self._wanted == head:
                with suppress(GeoDilocoError):
                    await self._finish(self._upload)
            if has_served and self._saved != head:
                await self._finish(self._start(self._keeper.pin_last(self._ctx.store)))
        except (GeoDilocoError, OSError) as exc:
            self._ctx.log.note(
                "backup", f"the last backup failed, so keep this peer's folder: {exc}", level="warning", cause=exc
            )
        finally:
            self._wanted, self.is_closing = "", False

    async def _finish(self, work: Future[None]) -> None:
        self._progress_at = time.monotonic()
        while not work.done():
            if time.monotonic() - self._progress_at > STALL_S:
                raise TimeoutError(f"{self._url} accepted nothing for {STALL_S:.0f} s")
            await asyncio.sleep(0.05)
        work.result()

    def _changed_documents(self) -> dict[DocumentKind, tuple[int, bytes]]:
        ctx = self._ctx
        current: dict[DocumentKind, tuple[int, bytes]] = {}
        if ctx.policy.signed:
            current["policy"] = ctx.policy.current.serial, ctx.policy.signed.encode()
        if (hidden := self._credit().hidden).signed:
            current["hidden"] = hidden.serial, hidden.signed.encode()
        with suppress(FileNotFoundError):
            invites = (ctx.run_dir.root / INVITES_FILE).read_bytes()
            current["invites"] = len(invites), invites  # the list only grows
        if self._core.serves and ctx.description.parts:
            current["description"] = time.time_ns(), description_bytes(ctx.description.parts)
        if self._core.serves:
            addresses = Contacts(self._locator.named()).addresses
            current["contacts"] = time.time_ns(), Contacts(tuple(sorted(addresses))).to_json()
        return {kind: each for kind, each in current.items() if each[1] != self._documents.get(kind)}

    def _write_documents(self, documents: dict[DocumentKind, tuple[int, bytes]]) -> None:
        for kind, (version, body) in documents.items():
            self._repository.claim(self._ctx.run)
            self._repository.add_document(kind, version, seal_document(body, self._ctx.identity))
            self._documents[kind] = body

    def _start(self, pinned: PinnedSnapshot) -> Future[None]:
        """Read the chain on the event loop, then hand the snapshot to a thread, which closes it."""
        seq, end = pinned.ledger.seq, self._core.ledger.before_finish
        try:
            if is_partly_restored(pinned.ledger.heads):
                raise BackupError("a rollback has reached only some of the model's fragments")
            proof = self._compactor.proof.up_to(seq)
            entries = tuple(map(self._entry, (seq, seq + 1) if end is not None and end.seq == seq else (seq,)))
        except BaseException:
            pinned.close()
            raise
        self._wanted = self._core.ledger.head_digest if len(entries) > 1 else pinned.ledger.head_digest
        owners = list(self._credit().owners.by_machine.values())
        self._upload = in_thread(partial(self._write, pinned, proof, entries, self._wanted, owners))
        return self._upload

    def _entry(self, seq: int) -> Signed:
        digest = self._core.election.digest_at(Seq(seq))
        if digest is None or (signed := self._ctx.chain.signed(digest)) is None:
            raise BlobError(f"entry {seq} can't be read")
        return signed

    def _write(
        self,
        pinned: PinnedSnapshot,
        proof: tuple[Signed, ...],
        entries: tuple[Signed, ...],
        head: str,
        owners: list[MachineOwner],
    ) -> None:
        ctx, commits = self._ctx, pinned.ledger.num_commits

        def on_part(size: int) -> None:
            if self._wanted != head:
                raise BackupError("the backup was cancelled")
            self._progress_at = time.monotonic()

        def on_weights(size: int) -> None:
            on_part(size)
            progress.update(progress.done + size)

        with closing(pinned):
            self._repository.claim(ctx.run)
            self._write_assets(on_part)
            base = export_base(pinned.ledger, ctx.manifest.sync.staleness_max, ctx.identity)
            record = BackupRecord(
                created_at=int(time.time()),
                manifest=ctx.manifest.canonical_bytes().decode(),
                layout=ctx.layout.to_json(),
                policy=ctx.policy.signed,
                snapshot=pinned.stored.signed,
                base=base.signed,
                former=base.former,
                people=owners_text(owners),
                proof=proof,
                entries=entries,
                credential=credential.to_string() if (credential := ctx.access.own.credential) else "",
            )
            sealed = seal_document(record.model_dump_json().encode(), ctx.identity)
            progress = TaskProgress(
                ctx.log, "backup", f"saving commit {commits}", sum(ref.size for ref in pinned.files)
            )
            self._repository.add_backup(pinned.stored.snapshot, pinned.files, sealed, on_weights)
        self._saved, self._last_success = head, (time.time(), commits)
        ctx.log.note("backup", f"saved commit {commits} to {self._url}", resolves=("backup",))

    def _write_assets(self, on_part: Callable[[int], None]) -> None:
        ctx = self._ctx
        named = [ref_of(asset) for asset in ctx.manifest.assets]
        corpus = served_blobs(ctx.manifest, ctx.assets.root, mirror=True)
        missing = self._repository.add_assets([*named, *corpus], ctx.assets.blobs, on_part)
        if any(ref in named for ref in missing):
            raise BlobError(f"a file in {ctx.assets.root} is missing or damaged; copy it from another peer")
        if missing:
            text = f"{len(missing)} chunk(s) of the served corpus are neither on this peer nor at {self._url}"
            ctx.log.note("backup", text, level="warning")
