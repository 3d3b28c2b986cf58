"""A standby as its owner sees it: a peer that does not train, can be reached, and takes over when the syncer is gone.

It joins with the invite as anybody, and from then on keeps what a founder keeps: the whole chain, updates,
momentum and snapshots of its own. What it resumes from is its own newest snapshot, or the one it joined with.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from geo_diloco.config import PeerConfig
from geo_diloco.node.api.founder import ListeningPeer
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.handlers.reconnect import Place
from geo_diloco.node.host.resources import check_resources
from geo_diloco.node.host.rundir import RunDir, disk_failures, hold_slot
from geo_diloco.node.host.settings import as_before
from geo_diloco.node.roles.listening import ListeningNode
from geo_diloco.node.startup.corpus import served_blobs
from geo_diloco.node.startup.data import PeerData
from geo_diloco.node.startup.found import FounderInfo, NodeParts, restore_state
from geo_diloco.node.startup.join import JoinContext, catch_up, chain_of, enter, joined_blobs
from geo_diloco.observability import EventLog, stderr_log
from geo_diloco.runtime.discovery.dht import load_library
from geo_diloco.runtime.driver import Worker
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.runtime.storage.snapshots import SnapshotStore
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.training.models.builder import run_layout

REPAIR_S = 60.0


class Standby(ListeningPeer):
    """A context manager. Safe from the caller's thread."""

    def __init__(
        self,
        invite: Invite,
        config: PeerConfig,
        *,
        check: Callable[[], None] = lambda: None,
        preparing: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        """`check` is called while starting, which may wait for the run for ever; what it raises ends the start."""
        with preparing():
            load_library()
        self._held = hold_slot(invite.run, config.run_dir)
        self._log = stderr_log(self._held.log, level=config.log_level)
        super().__init__(NodeThread("geo_diloco standby"))
        try:
            with disk_failures(self._held.root):
                config = as_before(self._held, config)
                self._node = self._thread.wait(_make(invite, self._held, config, self._log), check=check)
                self.info: FounderInfo = self._thread.wait(self._node.start(), check=check)
            ready = f"ready at {self.info.http} to take over if the syncer is lost; its files: {self._held.root}"
            self._log.note("standby", ready)
        except BaseException:
            self.close()
            raise

    @property
    def run_dir(self) -> RunDir:
        return self._held

    def _let_go(self) -> None:
        self._log.close()
        self._held.release()


async def _make(invite: Invite, run_dir: RunDir, config: PeerConfig, log: EventLog) -> ListeningNode:
    identity = Identity.load_or_create(run_dir.identity_key)
    run_dir.appear_as(identity.peer_id)
    lobby = await enter(invite, run_dir, identity, config, log)
    try:
        parts, place = await _prepare(lobby, config)
    except BaseException:
        await lobby.close()
        raise
    await lobby.bulk.close()
    return ListeningNode(parts, config, directory=lobby.directory, first=place)


async def _copy_corpus(lobby: JoinContext, assets: AssetStore, config: PeerConfig) -> None:
    """Download a served corpus before this standby counts as ready, so that the data outlives the founder."""
    refs = await asyncio.to_thread(served_blobs, lobby.manifest, assets.root, mirror=config.mirror)
    try:
        # The run may need the vote of a standby that comes back, so that one does not wait for ever.
        async with asyncio.timeout(REPAIR_S if lobby.run_dir.joined.exists() else None):
            await lobby.downloader().fetch_all(refs, assets, "the corpus", remedy=", or join with --no-mirror")
    except TimeoutError:
        lobby.log.note("join", "this copy of the corpus is incomplete; the next start fetches more", level="warning")


async def _prepare(lobby: JoinContext, config: PeerConfig) -> tuple[NodeParts, Place]:
    """The state it goes on from, and where to look for the syncer. Raises LayoutError, RunDirError."""
    run_dir, manifest, run = lobby.run_dir, lobby.manifest, lobby.invite.run
    layout = await asyncio.to_thread(run_layout, manifest, run_dir.assets)
    check_resources(manifest, layout, "syncer", config, run_dir.root)
    assets = AssetStore(run_dir.assets)
    await _copy_corpus(lobby, assets, config)
    kept = manifest.sync.staleness_max if manifest.sync.late_form == "paper" else 0
    outer = OuterState(layout, with_momentum=True, with_residual=True, updates_kept=kept)
    store = BlobStore(run_dir.blobs)
    run_dir.state.mkdir(exist_ok=True)
    parts = NodeParts(
        run_dir=run_dir,
        manifest=manifest,
        run=run,
        identity=lobby.identity,
        token=lobby.invite.token,
        assets=assets,
        heldout=PeerData(manifest, run_dir, config, lobby.log, assets.blobs.get).heldout,
        layout=layout,
        outer=outer,
        store=store,
        chain=await asyncio.to_thread(chain_of, run_dir, run),
        snapshots=SnapshotStore(run_dir.state, run=run, outer=outer, store=store, identity=lobby.identity),
        log=lobby.log,
    )
    place: Place = (None, lobby.url)
    worker = Worker("join")
    try:
        if not await worker.call(restore_state, parts):
            position = await catch_up(lobby, outer, store, worker, whole_chain=True)
            parts.snapshot, place = position.snapshot, position.place or place
    finally:
        worker.close()
    parts.kept_blobs = frozenset(joined_blobs(run_dir))
    return parts, place
