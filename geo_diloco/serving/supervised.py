"""Run the peer of a single run's `join` in a child process, and start it again if it crashes."""

from __future__ import annotations

import signal
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError
from geo_diloco.node.processes.attempts import CrashAttempts
from geo_diloco.node.processes.login import LoginEntry
from geo_diloco.node.processes.process import AttachedProcess, JoinOrder
from geo_diloco.node.processes.supervisor import ProcessSupervisor
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.system import stop_signals

POLL_S = 0.1


def supervise(invite: Invite, config: PeerConfig, say: Callable[[str], None], *, trains: bool, is_job: bool) -> int:
    """Return the peer's exit status, or raise its error. It shares the terminal, and gets this process's signals."""
    signals: deque[int] = deque(maxlen=8)
    for number in stop_signals():
        signal.signal(number, lambda number, frame: signals.append(number))
    order = JoinOrder(invite=invite.to_string(), run_dir=config.run_dir, trains=trains)
    peer = AttachedProcess(config, invite.run, order)

    def start_again() -> AttachedProcess:
        nonlocal peer
        peer = AttachedProcess(config, invite.run, replace(order, run_dir=peer.folder, is_paused=peer.is_paused))
        return peer

    supervisor = ProcessSupervisor(CrashAttempts(is_job=is_job), lambda text: None if signals else say(text))
    supervisor.keep_running(lambda: peer)
    while (outcome := supervisor.poll()) is None:
        if supervisor.process is None and signals:
            return 0
        supervisor.keep_running(start_again)
        arrived = signals.popleft() if signals else None
        time.sleep(POLL_S)  # a terminal signals the peer too, which has this long to say so
        if arrived is not None:
            peer.pass_on(arrived)
    if outcome.failure is not None:
        raise outcome.failure
    if outcome.is_finished and not peer.is_leaving:
        with suppress(OSError, ConfigError):  # a user without a state folder has no entry
            LoginEntry.of_run(invite.run).remove()
    return peer.exit_status
