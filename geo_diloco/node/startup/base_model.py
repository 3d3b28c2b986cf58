"""Get the base weights of a LoRA or script run from this machine or the hub, so that peers need not send them."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

from geo_diloco import system
from geo_diloco.common.observability import EventLog, TaskProgress, one_line
from geo_diloco.common.retry import Backoff
from geo_diloco.data.sources.stores.client import Client
from geo_diloco.manifest import Asset, RunManifest
from geo_diloco.models.base_weights import BASE_PREFIX, NEW_WEIGHTS, base_assets, link_or_copy
from geo_diloco.models.hub import cached_file, pinned_url
from geo_diloco.node.folder.bases import kept_base
from geo_diloco.node.folder.finished import folders_of
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.storage.assets import AssetStore, ref_of
from geo_diloco.runtime.storage.store import DISK_RESERVE_BYTES
from geo_diloco.runtime.transfer.throttle import Shaper

RETRIES = 2
RETRY_DELAYS_S = (2.0, 4.0)
"""The first and the longest wait before a failed request is repeated."""
_READ_BYTES = 1 << 20


async def fetch_base(manifest: RunManifest, folder: RunDir, shaper: Shaper, log: EventLog) -> list[Asset]:
    """Store the base files that match the manifest's digests, and return those that this call has verified.

    The caller checks the other assets, or downloads them from peers.
    """
    verified = []
    store, uses_hub = AssetStore(folder.assets), True
    for asset in base_assets(manifest):
        if store.blobs.has(ref_of(asset)):
            continue
        draft = store.root / f".{asset.digest}.part"
        try:
            is_local = await asyncio.to_thread(_copy_local, manifest, asset, store)
            is_wanted = uses_hub and not is_local and asset.name != NEW_WEIGHTS
            if is_wanted and (url := pinned_url(manifest.model, asset.name.removeprefix(BASE_PREFIX))):
                await _download(url, asset, draft, shaper, log)
                system.replace(draft, store.root / asset.name)
                if not await asyncio.to_thread(_accept, asset, store):
                    raise OSError("its digest does not match the manifest")
            if store.blobs.has(ref_of(asset)):
                verified.append(asset)
        except (OSError, ValueError) as error:
            uses_hub = False
            text = f"the hub did not provide {asset.name} ({one_line(error)}); downloading the base model from peers"
            log.note("download", text, level="warning", cause=error)
        draft.unlink(missing_ok=True)  # an interrupted process leaves it, and the next one continues it
    return verified


def _copy_local(manifest: RunManifest, asset: Asset, store: AssetStore) -> bool:
    """Copy the asset from the run's other folders, an earlier run or the hub's cache. Return whether it was found.

    A local path in the manifest is never read.
    """
    target = store.root / asset.name
    target.parent.mkdir(parents=True, exist_ok=True)
    if _accept(asset, store):
        return True
    folders = [RunDir(store.root.parent.parent), *folders_of(manifest.run_id())]  # a standby's is inside its learner's
    cached = cached_file(manifest.model, asset.name.removeprefix(BASE_PREFIX))
    kept = kept_base(RunDir(store.root.parent), asset)
    for source in (*(folder.assets / asset.name for folder in folders), kept, cached):
        if source is not None and source.is_file() and source.stat().st_size == asset.size:
            link_or_copy(source, target)
            if _accept(asset, store):
                return True
    return False


def _accept(asset: Asset, store: AssetStore) -> bool:
    """Return whether the asset's file in the store has the expected digest. Delete the file if it does not."""
    if missing := store.restore([asset]):
        (store.root / asset.name).unlink(missing_ok=True)
    return not missing


async def _download(url: str, asset: Asset, draft: Path, shaper: Shaper, log: EventLog) -> None:
    """Download a file from the hub. Unlike `hf_hub_download`, this can be cancelled, obeys the rate limit and stops at
    the declared size.
    """
    progress = TaskProgress(log, "join", f"downloading {asset.name} from the hub", asset.size)
    # Unrestricted, because the host is this machine's HF_ENDPOINT and not the manifest's choice. No token is sent.
    with closing(Client(restricted=False)) as client, draft.open("ab") as file:
        if asset.size - file.tell() + DISK_RESERVE_BYTES > shutil.disk_usage(draft.parent).free:
            raise OSError("not enough disk space")
        failures, backoff = 0, Backoff(*RETRY_DELAYS_S, jitter=0.0)
        while file.tell() < asset.size:
            try:
                response = await asyncio.to_thread(client.get, url, {"Range": f"bytes={file.tell()}-{asset.size - 1}"})
                if response.status != 206:  # the server ignores ranges
                    file.truncate(file.seek(0))
                while size := min(shaper.portion(_READ_BYTES), asset.size - file.tell()):
                    if not (data := await asyncio.to_thread(client.read, size)):
                        raise ConnectionError("the response ended early")
                    await asyncio.to_thread(file.write, data)
                    await shaper.take(len(data))
                    progress.update(file.tell())
                    if response.status == 206:
                        failures = 0
                        backoff.reset()
            except ConnectionError:
                if failures == RETRIES:
                    raise
                await backoff.wait()
                failures += 1
