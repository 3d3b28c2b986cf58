"""Connect commands, pause conditions, limits and the leave deadline to one running peer."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import Any, ClassVar

import psutil

from geo_diloco import system
from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError, ResourceError
from geo_diloco.learner.lifecycle.control import TrainingControl
from geo_diloco.node.control.channel import MANUAL_PAUSE, CommandServer, PeerState
from geo_diloco.node.control.conditions import PauseConditions
from geo_diloco.node.control.deadline import LeaveDeadline
from geo_diloco.node.control.limits import UsageLimits
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.system.desktop import WakeLock

CHECK_S = 2.0
REPORT_S = 60.0


class PeerSupervisor:
    """Passes every request to `control`. Peers that do not train read only its `leave_reason`."""

    observers: ClassVar[list[Callable[[PeerSupervisor], None]]] = []
    """Called once the peer has its folder, and whenever it is told to pause, resume or leave."""

    def __init__(self, role: str, on_leave: Callable[[], None] = lambda: None) -> None:
        self.role = role
        self.unit = "tokens"
        self.control = TrainingControl()
        self.credit: Callable[[], dict[str, Any]] = dict
        """Returns the fields of `PeerState` about the person and the traffic."""
        self.failure: ResourceError | None = None
        """The exceeded limit that made the peer leave."""
        self._on_leave = on_leave
        self._log = EventLog()
        self._run = self._folder = ""
        self._server: CommandServer | None = None
        self._deadline: LeaveDeadline | None = None
        self._conditions: PauseConditions | None = None
        self._closed = threading.Event()
        self._is_volunteer = False

    def start(self, run: str, run_dir: RunDir, config: PeerConfig, log: EventLog, *, cuda: bool = False) -> None:
        """Start the command socket and the monitors. Call it after the peer has locked its folder."""
        self._run, self._folder, self._log = run, str(run_dir.root.resolve()), log
        self._is_volunteer = config.volunteer
        self._notify()
        if config.leave_within:
            self._deadline = LeaveDeadline(config.leave_within, self.leave)
        if self.role == "learner":
            self._conditions = PauseConditions(config, self.control, log, cuda=cuda)
            self._conditions.check(time.time())
        else:  # a syncer over its disk limit refuses contributions, but stays in the run
            config = config.model_copy(update={"max_disk": 0})
        limits = UsageLimits(config, run_dir)
        self.control.over_memory = limits.over_memory
        try:
            self._server = CommandServer(run, self._handle)
            run_dir.record_socket(self._server.path)
        except (OSError, ConfigError) as exc:
            text = f"`pause`, `resume` and `leave` cannot reach this peer ({exc}); set XDG_STATE_HOME to a local folder"
            log.note("commands", text, level="warning", cause=exc)
        threading.Thread(target=self._monitor, args=(limits,), name="geo_diloco supervisor", daemon=True).start()

    def leave(self, reason: str) -> None:
        """Ask the peer to leave. Safe to call from any thread or a signal handler.

        This starts the `--leave-within` timer, unless the reason is SIGINT (Ctrl-C). A learner may then use as much
        time to hand in its work, and its checkpoint has no limit.
        """
        deadline = None if reason == "SIGINT" else self._deadline
        is_first = self.control.leave_reason is None
        within_s = None if deadline is None else deadline.work_s
        if system.is_console_closing():
            reason = "the console was closed"
            within_s = 0.0  # the checkpoint comes first, and it keeps the unmerged work
        text = f"{reason}: leaving"
        if within_s is None and self._deadline is not None and self.control.activity == "training":
            self.control.hand_in_s = self._deadline.work_s
            text += " once the last work is handed in"
        self.control.leave(reason, within_s)
        self._notify()
        if deadline is not None:
            deadline.start()
        self._on_leave()
        if is_first:
            self._log.note("leave", text)

    def leave_for(self, failure: ResourceError, reason: str) -> None:
        """Leave because of a limit, unless the peer is leaving anyway."""
        if self.control.leave_reason is None:
            self.failure = failure
            self.leave(reason)

    def report_contribution(self, topic: str = "contributed") -> None:
        state = self.state()
        if state.steps or state.person_tokens:
            self._log.note(topic, state.contribution_text())

    def close(self) -> None:
        """Call after the folder is released, because `geo-diloco leave` returns when the socket closes."""
        self._closed.set()
        if self._server is not None:
            self._server.close()
        if self._deadline is not None:
            self._deadline.close()

    def _handle(self, request: str) -> PeerState:
        if request == "pause":
            self.control.pause(MANUAL_PAUSE)
        elif request == "resume":
            self.control.resume(MANUAL_PAUSE)
        elif request == "leave":
            self.leave("`geo-diloco leave`")
        self._notify()
        return self.state()

    def _notify(self) -> None:
        for observe in self.observers if self._folder else ():
            observe(self)

    def state(self) -> PeerState:
        control = self.control
        return PeerState(
            run=self._run,
            run_dir=self._folder,
            pid=os.getpid(),
            role=self.role,
            unit=self.unit,
            state=control.state,
            pause_reasons=control.pause_reasons,
            **asdict(control.work),
            **self.credit(),
        )

    def _monitor(self, limits: UsageLimits) -> None:
        reported_at = time.monotonic()
        wake_lock = WakeLock()
        while not self._closed.wait(CHECK_S) and self.control.leave_reason is None:
            now = time.monotonic()
            try:
                limits.check(now)
                if self._conditions is not None and self.role == "learner":
                    self._conditions.check(time.time())
                if self._is_volunteer or self.control.state == "paused":
                    wake_lock.release()
                else:
                    wake_lock.hold()
            except ResourceError as exc:
                self.leave_for(exc, "a resource limit was exceeded")
            except (OSError, psutil.Error) as exc:
                self._log.note("limits", f"could not read this machine's state, will retry: {exc}", level="warning")
            if now - reported_at >= REPORT_S and self.control.state == "training":
                reported_at = now
                self.report_contribution()
        wake_lock.release()
