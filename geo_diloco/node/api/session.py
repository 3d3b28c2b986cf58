"""What a `Peer` holds while it is in a run, and the order in which it lets go."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from geo_diloco.common.observability import EventLog, stderr_log
from geo_diloco.config import PeerConfig
from geo_diloco.errors import RefusedError, TransferError, UserError
from geo_diloco.learner.step import Learner
from geo_diloco.manifest import RunManifest
from geo_diloco.node.addresses.settings import uses_dht
from geo_diloco.node.api.sidecar import Sidecar
from geo_diloco.node.api.signals import StopSignals
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.control.quota import check_quota, wait_for_quota, watch_quota
from geo_diloco.node.control.supervisor import PeerSupervisor
from geo_diloco.node.folder.person import person_in
from geo_diloco.node.folder.rundir import STANDBY_FOLDER, RunDir, disk_failure, disk_failures, quota_path
from geo_diloco.node.handlers.learner import LearnerHandler
from geo_diloco.node.resources.disk import keeps_history
from geo_diloco.node.roles.outbound import InitialState, OutboundLauncher, OutboundNode
from geo_diloco.node.startup.consent import record_learner
from geo_diloco.node.startup.join import enter
from geo_diloco.numerics.fragments import Layout
from geo_diloco.runtime.discovery.dht import load_library
from geo_diloco.runtime.net.client import post_samples
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.throttle import Quota
from geo_diloco.runtime.wire.invite import Invite

LEAVE_S = 30.0
"""Timeout for a shutdown without a checkpoint. Its steps have shorter timeouts, so only a stalled disk reaches it."""


class PeerSession:
    """Owns a peer's signal handlers, folder, log, node and standby, and shuts them down.

    Under torchrun, only rank 0 calls `open`. The other ranks use just `supervisor` and `signals`.
    """

    def __init__(self, peer: object) -> None:
        self._peer = peer
        """Keeps the peer alive while its threads run, so that a notebook's next `join` can find and close it."""
        self.supervisor = PeerSupervisor("learner", self._stop_sidecar)
        self.signals = StopSignals(self.supervisor.leave)
        self.launcher: OutboundLauncher | None = None
        """None until the run has been found."""
        self.is_closed = False
        self._sidecar: Sidecar | None = None
        self._quota = 0
        self._watching: asyncio.Task[None] | None = None
        self._readers: list[Callable[[], None]] = []

    def open(self, run_dir: RunDir, config: PeerConfig) -> None:
        """Take over a locked folder, open its log and start the node's thread. Afterwards, `close` must be called."""
        self.run_dir = run_dir
        self.log = _open_log(run_dir, config)
        self.thread = NodeThread("geo_diloco peer")
        self.signals.install()

    def join(self, invite: Invite, config: PeerConfig, accept: Callable[[RunManifest], None] = lambda _: None) -> None:
        """Block until a peer of the run has supplied its manifest and, unless `accept` raises, its files."""
        with suppress(OSError):
            person_in(invite.run)  # refuses a malformed key before any wait or download
        control = self.supervisor.control
        waiting = wait_for_quota(Quota(quota_path(self.run_dir), config.quota), control, self.log)
        self.thread.wait(waiting, check=self.check)
        self._quota = config.quota

        def watch(transfers: TransferContext) -> None:
            if config.quota:
                self._watching = asyncio.create_task(watch_quota(transfers, control, self.supervisor.leave_for))

        if uses_dht(config):
            with self.signals.raising():
                load_library()
        with disk_failures(self.run_dir.root):
            entering = enter(invite, self.run_dir, config, self.log, serves=False, accept=accept, watch=watch)
            join = self.thread.wait(entering, check=self.check)
            self.launcher = self.thread.call(lambda: OutboundLauncher(join, config, control))
            record_learner(self.run_dir)
        self.supervisor.credit = self.launcher.credit.figures
        self.supervisor.unit = "samples" if join.manifest.script else "tokens"

    @property
    def joined(self) -> OutboundLauncher:
        """The launcher. Raises UserError once the peer has left."""
        if self.launcher is None or self.is_closed:
            raise UserError("this peer has left the run; call geo_diloco.join() again to get a new peer")
        return self.launcher

    @property
    def node(self) -> OutboundNode | None:
        """None until the peer trains or follows."""
        return None if self.launcher is None else self.launcher.node

    def start_learner(self, layout: Layout, device: str, checkpoints_max: int) -> tuple[InitialState, LearnerHandler]:
        """Start the node, and block until training may begin."""
        check_quota(self._quota, sum(layout.num_elements))
        with disk_failures(self.run_dir.root):
            starting = self.joined.start(layout, trains=True, device=device, checkpoints_max=checkpoints_max)
            initial = self.thread.wait(starting, check=self.check)
        assert self.node is not None and self.node.learner is not None
        handler = self.node.learner
        self.thread.wait(self.node.wait_until_ready(), check=self.check)
        self.check()
        if handler.mailbox.failed is not None:
            raise handler.mailbox.failed
        return initial, handler

    def follow(self, layout: Layout) -> None:
        """Start the node without a learner, and block until the run has finished."""
        with disk_failures(self.run_dir.root):
            self.thread.wait(self.joined.start(layout, trains=False), check=self.check)
        assert self.node is not None
        self.thread.wait(self.node.finished.wait(), check=self.check)

    def send_samples(self, answers: dict[str, Any]) -> None:
        """Give the syncer the answers for its report, which does without them if that fails."""

        async def send(node: OutboundNode) -> None:
            with suppress(TransferError, RefusedError, IndexError):
                await post_samples(node.transfers.session, node.sources.urls()[0], answers)

        if self.node is not None:
            self.thread.wait(send(self.node))

    def start_sidecar(self, invite: Invite, config: PeerConfig) -> None:
        with disk_failures(self.run_dir.root):
            self._sidecar = Sidecar(invite, self.run_dir.root / STANDBY_FOLDER, config, self.log)

    def check(self) -> None:
        """Raise SystemExit if a stop was requested, or the error of a limit or of the node. Polled while waiting."""
        if self.supervisor.control.leave_reason is not None:
            raise self.supervisor.failure or SystemExit(0)
        node = self.node
        if node is not None and node.failure is not None:
            raise node.failure

    # ---- shutdown

    def before_leaving(self, stop_reading: Callable[[], None]) -> None:
        """Have `close` call `stop_reading` while the node still runs."""
        self._readers.append(stop_reading)

    def close(self, saving: Learner | None = None) -> None:
        """Leave the run, after submitting the work of `saving` and saving its checkpoint. Later calls do nothing."""
        if self.is_closed:
            return
        self.is_closed = True
        self.signals.raises = False
        self.signals.is_saving = saving is not None
        is_normal_end = saving is not None and self.supervisor.control.leave_reason is None
        if self._sidecar is not None and is_normal_end and self._has_finished_run(self._sidecar):
            self._sidecar.expect_exit()
        else:
            self._stop_sidecar()
        try:
            for stop_reading in self._readers:
                stop_reading()
            if self.launcher is not None:
                self._leave(self.launcher, saving)
        finally:
            if self._sidecar is not None:
                self._sidecar.close()
            self.thread.stop()
            self.supervisor.report_contribution("contributed in total")
            self.log.close()
            self.run_dir.release()
            self.supervisor.close()
            self.signals.restore()

    def _has_finished_run(self, sidecar: Sidecar) -> bool:
        """Return whether the run is finished, and this learner's standby was its last syncer."""
        if self.node is None:
            return False
        ledger = self.node.core.ledger
        return ledger.finished is not None and ledger.opened is not None and sidecar.is_peer(ledger.opened.syncer)

    def _stop_sidecar(self) -> None:
        if self._sidecar is not None:
            self._sidecar.request_leave()

    def _leave(self, launcher: OutboundLauncher, saving: Learner | None) -> None:
        last_save = None if saving is None else self._save_last(saving)
        limit_s = LEAVE_S if last_save is None else None  # a checkpoint may take as long as it makes progress
        self.thread.wait(launcher.leave(last_save=last_save), timeout_s=limit_s, doing="shut down")
        node = launcher.node
        if node is not None and node.learner is not None:
            node.learner.mailbox.finish("this peer has left")  # in case the script calls `step` again

    def _save_last(self, learner: Learner) -> int | None:
        """Return the number of the last checkpoint, or None if there will be none."""
        node = self.node
        if node is None or node.learner is None or node.failure is not None:
            return None
        try:
            learner.close()
        except Exception as exc:  # leave even if memory ran out or the device failed
            self.log.failure("leave", exc)
            return None
        return node.learner.mailbox.last_save


def _open_log(run_dir: RunDir, config: PeerConfig) -> EventLog:
    try:
        return stderr_log(run_dir.log, level=config.log_level, keep_history=keeps_history(config))
    except OSError as exc:
        run_dir.release()
        raise disk_failure(run_dir.root, exc) from exc
