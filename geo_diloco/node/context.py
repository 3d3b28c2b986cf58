"""The identity, storage and model state that all handlers of one node share."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import cached_property

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.learner.checkpoint.store import CHECKPOINTS_MAX
from geo_diloco.manifest import RunManifest
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.resources.disk import DiskMonitor, keeps_history
from geo_diloco.node.resources.estimates import Role, merge_threads
from geo_diloco.numerics.fragments import Layout
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.events import SnapshotLoaded
from geo_diloco.runtime.driver import Worker
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.runtime.storage.chain import ChainCopy
from geo_diloco.runtime.storage.description import DescriptionStore
from geo_diloco.runtime.storage.disk import DiskQuota
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.storage.snapshots import SnapshotStore
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.credentials import Credential
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite

NEEDED_ROLES: dict[Role, AccessRole] = {"syncer": "standby", "learner": "learner", "follower": "viewer"}


@dataclass(eq=False, repr=False)
class NodeContext:
    """Opens a node's stores and an empty outer state, which `node.startup` then fills."""

    kind: Role
    """Founders and standbys are both "syncer": either can be elected."""
    run_dir: RunDir
    manifest: RunManifest
    layout: Layout
    config: PeerConfig
    identity: Identity
    token: str
    log: EventLog
    chain: ChainCopy
    loaded: SnapshotLoaded | None = None
    """The chain position at which `outer` was loaded; None for a run that is not founded yet."""
    invite: Invite | None = None
    """The invite that this peer joined with; None for the founder."""
    checkpoints_max: int = CHECKPOINTS_MAX
    """The most checkpoints that a learner has on disk at once."""

    def __post_init__(self) -> None:
        self.run = self.manifest.run_id()
        self.trains = self.kind == "learner"
        self.may_serve = self.kind == "syncer"
        grant = self.invite.grant if self.invite else None
        self.spares_disk = self.checkpoints_max < CHECKPOINTS_MAX
        """Such a learner deletes updates that a new syncer might need from an elector, so it is none."""
        offers_vote = self.config.elector and not self.spares_disk
        self.may_elect = self.may_serve or (offers_vote and not (grant and grant.role == "viewer"))
        self.description = DescriptionStore(self.run_dir.root)
        self.policy = PolicyStore(self.manifest, self.run_dir.root)
        self.access = AccessControl(self.manifest, self.policy, self._principal())
        self.needed_role = NEEDED_ROLES[self.kind]
        sync = self.manifest.sync
        kept = sync.staleness_max if self.may_serve and sync.late_form == "paper" else 0
        self.outer = OuterState(
            self.layout, with_momentum=not self.trains, with_residual=self.may_serve, updates_kept=kept
        )
        self.store = BlobStore(self.run_dir.blobs)
        self.use_config(self.config)
        self.disk = DiskMonitor(self.store, self.log, may_serve=self.may_serve)
        if not self.trains:
            self.run_dir.state.mkdir(exist_ok=True)
        self.snapshots = SnapshotStore(
            self.run_dir.state, run=self.run, outer=self.outer, store=self.store, identity=self.identity
        )
        """The snapshot store. It stays empty on a learner, which writes checkpoints instead."""
        self.worker = Worker("fold", merge_threads(self.layout) if self.may_serve else 1)

    def use_config(self, config: PeerConfig) -> None:
        """Take these settings, with their disk limit. A founder learns the stored ones only once it has its folder."""
        self.config = config
        self.store.quota = DiskQuota(config.max_disk, self.run_dir.num_bytes) if config.max_disk else None

    def _principal(self) -> Principal:
        if self.invite is not None:
            return Principal.of_invite(self.invite, self.identity)
        peer = self.identity.peer_id
        credential = Credential.create(self.token, None, run=self.run, peer=peer) if self.token else None
        return Principal(self.run, self.identity, credential)

    @property
    def may_skip_updates(self) -> bool:
        """Whether this peer may download the state in place of the entries and updates that it has missed."""
        return self.trains and not (self.manifest.sync.lockstep or keeps_history(self.config))

    @property
    def public_url(self) -> str:
        """Where the run's published files can be read, as far as this peer knows, or ""."""
        return self.config.public_url or (self.invite.public_url if self.invite else "")

    @cached_property
    def assets(self) -> AssetStore:
        return AssetStore(self.run_dir.assets)

    async def close(self) -> None:
        self.worker.close()
        await asyncio.to_thread(self.chain.close)
