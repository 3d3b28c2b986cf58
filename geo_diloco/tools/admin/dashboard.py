"""Run the dashboard in a background thread, fed by a status watcher."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Self

from geo_diloco.errors import GeoDilocoError, SlowError
from geo_diloco.monitoring.dashboard.server import DashboardServer
from geo_diloco.monitoring.health import Observation
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.folder.finished import recorded_run_end
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.urls import host_port
from geo_diloco.tools.admin.watch import StatusWatcher

IDLE_S = 60.0
"""An on-demand dashboard stops polling the run this long after the last request."""
FINAL_S = 8.0
"""How long a finished run delays its exit so that an open page can fetch the result."""
CLOSE_S = 2.0


class Dashboard:
    """A context manager that serves the page at `server.url`. Call `watch` once the run is known."""

    def __init__(self, address: tuple[str, int] | None = None, allowed_hosts: Collection[str] = ()) -> None:
        self.server = DashboardServer(address, allowed_hosts)
        self.listen = "" if address is None else host_port(*address)
        self._stack = AsyncExitStack()
        self._watcher: StatusWatcher | None = None
        self._error = ""
        self._requested = asyncio.Event()
        self._requested_at = 0.0
        self._folder: RunDir | None = None
        self._sent_result = threading.Event()

    def __enter__(self) -> Self:
        self._thread = NodeThread("geo_diloco dashboard")
        self._thread.wait(self._stack.enter_async_context(self.server.serving(self._latest)))
        return self

    def __exit__(self, *_: object) -> None:
        if self._folder and time.monotonic() - self._requested_at < FINAL_S and recorded_run_end(self._folder):
            self._sent_result.wait(FINAL_S)
        with suppress(SlowError):
            self._thread.wait(self._stack.aclose(), timeout_s=CLOSE_S)
        self._thread.stop(CLOSE_S)

    def watch(self, place: Path | Invite, contacts: Sequence[str] = ()) -> None:
        """Follow the run until the dashboard closes. Raises RunDirError or ConfigError."""
        self._folder = RunDir(place) if isinstance(place, Path) else None
        self._watcher = self._thread.wait(self._stack.enter_async_context(StatusWatcher(place, contacts)))

    def watch_on_demand(self, folder: Path, invite: Invite | None = None, contacts: Sequence[str] = ()) -> None:
        """Follow a local peer's run only while a page is open, so that idle dashboards do not load the syncer.

        `invite` is used until the peer has joined. Errors appear on the page and never stop the peer.
        """
        self._folder = RunDir(folder)
        self._following = self._thread.submit(self._follow(folder, invite, contacts))

    def _latest(self) -> Observation:
        self._requested_at = time.monotonic()
        self._requested.set()
        if self._watcher is None:
            return Observation(status=None, stale=bool(self._error), error=self._error)
        observation = self._watcher.latest()
        if observation.status is not None and observation.status.finished:
            self._sent_result.set()
        return observation

    async def _follow(self, folder: Path, invite: Invite | None, contacts: Sequence[str]) -> None:
        while await self._requested.wait():
            self._error = ""
            try:
                place = folder if invite is None or RunDir(folder).contacts.exists() else invite
                async with StatusWatcher(place, contacts) as self._watcher:
                    while time.monotonic() - self._requested_at < IDLE_S:
                        await self._watcher.next()
            except (GeoDilocoError, OSError) as exc:
                self._error = str(exc)
            self._watcher = None
            self._requested.clear()
