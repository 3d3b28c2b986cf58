"""Runs a standby process next to a reachable learner, which gives the run another candidate for syncer.

The process is equivalent to `join --no-train --announce`, with its own identity and a folder inside the learner's. It
is separate so that merging and the training script never block each other on the GIL. When the learner leaves, the
standby hands over and leaves too; if the learner is killed, `runtime/discovery/watchdog.py` ends it. A standby that
is the syncer of a finished run first completes its work, and the learner waits for that.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

from geo_diloco.common.machine_settings import SETTINGS
from geo_diloco.common.observability import LOG_SEGMENT_BYTES, EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.config.listen import offset_port
from geo_diloco.config.peer import ENVIRONMENT_PREFIX, LIMIT_MIN, SIDECAR_VARIABLE
from geo_diloco.config.quantities import RATE_MIN
from geo_diloco.manifest import PeerId
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.discovery.p2pd import WATCHDOG
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.invite_source import INVITE_VARIABLE

TERM_S = 3600.0
"""Seconds after which a leaving standby is killed. It normally exits once its last snapshot is written or stalls."""
FINISH_S = 600.0
"""How long a learner waits for its standby to measure the final model and to serve the last updates."""
FOLLOW_S = 3.0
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
    return settings | {"threads": 1, "device": "cpu"}  # the accelerator is the learner's


def standby_environment(config: PeerConfig) -> dict[str, str]:
    """Return the standby's settings as environment variables."""
    settings = standby_settings(config)
    return {ENVIRONMENT_PREFIX + name.upper(): _text(name, value) for name, value in settings.items() if value != ""}


def split_limits(config: PeerConfig, percent: int) -> dict[str, int]:
    """Return one process's part of the memory and disk limits."""
    return {name: max(LIMIT_MIN, size * percent // 100) for name in SIZES if (size := getattr(config, name))}


def _half_rates(config: PeerConfig) -> dict[str, int]:
    return {name: max(RATE_MIN, rate // 2) for name in RATES if (rate := getattr(config, name))}


def _text(name: str, value: object) -> str:
    """Format a setting's value as an environment variable."""
    if SETTINGS[name].unit == "rate":
        return f"{value}B/s" if value else ""
    if SETTINGS[name].unit == "amount":
        return f"{value}B/day" if value else ""
    if isinstance(value, bool):
        return str(value).lower()
    return ",".join(value) if isinstance(value, tuple) else str(value)


def follow_console(console: Path, offset: int, log: EventLog) -> int:
    """Repeat the standby's relay lines and report from `offset` on, and limit the file. Return the new offset."""
    with console.open("rb") as file:
        file.seek(offset)
        lines, newline, _ = file.read(LOG_SEGMENT_BYTES).rpartition(b"\n")
        size = file.seek(0, os.SEEK_END)
    for line in lines.decode("utf-8", "replace").splitlines():
        topic, _, text = line.partition(": ")
        if topic == "relay":
            log.note("standby's relay", text)
        elif topic == "report":
            log.forget(topic)
            log.note(topic, text)
    if size > LOG_SEGMENT_BYTES:  # its log.jsonl has the same lines
        os.truncate(console, 0)
        return 0
    return offset + len(lines) + len(newline)


class Sidecar:
    """Starts and stops the standby process. The creating thread must outlive it; `request_leave` is signal-safe."""

    def __init__(self, invite: Invite, folder: Path, config: PeerConfig, log: EventLog) -> None:
        self._log = log
        self._key = RunDir(folder).identity_key
        self._is_leaving = False
        command = [sys.executable, "-m", "geo_diloco", "join", "--no-train"]
        command += ["--metrics", offset_port(config.metrics, 1) or "none"]
        folder.mkdir(parents=True, exist_ok=True)
        environment = {name: value for name, value in os.environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}
        environment[SIDECAR_VARIABLE] = "1"
        watchdog_command = [sys.executable, "-I", "-S", str(WATCHDOG), str(os.getpid()), "", str(TERM_S)]
        with (folder / "console.log").open("ab") as console:
            offset = console.tell()
            self._process = subprocess.Popen(
                [*watchdog_command, *command, "--run-dir", str(folder)],
                stdin=subprocess.PIPE,
                stdout=console,
                stderr=subprocess.STDOUT,
                env=environment | standby_environment(config) | {INVITE_VARIABLE: invite.to_string()},
                start_new_session=True,
            )
        where = f"at {config.announce}" if config.announce else "through the relay"
        log.note("standby", f"beside this learner a standby can take over, {where}; its files: {folder}")
        arguments = folder / "console.log", offset
        self._watcher = threading.Thread(target=self._wait, args=arguments, name="standby", daemon=True)
        self._watcher.start()

    def is_peer(self, peer: PeerId) -> bool:
        """Return whether the standby is running, and has this identity."""
        has_started = self._process.poll() is None and self._key.exists()
        return has_started and Identity.load_or_create(self._key).peer_id == peer

    def _wait(self, console: Path, offset: int) -> None:
        """Watch the standby process: follow its console log from `offset`, and warn if it exits unexpectedly."""
        status = None
        while status is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                status = self._process.wait(FOLLOW_S)
            with contextlib.suppress(OSError):
                offset = follow_console(console, offset, self._log)
        if not self._is_leaving:
            text = f"this learner's standby exited (exit status {status}): see console.log in its folder"
            self._log.note("standby", text, level="warning")

    def expect_exit(self) -> None:
        """Let the standby end by itself, which it does once it has completed a finished run."""
        self._is_leaving = True
        self._log.note("standby", "this machine is the syncer, and stays to complete the run; Ctrl-C leaves at once")

    def request_leave(self) -> None:
        """Ask the standby to leave, without waiting, so that it shuts down in parallel with the learner."""
        self._is_leaving = True
        stdin = self._process.stdin
        if stdin is not None and not stdin.closed:
            with contextlib.suppress(OSError):
                stdin.close()

    def close(self) -> None:
        """Wait for the standby to exit. After `expect_exit`, it has `FINISH_S` before it is asked to leave."""
        if self._is_leaving:
            self._watcher.join(FINISH_S)
        self.request_leave()
        try:
            self._process.wait(TERM_S + 1.0)
        except subprocess.TimeoutExpired:
            self._process.kill()  # the kernel then kills the standby, its child
            self._process.wait()
