"""Found or resume a fine-tune's run, see it through, and export its model."""

from __future__ import annotations

import gc
import shutil
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from geo_diloco.common.machine_settings import NO_HOST
from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import UserError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.runtime.wire.group import GroupStage, MemberState
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.finetune.crew import LEARNER_FOLDER, GroupCrew, OwnLearner
from geo_diloco.tools.finetune.pending import PendingRun
from geo_diloco.tools.finetune.progress import FineTuneProgress, MachineProgress, training_progress
from geo_diloco.tools.group.folder import GroupFolder, taking_turns
from geo_diloco.tools.group.host import GroupHost
from geo_diloco.training.lifecycle.imports import lasting_imports

if TYPE_CHECKING:
    from geo_diloco.node.api.founder import Founder

GATHER_S = 60.0
"""How long the first machine that is ready waits for those that are still loading."""
HAND_IN_S = 15.0
"""How long an interrupted fine-tune waits for the members' last work."""
FAREWELL_S = 2.0
POLL_S = 0.25
RESUME = "run the same command to resume"
_AT_WORK = {MemberState.LOADING, MemberState.READY, MemberState.TRAINING}


class _LogWithoutReport(EventLog):
    """The command prints the whole report itself."""

    def note(self, topic: str, text: str, **details: Any) -> None:
        if topic != "report":
            super().note(topic, text, **details)


class FineTune:
    """A context manager. Entering waits for this command's turn, and tells a group's members to get ready."""

    def __init__(
        self, pending: PendingRun, group: GroupFolder | None, config: PeerConfig, say: Callable[[str], None]
    ) -> None:
        """`config` is that of this machine's learner."""
        self._pending = pending
        self._group = group
        self._config = config
        self._say = say
        self._stack = ExitStack()
        self._host: GroupHost | None = None
        self._crew: GroupCrew | None = None
        self._first_ready_at: float | None = None
        self._may_begin = False

    def __enter__(self) -> Self:
        has_said = False

        def on_wait() -> None:
            nonlocal has_said
            if not has_said:
                has_said = True
                self._say("waiting for an earlier `finetune` to end")

        with ExitStack() as stack:
            stack.enter_context(taking_turns(self._pending.lock, on_wait))
            if self._group is not None:
                stack.enter_context(taking_turns(self._group.turn, on_wait))
                self._host = GroupHost(self._group, GroupStage.PREPARING, lambda text: self._say(f"warning: {text}"))
                stack.enter_context(self._host.serving())
                stack.callback(self._dismiss_members, self._host)
            self._own = stack.enter_context(closing(OwnLearner(self._config, self._say)))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def earlier_folder(self) -> Path | None:
        """The folder of the run that this command has left unfinished."""
        return self._pending.folder()

    def has_gpus(self) -> bool:
        """Return whether this machine or a member that is online has one."""
        return self._has_own_gpu() or self._has_member_gpu()

    def train(self, source: RunManifest | Path, title: str, show: Callable[[FineTuneProgress], None]) -> RunStatus:
        """Serve the run until it has finished, and return its last status."""
        with lasting_imports():
            from geo_diloco.node.api.founder import Founder

        show(FineTuneProgress(phase="loading the model"))
        with Founder(source, self._founder_config(), quiet=False) as founder:
            self.folder = founder.run_dir
            self._pending.begin(founder.run_dir)
            if self._host is not None:
                self._host.wait_roll_call()
                self._crew = GroupCrew(self._host, founder.run_dir, read_manifest(RunDir(founder.run_dir)), title)
            if not self._has_own_gpu() and self._has_member_gpu():
                self._own.why_idle = "leaves the training to the GPUs"
            try:
                while not founder.is_finished:
                    show(self._follow(founder))
                    founder.wait_finished(POLL_S)
            except BaseException:
                self._hand_in()
                raise
            status = RunStatus.parse(founder.status())
            show(training_progress(status, self._machines(status)))
            self._announce(GroupStage.FINISHED)
            if self._crew is not None:
                self._crew.credit(status)
            self._own.close()
        return status

    def export(self, to: Path) -> None:
        """Write a model that works by itself, in the precision of its base, and forget the command."""
        from geo_diloco.tools.admin.export import ExportChoices, write_export
        from geo_diloco.training.models.base_weights import stored_precision

        gc.collect()  # the founder's copy of the model
        model = read_manifest(RunDir(self.folder)).model
        dtype = str(stored_precision(model)).removeprefix("torch.")
        log = _LogWithoutReport(level="warning", stream=sys.stderr)
        write_export(self.folder, to, ExportChoices(dtype, merge=model.lora is not None), (), log)
        self._pending.end()
        shutil.rmtree(self.folder / LEARNER_FOLDER, ignore_errors=True)

    def _founder_config(self) -> PeerConfig:
        settings: dict[str, Any] = self._host.founder_settings() if self._host else {"host": NO_HOST}
        settings |= self._config.model_dump(include={"name", "log_level", "resource_check"}, exclude_unset=True)
        return peer_config_from({"log_level": "warning", "dht_host": NO_HOST} | settings)

    def _has_own_gpu(self) -> bool:
        with lasting_imports():
            from geo_diloco.node.machine.hardware import pick_device

        return pick_device(self._config.device).type not in ("cpu", "mps")

    def _has_member_gpu(self) -> bool:
        if self._host is None:
            return False
        self._host.wait_roll_call()
        members = self._host.members().values()
        return any(each.has_gpu and seen.is_online and seen.state != MemberState.RESTING for each, seen in members)

    def _follow(self, founder: Founder) -> FineTuneProgress:
        """Take one look at the run and its machines, and act on it."""
        status = RunStatus.parse(founder.status())
        own = self._own
        states = []
        if self._crew is not None:
            self._crew.update(status)
            states = self._crew.states()
        if _AT_WORK.isdisjoint(states) and not status.finished:
            own.why_idle = ""
        own.follow(founder.info.run, founder.info.learner_invite, founder.run_dir)
        if self._crew is None and own.outcome is not None and not (own.outcome.is_finished or status.finished):
            raise own.outcome.failure or UserError(f"this machine's learner was told to leave; {RESUME}")
        states.append(own.state)
        self._may_begin = self._may_begin or self._has_gathered(states)
        if status.finished:
            self._announce(GroupStage.FINISHED)
        elif self._may_begin:
            own.begin()
            self._announce(GroupStage.TRAINING)
        machines = self._machines(status)
        if not (self._may_begin or status.finished):
            phase = "waiting for a machine" if _AT_WORK.isdisjoint(states) else "loading the model"
            return FineTuneProgress(phase=phase, share=status.progress, machines=machines)
        return training_progress(status, machines)

    def _has_gathered(self, states: list[str]) -> bool:
        if MemberState.TRAINING in states:  # they have outlived an earlier command
            return True
        if MemberState.READY not in states:
            return False
        self._first_ready_at = self._first_ready_at or time.monotonic()
        return MemberState.LOADING not in states or time.monotonic() - self._first_ready_at >= GATHER_S

    def _machines(self, status: RunStatus) -> list[MachineProgress]:
        return [self._own.progress(status), *(self._crew.progress(status) if self._crew else ())]

    def _announce(self, stage: GroupStage) -> None:
        if self._host is not None:
            self._host.announce(stage=stage)

    def _hand_in(self) -> None:
        """Let all learners submit their work while the founder still runs."""
        self._own.leave()
        if self._host is not None:
            self._host.announce(stage=GroupStage.CLOSED)
            self._host.wait_members(lambda seen: seen.state not in _AT_WORK, HAND_IN_S)
        self._own.close()

    def _dismiss_members(self, host: GroupHost) -> None:
        if host.notice.stage != GroupStage.FINISHED:
            host.announce(stage=GroupStage.CLOSED)
        host.wait_members(lambda seen: True, FAREWELL_S)
