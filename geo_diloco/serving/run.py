"""The one loop that serves a run: found it, attend to it, and either hand it over or see its end.

`ServedRun` waits for whoever has the invite. `AttendedRun` adds this machine's learner and a view of the progress, and
`GroupRun` adds a group's members to that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from geo_diloco.config import PeerConfig
from geo_diloco.errors import GeoDilocoError
from geo_diloco.manifest import RunManifest
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.serving.progress import RunProgress

if TYPE_CHECKING:
    from geo_diloco.node.api.founder import Founder, FounderInfo


@dataclass(frozen=True, kw_only=True)
class RunObserver:
    """What the command does while the run is served."""

    on_ready: Callable[[FounderInfo], None] = lambda info: None
    show: Callable[[RunProgress], None] = lambda progress: None
    on_trained: Callable[[Path, int], None] = lambda root, commits: None
    """Gets the founder's folder and the run's number of commits, again and again while only measurements are left."""


class ServedRun:
    """A stop signal hands the run over to a standby, or else makes it wait for this machine."""

    def __init__(self, config: PeerConfig, *, detaches: bool = False) -> None:
        """With `detaches`, the run is handed over as soon as another machine can serve it."""
        self.successor: str | None = None
        """The name of the machine that goes on with the run, once this one has left it."""
        self.detaches = detaches
        self._config = config

    def serve(self, source: RunManifest | Path, observer: RunObserver) -> RunStatus | None:
        """Return the last status, if the command reports on the run and that was not handed over."""
        self._observer = observer
        with self._founding(source) as founder:
            self.folder = founder.run_dir
            observer.on_ready(founder.info)
            while self._attend(founder):
                if self.detaches and self._hand_over(founder):
                    return None
            return self._see_end(founder)

    def _hand_over(self, founder: Founder) -> bool:
        """Return whether another machine is the syncer."""
        from geo_diloco.tools.admin.handover import hand_over

        name = self._find_successor(founder)
        if name is not None and founder.serves:
            with suppress(GeoDilocoError):  # the next look tells what has become of it
                hand_over(founder.run_dir)
            return False
        self.successor = name
        return name is not None

    # ---- what the subclasses replace

    @contextmanager
    def _founding(self, source: RunManifest | Path) -> Iterator[Founder]:
        from geo_diloco.node.api.founder import Founder
        from geo_diloco.node.api.launch import in_foreground

        start = partial(Founder, source, self._config, quiet=False)
        with in_foreground("founder", self._config, start) as self._server:
            yield self._server.peer

    def _attend(self, founder: Founder) -> bool:
        """Do what is due, wait a moment, and return whether to go on."""
        return self._server.wait() and not self._server.is_done()

    def _find_successor(self, founder: Founder) -> str | None:
        """Return the name of a machine that has taken over, or that can do without this one."""
        status = RunStatus.parse(founder.status())
        standbys = (status.election.standbys or []) if status.election else []
        ready = [each for each in standbys if each.here and each.stored_seq is not None]
        for each in ready if founder.serves else filter(None, [status.served_by]):
            if each.peer != status.peer and not status.finished and founder._is_corpus_at(each.address):
                return status.names.get(each.peer) or each.peer[:8]
        return None

    def _see_end(self, founder: Founder) -> RunStatus | None:
        return None


def run_founder(source: Path, config: PeerConfig, *, on_ready: Callable[[FounderInfo], None]) -> int:
    """Run a founder in the foreground, as `geo-diloco start` does.

    Blocks until a stop signal or `geo-diloco leave` arrives, or until a minute after the run has finished and the last
    peer has left. It tunes the garbage collector of the whole process, so prefer `found` in a script that does other
    work.

    Args:
        source: A manifest file to start a new run from, or the folder of a run to resume.
        config: This machine's settings.
        on_ready: Called once with the invite and the run folder, when the founder accepts connections.

    Returns:
        The exit status, 0.

    Raises:
        GeoDilocoError: If the founder cannot start (see `found`) or fails later.
        SystemExit: If it is asked to stop while starting.
    """
    ServedRun(config).serve(source, RunObserver(on_ready=on_ready))
    return 0
