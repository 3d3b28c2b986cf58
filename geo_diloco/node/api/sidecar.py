"""Runs a standby process next to a reachable learner, which gives the run another candidate for syncer.

The process is equivalent to `join --no-train --announce`, with its own identity and a folder inside the learner's. It
is separate so that merging and the training script never block each other on the GIL. When the learner leaves or is
killed, the standby hands over and leaves too. A standby that is the syncer of a finished run first completes its work,
and the learner waits for that.
"""

from __future__ import annotations

import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

from geo_diloco.common.machine_settings import SETTINGS
from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.config.listen import offset_port
from geo_diloco.config.peer import LIMIT_MIN
from geo_diloco.config.quantities import RATE_MIN
from geo_diloco.manifest import PeerId
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.processes.attempts import CrashAttempts
from geo_diloco.node.processes.process import JoinOrder, PeerProcess
from geo_diloco.node.processes.supervisor import ProcessSupervisor
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite

TERM_S = 3600.0
"""Seconds after which a leaving standby is killed. It normally exits once its last snapshot is written or stalls."""
FINISH_S = 600.0
"""How long a learner waits for its standby to measure the final model and to serve the last updates."""
POLL_S = 0.2
LEARNER_ONLY_SETTINGS = {name for name, setting in SETTINGS.items() if setting.scope == "learner"}
SHARED_SETTINGS = {name for name, setting in SETTINGS.items() if setting.scope == "both"}
RATES = {name for name in SHARED_SETTINGS if SETTINGS[name].unit == "rate"}
"""The bandwidth limits, of which each process gets half."""
SIZES = {name for name in SHARED_SETTINGS if SETTINGS[name].unit == "limit"}
STANDBY_PERCENT = 40
"""The standby's part of the memory and disk limits, roughly in proportion to its needs per parameter."""


def learner_settings(config: PeerConfig) -> PeerConfig:
    """Return the settings of a learner that has a standby.

    The learner accepts no connections and is no elector: the standby does both, and a machine may have only one
    elector.
    """
    settings = config.model_dump(exclude_unset=True, include=LEARNER_ONLY_SETTINGS | SHARED_SETTINGS)
    settings |= split_limits(config, 100 - STANDBY_PERCENT)
    return PeerConfig.model_validate(settings | _half_rates(config) | {"elector": False})


def standby_settings(config: PeerConfig) -> dict[str, Any]:
    """Return the settings of a standby that has a learner."""
    settings = config.model_dump(exclude_unset=True, exclude=LEARNER_ONLY_SETTINGS) | _half_rates(config)
    settings |= split_limits(config, STANDBY_PERCENT)
    settings["metrics"] = offset_port(config.metrics, 1) or "none"
    return settings | {"threads": 1, "device": "cpu"}  # the accelerator is the learner's


def split_limits(config: PeerConfig, percent: int) -> dict[str, int]:
    """Return one process's part of the memory and disk limits."""
    return {name: max(LIMIT_MIN, size * percent // 100) for name in SIZES if (size := getattr(config, name))}


def _half_rates(config: PeerConfig) -> dict[str, int]:
    return {name: max(RATE_MIN, rate // 2) for name in RATES if (rate := getattr(config, name))}


class Sidecar:
    """Supervises the standby's process in a thread. `request_leave` is signal-safe."""

    def __init__(self, invite: Invite, folder: Path, config: PeerConfig, log: EventLog) -> None:
        self._log = log
        self._folder = folder.absolute()
        self._may_end = False
        self._must_leave = False
        self._last_line = ""
        where = f"at {config.announce}" if config.announce else "through the relay"
        log.note("standby", f"beside this learner a standby can take over, {where}; its files: {folder}")
        log.note("standby", "Ctrl-C stops it too. If it is the syncer, it first hands the run over to another standby")
        arguments = invite, peer_config_from(standby_settings(config))
        self._thread = threading.Thread(target=self._supervise, args=arguments, name="standby", daemon=True)
        self._thread.start()

    def is_peer(self, peer: PeerId) -> bool:
        """Return whether the standby is running, and has this identity."""
        key = RunDir(self._folder).identity_key
        return self._thread.is_alive() and key.exists() and Identity.load_or_create(key).peer_id == peer

    def _supervise(self, invite: Invite, config: PeerConfig) -> None:
        supervisor = ProcessSupervisor(
            CrashAttempts(), lambda text: self._warn(f"{text}. Its last line: {self._last_line}")
        )
        while not self._must_leave and supervisor.poll() is None:
            process = supervisor.keep_running(partial(PeerProcess, config, self._repeat, role="sidecar"))
            if process is not None and process.can_join(self._folder):
                process.join(invite.run, JoinOrder(invite=invite.to_string(), run_dir=self._folder))
                process.leave_s = TERM_S
            time.sleep(POLL_S)
        supervisor.close()
        if supervisor.outcome is not None and not self._may_end:
            self._warn(str(supervisor.outcome.failure or "it has left"))

    def _warn(self, why: str) -> None:
        self._log.note("standby", f"this learner's standby has stopped: {why}", level="warning")

    def _repeat(self, line: str) -> None:
        """Show what the standby says of its relay, the syncer, backups and the report. Its log.jsonl has the rest."""
        self._last_line = line
        topic, _, text = line.partition(": ")
        if topic == "relay":
            self._log.note("standby's relay", text)
        elif topic in ("syncer", "backup"):
            self._log.note("standby", text)
        elif topic == "report":
            self._log.forget(topic)
            self._log.note(topic, text)

    def expect_exit(self) -> None:
        """Let the standby end by itself, which it does once it has completed a finished run."""
        self._may_end = True
        self._log.note("standby", "this machine is the syncer, and stays to complete the run; Ctrl-C leaves at once")

    def request_leave(self) -> None:
        """Ask the standby to leave, without waiting, so that it shuts down in parallel with the learner."""
        self._must_leave = True

    def close(self) -> None:
        """Wait for the standby to exit. After `expect_exit`, it has `FINISH_S` before it is asked to leave."""
        self._thread.join(FINISH_S if self._may_end else 0.0)
        self.request_leave()
        self._thread.join(TERM_S + 1.0)
