"""Synchronous handle for a standby, a reachable peer that does not train and can replace the syncer.

A standby joins with the invite and then stores what a founder stores: the whole chain, updates, momentum and snapshots.
It resumes from its newest snapshot, or from the one it joined with.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from dataclasses import replace
from typing import NamedTuple

from geo_diloco.common.observability import EventLog, stderr_log
from geo_diloco.config import PeerConfig
from geo_diloco.manifest import RunManifest
from geo_diloco.node.addresses.settings import uses_dht, with_stored_settings
from geo_diloco.node.api.founder import ListeningPeer
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.control.supervisor import PeerSupervisor
from geo_diloco.node.control.volunteer import apply_volunteer
from geo_diloco.node.folder.rundir import RunDir, disk_failures, hold_slot
from geo_diloco.node.handlers.reconnect import Place
from geo_diloco.node.machine.hardware import set_threads
from geo_diloco.node.resources.disk import keeps_history
from geo_diloco.node.resources.estimates import check_resources, estimate
from geo_diloco.node.resources.preflight import checked_layout
from geo_diloco.node.roles.listening import ListeningLauncher
from geo_diloco.node.startup.assets import check_download
from geo_diloco.node.startup.consent import lent_folder
from geo_diloco.node.startup.copies import find_copies
from geo_diloco.node.startup.corpus import serve_from_copy, served_blobs
from geo_diloco.node.startup.found import FounderInfo, restore_state
from geo_diloco.node.startup.join import JoinContext, catch_up, enter
from geo_diloco.node.startup.relay import check_relay
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.discovery.dht import load_library
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.wire.invite import Invite

REPAIR_S = 60.0
QUICK_CORPUS_BYTES = 32 << 20
"""A corpus of up to this size is downloaded before the standby starts, and a larger one in the background."""
_NO_MIRROR = ", name a copy with --data-dir, or join with --no-mirror"


class _Joined(NamedTuple):
    launcher: ListeningLauncher
    context: JoinContext
    chunks: list[BlobRef]
    """Those of the corpus that this standby is to hold."""


class Standby(ListeningPeer):
    """Joins a run as a standby. A context manager, used from the caller's thread."""

    def __init__(
        self,
        invite: Invite,
        config: PeerConfig,
        *,
        check: Callable[[], None] = lambda: None,
        preparing: Callable[[], AbstractContextManager[None]] = nullcontext,
        supervisor: PeerSupervisor | None = None,
        accept: Callable[[RunManifest, int], None] = lambda manifest, corpus_bytes: None,
    ) -> None:
        """Join the run, waiting for it without a time limit. `check` is polled meanwhile, and may raise to abort.

        `accept` may raise to refuse the run. It gets the manifest and 0 before any data is read, and then the manifest
        and the size of the corpus before that is copied.
        """
        if uses_dht(config):
            with preparing():
                load_library()
        self._has_corpus = threading.Event()
        self._held = hold_slot(invite.run, config.run_dir, is_standby=True)
        self._log = stderr_log(self._held.log, level=config.log_level, keep_history=keeps_history(config))
        super().__init__(NodeThread("geo_diloco standby"))
        try:
            with disk_failures(self._held.root):
                config = apply_volunteer(with_stored_settings(self._held, config), self._held.root, self._log)
                if config.volunteer and config.threads > 0:
                    set_threads(config.threads)
                self._serve_metrics(config, invite.run, self._log)
                if supervisor is not None:
                    supervisor.start(invite.run, self._held, config, self._log)
                joined = self._thread.wait(_join(invite, self._held, config, self._log, accept), check=check)
                self._launcher = joined.launcher
                self.info: FounderInfo = self._thread.wait(self._start(joined), check=check)
            ready = f"listening at {self.info.http}, which the syncer will check; its files: {self._held.root}"
            self._log.note("standby", f"{ready}; Ctrl-C leaves, after a handover if it is the syncer")
        except BaseException:
            self.close()
            raise

    async def _start(self, joined: _Joined) -> FounderInfo:
        async def mirror(transfers: TransferContext) -> None:
            downloader = replace(joined.context, transfers=transfers).downloader()
            await downloader.fetch_all(joined.chunks, joined.launcher.ctx.assets, "the corpus", remedy=_NO_MIRROR)
            self._has_corpus.set()

        info = await joined.launcher.start()
        joined.launcher.download_in_background(mirror)
        return info

    @property
    def run_dir(self) -> RunDir:
        return self._held

    def _release_folder(self) -> None:
        self._log.close()
        self._held.release()


async def _join(
    invite: Invite, run_dir: RunDir, config: PeerConfig, log: EventLog, accept: Callable[[RunManifest, int], None]
) -> _Joined:
    """Find the run, then restore or download its state. Raises LayoutError or RunDirError."""
    await check_relay(config)
    join = await enter(invite, run_dir, config, log, accept=lambda manifest: accept(manifest, 0))
    async with AsyncExitStack() as on_failure:
        on_failure.push_async_callback(join.close)
        layout = await asyncio.to_thread(checked_layout, join.manifest, config)
        check_resources(join.manifest, layout, "syncer", config, run_dir.root)
        ctx = await asyncio.to_thread(join.open_node, "syncer", layout, config)
        on_failure.push_async_callback(ctx.close)
        refs = await asyncio.to_thread(_serve_copies, join, ctx.assets, config)
        await asyncio.to_thread(accept, join.manifest, sum(ref.size for ref in refs))
        await _copy_corpus(join, refs, ctx.assets, config, estimate(join.manifest, layout, "syncer").disk_bytes)
        place: Place | None = (None, join.url) if join.url else None
        if not await ctx.worker.call(restore_state, ctx):
            place = await catch_up(join, ctx)
        on_failure.pop_all()
    await join.transfers.close()
    return _Joined(ListeningLauncher(ctx, directory=join.directory, first=place), join, refs)


def _serve_copies(join: JoinContext, assets: AssetStore, config: PeerConfig) -> list[BlobRef]:
    """Serve the sources of which `--data-dir` has a copy. Return the chunks to store of the others."""
    refs = served_blobs(join.manifest, assets.root, mirror=config.mirror)
    lent = lent_folder(config, join.run_dir)
    copies = find_copies(join.manifest, join.run_dir, lent, join.log) if refs else {}
    served = [part for part, root in copies.items() if serve_from_copy(join.manifest, assets, part, root, join.log)]
    return [ref for ref in refs if not assets.blobs.has(ref)] if served else refs


async def _copy_corpus(
    join: JoinContext, refs: list[BlobRef], assets: AssetStore, config: PeerConfig, state_bytes: int
) -> None:
    """Download what a takeover needs of a served corpus, which is its held-out data, or all of a small one."""
    size = sum(ref.size for ref in refs)
    if refs and config.resource_check:
        check_download("the corpus", state_bytes + size, max_disk=config.max_disk, remedy=_NO_MIRROR)
    if size > QUICK_CORPUS_BYTES:
        refs = await asyncio.to_thread(served_blobs, join.manifest, assets.root, mirror=False)
    try:
        # The run may need the vote of a standby that comes back, so that one does not wait for ever.
        async with asyncio.timeout(REPAIR_S if join.run_dir.joined.exists() else None), join.until_refused():
            await join.downloader().fetch_all(refs, assets, "the corpus", remedy=_NO_MIRROR)
    except TimeoutError:
        join.log.note("join", "this copy of the corpus is incomplete; the rest is still awaited", level="warning")
