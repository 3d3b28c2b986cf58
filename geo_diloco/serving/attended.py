"""See a run through to its result, with this machine's learner and a view of its progress."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from geo_diloco.common.imports import lasting_imports
from geo_diloco.common.machine_settings import NO_HOST
from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import UserError
from geo_diloco.groups.folder import taking_turns
from geo_diloco.manifest import RunManifest
from geo_diloco.node.addresses.settings import portless_dht
from geo_diloco.runtime.wire.group import MemberState
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.serving.crew import OwnLearner
from geo_diloco.serving.pending import PendingRun
from geo_diloco.serving.progress import MachineProgress, RunProgress, is_trained, training_progress
from geo_diloco.serving.run import ServedRun
from geo_diloco.serving.succession import status_with_model

if TYPE_CHECKING:
    from geo_diloco.node.api.founder import Founder

GATHER_S = 60.0
"""How long the first machine that is ready waits for those that are still loading."""
POLL_S = 0.25
GATHER_POLL_S = 0.1
RESUME = "run the same command to resume"
AT_WORK = {MemberState.LOADING, MemberState.READY, MemberState.TRAINING}


class AttendedRun(ServedRun):
    """A context manager. Entering waits for this command's turn. A KeyboardInterrupt stops the run."""

    def __init__(
        self,
        pending: PendingRun,
        config: PeerConfig,
        say: Callable[[str], None],
        *,
        learner: PeerConfig | None = None,
        detaches: bool = False,
    ) -> None:
        """Without the settings of a `learner`, this machine does not train."""
        super().__init__(config, detaches=detaches)
        self.pending = pending
        self._say = say
        self._stack = ExitStack()
        self.learner_config = None if detaches else learner
        self._own: OwnLearner | None = None
        self._first_ready_at: float | None = None
        self._may_begin = False
        self._is_trained = False
        self._has_said_waiting = False

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(taking_turns(self.pending.lock, self._say_waiting))
            self._prepare(stack)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: Any) -> None:
        self._stack.__exit__(*exception)

    def has_gpus(self) -> bool:
        """Return whether a machine that would train has one."""
        if self.learner_config is None:
            return False
        with lasting_imports():
            from geo_diloco.node.machine.hardware import pick_device

        return pick_device(self.learner_config.device).type != "cpu"

    # ---- beginning

    def _prepare(self, stack: ExitStack) -> None:
        if self.learner_config is not None:
            self._own = OwnLearner(self.learner_config, self._say)
            stack.callback(self._close_own)

    def _say_waiting(self) -> None:
        if not self._has_said_waiting:
            self._has_said_waiting = True
            self._say("waiting for an earlier run to end; to stop that one, press Ctrl-C in its own command")

    @contextmanager
    def _founding(self, source: RunManifest | Path) -> Iterator[Founder]:
        with lasting_imports():
            from geo_diloco.node.api.founder import Founder

        self._observer.show(RunProgress(phase="loading the model"))
        with Founder(source, self._founder_config(), quiet=False) as founder, ExitStack() as stack:
            self.pending.begin(founder.run_dir)
            self._open(founder, stack)
            try:
                yield founder
            except BaseException as error:
                self._break_off(founder, stops_run=isinstance(error, KeyboardInterrupt))
                raise

    def _founder_config(self) -> PeerConfig:
        settings = self._config.model_dump(exclude_unset=True) | self._address()
        settings |= portless_dht(self._config, has_relay=bool(settings.get("relay")))
        return peer_config_from({"log_level": "warning"} | settings)

    def _address(self) -> dict[str, Any]:
        return {"host": NO_HOST}

    def _open(self, founder: Founder, stack: ExitStack) -> None:
        self._say("Ctrl-C stops the run, and the same command resumes it")

    # ---- training

    def _attend(self, founder: Founder) -> bool:
        if founder.wait_finished(POLL_S if self._may_begin else GATHER_POLL_S):
            return False
        status = self._look(founder)
        self._observer.show(self._follow(founder, status))
        self._is_trained = is_trained(status)
        if self._is_trained:
            with founder._without_measuring():
                self._observer.on_trained(self.folder, status.commits or 0)
        return True

    def _look(self, founder: Founder) -> RunStatus:
        return RunStatus.parse(founder.status())

    def _follow(self, founder: Founder, status: RunStatus) -> RunProgress:
        """Act on the state of the run and its machines."""
        states = self._follow_machines(founder, status, [])
        outcome = self._own and self._own.supervisor.outcome
        if outcome and not (outcome.is_finished or status.finished):
            raise outcome.failure or UserError(f"this machine's learner was told to leave; {RESUME}")
        return self._progress(status, states)

    def _follow_machines(self, founder: Founder, status: RunStatus, others: list[str]) -> list[str]:
        """Let training begin once all are ready. Return the states of the `others` and of this machine."""
        own = self._own
        if own is not None:
            if AT_WORK.isdisjoint(others) and not status.finished:
                own.why_idle = ""
            own.follow(founder.info.run, founder.info.peer, founder.run_dir)
        states = [*others, own.state] if own else others
        self._may_begin = self._may_begin or self._has_gathered(states)
        if own is not None and self._may_begin:
            own.begin()
        return states

    def _has_gathered(self, states: list[str]) -> bool:
        if MemberState.TRAINING in states:  # they have outlived an earlier command
            return True
        if MemberState.READY not in states:
            return False
        self._first_ready_at = self._first_ready_at or time.monotonic()
        return MemberState.LOADING not in states or time.monotonic() - self._first_ready_at >= GATHER_S

    def _progress(self, status: RunStatus, states: list[str]) -> RunProgress:
        if self._may_begin or status.finished:
            return training_progress(status, self._machines(status))
        phase = "waiting for a machine" if AT_WORK.isdisjoint(states) else "loading the model"
        return RunProgress(phase=phase, share=status.progress, machines=self._machines(status))

    def _machines(self, status: RunStatus) -> list[MachineProgress]:
        return [self._own.progress(status)] if self._own else []

    # ---- ending

    def _see_end(self, founder: Founder) -> RunStatus:
        own = status_with_model(lambda: RunStatus.parse(founder.status()))
        self._is_trained = True
        self._observer.on_trained(self.folder, own.commits or 0)
        reported = self._wait_for_report(founder, own)
        self._observer.show(training_progress(reported, self._machines(reported)))
        self._close_own()
        return own

    def _wait_for_report(self, founder: Founder, own: RunStatus) -> RunStatus:
        """Return the last status of the peer that has the report."""
        return own

    def _break_off(self, founder: Founder, *, stops_run: bool) -> None:
        """Let the learner submit its work while the founder still runs."""
        self._dismiss_own()
        self._close_own()

    def _dismiss_own(self) -> None:
        if self._own is not None:
            self._own.supervisor.leave()
            if self._is_trained:  # it has no work left, and may be in a long measurement
                self._own.supervisor.kill()

    def _close_own(self) -> None:
        if self._own is not None:
            self._own.supervisor.close()
