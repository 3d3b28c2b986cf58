"""Found or resume a run, and see it through with this machine's learner, a group's members, or both."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from geo_diloco.common.imports import lasting_imports
from geo_diloco.common.machine_settings import NO_HOST
from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import ConfigError, DirectoryError, GeoDilocoError, UserError
from geo_diloco.groups.folder import GroupFolder, taking_turns
from geo_diloco.groups.host import GroupHost
from geo_diloco.groups.rights import revoke_lost_rights
from geo_diloco.serving.crew import GroupCrew, OwnLearner
from geo_diloco.serving.pending import PendingRun, record_group
from geo_diloco.serving.progress import MachineProgress, RunProgress, is_trained, training_progress
from geo_diloco.serving.report import adopt_report
from geo_diloco.serving.succession import Succession, status_with_model
from geo_diloco.manifest import RunManifest
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.wire.group import AWAITED_MAX, GroupStage, MemberState
from geo_diloco.runtime.wire.status import RunStatus

if TYPE_CHECKING:
    from geo_diloco.node.api.founder import Founder

GATHER_S = 60.0
"""How long the first machine that is ready waits for those that are still loading."""
HAND_IN_S = 15.0
"""How long an interrupted run waits for the members' last work, and then again for their standbys."""
LEASE_S = 12.0
"""Of a group's new run, in place of the default. Through a relay, the election after it takes twice as long."""
FAREWELL_S = 2.0
POLL_S = 0.25
GATHER_POLL_S = 0.1
RESUME = "run the same command to resume"
_AT_WORK = {MemberState.LOADING, MemberState.READY, MemberState.TRAINING}

OnTrained = Callable[[Path, int], None]
"""Gets the founder's folder and the run's number of commits, again and again while only measurements are left."""


@dataclass(frozen=True, kw_only=True)
class ServingChoices:
    group: GroupFolder | None
    founder: PeerConfig
    """The group's address replaces the one in these settings."""
    learner: PeerConfig | None = None
    """None if this machine does not train."""
    detaches: bool = False
    """Whether to hand the run over to a member as soon as it trains."""


class ServedRun:
    """A context manager. Entering waits for this command's turn, and tells a group's members to get ready.

    A KeyboardInterrupt stops the run for everybody. After any other exception, a member that stands by goes on with it.
    """

    def __init__(self, pending: PendingRun, choices: ServingChoices, say: Callable[[str], None]) -> None:
        self.successor: str | None = None
        """The name of the member that goes on with the run, once this machine has left it."""
        self._pending = pending
        self._choices = choices
        self._say = say
        self._stack = ExitStack()
        self._host: GroupHost | None = None
        self._own: OwnLearner | None = None
        self._crew: GroupCrew | None = None
        self._succession: Succession | None = None
        self._first_ready_at: float | None = None
        self._may_begin = False
        self._is_trained = False
        self._run = ""
        self._has_said_waiting = False
        self._relays = ""
        """Those that the founder uses."""

    def __enter__(self) -> Self:
        choices = self._choices
        if choices.detaches:
            _check_can_detach(choices.group)
        with ExitStack() as stack:
            stack.enter_context(taking_turns(self._pending.lock, self._say_waiting))
            if (folder := self._pending.folder()) is not None:
                self._run = read_manifest(RunDir(folder)).run_id()
            if choices.group is not None:
                stack.enter_context(taking_turns(choices.group.turn, self._say_waiting))
                self._host = GroupHost(choices.group, GroupStage.PREPARING, lambda text: self._say(f"warning: {text}"))
                stack.enter_context(self._host.serving())
                stack.push(lambda kind, *_: self._dismiss_members(is_stopped=kind is KeyboardInterrupt))
                self._wait_for_other_run(self._host)
                _check_has_room(self._host, self._run)
            if choices.learner is not None and not choices.detaches:
                self._own = stack.enter_context(closing(OwnLearner(choices.learner, self._say)))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: Any) -> None:
        self._stack.__exit__(*exception)

    def has_gpus(self) -> bool:
        """Return whether this machine's learner or a member that is online has one."""
        return self._has_own_gpu() or self._has_member_gpu()

    def serve(
        self,
        source: RunManifest | Path,
        show: Callable[[RunProgress], None],
        on_trained: OnTrained = lambda root, commits: None,
    ) -> RunStatus | None:
        """Serve the run until it has finished, and return its last status. Return None once it is handed over."""
        with lasting_imports():
            from geo_diloco.node.api.founder import Founder

        show(RunProgress(phase="loading the model"))
        if self._host is not None and isinstance(source, RunManifest):
            source = _for_group(source)
        elif self._host is not None and isinstance(source, Path):
            with suppress(DirectoryError):  # the founder enforces what is saved, before it takes anybody's work
                revoke_lost_rights(source, self._host.folder.read().members, is_served=False)
        with ExitStack() as stack:
            founder = stack.enter_context(Founder(source, self._founder_config(), quiet=False))
            self._open(founder, stack)
            try:
                while not founder.is_finished:
                    status = self._look(founder)
                    show(self._follow(founder, status))
                    self._is_trained = is_trained(status)
                    if self._is_trained:
                        with founder._without_measuring():
                            on_trained(self.folder, status.commits or 0)
                    if self._choices.detaches and self._hand_over(founder):
                        return None
                    founder.wait_finished(POLL_S if self._may_begin else GATHER_POLL_S)
                own, syncers = self._see_end(founder, show, on_trained)
                has_everything = self._collect_snapshots(founder, syncers, show)
            except KeyboardInterrupt:
                self._stop_everybody(founder)
                raise
            except BaseException:
                self._withdraw(founder)
                raise
        if syncers.peer != own.peer:
            own = adopt_report(RunDir(self.folder), own, syncers, EventLog(level="warning", stream=sys.stderr))
        self._settle(has_everything=has_everything)
        return own

    # ---- beginning

    def _say_waiting(self) -> None:
        if not self._has_said_waiting:
            self._has_said_waiting = True
            self._say("waiting for an earlier run to end; to stop that one, press Ctrl-C in its own command")

    def _wait_for_other_run(self, host: GroupHost) -> None:
        """Members may still train a run that was handed over to them. Its result then waits for its own command."""
        other = host.folder.read().ongoing
        if other in ("", self._run):
            return
        host.wait_roll_call()
        while _is_still_served(host, other):
            self._say_waiting()
            time.sleep(POLL_S)
        with host.folder.editing() as record:
            record.settle(other, has_everything=False)

    def _founder_config(self) -> PeerConfig:
        settings = self._choices.founder.model_dump(exclude_unset=True)
        settings |= self._host.founder_settings() if self._host else {"host": NO_HOST}
        self._relays = settings.get("relay", "") if self._host else ""
        if self._host is not None and self._run in (record := self._host.folder.read()).awaited:
            settings["contacts"] = Contacts(tuple(record.standby_addresses(self._run))).addresses
        return peer_config_from({"log_level": "warning"} | settings | {"dht_host": NO_HOST})

    def _open(self, founder: Founder, stack: ExitStack) -> None:
        self.folder = founder.run_dir
        self._run = founder.info.run
        self._pending.begin(founder.run_dir)
        if (host := self._host) is None:
            return
        founder._leave_outages_to_caller()
        record_group(founder.run_dir, host.folder.name)
        host.wait_roll_call()
        self._crew = GroupCrew(host, founder.run_dir, read_manifest(RunDir(founder.run_dir)))
        self._succession = stack.enter_context(closing(Succession(founder, self._crew, host.folder.name, self._say)))
        if self._own is not None and not self._has_own_gpu() and self._has_member_gpu():
            self._own.why_idle = "leaves the training to the GPUs"

    def _has_own_gpu(self) -> bool:
        if self._own is None or self._choices.learner is None:
            return False
        with lasting_imports():
            from geo_diloco.node.machine.hardware import pick_device

        return pick_device(self._choices.learner.device).type != "cpu"

    def _has_member_gpu(self) -> bool:
        if self._host is None:
            return False
        self._host.wait_roll_call()
        members = self._host.members().values()
        return any(each.has_gpu and seen.is_online and seen.state != MemberState.RESTING for each, seen in members)

    # ---- training

    def _look(self, founder: Founder) -> RunStatus:
        """Return the syncer's status, or else this machine's, and bring the group in line with it."""
        own = RunStatus.parse(founder.status())
        if self._crew is None or self._succession is None:
            return own
        if self._host is not None and self._host.relays != self._relays:
            self._relays = self._host.relays
            founder._use_relays(self._relays)
            self._crew.renew_contacts()
        syncers = self._succession.syncers_status(own)
        if not own.finished:
            self._succession.reclaim_if_lost(has_syncer=syncers is not None or bool(own.connected))
        self._crew.update(syncers or own)
        if syncers is not None and not (syncers.finished or self._choices.detaches):
            self._succession.tell_outlook(syncers)
        return syncers or own

    def _follow(self, founder: Founder, status: RunStatus) -> RunProgress:
        """Act on the state of the run and its machines."""
        if self._crew is not None and self._crew.has_result:
            self._announce(GroupStage.FINISHED)
            return RunProgress(phase="collecting the finished model", machines=self._crew.progress(status))
        states = self._crew.states() if self._crew else []
        if self._own is not None:
            states.append(self._follow_own(self._own, founder, status, has_help=not _AT_WORK.isdisjoint(states)))
        self._may_begin = self._may_begin or self._has_gathered(states)
        if self._own is not None and self._may_begin:
            self._own.begin()
        if status.finished:
            self._announce(GroupStage.FINISHED)
        else:
            self._announce(GroupStage.TRAINING if self._may_begin else GroupStage.GATHERING)
        machines = self._machines(status)
        if self._crew is not None and self._crew.is_cut_off and self._own is None and not status.finished:
            return RunProgress(phase="waiting for the members", machines=machines)  # the host has said why
        if self._crew is not None and self._crew.is_shared and status.role != "syncer" and not status.finished:
            return RunProgress(phase="looking for the run's syncer", machines=machines)  # own figures may be stale
        if not (self._may_begin or status.finished):
            phase = "waiting for a machine" if _AT_WORK.isdisjoint(states) else "loading the model"
            return RunProgress(phase=phase, share=status.progress, machines=machines)
        return training_progress(status, machines)

    def _follow_own(self, own: OwnLearner, founder: Founder, status: RunStatus, *, has_help: bool) -> MemberState:
        if not (has_help or status.finished):
            own.why_idle = ""
        own.follow(founder.info.run, founder.info.learner_invite, founder.run_dir)
        if self._crew is None and own.outcome is not None and not (own.outcome.is_finished or status.finished):
            raise own.outcome.failure or UserError(f"this machine's learner was told to leave; {RESUME}")
        return own.state

    def _has_gathered(self, states: list[str]) -> bool:
        if MemberState.TRAINING in states:  # they have outlived an earlier command
            return True
        if MemberState.READY not in states:
            return False
        self._first_ready_at = self._first_ready_at or time.monotonic()
        return MemberState.LOADING not in states or time.monotonic() - self._first_ready_at >= GATHER_S

    def _machines(self, status: RunStatus) -> list[MachineProgress]:
        own = [self._own.progress(status)] if self._own else []
        return [*own, *(self._crew.progress(status) if self._crew else ())]

    def _announce(self, stage: GroupStage) -> None:
        if self._host is not None:
            self._host.announce(stage=stage)

    # ---- ending

    def _see_end(
        self, founder: Founder, show: Callable[[RunProgress], None], on_trained: OnTrained
    ) -> tuple[RunStatus, RunStatus]:
        """Return the last status of this machine, and that of the peer that has the report."""
        self._announce(GroupStage.FINISHED)
        own = syncers = status_with_model(lambda: RunStatus.parse(founder.status()))
        self._is_trained = True
        on_trained(self.folder, own.commits or 0)
        if self._crew is not None and self._succession is not None:
            self._look(founder)
            while (final := self._succession.final_status(own)) is None:
                show(training_progress(own, self._machines(self._look(founder))))
                time.sleep(POLL_S)
            syncers = final
            self._crew.credit(syncers)
        show(training_progress(syncers, self._machines(syncers)))
        if self._own is not None:
            self._own.close()
        return own, syncers

    def _collect_snapshots(self, founder: Founder, status: RunStatus, show: Callable[[RunProgress], None]) -> bool:
        """Return whether this machine has every snapshot that a member keeps. Otherwise the run stays awaited."""
        if self._succession is None or not founder._keeps_snapshots():
            return True
        while True:
            machines = self._machines(self._look(founder))
            show(RunProgress(phase="collecting the kept snapshots", share=status.progress, machines=machines))
            if (has_all := self._succession.collect_snapshots()) is not None:
                return has_all
            time.sleep(POLL_S)

    def _hand_over(self, founder: Founder) -> bool:
        """Return whether a member is the syncer of a run that trains. The report needs the first loss from here."""
        assert self._host is not None and self._succession is not None
        status = self._succession.syncers_status(RunStatus.parse(founder.status()))
        if status is None or status.finished:
            return False
        name = self._succession.successor(status, with_corpus=True)
        if name is None:
            self._succession.tell_outlook(status)
        if name is None or not (self._may_begin and (status.heldout or status.commits)):
            return False
        self._host.wait_members(lambda seen: True, FAREWELL_S, anew=True)  # they must know where the standby is
        if founder.serves:
            from geo_diloco.tools.admin.handover import hand_over

            with suppress(GeoDilocoError):  # the next look tells what has become of it
                hand_over(founder.run_dir)
            return False
        self.successor = name
        return True

    def _withdraw(self, founder: Founder) -> None:
        """Leave the run to a member that stands by. The founder hands over as it closes."""
        if self._succession is not None and founder.failure is None:
            own = RunStatus.parse(founder.status())
            self.successor = self._succession.successor(self._succession.syncers_status(own) or own)
        if self._host is None or self._host.folder.read().ongoing != self._run:
            self._hand_in()
        elif self._own is not None:
            self._own.close()

    def _stop_everybody(self, founder: Founder) -> None:
        self._settle(has_everything=False)
        has_followed = founder.serves or bool(RunStatus.parse(founder.status()).connected)
        self._hand_in()
        if self._host is not None:
            self._host.wait_members(lambda seen: not seen.stands_by(self._run), HAND_IN_S)
            election = RunStatus.parse(founder.status()).election
            is_only_elector = founder.serves and election is not None and len(election.roster) == 1
            with self._host.folder.editing() as record:
                copies = [each.copies[self._run] for each in record.members.values() if self._run in each.copies]
                lacks_model = any(each.is_finished for each in copies)
                may_lack_snapshots = bool(copies) and founder._keeps_snapshots()
                has_everything = is_only_elector and not (lacks_model or may_lack_snapshots)
                record.settle(self._run, has_everything=has_everything)
                for each in copies:
                    each.may_be_ahead &= not has_followed

    def _hand_in(self) -> None:
        """Let all learners submit their work while the founder still runs."""
        if self._own is not None:
            self._own.leave()
        if self._own is not None and self._is_trained:  # it has no work left, and may be in a long measurement
            self._own.kill()
        if self._host is not None:
            self._host.announce(stage=GroupStage.CLOSED)
            self._host.wait_members(lambda seen: self._is_trained or seen.state not in _AT_WORK, HAND_IN_S)
        if self._own is not None:
            self._own.close()

    def _settle(self, *, has_everything: bool) -> None:
        if self._host is not None and self._run:
            with self._host.folder.editing() as record:
                record.settle(self._run, has_everything=has_everything)

    def _dismiss_members(self, *, is_stopped: bool) -> None:
        assert self._host is not None
        if is_stopped:
            self._settle(has_everything=False)
        if self._host.notice.stage != GroupStage.FINISHED:
            self._host.announce(stage=GroupStage.CLOSED)
        self._host.wait_members(lambda seen: True, FAREWELL_S, anew=True)


def _is_still_served(host: GroupHost, run: str) -> bool:
    trusted = [seen for member, seen in host.members().values() if member.is_trusted]
    return any(seen.stands_by(run) and not seen.kept.get(run) for seen in trusted)


def _check_has_room(host: GroupHost, run: str) -> None:
    """Members keep only so many runs, and one more would push a finished model out."""
    waiting = host.folder.read().waiting_models()
    if len(waiting) >= AWAITED_MAX and run not in waiting:
        raise ConfigError(
            f"the members of {host.folder.name} hold {len(waiting)} finished models, and can keep no more",
            remedy=f"collect one by repeating its command, or with `geo-diloco start {waiting[0][:12]}`",
        )


def _for_group(manifest: RunManifest) -> RunManifest:
    election = manifest.election
    if election.lease_seconds == RunManifest().election.lease_seconds:
        election = replace(election, lease_seconds=LEASE_S)
    return replace(manifest, admission="token", election=election)


def _check_can_detach(group: GroupFolder | None) -> None:
    if group is None:
        raise ConfigError("--detach hands the run over to a member of a group; add --group, or leave it out")
    if not any(each.is_trusted for each in group.read().members.values()):
        raise ConfigError(
            f"--detach needs a member that may take over, and {group.name} has none",
            remedy=f"name one with `geo-diloco group trust {group.name} MEMBER`",
        )
