"""Entry points that start a peer: `found` and `join` for scripts, the `run_*` functions for the command line."""

from __future__ import annotations

import gc
import hashlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import ConfigError, UserError
from geo_diloco.learner.distributed.agreement import RankAgreement
from geo_diloco.learner.distributed.group import launched_ranks
from geo_diloco.manifest import RunManifest
from geo_diloco.node.api.fitting import RunCheck
from geo_diloco.node.api.founder import Founder, ListeningPeer
from geo_diloco.node.api.peer import Peer
from geo_diloco.node.api.separate import SeparatePeer
from geo_diloco.node.api.signals import StopSignals
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.control.supervisor import PeerSupervisor
from geo_diloco.node.machine.hardware import set_threads
from geo_diloco.runtime.discovery.availability import require_dht_for_standby
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.invite_source import FROM_ENVIRONMENT, invite_text
from geo_diloco.runtime.wire.status import RunStatus

SLOW_COLLECTION_S = 0.03
UNFREEZE_EVERY_S = 1800.0


def install_gc_policy() -> None:
    """Install `CollectorPolicy` for the rest of the process. Call once, after all imports."""
    gc.collect()
    gc.freeze()
    gc.callbacks.append(CollectorPolicy())


class CollectorPolicy:
    """A `gc` callback that keeps full collections from stalling a founder or standby.

    A full collection visits every live object (400,000 from imports alone) and blocks the event loop for about 0.2 s
    with a thousand learners connected. Most survivors live as long as the process, so they are frozen after a slow
    collection. They are unfrozen periodically to free closed links and finished tasks.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._started_at = self._unfrozen_at = clock()

    def __call__(self, phase: str, info: dict[str, Any]) -> None:
        now = self._clock()
        if info["generation"] < 2:
            return
        if phase == "start":
            self._started_at = now
        elif now - self._unfrozen_at >= UNFREEZE_EVERY_S:
            self._unfrozen_at = now
            gc.unfreeze()
        elif now - self._started_at >= SLOW_COLLECTION_S:
            gc.freeze()


LINGER_S = 60.0
"""Seconds that a syncer stays after the run has finished and its last peer has left. A standby counts from the finish.
"""
POLL_S = 0.1
_agreement = RankAgreement()
_interactive_peers: WeakValueDictionary[tuple[str, Path | None, int], Peer] = WeakValueDictionary()


def found(manifest: RunManifest | Path | str, config: PeerConfig | None = None, **settings: Any) -> Founder:
    """Start a new run with this process as its founder, or resume a run from its folder.

    The founder is the run's first syncer. It works in a background thread and does not train: learners call `join` with
    its invite.

    Args:
        manifest: The run's settings, as a `RunManifest` or the path of a TOML file. To resume a run, give its
            folder.
        config: This machine's settings. Without it, the founder listens on any free port unless `port` is given.
        **settings: Fields of `PeerConfig`, such as `run_dir`, `host` and `port`. They override `config`.

    Returns:
        The running founder. Use it as a context manager, or call `close`.

    Raises:
        ManifestError: If the manifest is unreadable or invalid.
        ConfigError: If a setting is unknown or invalid.
        ModelError: If the model cannot be built.
        DataError: If the training data is missing or unreadable.
        RunDirError: If the run folder is in use or damaged.
        ResourceError: If this machine has too little memory or disk space.
        DirectoryError: If the DHT's daemon can't be started.

    Example:
        ```python
        with geo_diloco.found("run.toml", run_dir="my-run") as founder:
            print(founder.invite)
            founder.wait_finished()
        ```
    """
    source = Path(manifest) if isinstance(manifest, str) else manifest
    if not isinstance(source, Path | RunManifest):
        raise UserError(f"found({_type_text(source)}): give a manifest, the path of its file, or a run's folder")
    return Founder(source, _settings(config, settings if config is not None else {"port": 0} | settings))


def join(invite: str | Path | Invite = FROM_ENVIRONMENT, config: PeerConfig | None = None, **settings: Any) -> Peer:
    """Join a run, to train in it or to follow it.

    Blocks until the run is found, and reports on stderr what it is waiting for.

    Under torchrun, the ranks form one peer if all of them call `join` within a minute, with the same invite and one
    `run_dir` per node. Otherwise each rank is a separate peer. Set `parallel` to choose explicitly.

    In a notebook or at a prompt, `join` closes an open peer with the same run and `run_dir` and resumes from its
    checkpoint, unless that peer is inside its `with` block.

    Args:
        invite: The invite's text, an `Invite`, the path of a file that contains it, or `env:NAME` for an
            environment variable. By default it is read from `GEO_DILOCO_INVITE`.
        config: This machine's settings.
        **settings: Fields of `PeerConfig`, such as `run_dir`, `device`, `dtype`, `threads` and `data_dir`. They
            override `config`. With `announce`, a learner also starts a standby process, which can take over as
            syncer.

    Returns:
        The connected peer. Use it as a context manager, so that it saves a checkpoint when it leaves.

    Raises:
        InviteError: If the invite is missing or malformed.
        ConfigError: If a setting is unknown or invalid.
        RunDirError: If the run folder is in use or damaged.
        RefusedError: If the run does not admit this peer.
        ResourceError: If the run is too large for this machine.
        DirectoryError: If the invite needs hivemind and it is missing, or for `announce` or `relay` on Windows.
        RunOverError: If the run has finished and no peer serves it any more.

    Example:
        ```python
        with geo_diloco.join(invite) as peer:
            model = peer.build_model().to(peer.device)
            optimizer = torch.optim.AdamW(model.parameters(), lr=peer.manifest.inner.learning_rate)
            learner = peer.learner(model, optimizer)
            for batch in peer.data():
                batch = batch.to(peer.device)
                loss = model(input_ids=batch, labels=batch, use_cache=False).loss
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                if learner.step(tokens=batch.numel(), loss=loss):
                    break
        ```
    """
    parsed, config = _invite(invite), _settings(config, settings)
    if settings.get("backup") and config.backup and not config.can_serve:
        raise ConfigError("backup: only applies to a peer that can be syncer; give announce or relay")
    return open_peer(parsed, config)


def open_peer(invite: Invite, config: PeerConfig, accept: RunCheck = lambda *_: None) -> Peer:
    """Return the kind of peer that the launcher and `parallel` call for."""
    if config.can_serve:
        require_dht_for_standby()
    if config.parallel == "off":
        if launched_ranks() > 1:
            return SeparatePeer(invite, config, 'parallel="off"', accept)
        return _join_alone(invite, config, accept)
    num_ranks = launched_ranks(any_launcher=config.parallel is not None)
    if config.parallel is not None and not num_ranks:
        raise ConfigError(
            f"--parallel {config.parallel} needs ranks, but torchrun did not start this process; leave it out, or run "
            f"`torchrun --nproc-per-node N -m geo_diloco join INVITE --parallel {config.parallel}`"
        )
    if num_ranks <= 1:
        return _join_alone(invite, config, accept)
    if config.parallel is None:
        digest = hashlib.sha256(repr((invite.run, invite.token, invite.secret)).encode()).hexdigest()
        if (reason := _agreement.reason_to_separate(digest, config.run_dir)) is not None:
            return SeparatePeer(invite, config, reason, accept)
    from geo_diloco.node.api.ranks import DistributedPeer  # FSDP and DTensor are slow to import

    return DistributedPeer(invite, config, accept)


def _join_alone(invite: Invite, config: PeerConfig, accept: RunCheck) -> Peer:
    """Return a single-process peer. In a notebook, first close the peer left by an earlier run of the cell."""
    if not hasattr(sys, "ps1"):  # set by Python's prompt and by IPython
        return Peer(invite, config, accept)
    key = invite.run, config.run_dir and config.run_dir.resolve(), threading.get_ident()
    if (earlier := _interactive_peers.get(key)) is not None:
        earlier._yield_to_new_join()
    peer = _interactive_peers[key] = Peer(invite, config, accept)
    return peer


def _invite(invite: str | Path | Invite) -> Invite:
    parsed = Invite.parse(invite_text(invite)) if isinstance(invite, str | Path) else invite
    if not isinstance(parsed, Invite):
        raise UserError(f"join({_type_text(parsed)}): give the invite that `geo-diloco start` printed")
    return parsed


def _settings(config: PeerConfig | None, settings: dict[str, Any]) -> PeerConfig:
    """Return `config` with the keyword settings applied. Raises ConfigError."""
    if config is not None:
        if not isinstance(config, PeerConfig):
            raise UserError(f"config = {_type_text(config)}: give a PeerConfig, or the settings by name")
        settings = config.model_dump(exclude_unset=True) | settings
    return peer_config_from(settings)


def _type_text(given: object) -> str:
    return "None" if given is None else f"a {type(given).__name__}"


def run_standby(invite: str | Path | Invite, config: PeerConfig) -> int:
    """Run a standby in the foreground, as `geo-diloco join --no-train --announce` does.

    A standby does not train. It stores the run's state and can take over as syncer. The call blocks until a stop signal
    or `geo-diloco leave` arrives, or until a minute after the run has finished and no peer needs this one. It tunes the
    garbage collector of the whole process.

    Args:
        invite: The run's invite, in any form that `join` accepts.
        config: This machine's settings. `announce` is the address at which other peers reach the standby.

    Returns:
        The exit status, 0.

    Raises:
        GeoDilocoError: If the standby cannot join (see `join`) or fails later.
        SystemExit: If it is asked to stop while starting.
    """
    with in_foreground("standby", config, partial(Standby, _invite(invite), config)) as server:
        while server.wait() and not server.is_done():
            pass
    return 0


class ForegroundServer[Server: ListeningPeer]:
    """A founder or standby that has the process to itself."""

    def __init__(self, peer: Server, signals: StopSignals) -> None:
        self.peer = peer
        self._signals = signals
        self._idle_since: float | None = None

    def wait(self) -> bool:
        """Wait a moment, and return False if a stop was requested. Raises the peer's failure."""
        time.sleep(POLL_S)
        if self._signals.stop_requested.is_set():
            return False
        if self.peer.failure is not None:
            raise self.peer.failure
        return True

    def is_done(self, *, is_sidecar: bool = False) -> bool:
        """Return whether the run is finished, and no peer needs this one."""
        peer = self.peer
        holds_up_learner = is_sidecar and peer.is_finished and peer.serves
        if holds_up_learner and not _is_needed(RunStatus.parse(peer.status())):
            return True
        idle = peer.is_finished and (peer.num_connected == 0 or not peer.serves or is_sidecar)
        self._idle_since = (self._idle_since or time.monotonic()) if idle else None
        return self._idle_since is not None and time.monotonic() - self._idle_since > LINGER_S


@contextmanager
def in_foreground[Server: ListeningPeer](
    role: str, config: PeerConfig, start: Callable[..., Server]
) -> Iterator[ForegroundServer[Server]]:
    """Start a founder or standby, which a signal, `geo-diloco leave` or an exceeded limit then asks to stop."""
    set_threads(config.threads)
    supervisor: PeerSupervisor = PeerSupervisor(role, lambda: signals.stop_requested.set())
    signals = StopSignals(supervisor.leave)
    signals.has_deadline = config.leave_within > 0
    try:
        with (
            signals,
            closing(supervisor),
            start(check=signals.check, preparing=signals.raising, supervisor=supervisor) as peer,
        ):
            install_gc_policy()
            yield ForegroundServer(peer, signals)
    finally:
        if supervisor.failure is not None:
            raise supervisor.failure


def _is_needed(status: RunStatus) -> bool:
    """Return whether a learner or a standby may still lack the last updates of a finished run."""
    standbys = None if status.election is None else status.election.standbys
    is_standby_behind = any(each.here and (each.stored_seq or 0) < status.seq for each in standbys or ())
    return is_standby_behind or any(each.connected for each in status.learners)


def run_follower(invite: str | Path | Invite, config: PeerConfig) -> int:
    """Track a run's merged model without training, as `geo-diloco join --no-train` does.

    Blocks until the run has finished.

    Args:
        invite: The run's invite, in any form that `join` accepts.
        config: This machine's settings. `device` and `parallel` are ignored.

    Returns:
        The exit status, 0.

    Raises:
        GeoDilocoError: If the follower cannot join (see `join`) or fails later.
        SystemExit: If a stop signal or `geo-diloco leave` arrives first.
    """
    with join(invite, config, parallel="off", device="cpu") as peer:
        peer.follow()
    return 0
