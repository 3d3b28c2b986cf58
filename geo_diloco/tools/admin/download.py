"""Download the merged model of a live run without joining it."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from geo_diloco.common.observability import EventLog, compared_sizes
from geo_diloco.config import manifest_from_bytes
from geo_diloco.errors import DirectoryError, RemoteProtocolError, ResourceError, TransferError
from geo_diloco.manifest import Asset, Digest, RunManifest
from geo_diloco.models.base_files import ORIGINALS
from geo_diloco.models.base_weights import base_assets
from geo_diloco.models.heads import is_always_merged
from geo_diloco.models.initial_adapter import INITIAL_ADAPTER
from geo_diloco.models.script_settings import needs_full_model
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.machine.memory import available_memory, is_on_ram_disk
from geo_diloco.node.resources.preflight import can_map, check_assets, check_update, checked_layout
from geo_diloco.node.search import fetch_authority, is_findable, known_contacts, no_directory_error
from geo_diloco.node.startup.base_model import fetch_base
from geo_diloco.node.startup.download import SnapshotDownload
from geo_diloco.protocol.messages import BlobRef, Commit, Entry, Finished, Snapshot
from geo_diloco.runtime.net.client import (
    Session,
    exchange_description,
    fetch_entries,
    fetch_people,
    fetch_snapshot,
    fetch_status,
)
from geo_diloco.runtime.net.signing import sign_requests
from geo_diloco.runtime.storage.assets import AssetStore, ref_of
from geo_diloco.runtime.storage.description import DescriptionStore
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import TransferContext, make_transfer_context
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.proof import Authority, check_entry, check_snapshot
from geo_diloco.runtime.wire.signed import open_entry, open_snapshot
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import address_from_url, url_from_address
from geo_diloco.tools.admin.export_credit import DOWNLOADED_FILE
from geo_diloco.tools.admin.locate import LocatedPeer, PeerFinder
from geo_diloco.tools.admin.weights import Chain, StoredWeights, check_layout, from_snapshot

SEARCH_S = 45.0
"""How long to search for the syncer. This allows for a failover with the default lease."""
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


def needs_base(manifest: RunManifest, *, merge: bool) -> bool:
    return manifest.model.lora is not None and (merge or is_always_merged(manifest.model))


def model_assets(manifest: RunManifest, *, with_base: bool = False) -> list[Asset]:
    own = [
        asset
        for asset in manifest.assets
        if asset.name.startswith(("model/", "tokenizer/", ORIGINALS, INITIAL_ADAPTER))
    ]
    return own + base_assets(manifest) if needs_base(manifest, merge=with_base) else own


async def download(
    invite: Invite, contacts: Sequence[str], folder: RunDir, log: EventLog, *, merge: bool = False
) -> StoredWeights:
    """Download the manifest, the model's assets and the newest durable weights into `folder`.

    With `merge`, also download a LoRA run's base model. Raises DirectoryError if no syncer is found, and TransferError
    if the download keeps failing.
    """
    transfers, store = make_transfer_context(), BlobStore(folder.blobs)
    signer = sign_requests(transfers.session, Principal.of_invite(invite))
    try:
        for _ in range(ATTEMPTS):
            log.note("export", f"looking for run {invite.run[:12]}")
            async with signer.until_refused(map(url_from_address, (*contacts, *invite.contacts))):
                syncer = await _find_syncer(transfers.session, invite, contacts)
            assets = {each.name: BlobRef(Digest(each.digest), each.size) for each in model_assets(syncer.manifest)}
            try:
                if syncer.manifest.script is not None:
                    description = await exchange_description(transfers.session, syncer.url, {}) or {}
                    DescriptionStore(folder.root).replace(description)
                    merge = merge or needs_full_model(description, syncer.manifest.model)
                await asyncio.to_thread(_check_fits, syncer, folder, merge=merge)
                if needs_base(syncer.manifest, merge=merge):
                    await _download_base(transfers, syncer, folder, log)
                snapshot, tail = await _newest_state(transfers.session, syncer, log)
                status = await fetch_status(transfers.session, syncer.url)
                people = await fetch_people(transfers.session, syncer.url) if "credit" in status else None
                blobs = [*snapshot.theta, *assets.values(), *(e.update for _, e in tail if isinstance(e, Commit))]
                store.sweep({store.put(b"").digest, *(blob.digest for blob in blobs)})  # an empty file is not fetched
                await SnapshotDownload(transfers, store, syncer=syncer.url, others=(), log=log).fetch(blobs)
            except (TransferError, RemoteProtocolError) as error:
                problem = f"the download failed: {error}"
                log.note("export", problem, level="warning")
                continue
            if status.get("role") != "syncer" and not status.get("finished"):
                problem = "the peer that answered is not the syncer, and may be behind"
                log.note("export", f"{problem}; if another peer took over, export its folder", level="warning")
            folder.manifest.write_bytes(syncer.manifest.canonical_bytes())
            folder.summary.write_text(json.dumps(status))  # its losses go into the model card
            if people is not None:
                (folder.root / DOWNLOADED_FILE).write_bytes(people.to_bytes())
            for name, blob in assets.items():
                (folder.assets / name).parent.mkdir(parents=True, exist_ok=True)
                (folder.assets / name).write_bytes(store.get(blob))
            return from_snapshot(folder, snapshot, tail)
        raise TransferError(f"{problem}; try again, or export a peer's folder")
    finally:
        await transfers.close()


async def _download_base(transfers: TransferContext, syncer: _Syncer, folder: RunDir, log: EventLog) -> None:
    await fetch_base(syncer.manifest, folder, transfers.bandwidth.down, log)
    store = AssetStore(folder.assets)
    if missing := [asset for asset in base_assets(syncer.manifest) if not store.blobs.has(ref_of(asset))]:
        await SnapshotDownload(transfers, store.blobs, syncer=syncer.url, others=(), log=log).fetch(
            [*map(ref_of, missing)]
        )
        await asyncio.to_thread(store.restore, missing)


async def _find_syncer(session: Session, invite: Invite, contacts: Sequence[str]) -> _Syncer:
    """Find the peer that its election proof names as syncer, through contacts or the DHT."""
    known = known_contacts(invite.run, contacts)
    if not is_findable(invite, known):
        raise no_directory_error()
    finder = PeerFinder(
        session, invite, map(url_from_address, (*known.addresses, *invite.contacts)), timeout_s=ANSWER_S
    )

    async def if_elected(peer: LocatedPeer) -> _Syncer | None:
        manifest = manifest_from_bytes(finder.manifest_bytes)
        authority = await fetch_authority(session, peer.url, run=invite.run, founder=manifest.founder)
        if opened := authority.opened.get(authority.term):
            if opened.syncer == peer.status.peer:
                return _Syncer(peer.url, manifest, authority)
            finder.learn(opened.address)
        finder.why_not = f"{address_from_url(peer.url)} is not the syncer"
        return None

    with suppress(TimeoutError):
        async with finder.discovering(known, after_s=PAUSE_S if known.addresses else 0.0), asyncio.timeout(SEARCH_S):
            while True:
                if syncer := await finder.first(if_elected):
                    return syncer
                await asyncio.sleep(PAUSE_S)
    raise DirectoryError(
        f"nobody serves run {invite.run[:12]} ({finder.why_not}); if it is live, name a peer with --contact "
        "HOST:PORT; if it is stopped or over, export the folder of any of its peers"
    )


def _check_fits(syncer: _Syncer, folder: RunDir, *, merge: bool) -> None:
    found = syncer.authority.found
    size = 4 * sum(found.num_elements) + sum(asset.size for asset in model_assets(syncer.manifest))
    memory, copies = size, 2
    if needs_base(syncer.manifest, merge=merge):  # usually stored in 16 bits, and merged in 32, one shard at a time
        size += 2 * sum(asset.size for asset in base_assets(syncer.manifest))
    disk = shutil.disk_usage(folder.root).free + folder.num_bytes()
    in_files = can_map(syncer.manifest) and not is_on_ram_disk(folder.root)
    if in_files and size + (working := 16 * max(found.num_elements)) > available_memory():
        memory, copies = min(size, working), 3  # `export` then builds the model in scratch files
    for needed, free, what in ((memory, available_memory(), "memory"), (copies * size, disk, "disk space at --to")):
        if needed > free:
            need, available = compared_sizes(needed, free)
            raise ResourceError(
                f"this export needs {need} of {what}, and {available} are available; free some, or use another machine"
            )
    check_assets(syncer.manifest, in_files=in_files)
    check_layout(checked_layout(syncer.manifest, in_files=in_files).digest, found.layout_digest)


async def _newest_state(session: Session, syncer: _Syncer, log: EventLog) -> tuple[Snapshot, Chain]:
    """Return a snapshot and, for a finished run, the entries after it. In a live run, those may not be durable yet."""
    deadline = time.monotonic() + SNAPSHOT_S
    while (signed := await fetch_snapshot(session, syncer.url)) is None:
        if time.monotonic() > deadline:
            raise TransferError(f"{address_from_url(syncer.url)} has no snapshot")
        log.note("export", "waiting for the syncer to write a snapshot")
        await asyncio.sleep(PAUSE_S)
    # The roster may have changed meanwhile.
    authority = await fetch_authority(
        session, syncer.url, run=syncer.manifest.run_id(), founder=syncer.manifest.founder
    )
    check_snapshot(signed, snapshot := open_snapshot(signed), authority)
    if [blob.size for blob in snapshot.theta] != [4 * size for size in authority.found.num_elements]:
        raise RemoteProtocolError("the snapshot's fragment sizes do not match this run's model", peer=signed.signer)
    tail: list[tuple[Digest, Entry]] = []
    status = RunStatus.parse(await fetch_status(session, syncer.url))
    extended_at = max((each.seq for each in status.amended), default=0)
    while status.finished and len(tail) < TAIL_ENTRIES_MAX:
        if not (page := await fetch_entries(session, syncer.url, snapshot.seq + len(tail) + 1)):
            break
        for each in page:
            check_entry(each, entry := open_entry(each), authority)
            check_update(entry, authority.found.num_elements)
            is_next = entry.header.prev == (tail[-1][0] if tail else snapshot.head_digest)
            if not is_next or (isinstance(entry, Commit) and not 0 <= entry.fragment < len(snapshot.heads)):
                raise RemoteProtocolError("a chain entry does not follow from the snapshot", peer=each.signer)
            tail.append((each.digest, entry))
            if isinstance(entry, Finished) and entry.header.seq > extended_at:
                return snapshot, tail
    return snapshot, []
