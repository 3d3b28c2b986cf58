"""Serve a run to a group's members, and let a trusted one go on with it."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError, DirectoryError
from geo_diloco.groups.consent import check_is_public
from geo_diloco.groups.folder import GroupFolder, taking_turns
from geo_diloco.groups.host import GroupHost
from geo_diloco.groups.rights import revoke_lost_rights
from geo_diloco.manifest import RunManifest
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.wire.group import AWAITED_MAX, GroupStage, MemberState
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.serving.attended import AT_WORK, POLL_S, AttendedRun
from geo_diloco.serving.crew import GroupCrew
from geo_diloco.serving.pending import PendingRun, record_group
from geo_diloco.serving.progress import MachineProgress, RunProgress, is_trained, training_progress
from geo_diloco.serving.public_group import PublicRun, publishing_settings, volunteers_row
from geo_diloco.serving.report import adopt_report
from geo_diloco.serving.run import RunObserver
from geo_diloco.serving.succession import Succession

if TYPE_CHECKING:
    from geo_diloco.node.api.founder import Founder

HAND_IN_S = 15.0
"""How long an interrupted run waits for the members' last work, and then again for their standbys."""
LEASE_S = 12.0
"""Of a group's new run, in place of the default. Through a relay, the election after it takes twice as long."""
FAREWELL_S = 2.0


class GroupRun(AttendedRun):
    """Entering also tells the members to get ready. The group's address replaces the one in the founder's settings.

    A KeyboardInterrupt stops the run for everybody. After any other exception, a member that stands by goes on with it.
    """

    def __init__(
        self, group: GroupFolder, pending: PendingRun, config: PeerConfig, say: Callable[[str], None], **choices: Any
    ) -> None:
        super().__init__(pending, config, say, **choices)
        self._group = group
        self._run = ""
        self._is_public = group.read().public is not None
        self._public: PublicRun | None = None
        self._may_begin = self._is_public  # volunteers come and go, and nobody waits for them

    def has_gpus(self) -> bool:
        return super().has_gpus() or self._has_member_gpu()

    def serve(self, source: RunManifest | Path, observer: RunObserver) -> RunStatus | None:
        if self._is_public:
            folder = source if isinstance(source, Path) else None
            manifest = read_manifest(RunDir(source)) if isinstance(source, Path) else source
            check_is_public(manifest, self._group.name, folder)
        if isinstance(source, RunManifest):
            source = _for_group(source, is_public=self._is_public)
        else:
            with suppress(DirectoryError):  # the founder enforces what is saved, before it takes anybody's work
                revoke_lost_rights(source, self._group.read().members, is_served=False)
        own = super().serve(source, observer)
        if own is None:
            return None
        if self._reported.peer != own.peer:
            own = adopt_report(RunDir(self.folder), own, self._reported, EventLog(level="warning", stream=sys.stderr))
        self._settle(has_everything=self._has_all_snapshots)
        return own

    # ---- beginning

    def _prepare(self, stack: ExitStack) -> None:
        if self.detaches and not any(each.is_trusted for each in self._group.read().members.values()):
            raise ConfigError(
                f"--detach needs a member that may take over, and {self._group.name} has none",
                remedy=f"name one with `geo-diloco group trust {self._group.name} MEMBER`",
            )
        if (folder := self.pending.folder()) is not None:
            self._run = read_manifest(RunDir(folder)).run_id()
        stack.enter_context(taking_turns(self._group.turn, self._say_waiting))
        self._host = GroupHost(self._group, GroupStage.PREPARING, lambda text: self._say(f"warning: {text}"))
        stack.enter_context(self._host.serving())
        stack.push(lambda kind, *_: self._dismiss_members(is_stopped=kind is KeyboardInterrupt))
        self._wait_for_other_run()
        _check_has_room(self._host, self._run)
        super()._prepare(stack)

    def _wait_for_other_run(self) -> None:
        """Members may still train a run that was handed over to them. Its result then waits for its own command."""
        other = self._group.read().ongoing
        if other in ("", self._run):
            return
        self._host.wait_roll_call()
        while _is_still_served(self._host, other):
            self._say_waiting()
            time.sleep(POLL_S)
        with self._group.editing() as record:
            record.settle(other, has_everything=False)

    def _address(self) -> dict[str, Any]:
        settings = self._host.founder_settings()
        self._relays = settings.get("relay", "")
        settings |= publishing_settings(self._group, self._run)
        if self._run in (record := self._group.read()).awaited:
            settings["contacts"] = Contacts(tuple(record.standby_addresses(self._run))).addresses
        return settings

    def _open(self, founder: Founder, stack: ExitStack) -> None:
        self._run = founder.info.run
        founder._leave_outages_to_caller()
        record_group(founder.run_dir, self._group.name)
        self._host.wait_roll_call()
        self._crew = GroupCrew(self._host, founder.run_dir, read_manifest(RunDir(founder.run_dir)))
        if self._is_public:
            public = self._public = PublicRun(self._host, founder, self._say)
            stack.callback(lambda: public.close(goes_on=self.successor is not None))
        self._succession = stack.enter_context(closing(Succession(founder, self._crew, self._group.name, self._say)))
        if self._own is not None and not super().has_gpus() and self._has_member_gpu():
            self._own.why_idle = "leaves the training to the GPUs"
        self._say("Ctrl-C stops the run on all machines, and the same command resumes it")

    def _has_member_gpu(self) -> bool:
        self._host.wait_roll_call()
        members = self._host.members().values()
        return any(each.has_gpu and seen.is_online and seen.state != MemberState.RESTING for each, seen in members)

    # ---- training

    def _look(self, founder: Founder) -> RunStatus:
        """Return the syncer's status, or else this machine's, and bring the group in line with it."""
        own = super()._look(founder)
        if self._host.relays != self._relays:
            self._relays = self._host.relays
            founder._use_relays(self._relays)
            self._crew.renew_contacts()
        syncers = self._succession.syncers_status(own)
        if not own.finished:
            self._succession.reclaim_if_lost(has_syncer=syncers is not None or bool(own.connected))
        self._crew.update(syncers or own)
        if self._public is not None:
            self._public.update(syncers or own)
        if syncers is not None and not (syncers.finished or self.detaches):
            self._succession.tell_outlook(syncers)
        return syncers or own

    def _follow(self, founder: Founder, status: RunStatus) -> RunProgress:
        crew = self._crew
        if crew.has_result:
            self._host.announce(stage=GroupStage.FINISHED)
            return RunProgress(phase="collecting the finished model", machines=crew.progress(status))
        states = self._follow_machines(founder, status, crew.states())
        if status.finished:
            self._host.announce(stage=GroupStage.FINISHED)
            return self._progress(status, states)
        self._host.announce(stage=GroupStage.TRAINING if self._may_begin else GroupStage.GATHERING)
        if crew.is_cut_off and self._own is None:  # the host has said why
            return RunProgress(phase="waiting for the members", machines=self._machines(status))
        if crew.is_shared and status.role != "syncer":  # this machine's figures may be stale
            return RunProgress(phase="looking for the run's syncer", machines=self._machines(status))
        if self._is_public and not (is_trained(status) or any(each.connected for each in status.learners)):
            return RunProgress(phase="waiting for volunteers", share=status.progress, machines=self._machines(status))
        return self._progress(status, states)

    def _machines(self, status: RunStatus) -> list[MachineProgress]:
        volunteers = [volunteers_row(status)] if self._is_public else []
        return [*super()._machines(status), *self._crew.progress(status), *volunteers]

    # ---- ending

    def _see_end(self, founder: Founder) -> RunStatus:
        self._host.announce(stage=GroupStage.FINISHED)
        own = super()._see_end(founder)
        self._has_all_snapshots = self._collect_snapshots(founder)
        return own

    def _wait_for_report(self, founder: Founder, own: RunStatus) -> RunStatus:
        self._look(founder)
        while (final := self._succession.final_status(own)) is None:
            self._observer.show(training_progress(own, self._machines(self._look(founder))))
            time.sleep(POLL_S)
        self._reported = final
        self._crew.credit(final)
        if self._public is not None:
            self._public.update(final)
        return final

    def _collect_snapshots(self, founder: Founder) -> bool:
        """Return whether this machine has every snapshot that a member keeps. Otherwise the run stays awaited."""
        while founder._keeps_snapshots():
            machines = self._machines(self._look(founder))
            share = self._reported.progress
            self._observer.show(RunProgress(phase="collecting the kept snapshots", share=share, machines=machines))
            if (has_all := self._succession.collect_snapshots()) is not None:
                return has_all
            time.sleep(POLL_S)
        return True

    def _find_successor(self, founder: Founder) -> str | None:
        """The run must be training, since the report needs the first loss from here."""
        status = self._succession.syncers_status(RunStatus.parse(founder.status()))
        if status is None or status.finished:
            return None
        name = self._succession.successor(status, with_corpus=True)
        if name is None:
            self._succession.tell_outlook(status)
        if name is None or not (self._may_begin and (status.heldout or status.commits)):
            return None
        self._host.wait_members(lambda seen: True, FAREWELL_S, anew=True)  # they must know where the standby is
        return name

    def _break_off(self, founder: Founder, *, stops_run: bool) -> None:
        """Unless the run is stopped, leave it to a member that stands by. The founder hands over as it closes."""
        if stops_run:
            self._stop_everybody(founder)
            return
        if founder.failure is None:
            own = RunStatus.parse(founder.status())
            self.successor = self._succession.successor(self._succession.syncers_status(own) or own)
        if self._group.read().ongoing != self._run:
            self._hand_in()
        self._close_own()

    def _stop_everybody(self, founder: Founder) -> None:
        self._settle(has_everything=False)
        has_followed = founder.serves or bool(RunStatus.parse(founder.status()).connected)
        self._hand_in()
        self._host.wait_members(lambda seen: not seen.stands_by(self._run), HAND_IN_S)
        election = RunStatus.parse(founder.status()).election
        is_only_elector = founder.serves and election is not None and len(election.roster) == 1
        with self._group.editing() as record:
            copies = [each.copies[self._run] for each in record.members.values() if self._run in each.copies]
            lacks_model = any(each.is_finished for each in copies)
            may_lack_snapshots = bool(copies) and founder._keeps_snapshots()
            has_everything = is_only_elector and not (lacks_model or may_lack_snapshots)
            record.settle(self._run, has_everything=has_everything)
            for each in copies:
                each.may_be_ahead &= not has_followed

    def _hand_in(self) -> None:
        """Let all learners submit their work while the founder still runs."""
        self._dismiss_own()
        self._host.announce(stage=GroupStage.CLOSED)
        self._host.wait_members(lambda seen: self._is_trained or seen.state not in AT_WORK, HAND_IN_S)
        self._close_own()

    def _settle(self, *, has_everything: bool) -> None:
        if self._run:
            with self._group.editing() as record:
                record.settle(self._run, has_everything=has_everything)

    def _dismiss_members(self, *, is_stopped: bool) -> None:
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


def _for_group(manifest: RunManifest, *, is_public: bool) -> RunManifest:
    election = manifest.election
    if election.lease_seconds == RunManifest().election.lease_seconds:
        election = replace(election, lease_seconds=LEASE_S)
    return replace(manifest, admission="open" if is_public else "token", election=election)
