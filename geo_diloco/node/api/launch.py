"""Entry points that start a peer: `found` and `join` for scripts, the `run_*` functions for the command line."""

from __future__ import annotations

import gc
import hashlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import ConfigError, UserError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.api.founder import Founder, ListeningPeer
from geo_diloco.node.api.peer import Peer
from geo_diloco.node.api.separate import SeparatePeer
from geo_diloco.node.api.signals import StopSignals
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.control.supervisor import PeerSupervisor
from geo_diloco.node.host.hardware import set_threads
from geo_diloco.node.startup.found import FounderInfo
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.invite_source import FROM_ENVIRONMENT, invite_text
from geo_diloco.training.distributed.agreement import RankAgreement
from geo_diloco.training.distributed.group import launched_ranks

LONG_S = 0.03
THOROUGH_EVERY_S = 1800.0


def spare_collector() -> None:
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
        self._began_at = self._thorough_at = clock()

    def __call__(self, phase: str, info: dict[str, Any]) -> None:
        """`phase` and `info` as `gc.callbacks` has them."""
        now = self._clock()
        if info["generation"] < 2:
            return
        if phase == "start":
            self._began_at = now
        elif now - self._thorough_at >= THOROUGH_EVERY_S:
            self._thorough_at = now
            gc.unfreeze()
        elif now - self._began_at >= LONG_S:
            gc.freeze()


LINGER_S = 60.0
"""How long a syncer whose run is finished stays after its last peer has left, and a standby after the end."""
LOOK_S = 0.1
_agreement = RankAgreement()
_interactive_peers: WeakValueDictionary[tuple[str, Path | None, int], Peer] = WeakValueDictionary()


def found(manifest: RunManifest | Path | str, config: PeerConfig | None = None, **settings: Any) -> Founder:
    """Found a run from a manifest (or its file), or resume one from its folder; a context manager.

    settings: fields of PeerConfig, such as `run_dir`, `host`, `port` (here any free one by default).
    """
    source = Path(manifest) if isinstance(manifest, str) else manifest
    if not isinstance(source, Path | RunManifest):
        raise UserError(f"found({_kind(source)}): give a manifest, the path of its file, or a run's folder")
    return Founder(source, _settings(config, settings if config is not None else {"port": 0} | settings))


def join(invite: str | Path | Invite = FROM_ENVIRONMENT, config: PeerConfig | None = None, **settings: Any) -> Peer:
    """Join a run; a context manager. Waits until the run is found, with the reason told on stderr.

    invite: the invite, a file that holds it, or `env:NAME`; by default it is read from GEO_DILOCO_INVITE.
    settings: fields of PeerConfig, such as `run_dir`, `device`, `dtype`, `threads`, `data_dir`; with `announce` a
    learner brings a standby, a process of its own that can take over the run.

    Under torchrun the ranks are one peer if all call it within a minute, with the same invite and one `run_dir` per
    node. Otherwise each is a separate peer. Set `parallel` to choose explicitly.

    In a notebook or at a prompt, it closes an open peer with the same run and `run_dir`, and resumes as that peer.
    """
    parsed, config = _invite(invite), _settings(config, settings)
    if settings.get("backup") and config.backup and not config.announce:
        raise ConfigError('backup: only applies to a peer that can be syncer; give announce="HOST:PORT"')
    if config.parallel == "off":
        return SeparatePeer(parsed, config, 'parallel="off"') if launched_ranks() > 1 else _join_alone(parsed, config)
    num_ranks = launched_ranks(any_launcher=config.parallel is not None)
    if config.parallel is not None and not num_ranks:
        raise ConfigError(
            f"--parallel {config.parallel} needs ranks, but torchrun did not start this process; leave it out, or run "
            f"`torchrun --nproc-per-node N -m geo_diloco join INVITE --parallel {config.parallel}`"
        )
    if num_ranks <= 1:
        return _join_alone(parsed, config)
    if config.parallel is None:
        digest = hashlib.sha256(repr((parsed.run, parsed.token, parsed.secret)).encode()).hexdigest()
        if (reason := _agreement.reason_to_separate(digest, config.run_dir)) is not None:
            return SeparatePeer(parsed, config, reason)
    from geo_diloco.node.api.ranks import DistributedPeer  # FSDP and DTensor are slow to import

    return DistributedPeer(parsed, config)


def _join_alone(invite: Invite, config: PeerConfig) -> Peer:
    """A cell that runs again would leave its earlier peer connected. A script may mean to have several peers."""
    if not hasattr(sys, "ps1"):  # set by Python's prompt and by IPython
        return Peer(invite, config)
    key = invite.run, config.run_dir and config.run_dir.resolve(), threading.get_ident()
    if (earlier := _interactive_peers.get(key)) is not None:
        earlier._yield_to_new_join()
    peer = _interactive_peers[key] = Peer(invite, config)
    return peer


def _invite(invite: str | Path | Invite) -> Invite:
    parsed = Invite.parse(invite_text(invite)) if isinstance(invite, str | Path) else invite
    if not isinstance(parsed, Invite):
        raise UserError(f"join({_kind(parsed)}): give the invite that `geo-diloco start` printed")
    return parsed


def _settings(config: PeerConfig | None, settings: dict[str, Any]) -> PeerConfig:
    """The settings given by name, over those of `config`. Raises ConfigError."""
    if config is not None:
        if not isinstance(config, PeerConfig):
            raise UserError(f"config = {_kind(config)}: give a PeerConfig, or the settings by name")
        settings = config.model_dump(exclude_unset=True) | settings
    return peer_config_from(settings)


def _kind(given: object) -> str:
    return "None" if given is None else f"a {type(given).__name__}"


def run_founder(source: Path, config: PeerConfig, *, on_ready: Callable[[FounderInfo], None]) -> int:
    """The command line's founder: until the run is finished and everyone has left, or a signal stops it."""
    set_threads(config.threads)
    with (
        _supervised("founder", config) as (supervisor, signals),
        Founder(
            source, config, quiet=False, check=signals.check, preparing=signals.raising, supervisor=supervisor
        ) as founder,
    ):
        spare_collector()
        on_ready(founder.info)
        _stay(founder, signals)
    return 0


def run_standby(invite: str | Path | Invite, config: PeerConfig) -> int:
    """The command line's peer that takes over when the syncer is gone."""
    set_threads(config.threads)
    with (
        _supervised("standby", config) as (supervisor, signals),
        Standby(
            _invite(invite), config, check=signals.check, preparing=signals.raising, supervisor=supervisor
        ) as standby,
    ):
        spare_collector()
        _stay(standby, signals)
    return 0


@contextmanager
def _supervised(role: str, config: PeerConfig) -> Iterator[tuple[PeerSupervisor, StopSignals]]:
    """Make a signal, `geo-diloco leave` or an exceeded limit set `StopSignals.told`."""
    supervisor: PeerSupervisor = PeerSupervisor(role, lambda: signals.told.set())
    signals = StopSignals(supervisor.leave)
    signals.has_deadline = config.leave_within > 0
    try:
        with signals, closing(supervisor):
            yield supervisor, signals
    finally:
        if supervisor.failure is not None:
            raise supervisor.failure


def _stay(peer: ListeningPeer, signals: StopSignals) -> None:
    """Until told to leave, or the run is finished and nobody needs this peer any more."""
    idle_since: float | None = None
    while not signals.told.is_set():
        if peer.failure is not None:
            raise peer.failure
        idle = peer.is_finished and (peer.num_connected == 0 or not peer.serves)
        idle_since = (idle_since or time.monotonic()) if idle else None
        if idle_since is not None and time.monotonic() - idle_since > LINGER_S:
            return
        time.sleep(LOOK_S)


def run_follower(invite: str | Path | Invite, config: PeerConfig) -> int:
    """The command line's peer that does not train."""
    with join(invite, config, parallel="off", device="cpu") as peer:
        peer.follow()
    return 0
