"""Start, steer and watch the program in `serving/program.py`. No call here blocks, except `close`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import IO, Any, Literal
from weakref import WeakSet

from geo_diloco import errors
from geo_diloco.common.silence import Silence
from geo_diloco.config import PeerConfig
from geo_diloco.devices.spinning import spin_settings
from geo_diloco.errors import GeoDilocoError
from geo_diloco.node.folder.rundir import is_held
from geo_diloco.runtime.wire.group import MemberState
from geo_diloco.system.processes import after_fork, is_suspended, pass_signal, start_detached

PROGRAM = "geo_diloco.serving.program"
LEAVE_S = 90.0
"""How long a learner may take to hand in its work and save, before it is killed, unless `--leave-within` says."""
KILL_SIGNAL = 9
"""What the system sends when memory runs out."""
STOPPED_S = 30.0
"""A process that stays suspended for this long while its parent runs is killed."""
LINE_BYTES_MAX = 1 << 14
POLL_S = 0.05

_order_pipes: WeakSet[Any] = WeakSet()
after_fork(lambda: [each.raw.close() for each in _order_pipes])  # a data loader's worker would keep them from ending


@dataclass(frozen=True, kw_only=True)
class LearnerOutcome:
    """Without a failure, a learner that has not finished was told to leave."""

    is_finished: bool = False
    tokens: int = 0
    failure: GeoDilocoError | None = None


@dataclass(frozen=True, kw_only=True)
class JoinOrder:
    invite: str
    run_dir: Path | None
    keeps_bases: bool = False
    public_group: str = ""
    """The id of the public group whose run it is."""
    download_limit: int | None = None
    """The most bytes that the run's files may have, with the corpus that a standby copies."""
    base_bytes: int = 0
    """The announced size of the base model, whose files the learners of one machine share."""
    settings: dict[str, Any] = field(default_factory=dict)
    """Those that were not known when the process began."""
    trains: bool = True
    is_paused: bool = False


class PeerProcess:
    """It begins to import its libraries at once, and waits for `join`."""

    def __init__(
        self,
        config: PeerConfig,
        on_output: Callable[[str], None],
        *,
        role: Literal["describe", "standby", "sidecar", "supervised"] | None = None,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        """`on_output` gets each line of its log, in another thread. Without a `role`, it is a learner."""
        self.config = config
        self.run = ""
        """The run that it was told to join."""
        self.folder: Path | None = None
        self.leave_s = config.leave_within or LEAVE_S
        self.has_begun = False
        self.stepped_at = 0.0
        """About when a learner last finished a step, on the monotonic clock."""
        self.is_complete = False
        """Whether a standby has the finished run's model, and its report if it is the syncer."""
        self.device: tuple[str, bool, bool] | None = None
        """With `describe`: the device's name, whether it is a GPU, and whether it has memory of its own."""
        self._gpus: list[str] | None = None
        self._is_ready = False
        self._outcome: LearnerOutcome | None = None
        self._kill_at: float | None = None
        self._stopped = Silence()
        self._process = self._spawn(role, variables or {})
        _order_pipes.add(self._stdin)
        self._readers = [
            _read_lines(self._process.stdout, self._take_event),
            _read_lines(self._process.stderr, lambda line: on_output(line.decode(errors="replace").rstrip())),
        ]
        given = config.model_dump(mode="json", exclude_unset=True)
        defaults = {} if role in ("sidecar", "supervised") else {"log_level": "warning", "parallel": "off"}
        self._send(defaults | given)

    def _spawn(self, role: str | None, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
        safe_path = [] if role == "sidecar" else ["-P"]  # a script's model factory may be in the working folder
        command = [sys.executable, *safe_path, "-m", PROGRAM, *([role] if role else ())]
        pipe = subprocess.PIPE
        environment = {**os.environ, **spin_settings(), **variables}
        return start_detached(command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment)

    @property
    def is_ready(self) -> bool:
        return self._is_ready

    @property
    def state(self) -> MemberState:
        """That of a learner."""
        if not self.is_ready:
            return MemberState.LOADING
        return MemberState.TRAINING if self.has_begun else MemberState.READY

    def can_join(self, folder: Path) -> bool:
        """Return whether it waits for a run, and the folder is free. A killed command's peer may still be leaving."""
        return not (self.run or self.is_leaving or is_held(folder))

    def join(self, run: str, order: JoinOrder) -> None:
        self.run = run
        self.folder = order.run_dir
        self.leave_s = order.settings.get("leave_within") or self.leave_s
        self._send(asdict(order) | {"run_dir": order.run_dir and str(order.run_dir)})

    def begin(self) -> None:
        """Let it train as soon as it is ready."""
        if self.run and not self.has_begun:
            self.has_begun = True
            self._send({})

    def use_relays(self, relays: str) -> None:
        """Replace the relays of a standby that was told to join."""
        self._send({"relay": relays})

    @property
    def is_leaving(self) -> bool:
        return self._kill_at is not None

    def leave(self) -> None:
        if self._kill_at is None:
            self._kill_at = time.monotonic() + (self.leave_s if self.run else 0.0)
            with suppress(OSError):
                self._stdin.close()

    def poll(self) -> LearnerOutcome | None:
        """Return how the process ended, or None while it runs. Kill it if it hangs, or is late in leaving."""
        if self._kill_at is not None and time.monotonic() >= self._kill_at:
            self._process.kill()
        status = self._process.poll()
        if status is None and self._stopped.measure(is_silent=is_suspended(self._process.pid)) > STOPPED_S:
            self._outcome = LearnerOutcome(failure=GeoDilocoError(f"its process has hung for {STOPPED_S:.0f} s"))
            self._process.kill()
        if status is None or self._readers[0].is_alive():
            return None
        self._readers[1].join(1.0)
        with suppress(OSError):
            self._stdin.close()
        if self._outcome is None and status != 0 and not self.is_leaving:
            cause = f"was killed by signal {-status}" if status < 0 else f"crashed with exit status {status}"
            cause += ", perhaps for lack of memory" * (status == -KILL_SIGNAL)
            return LearnerOutcome(failure=GeoDilocoError(f"the run's process {self._process.pid} {cause}"))
        return self._outcome or LearnerOutcome()

    def wait(self) -> LearnerOutcome:
        while (outcome := self.poll()) is None:
            time.sleep(POLL_S)
        return outcome

    def close(self) -> None:
        """Make it leave, and wait until it has. An interruption kills it."""
        self.leave()
        try:
            self.wait()
        finally:
            self.kill()

    def kill(self) -> None:
        self._process.kill()

    @property
    def _stdin(self) -> IO[bytes]:
        assert self._process.stdin is not None
        return self._process.stdin

    def _send(self, order: dict[str, Any]) -> None:
        with suppress(OSError, ValueError):  # `poll` reports its end
            self._stdin.write(json.dumps(order).encode() + b"\n")
            self._stdin.flush()

    def _take_event(self, line: bytes) -> None:
        try:
            event = json.loads(line)
        except ValueError:  # a start-up hook of Python has printed something
            return
        self._take(event)

    def _take(self, event: dict[str, Any]) -> None:
        if event["event"] == "ready":
            self._is_ready = True
        elif event["event"] == "stepped":
            self.stepped_at = time.monotonic()
        elif event["event"] == "complete":
            self.is_complete = event["is_complete"]
        elif event["event"] == "device":
            self.device = event["name"], event["has_gpu"], event.get("has_card", False)
            self._gpus = event.get("gpus", [])
        elif "kind" in event:
            self._outcome = LearnerOutcome(failure=failure_from(event))
        else:
            self._outcome = LearnerOutcome(is_finished=event["is_finished"], tokens=event.get("tokens", 0))


class AttachedProcess(PeerProcess):
    """The peer of a single run's `join`. It shares the terminal, leaves on a signal, and dies with its parent."""

    def __init__(self, config: PeerConfig, run: str, order: JoinOrder) -> None:
        self.is_paused = order.is_paused
        self._has_started = False
        self._has_said_leaving = False
        self._was_signalled = False
        super().__init__(config, print, role="supervised")
        self.join(run, order)

    def _spawn(self, role: str | None, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
        safe_path = ["-P"] if {"", os.getcwd()}.isdisjoint(sys.path) else []
        stderr = None if sys.stderr else subprocess.DEVNULL  # pythonw has none
        command = [sys.executable, *safe_path, "-m", "geo_diloco", "supervised"]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr)

    @property
    def is_leaving(self) -> bool:
        return self._has_said_leaving or self._was_signalled

    @property
    def exit_status(self) -> int:
        """As a shell would give it. A peer that was stopped before it had started has left in order."""
        status = self._process.wait() if self._has_started else 0
        return status if status >= 0 else 128 - status

    def pass_on(self, number: int) -> None:
        """Pass on a stop signal, unless it is the first and the peer has it already. A second would end its save."""
        if self._was_signalled or not self._has_said_leaving:
            pass_signal(self._process, number)
        self._was_signalled = True

    def _take(self, event: dict[str, Any]) -> None:
        if event["event"] != "state":
            super()._take(event)
            return
        self._has_started = True
        self._has_said_leaving |= event["is_leaving"]
        self.is_paused = event["is_paused"]
        self.folder = Path(event["folder"])


def failure_from(report: Mapping[str, Any]) -> GeoDilocoError:
    """Rebuild the error of another process."""
    failure: GeoDilocoError = getattr(errors, report["kind"])(report["problem"])
    failure.args = (report["problem"],)  # which has its prefix already
    return failure


def _read_lines(pipe: IO[bytes] | None, take: Callable[[bytes], None]) -> threading.Thread:
    def read() -> None:
        if pipe is None:
            return
        with pipe:
            while line := pipe.readline(LINE_BYTES_MAX):
                take(line)

    thread = threading.Thread(target=read, name="learner's output", daemon=True)
    thread.start()
    return thread
