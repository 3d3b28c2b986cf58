"""Synchronous handles for peers that accept connections: `Founder` and the base class it shares with `Standby`."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.errors import SlowError
from geo_diloco.manifest import RunManifest
from geo_diloco.monitoring.public_page.summary import PublicSummary
from geo_diloco.node.addresses.settings import uses_dht, with_stored_settings
from geo_diloco.node.api.metrics import serve_metrics
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.backup.repository import BackupRepository
from geo_diloco.node.context import NodeContext
from geo_diloco.node.control.deadline import LeaveDeadline
from geo_diloco.node.control.supervisor import PeerSupervisor
from geo_diloco.node.folder.registry import register_folder
from geo_diloco.node.folder.rundir import disk_failures
from geo_diloco.node.publishing.location import PublicLocation, check_settings
from geo_diloco.node.roles.listening import ListeningLauncher, ListeningNode
from geo_diloco.node.search import try_peer
from geo_diloco.node.startup.corpus import served_blobs
from geo_diloco.node.startup.found import FounderInfo, discard_if_never_founded, prepare_founder
from geo_diloco.node.startup.relay import check_relay
from geo_diloco.runtime.discovery.dht import load_library
from geo_diloco.runtime.net.client import has_blob
from geo_diloco.runtime.storage.archive import Shortfall
from geo_diloco.runtime.wire.credit import PersonRow
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import url_from_address

__all__ = ["Founder", "FounderInfo", "ListeningPeer"]


LEAVE_S = 30.0
"""Seconds without progress after which a shutdown fails. The time that a slow disk needs for one fragment is added."""
SLOW_DISK_BYTES_PER_S = 5e6
LAST_CHUNKS = 32
ANSWER_S = 8.0


class ListeningPeer:
    """Controls a `ListeningNode` from the caller's thread. A context manager."""

    metrics_url: str | None = None
    """Where this process serves Prometheus metrics, if the `metrics` setting is given."""

    def __init__(self, thread: NodeThread) -> None:
        self._thread = thread
        self._is_closed = False
        self._launcher: ListeningLauncher | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def _node(self) -> ListeningNode:
        assert self._launcher is not None and self._launcher.node is not None
        return self._launcher.node

    @property
    def failure(self) -> BaseException | None:
        """The error that stopped this peer, or None."""
        return self._node.failure

    @property
    def is_finished(self) -> bool:
        """Whether the run has finished."""
        return self._node.finished.is_set()

    @property
    def serves(self) -> bool:
        """Whether this peer is currently the syncer."""
        return self._node.core.serves

    @property
    def num_connected(self) -> int:
        """The number of peers with a control connection to this one."""
        return self._node.links.num_peers

    def wait_finished(self, timeout_s: float | None = None) -> bool:
        """Block until the run has finished.

        Args:
            timeout_s: The longest time to wait, in seconds. None waits indefinitely.

        Returns:
            True if the run has finished, False on a timeout.

        Raises:
            GeoDilocoError: If this peer fails while waiting. The error is its `failure`.
        """
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while not self.is_finished:
            if self.failure is not None:
                raise self.failure
            if deadline is not None and time.monotonic() > deadline:
                return False
            time.sleep(0.05)
        return True

    def status(self) -> dict[str, Any]:
        """Return this peer's view of the run.

        Returns:
            The JSON document that `GET /v1/status` serves, as a dictionary.

        Raises:
            UserError: If this peer is closed.
            SlowError: If the background thread does not answer within 10 seconds.
        """
        return self._thread.call(self._node.status, timeout_s=10.0)

    def close(self) -> None:
        """Save a last snapshot, leave the run and unlock the run folder. Later calls do nothing.

        A syncer first finishes its running merges, for at most 10 minutes.

        Raises:
            SlowError: If writing the snapshot stops making progress.
        """
        if self._is_closed:
            return
        self._is_closed = True
        try:
            launcher = self._launcher
            if launcher is not None:
                check = _stall_check(launcher.ctx, lambda: launcher.is_waiting_to_leave)
                self._thread.wait(launcher.leave(is_notice_short=LeaveDeadline.is_half_over), check=check)
        finally:
            self._thread.stop()
            self._release_folder()

    def _without_measuring(self) -> AbstractContextManager[object]:
        """Return a context in which a measurement leaves the processor to the caller."""
        assert self._launcher is not None
        return self._launcher.evaluation_pause

    def _use_relays(self, relays: str) -> None:
        """Replace the relays of a peer that has some, given as in the setting `relay`."""
        self._thread.call(lambda: self._node.use_relays(relays))

    @property
    def _writes_page(self) -> bool:
        """Whether it falls to this peer to publish the run's page now."""
        publisher = self._node.publisher
        return publisher is not None and publisher.is_responsible() and not self._node.ctx.access.is_private

    def _public_figures(
        self, status: RunStatus, *, is_leaving: bool
    ) -> tuple[list[PersonRow], frozenset[str], PublicSummary | None]:
        """Return everybody's credit, the ids whose names are hidden, and the content of the page if there is one."""

        def read() -> tuple[list[PersonRow], frozenset[str], PublicSummary | None]:
            book = self._node.credit_book()
            publisher = self._node.publisher
            summary = None if publisher is None else publisher.summary(status, "", is_leaving=is_leaving)
            return book.people(), book.hidden.ids, summary

        return self._thread.call(read)

    def _serve_metrics(self, config: PeerConfig, run: str, log: EventLog) -> None:
        self.metrics_url = serve_metrics(self._thread, config.metrics, run, lambda: self._launcher, log)

    def _release_folder(self) -> None:
        """Close the log and unlock the run directory."""


class Founder(ListeningPeer):
    """A run's founder, working in a background thread. Create it with `found`.

    It is a context manager: the end of the `with` block calls `close`. Pass `run_dir` to `found` to resume the run
    later.

    Example:
        ```python
        with geo_diloco.found("run.toml") as founder:
            print(founder.invite)
            while not founder.wait_finished(timeout_s=60):
                print(founder.num_connected, "peers are connected")
        ```
    """

    def __init__(
        self,
        source: Path | RunManifest,
        config: PeerConfig,
        *,
        quiet: bool = True,
        check: Callable[[], None] = lambda: None,
        preparing: Callable[[], AbstractContextManager[None]] = nullcontext,
        supervisor: PeerSupervisor | None = None,
    ) -> None:
        """Start or resume the run. Scripts call `found` instead.

        Args:
            source: A manifest, the path of its file, or the folder of a run to resume.
            config: This machine's settings.
            quiet: Keep progress messages off stderr.
            check: Polled during startup, which may wait indefinitely for a bootstrap. It raises to abort the start.
            preparing: Returns a context that is entered while the model is built, when an interruption needs no
                cleanup.
            supervisor: Handles `geo-diloco leave` and the resource limits, if given.
        """
        with preparing():
            is_new = not (isinstance(source, Path) and source.is_dir())
            if config.backup and is_new:
                BackupRepository(config.backup).check(None)  # before the model is loaded and the corpus indexed
            if is_new:
                check_settings(config, config.public_url, config.run_dir)
            if config.publish and is_new:
                PublicLocation(config.publish).check(None)
            if config.relay:
                _check_relay(config, check, must_answer=is_new)
            if uses_dht(config):
                load_library()
            self._ctx = prepare_founder(source, config, quiet=quiet)
        super().__init__(NodeThread("geo_diloco founder"))
        try:
            with disk_failures(self._ctx.run_dir.root):
                register_folder(self._ctx.run_dir.root)
                self._ctx.use_config(with_stored_settings(self._ctx.run_dir, config))
                self._serve_metrics(self._ctx.config, self._ctx.run, self._ctx.log)
                if supervisor is not None:
                    supervisor.start(self._ctx.run, self._ctx.run_dir, self._ctx.config, self._ctx.log)
                self._launcher = self._thread.call(lambda: ListeningLauncher(self._ctx))
                self.info = self._thread.wait(self._launcher.start(), check=check)
        except BaseException:
            self.close()
            raise

    def _explain_elections(self, *, explains: bool) -> None:
        """Say whether the log is to explain why no syncer is elected, or leaves that to the caller."""
        others = set(self._ctx.log.explained_topics) - {"election"}
        self._ctx.log.explained_topics = others if explains else {*others, "election"}

    def _keeps_snapshots(self) -> bool:
        return self._thread.call(self._node.kept.is_used)

    def _copy_snapshots(self, url: str) -> Shortfall | None:
        """Copy the snapshots that another server keeps. Return None once this one has all of them."""
        return self._thread.wait(self._node.kept.copy_from(url))

    def _is_corpus_at(self, address: str) -> bool:
        """Return whether another server has the served corpus. It downloads the chunks in order, a few at a time."""
        chunks = served_blobs(self._ctx.manifest, self._ctx.assets.root, mirror=True)[-LAST_CHUNKS:]
        session = self._node.transfers.session
        asked = (try_peer(has_blob(session, url_from_address(address), each), ANSWER_S) for each in chunks)
        return all(map(self._thread.wait, asked))

    def _leave_outages_to_caller(self) -> None:
        """Keep the log from saying that no relay answers."""
        self._ctx.log.explained_topics = {*self._ctx.log.explained_topics, "outage"}

    @property
    def invite(self) -> str:
        """The invite that other peers pass to `join`."""
        return self.info.invite

    @property
    def run_dir(self) -> Path:
        """The folder that stores the run's state and the owner's key."""
        return self.info.run_dir

    def _release_folder(self) -> None:
        self._ctx.chain.close()  # needed only if the start failed before the launcher was built
        self._ctx.log.close()
        discard_if_never_founded(self._ctx)
        self._ctx.run_dir.release()


def _check_relay(config: PeerConfig, check: Callable[[], None], *, must_answer: bool) -> None:
    thread = NodeThread("geo_diloco relay check")  # the caller's thread may have an event loop, as in a notebook
    try:
        thread.wait(check_relay(config, must_answer=must_answer), check=check)
    finally:
        thread.stop()


def _stall_check(ctx: NodeContext, is_waiting: Callable[[], bool] = lambda: False) -> Callable[[], None]:
    """Return a function that raises SlowError once the last snapshot has stopped making progress."""
    limit_s = LEAVE_S + 4 * max(ctx.layout.num_elements) / SLOW_DISK_BYTES_PER_S
    seen, since = ctx.snapshots.num_stored, time.monotonic()

    def check() -> None:
        nonlocal seen, since
        if ctx.snapshots.num_stored != seen or is_waiting():
            seen, since = ctx.snapshots.num_stored, time.monotonic()
        elif time.monotonic() - since > limit_s:
            raise SlowError(
                f"this peer did not shut down: nothing was written to {ctx.run_dir.root} for "
                f"{limit_s:.0f} s; check that disk. The next start resumes from the previous snapshot and the chain"
            )

    return check
