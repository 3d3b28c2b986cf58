"""Follow a run's status across failovers and restarts, until the run ends."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Self

from geo_diloco.common.retry import at_most, cancel_all
from geo_diloco.errors import GeoDilocoError
from geo_diloco.monitoring.health import Observation
from geo_diloco.monitoring.problems import StoppedRole
from geo_diloco.node.folder.finished import ended_status, folders_of, recorded_run_end
from geo_diloco.runtime.net.client import Session
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import address_from_url
from geo_diloco.tools.admin.locate import LocatedPeer, PeerFinder, syncer_rank
from geo_diloco.tools.admin.status import LIMIT_S, StatusTarget
from geo_diloco.tools.admin.stopped import last_known, stopped_role

LATE_S = 2.0
"""Other peers are queried once the syncer's answer is overdue by this many seconds."""
STALE_S = 10.0
"""A status counts as stale once the next one is overdue by this many seconds."""
DISCOVER_S = 3.0
RETRY_S = 30.0
AFTER_END_S = 10.0
PROBE_S = 5.0
"""How often the folder's lock is tested during an outage."""
ADDRESSES_MAX = 48


class PeerPoller(PeerFinder):
    """Keeps at most one request open for each address, so a peer that hangs delays no other."""

    def __init__(self, session: Session, invite: Invite, on_answer: Callable[[LocatedPeer], None]) -> None:
        super().__init__(session, invite, timeout_s=LIMIT_S)
        self._on_answer = on_answer
        self._requests: dict[str, asyncio.Task[None]] = {}

    def poll(self, urls: Sequence[str], *, everyone: bool) -> None:
        """Ask `urls`, and with `everyone` also the addresses that peers and the directory have named."""
        for url in [url for url, task in self._requests.items() if task.done()]:
            self._requests.pop(url).result()
        for url in list(self._urls)[:-ADDRESSES_MAX]:
            del self._urls[url]
            self._silent_until.pop(url, None)
            self._has_manifest.discard(url)
            self._failures.pop(address_from_url(url), None)
        for url in (*urls, *(self._urls if everyone else ())):
            if url and url not in self._requests:
                self._requests[url] = asyncio.create_task(self.ask(url, self._accept))

    async def _accept(self, peer: LocatedPeer) -> None:
        if peer.status.run != self.invite.run:  # another run may take over the port
            return
        if election := peer.status.election:
            for server in [each for each in (*election.electors, *(election.standbys or ())) if each.address][:16]:
                self.learn(server.address)
        self._on_answer(peer)

    async def aclose(self) -> None:
        await cancel_all(self._requests.values())


class StatusWatcher:
    """An async context manager that polls the syncer in the background, and all known peers while it has none."""

    def __init__(self, place: Path | Invite, contacts: Sequence[str] = (), interval_s: float = 2.0) -> None:
        """Watch the run of `place`, an invite or a peer's folder. Raises RunDirError for any other path."""
        self._place, self._contacts, self._interval_min_s = place, contacts, interval_s
        self._target = StatusTarget.of(place, contacts)
        self._status: RunStatus | None = None
        self._received_at = time.monotonic()
        self._next_at = 0.0
        self._url = self._error = ""
        self._has_read_chain = False
        self._stored: Observation | None = None
        """The state read from the folder, with its age when this watcher began. It is shown until a peer answers."""
        self._stopped: StoppedRole | None = None
        self._probe_at = 0.0
        self._updated = asyncio.Event()

    async def __aenter__(self) -> Self:
        self._received_at = time.monotonic()
        self._task = asyncio.create_task(self._run(), name="watch")
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])
        if not self._task.cancelled():
            self._task.result()

    def latest(self) -> Observation:
        """Return the current observation. The status of a finished run never becomes stale."""
        stale = self._is_late(STALE_S) and not self._is_finished
        status, age_s = self._status, time.monotonic() - self._received_at
        if status is None and self._stored and self._stored.status and (stale or self._stopped):
            status, age_s, stale = self._stored.status, age_s + self._stored.age_s, True
        return Observation(status, age_s, True, self._error, self._stopped) if stale else Observation(status, age_s)

    async def next(self) -> Observation:
        """Wait for a new status, or until one is overdue. Return at most once in each interval."""
        if self._task.done():
            self._task.result()
        async with at_most(1.5 * self._interval_s):
            await self._updated.wait()
        if not self._is_finished:
            await asyncio.sleep(self._next_at - time.monotonic())
        self._next_at = time.monotonic() + self._interval_s
        return self.latest()

    @property
    def _interval_s(self) -> float:
        """Poll a large run less often: its status shares the syncer's uplink with the updates."""
        rows = 0 if self._status is None else len(self._status.learners) + len(self._status.contributors)
        return self._interval_min_s * min(5.0, max(1.0, rows / 200))

    @property
    def _is_finished(self) -> bool:
        return self._status is not None and self._status.finished

    def _is_late(self, seconds: float) -> bool:
        return time.monotonic() - self._received_at > self._interval_s + seconds

    async def _run(self) -> None:
        while True:
            try:
                await self._follow()
            except (GeoDilocoError, OSError) as exc:  # a refused credential may be renewed
                self._error = str(exc)
                await asyncio.sleep(RETRY_S)

    async def _follow(self) -> None:
        """Poll beyond the end, because the last losses can arrive after it, and the owner can extend the run."""
        async with (
            signed_session(self._target.principal(), self._target.urls()) as session,
            aclosing(PeerPoller(session, self._target.invite, self._on_status)) as poller,
        ):
            while True:
                if self._is_finished and self._is_late(STALE_S):
                    await self._look_after_end(poller)
                elif self._has_source():
                    poller.poll([self._url], everyone=False)
                else:
                    await self._search(poller)
                await asyncio.sleep(self._interval_s)

    async def _look_after_end(self, poller: PeerPoller) -> None:
        """Nobody serves the run. Ask where it was served, and read the folder again, since a name may be hidden."""
        poller.poll([self._url, *self._target.urls()], everyone=False)
        await asyncio.sleep(AFTER_END_S)
        ended = await asyncio.to_thread(ended_status, self._target.invite.run, self._target.folders)
        if ended and self._is_finished and self._is_late(STALE_S):
            self._status = ended

    def _has_source(self) -> bool:
        return self._is_finished or (
            self._status is not None and _is_active_syncer(self._status) and not self._is_late(LATE_S)
        )

    async def _search(self, poller: PeerPoller) -> None:
        async with poller.discovering(self._target.known, after_s=DISCOVER_S):
            while not self._has_source():
                with suppress(GeoDilocoError):  # a local peer may have saved new contacts
                    self._target = StatusTarget.of(self._place, self._contacts)
                poller.poll([self._url, *self._target.urls()], everyone=True)
                await self._read_folders()
                await asyncio.sleep(min(self._interval_s, LATE_S / 2))
                await self._inspect_own_folder()
                last = self._status or (self._stored.status if self._stored else None)
                self._error = poller.why_not_from(last.served_by if last else None)

    async def _inspect_own_folder(self) -> None:
        """While no peer answers, check whether the folder's peer is running, and read its last state once."""
        silent_s = time.monotonic() - self._received_at
        if not self._target.folders or silent_s < LATE_S or (self._status is not None and not self._is_late(LATE_S)):
            return
        folder = self._target.folders[0]
        if time.monotonic() >= self._probe_at:
            self._stopped, self._probe_at = stopped_role(folder), time.monotonic() + PROBE_S
        if self._status is None and self._stored is None and (self._stopped or self._is_late(STALE_S)):
            stored = await asyncio.to_thread(last_known, folder)
            self._stored = replace(stored, age_s=stored.age_s - (time.monotonic() - self._received_at))

    async def _read_folders(self) -> None:
        """Publish the final status if a local folder shows that the run has finished.

        Reading a chain is slow. Unless a folder's summary records the end, do so only once while no peer answers.
        """
        run = self._target.invite.run
        folders = self._target.folders or folders_of(run)
        if self._is_late(LIMIT_S) and not self._has_read_chain:
            self._has_read_chain = True
        elif not any(map(recorded_run_end, folders)):
            return
        if (ended := await asyncio.to_thread(ended_status, run, folders)) and not self._is_finished:
            self._publish(ended)

    def _on_status(self, peer: LocatedPeer) -> None:
        old, new = self._status, peer.status
        if old is not None and old.finished and not new.finished and new.term <= old.term:
            return
        if old is None or old.peer == new.peer or syncer_rank(new) > syncer_rank(old) or self._is_late(2 * LATE_S):
            self._url, self._has_read_chain = peer.url, False
            self._publish(new)

    def _publish(self, status: RunStatus) -> None:
        self._status, self._received_at = status, time.monotonic()
        self._updated.set()
        self._updated = asyncio.Event()


def _is_active_syncer(status: RunStatus) -> bool:
    """Return whether the peer is the syncer and holds a lease. Without one, it may have been replaced."""
    return status.role == "syncer" and (status.election is None or (status.election.lease_ms or 0) > 0)
