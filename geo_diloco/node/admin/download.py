"""Download the merged model of a live run without joining it."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from geo_diloco.config import manifest_from_bytes
from geo_diloco.errors import DirectoryError, RefusedError, RemoteProtocolError, ResourceError, TransferError
from geo_diloco.manifest import Asset, Digest, RunManifest
from geo_diloco.node.admin.status import ASKED_MAX, known_contacts, visited_directory
from geo_diloco.node.admin.weights import Chain, StoredWeights, check_layout, from_snapshot
from geo_diloco.node.host.memory import available_memory
from geo_diloco.node.host.rundir import RunDir
from geo_diloco.node.startup.contacts import first_answer
from geo_diloco.node.startup.download import SnapshotDownload
from geo_diloco.observability import EventLog
from geo_diloco.protocol.messages import BlobRef, Commit, Entry, Finished, Snapshot
from geo_diloco.runtime.discovery.records import by_claim
from geo_diloco.runtime.net.client import (
    Session,
    fetch_entries,
    fetch_manifest,
    fetch_proof,
    fetch_snapshot,
    fetch_status,
)
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import make_bulk
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.proof import PROOF_ENTRIES_MAX, Authority, check_entry, check_snapshot, read_proof
from geo_diloco.runtime.wire.signed import open_entry, open_snapshot, url_from_address
from geo_diloco.training.models.builder import run_layout

SEARCH_S = 45.0
"""Long enough for a failover with the default lease."""
ANSWER_S = 15.0
SNAPSHOT_S = 900.0
PAUSE_S = 1.0
ATTEMPTS = 3
TAIL_ENTRIES_MAX = 4096


@dataclass(frozen=True)
class _Syncer:
    url: str
    manifest: RunManifest
    authority: Authority


def model_assets(manifest: RunManifest) -> list[Asset]:
    return [asset for asset in manifest.assets if asset.name.startswith(("model/", "tokenizer/"))]


async def download(invite: Invite, contacts: Sequence[str], folder: RunDir, log: EventLog) -> StoredWeights:
    """Put the manifest, the model's assets and the newest durable weights into `folder`.

    Raises DirectoryError if nobody serves the run, TransferError if the download keeps failing.
    """
    bulk, store = make_bulk(), BlobStore(folder.blobs)
    try:
        for _ in range(ATTEMPTS):
            log.note("export", f"looking for run {invite.run[:12]}")
            syncer = await _Search(bulk.session, invite, contacts).find()
            assets = {each.name: BlobRef(Digest(each.digest), each.size) for each in model_assets(syncer.manifest)}
            await asyncio.to_thread(_check_fits, syncer, folder)
            try:
                snapshot, tail = await _newest_state(bulk.session, syncer, log)
                blobs = [*snapshot.theta, *assets.values(), *(e.update for _, e in tail if isinstance(e, Commit))]
                store.sweep({store.put(b"").digest, *(blob.digest for blob in blobs)})  # an empty file is not fetched
                await SnapshotDownload(bulk, store, syncer=syncer.url, others=(), log=log).fetch(blobs)
            except (TransferError, RemoteProtocolError) as error:
                problem = f"the download failed: {error}"
                log.note("export", problem, level="warning")
                continue
            folder.manifest.write_bytes(syncer.manifest.canonical_bytes())
            for name, blob in assets.items():
                (folder.assets / name).parent.mkdir(parents=True, exist_ok=True)
                (folder.assets / name).write_bytes(store.get(blob))
            return from_snapshot(folder, snapshot, tail)
        raise TransferError(f"{problem}; try again, or export a peer's folder")
    finally:
        await bulk.close()


class _Search:
    """Finds the proven syncer through contacts or the DHT, whichever is first."""

    def __init__(self, session: Session, invite: Invite, contacts: Sequence[str]) -> None:
        self._session, self._invite = session, invite
        self._known = known_contacts(invite.run, contacts)
        self._problem = "no peer answered"

    async def find(self) -> _Syncer:
        with suppress(TimeoutError):
            async with asyncio.timeout(SEARCH_S):
                if found := await first_answer((self._by_contacts(), self._by_directory())):
                    return found
        raise DirectoryError(
            f"nobody serves run {self._invite.run[:12]} ({self._problem}); if it is live, name a peer with --contact "
            "HOST:PORT; if it is stopped or over, export the folder of any of its peers"
        )

    async def _by_contacts(self) -> _Syncer | None:
        while self._known.addresses:
            if found := await first_answer(map(self._ask, self._known.addresses)):
                return found
            await asyncio.sleep(PAUSE_S)
        return None

    async def _by_directory(self) -> _Syncer | None:
        if self._known.addresses:
            await asyncio.sleep(PAUSE_S)  # a contact usually answers before a DHT client has started
        try:
            async with visited_directory(self._invite, self._known, lambda status: None) as directory:
                while True:
                    with suppress(DirectoryError):
                        records = by_claim(await directory.find(self._invite.run))[:ASKED_MAX]
                        if found := await first_answer(self._ask(record.address) for record in records):
                            return found
                    await asyncio.sleep(PAUSE_S)
        except DirectoryError as error:
            self._problem = str(error)
            return None

    async def _ask(self, address: str, *, follow: bool = True) -> _Syncer | None:
        session, run = self._session, self._invite.run
        try:
            async with asyncio.timeout(ANSWER_S):
                url = url_from_address(address)
                manifest = manifest_from_bytes(await fetch_manifest(session, url, run))
                peer = (await fetch_status(session, url)).get("peer")
                authority = await _fetch_authority(session, url, manifest)
        except (TransferError, RefusedError, RemoteProtocolError, TimeoutError) as error:
            self._problem = str(error) or f"{address} did not answer in time"
            return None
        opened = authority.opened.get(authority.term)
        if opened is not None and opened.syncer == peer:
            return _Syncer(url, manifest, authority)
        self._problem = f"{address} is not the syncer"
        return await self._ask(opened.address, follow=False) if follow and opened is not None else None


async def _fetch_authority(session: Session, url: str, manifest: RunManifest) -> Authority:
    proof = await fetch_proof(session, url, entries_max=PROOF_ENTRIES_MAX)
    return read_proof(proof, run=manifest.run_id(), founder=manifest.founder)


def _check_fits(syncer: _Syncer, folder: RunDir) -> None:
    found = syncer.authority.found
    size = 4 * sum(found.num_elements) + sum(asset.size for asset in model_assets(syncer.manifest))
    disk = shutil.disk_usage(folder.root).free + folder.num_bytes()
    for needed, free, what in ((size, available_memory(), "memory"), (2 * size, disk, "disk space at --to")):
        if needed > free:
            raise ResourceError(
                f"this export needs {needed / 1e9:,.2f} GB of {what}, and {free / 1e9:,.2f} GB are available; free "
                "some, or use another machine"
            )
    check_layout(run_layout(syncer.manifest).digest, found.layout_digest)


async def _newest_state(session: Session, syncer: _Syncer, log: EventLog) -> tuple[Snapshot, Chain]:
    """Return a snapshot and, if the run has finished, the entries after it. A live run's may not be durable yet."""
    deadline = time.monotonic() + SNAPSHOT_S
    while (signed := await fetch_snapshot(session, syncer.url)) is None:
        if time.monotonic() > deadline:
            raise TransferError(f"{syncer.url} has no snapshot")
        log.note("export", "waiting for the syncer to write a snapshot")
        await asyncio.sleep(PAUSE_S)
    authority = await _fetch_authority(session, syncer.url, syncer.manifest)  # the roster may have changed meanwhile
    check_snapshot(signed, snapshot := open_snapshot(signed), authority)
    if [blob.size for blob in snapshot.theta] != [4 * size for size in authority.found.num_elements]:
        raise RemoteProtocolError("a snapshot of another size than the model", peer=signed.signer)
    tail: list[tuple[Digest, Entry]] = []
    is_finished = (await fetch_status(session, syncer.url)).get("finished")
    while is_finished and len(tail) < TAIL_ENTRIES_MAX:
        if not (page := await fetch_entries(session, syncer.url, snapshot.seq + len(tail) + 1)):
            break
        for each in page:
            check_entry(each, entry := open_entry(each), authority)
            is_next = entry.header.prev == (tail[-1][0] if tail else snapshot.head_digest)
            if not is_next or (isinstance(entry, Commit) and not 0 <= entry.fragment < len(snapshot.heads)):
                raise RemoteProtocolError("an entry that does not continue the snapshot", peer=each.signer)
            tail.append((each.digest, entry))
            if isinstance(entry, Finished):
                return snapshot, tail
    return snapshot, []
