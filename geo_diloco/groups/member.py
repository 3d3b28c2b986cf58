"""Serve a group's runs, one after another. Only each run's learners and standby, in other processes, import torch."""

from __future__ import annotations

import asyncio
import math
import os
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any

from geo_diloco.common.silence import Silence
from geo_diloco.config import PeerConfig
from geo_diloco.config.hours import Hours
from geo_diloco.config.peer import LIMIT_MIN
from geo_diloco.errors import (
    ConfigError,
    ConsentError,
    DataError,
    DirectoryError,
    DiskShortageError,
    ExcludedError,
    GeoDilocoError,
    LayoutError,
    ModelError,
    RefusedError,
    ResourceError,
    RunDirError,
    UserError,
)
from geo_diloco.groups.client import GroupClient, ask_standbys
from geo_diloco.groups.folder import SHORT_ID
from geo_diloco.groups.membership import ABANDONED_S, MemberFolder, OngoingRun
from geo_diloco.groups.site import TorchrunNode, start_learners
from geo_diloco.groups.standby import LIMITS, MemberStandby
from geo_diloco.node.addresses.settings import portless_dht
from geo_diloco.node.api.sidecar import learner_settings
from geo_diloco.node.api.signals import StopSignals
from geo_diloco.node.control.channel import MANUAL_PAUSE, MEMBER_ROLE, CommandServer, PeerState
from geo_diloco.node.control.commands import send_command
from geo_diloco.node.control.volunteer import volunteer_limits
from geo_diloco.node.folder.rundir import RunDir, hold, is_held
from geo_diloco.node.processes.attempts import Attempts, checkpoints_in
from geo_diloco.node.processes.process import JoinOrder, LearnerOutcome, PeerProcess
from geo_diloco.node.processes.supervisor import ProcessSupervisor
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.wire.group import DETAIL_CHARACTERS_MAX, Announcement, GroupStage, MemberState
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.releases import THIS_RELEASE, PeerRelease, WireMismatch
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import is_relayed
from geo_diloco.system import command_line

CHECK_IN_S = 0.5
READY_CHECK_IN_S = 0.2
"""The time between check-ins while a learner waits for the order to begin."""
SEARCH_S = 2.0
"""The time between check-ins while the owner is away."""
ASK_STANDBYS_S = 5.0
ABSENT_S = 120.0
"""A learner gives back its memory if it has been idle for this long, and nobody of the run has answered meanwhile.

The time does not count while the relays are down, since the run then goes on as soon as one returns.
"""
LINGER_S = 60.0
"""How long a standby serves a finished run to the other members, if the owner does not ask for it."""
ATTEMPTS = 3
"""How often a learner may crash in a row, before the owner is told."""
NO_RUN_S = 1800.0
"""How long a member with `--exit-with-run` waits for a run. Its run may have ended while its job was in the queue."""
DISK_EVERY_S = 5.0
TICK_S = 0.1
_HAS_RUN = (GroupStage.GATHERING, GroupStage.TRAINING)
_TOLD_TO_OWNER: dict[type, str] = {
    DiskShortageError: "it needs more disk space than this machine has free, or than its --max-disk allows",
    ResourceError: "it needs more memory than this machine has free, or than its --max-memory allows",
    ConsentError: "it names files that it does not serve or a URL that is not public, or a link leaves the --data-dir",
    DataError: "its data, tokenizer or chat template can't be read on this machine",
    ConfigError: "it needs a script or a member's own data, or does not suit this machine's flags",
    ModelError: "its model can't be built or trained on this machine; compare the versions of transformers",
    LayoutError: "its model has other tensors on this machine; compare the versions of transformers",
    RunDirError: "this machine's folder for it is full, damaged or not writable",
    ExcludedError: "it has excluded this machine for bad work; `geo-diloco pardon RUN NAME` lets it back",
    RefusedError: "the run refused this machine, whose key is revoked or which needs another release of geo-diloco",
    GeoDilocoError: "its learner failed on this machine, or was killed for lack of memory",
}
"""All that the owner learns of a failure, by its type. An error's own message may quote what the learner has read."""


class GroupMember:
    """Follows announcements with one run at a time."""

    def __init__(
        self,
        membership: MemberFolder,
        config: PeerConfig,
        say: Callable[[str], None],
        node: TorchrunNode | None = None,
        *,
        is_job: bool = False,
        exits_with_run: bool = False,
        has_card: bool = False,
    ) -> None:
        """With `node`, the ranks of its job are this member's learner. A job fails where others skip a run."""
        self._is_job = is_job or exits_with_run
        self._exits_with_run = exits_with_run
        self._has_finished = False
        """Whether `_run` has ended during this member's life."""
        self._without_run = Silence()
        self.failure: GeoDilocoError | None = None
        """Why its job cannot go on."""
        self._membership = membership
        self._given = config
        self._has_card = has_card
        own: dict[str, Any] = {"run_dir": None, **self._volunteer_limits()}
        if not membership.invite.is_public:  # strangers never see a host name
            own["name"] = member_name(config)
        if membership.invite.is_for_volunteers:  # its console is that of a single run
            own["log_level"] = config.log_level
        self._config = config.model_copy(update=own)
        """Its limits are for all of this machine's processes together."""
        self._node = node
        self._hours = Hours.parse(config.hours) if config.hours else None
        self._say = say
        self._said: dict[str, str] = {}
        self._supervisor = ProcessSupervisor(Attempts(is_job=self._is_job), self.tell)
        self._standby = MemberStandby(membership, self._config, say)
        self._announced: Announcement | None = None
        self._ongoing = membership.ongoing()
        """Present if the run may go on without the owner."""
        self._heard_at = time.monotonic()
        self._needed_at = self._heard_at
        """When the learner last trained, or was cut off by the relays."""
        self.obstacle = ""
        """Why the owner could not be reached even if it were there."""
        self._owner_heard_at = -ABSENT_S
        """When the owner last spoke of `_run`."""
        self._pause_s = 0.0
        self._disk_checked_at = -DISK_EVERY_S
        self._kept = membership.reported_runs()
        self._run = self._ongoing.announcement.run if self._ongoing else ""
        self._is_done = self._has_seen_end
        """Whether this member has finished or skipped `_run`."""
        self._why_skipped = ""
        self._why_stopping = ""
        self.is_paused = False
        self.is_leaving = False

    def _volunteer_limits(self) -> dict[str, int]:
        return volunteer_limits(self._given, self._membership.disk_space(), has_card=self._has_card)

    @property
    def _learner(self) -> PeerProcess | None:
        return self._supervisor.process

    @property
    def is_busy(self) -> bool:
        return self._learner is not None or self._standby.is_busy

    @property
    def run_without_owner(self) -> Announcement | None:
        """The unfinished run about which the standbys must be asked, since the owner says nothing of it."""
        ongoing = self._ongoing
        return ongoing.announcement if ongoing and self._is_owner_away and not ongoing.has_seen_end else None

    @property
    def _is_owner_away(self) -> bool:
        return time.monotonic() - self._owner_heard_at > ASK_STANDBYS_S + self._pause_s

    @property
    def _has_seen_end(self) -> bool:
        return self._ongoing is not None and self._ongoing.has_seen_end

    @property
    def _is_in_run(self) -> bool:
        return self._announced is not None and self._announced.stage in _HAS_RUN and not self._is_done

    def report(self) -> dict[str, Any]:
        """Return the fields of `CheckIn` that change."""
        state, detail = self._state()
        return {
            "state": state,
            "detail": detail[:DETAIL_CHARACTERS_MAX],
            "run": self._run,
            "has_seen_end": self._has_seen_end,
            "standby": self._standby.state(),
            "standby_obstacle": self._standby.obstacle,
            "kept": self._kept,
        }

    def _state(self) -> tuple[MemberState, str]:
        restart = "its learner has failed, and starts again" if self._supervisor.attempts.failures else ""
        if self._learner is not None and self._learner.run and not self._why_skipped:
            state = self._learner.state
            return state, restart if state == MemberState.LOADING else ""
        if why := self._why_resting():
            return MemberState.RESTING, why
        if self._supervisor.attempts.failures and self._is_in_run and not self._why_skipped:
            return MemberState.LOADING, restart
        return MemberState.SKIPPED if self._why_skipped else MemberState.IDLE, self._why_skipped

    # ---- news

    def hear_obstacle(self, obstacle: str) -> None:
        """Say once that this machine is cut off, and once that it is not any more."""
        if obstacle and not self.obstacle:
            is_training = self._state()[0] == MemberState.TRAINING
            sequel = "training goes on, and is merged later" if is_training else "trying again"
            self.tell(f"{obstacle}; {sequel}", topic="link")
        elif self.obstacle and not obstacle:
            self.tell("connected again", topic="link")
        self.obstacle = obstacle

    def hear(self, announcement: Announcement) -> None:
        if self._membership.invite.is_for_volunteers:  # its user has offered no port, whatever the owner says
            announcement = announcement.model_copy(update={"is_trusted": False, "standby_invite": ""})
        self._pause_s = announcement.pause_s
        self._membership.take_contacts(announcement)
        self._standby.use_relays(announcement.relays)
        if announcement.awaited != self._membership.awaited:
            self._membership.set_awaited(announcement.awaited)
            self._disk_checked_at = -DISK_EVERY_S
        ongoing = self._ongoing
        is_silent_on_run = not announcement.run or announcement.stage == GroupStage.CLOSED
        if ongoing is not None and announcement.ongoing == ongoing.announcement.run and is_silent_on_run:
            news: dict[str, Any] = {"relays": announcement.relays}
            if not announcement.is_trusted:
                news |= {"is_trusted": False, "standby_invite": ""}
            self._remember(self._membership.at_known_relays(ongoing.announcement).model_copy(update=news))
            return
        was_over = self._announced is None or self._announced.stage not in _HAS_RUN
        if was_over and announcement.stage in _HAS_RUN and announcement.run == self._run and ongoing is None:
            self._try_again()  # the owner has resumed or extended it
        self._announced = announcement
        self._heard_at = self._owner_heard_at = time.monotonic()
        outlives_owner = announcement.run and announcement.ongoing == announcement.run
        if outlives_owner and announcement.invite:
            self._remember(announcement)
        elif not outlives_owner:
            self._set_ongoing(None)

    def hear_standbys(self, statuses: Sequence[RunStatus]) -> None:
        announced = self.run_without_owner
        if announced is None:
            return
        if any(each.finished for each in statuses) and self._learner is None:
            self._finish()
        elif any(each.role == "syncer" or self._is_elector_of(each) for each in statuses):
            self._announced = announced
            self._heard_at = time.monotonic()
            self.tell(f"{announced.title}: the run goes on without its owner's machine", topic="owner")

    def _is_elector_of(self, status: RunStatus) -> bool:
        key = RunDir(self._membership.run_folder(self._run)).identity_key
        with suppress(RunDirError):
            if key.exists() and status.election is not None:
                return Identity.load_or_create(key).peer_id in status.election.roster
        return False

    def _remember(self, announcement: Announcement) -> None:
        """Without the owner, nobody would tell learners to begin."""
        lasting = announcement.model_copy(update={"nonce": "0" * 32, "stage": GroupStage.TRAINING})
        earlier = self._ongoing
        has_seen_end = earlier is not None and earlier.announcement.run == lasting.run and earlier.has_seen_end
        self._set_ongoing(OngoingRun(announcement=lasting, has_seen_end=has_seen_end))

    def _set_ongoing(self, ongoing: OngoingRun | None) -> None:
        if ongoing != self._ongoing:
            self._ongoing = ongoing
            self._membership.save_ongoing(ongoing)

    # ---- actions

    def act(self) -> None:
        """Bring the processes and the folder in line with the last announcement. Call it often."""
        silent_s = time.monotonic() - self._heard_at
        if self._learner is not None:
            self._needed_at = time.monotonic() if self.obstacle else max(self._needed_at, self._learner.stepped_at)
        idle_s = min(silent_s, time.monotonic() - self._needed_at)
        if idle_s > ABSENT_S or silent_s > ABANDONED_S:
            self._announced = None
        if silent_s > ABANDONED_S:
            self._set_ongoing(None)
        if ended := self._supervisor.take_ended():
            self._take_outcome(*ended)
        self._standby.poll(self._run)
        announced = self._announced
        if announced is not None and announced.run not in ("", self._run):
            self._turn_to(announced)
        else:
            self._steer_learner(announced)
            self._steer_standby()
        self._look_after_disk()
        if self._node is not None and (lost := self._node.lost_node()):
            self._end_job(lost)
        if self._exits_with_run and not self.is_leaving:
            self._leave_after_run()

    def _leave_after_run(self) -> None:
        stage = self._announced.stage if self._announced else GroupStage.CLOSED
        is_over = self._has_finished or stage == GroupStage.FINISHED
        holds_model = self._membership.is_awaited(self._run)
        is_needed = self.is_busy or (holds_model and not self._is_owner_away)
        has_no_work = not self.is_busy and (is_over or stage == GroupStage.CLOSED)
        has_waited = self._without_run.measure(is_silent=has_no_work) > NO_RUN_S
        if is_over and (has_waited or not is_needed):
            self.is_leaving = True
            flags = ["--name", member_name(self._config), "--run-dir", str(self._membership.root)]
            if self._config.data_dir is not None:
                flags += ["--data-dir", str(self._config.data_dir)]
            if self._config.follow_links:
                flags.append("--follow-links")
            sequel = f"; for the owner to collect the model, join again with {command_line(flags)}"
            self.tell(f"exiting, since the run has ended{sequel if holds_model else ''}")
        elif has_waited:
            problem = f"--exit-with-run: {self._membership.invite.name} has had no run for {NO_RUN_S / 60:.0f} minutes"
            self._end_job(DirectoryError(problem, remedy="join again once its owner has started one"))

    def _end_job(self, failure: GeoDilocoError) -> None:
        if not self.is_leaving:
            self.failure = failure
            self.is_leaving = True

    def close(self) -> None:
        try:
            self._supervisor.close()
        finally:
            self._standby.close()

    def _turn_to(self, announced: Announcement) -> None:
        if self._learner is not None and self._learner.run:
            self._stop_learner("the owner has opened another run")
        elif self._standby.run:
            self._standby.leave()
        else:
            self._run = announced.run
            self._try_again()
            self._membership.remove_runs(keep=announced.run)
            self._disk_checked_at = -DISK_EVERY_S
            if announced.needs_format > THIS_RELEASE.wire:
                mismatch = WireMismatch(PeerRelease.from_user_agent(announced.release))
                self._skip("it needs a newer release of geo-diloco on this machine", mismatch)

    def _try_again(self) -> None:
        self._supervisor.attempts = Attempts(is_job=self._is_job)
        self._has_finished = False
        self._is_done = False
        self._why_skipped = ""
        self._standby.forget_failures()

    def _why_resting(self) -> str:
        if self.is_paused:
            return "paused by its user"
        is_outside_hours = self._hours is not None and time.time() not in self._hours
        return f"trains only at {self._config.hours}" if is_outside_hours else ""

    def _why_no_learner(self, announced: Announcement | None) -> str:
        if self.is_leaving:
            return "this member is leaving"
        if why := self._why_resting():
            return why
        if announced is None and self._membership.invite.is_public:
            return "nobody of the run answers, so it may be over; waiting for it, or for the next one"
        if announced is None:
            return "nobody of the run answers, so check this machine's connection"
        if announced.stage == GroupStage.PREPARING:
            return (
                "" if self._learner is not None or not self._supervisor.attempts.failures else "its learner has failed"
            )
        return "" if announced.stage in _HAS_RUN and not self._is_done else "the owner has stopped the run"

    def _stop_learner(self, why: str) -> None:
        if self._learner is not None and not self._learner.is_leaving:
            self._why_stopping = why
            if self.is_leaving:
                self.tell("leaving: the learner first hands in its work and saves its state")
            self._learner.leave()

    def _steer_learner(self, announced: Announcement | None) -> None:
        if why := self._why_no_learner(announced):
            self._stop_learner(why)
            return
        assert announced is not None
        config = self._learner_config(announced)
        learner = self._supervisor.keep_running(lambda: start_learners(config, self._say, self._node))
        if learner is None:
            return
        if learner.config != config:
            self._stop_learner("its share of this machine's limits has changed")
        if announced.stage not in _HAS_RUN or learner.is_leaving:
            return
        folder = self._membership.run_folder(self._run)
        if learner.can_join(folder):
            dht = portless_dht(config, has_relay=is_relayed(self._membership.contacts[0]))
            order = JoinOrder(
                invite=announced.invite,
                run_dir=folder,
                keeps_bases=True,
                public_group=self._membership.invite.group if self._membership.invite.is_public else "",
                download_limit=None if self._given.max_disk else self._membership.default_limit(),
                base_bytes=sum(announced.bases.values()),
                settings={"contacts": announced.standbys, "max_disk": self._disk_share(config, announced)} | dht,
            )
            learner.join(self._run, order)
            self.tell(f"{announced.title}: loading")
        if learner.is_ready:
            self._why_skipped = ""
        if announced.stage == GroupStage.TRAINING:
            learner.begin()
        if learner.state == MemberState.TRAINING:
            self.tell(f"{announced.title}: training")

    def _learner_config(self, announced: Announcement) -> PeerConfig:
        """A learner opens no port. It may vote, since the roster has at most one seat for each machine."""
        config = self._config
        shares = learner_settings(config) if self._standby.can_serve(announced) else config
        limits = {name: getattr(shares, name) for name in LIMITS if getattr(config, name)}
        if self._node is not None and config.max_memory:  # each rank applies it to itself
            limits["max_memory"] = max(LIMIT_MIN, shares.max_memory // self._node.local_size)
        return config.model_copy(update=limits | {"relay": "", "announce": ""})

    def _disk_share(self, config: PeerConfig, announced: Announcement) -> int:
        """Return the disk limit of a process that starts now with these settings, or 0 if there is none.

        Results that wait for the owner count towards the limit. That of `--volunteer` follows the free space.
        """
        if not config.max_disk:
            return 0
        total = self._given.max_disk or self._volunteer_limits()["max_disk"]
        served_run = self._run if self._standby.can_serve(announced) else ""
        left = total - self._membership.kept_bytes(without=served_run)
        return max(LIMIT_MIN, left * config.max_disk // self._config.max_disk)

    def _steer_standby(self) -> None:
        announced = self._ongoing.announcement if self._ongoing and self._is_owner_away else self._announced
        standby = self._standby
        if announced is not None and announced.is_trusted and standby.refusal:
            self.tell(f"the owner trusts this machine, but it {standby.refusal}", topic="standby")
        if announced is None or self.is_leaving or self._why_resting() or not self._wants_standby(announced):
            if self._learner is None or not self._learner.is_leaving:  # it may need the standby for its last work
                standby.leave()
            return
        can_join = standby.prepare(self._run)
        is_downloading = self._learner is not None and not self._learner.is_ready and self._run not in self._kept
        # After the download, the standby links to the learner's files.
        if announced.standby_invite and can_join and not is_downloading:
            config = self._config.model_copy(update={"max_disk": self._disk_share(self._config, announced)})
            standby.join(announced, config, has_default_limit=not self._given.max_disk)

    def _wants_standby(self, announced: Announcement) -> bool:
        if not self._standby.can_serve(announced):
            return False
        if announced.stage == GroupStage.FINISHED:
            return bool(announced.standby_invite or self._standby.run) and self._membership.is_awaited(self._run)
        if self._has_seen_end and self._run not in self._kept:  # there is nothing left to serve
            return False
        if self._kept.get(self._run) and self._is_owner_away:
            return self._standby.is_busy and time.monotonic() - self._standby.completed_at < LINGER_S
        return announced.stage in (GroupStage.PREPARING, *_HAS_RUN)

    def _take_outcome(self, learner: PeerProcess, outcome: LearnerOutcome) -> None:
        has_ended = self._announced is not None and self._announced.stage == GroupStage.FINISHED
        if not learner.run:
            if outcome.failure is not None:
                self._take_failure(learner, outcome.failure)
        elif outcome.is_finished or has_ended:
            self._finish()
            sequel = "" if self._exits_with_run else "; waiting for the next run"
            self.tell(f"finished, with {outcome.tokens:,} tokens from this machine{sequel}")
        elif learner.is_leaving or self.is_leaving:
            why = self._why_stopping if learner.is_leaving else "this member is leaving"
            merged = f"; the run has {outcome.tokens:,} tokens from this machine" if outcome.tokens else ""
            self.tell(f"stopped training: {why}{merged}")
        elif outcome.failure is None and not self._is_job:
            self._skip("its learner was told to leave")
        else:
            self._take_failure(learner, outcome.failure or GeoDilocoError("a signal has stopped its learner"))

    def _finish(self) -> None:
        self._has_finished = True
        self._is_done = True
        if self._ongoing is not None:
            self._set_ongoing(self._ongoing.model_copy(update={"has_seen_end": True}))
        self._remove_files()

    def _take_failure(self, learner: PeerProcess, failure: GeoDilocoError) -> None:
        if not self._supervisor.retry(learner, failure):
            self._skip(_reason_for_owner(failure), failure)
        elif isinstance(failure, UserError | ExcludedError) or self._supervisor.attempts.failures >= ATTEMPTS:
            self._why_skipped = f"{_reason_for_owner(failure)}; it keeps trying while the run lasts"

    def _skip(self, why: str, failure: GeoDilocoError | None = None) -> None:
        """The owner is told `why`. The failure's message stays on this machine."""
        self._is_done = True
        self._why_skipped = why
        if not checkpoints_in(self._membership.run_folder(self._run)):
            self._remove_files()
        if self._is_job:
            self.tell("this job cannot go on with the run, so it exits")
            self._end_job(failure or RefusedError(f"this job cannot train the run: {why}"))
        else:
            in_full = f"{failure} ({failure.code})" if failure else why
            self.tell(f"skipping this run: {in_full}")

    def _remove_files(self) -> None:
        self._membership.remove_runs(keep=self._standby.run)

    def _look_after_disk(self) -> None:
        announced = self._announced
        is_due = time.monotonic() - self._disk_checked_at >= DISK_EVERY_S
        is_told_over = announced is not None and announced.stage == GroupStage.FINISHED
        if (is_told_over or (is_due and self._has_seen_end)) and not self.is_busy:
            self._remove_files()
        if is_due:
            self._disk_checked_at = time.monotonic()
            self._make_room(announced)
        if is_due or self._standby.run:
            self._kept = self._membership.reported_runs()
        if self._standby.waiting_result and self._standby.waiting_result not in self._kept:
            self._standby.waiting_result = ""
            self._say("the model that waited here is deleted")

    def _make_room(self, announced: Announcement | None) -> None:
        is_learning = self._learner is not None and bool(self._learner.run)
        is_in_run = self._is_in_run
        self._membership.remove_old_runs(keep=self._run if is_learning or is_in_run or self._standby.run else "")
        with suppress(OSError):
            self._membership.limit_disk(self._given.max_disk, announced.bases if announced and is_in_run else {})

    def tell(self, text: str, *, topic: str = "run") -> None:
        """Print a line, unless it was the last on its topic."""
        if text != self._said.get(topic):
            self._said[topic] = text
            self._say(text)


def _reason_for_owner(failure: GeoDilocoError) -> str:
    kind = next(each for each in type(failure).__mro__ if each in _TOLD_TO_OWNER)
    return f"{_TOLD_TO_OWNER[kind]} ({failure.code})"


def member_name(config: PeerConfig) -> str:
    return config.name or socket.gethostname()[:64]


def serve_group(
    membership: MemberFolder,
    config: PeerConfig,
    say: Callable[[str], None],
    *,
    at_login: bool,
    node: TorchrunNode | None = None,
    is_job: bool = False,
    exits_with_run: bool = False,
) -> None:
    """Be a member until a signal or `geo-diloco leave` arrives.

    Raises RefusedError if the owner has removed it, and in a job the error after which that cannot go on.
    """
    if is_held(membership.root):
        remedy = "stop it with `geo-diloco leave`, or give a second member its own --run-dir"
        raise RunDirError(f"this machine already serves {membership.invite.name}, in {membership.root}", remedy=remedy)
    with ExitStack() as stack:
        commands = stack.enter_context(ExitStack())  # `geo-diloco leave` returns when this closes
        folder = hold(membership.root)
        stack.callback(folder.release)
        member_id = membership.enter().peer_id[:SHORT_ID]
        device, has_gpu, has_card = _describe_device(config, say)
        job = {"is_job": is_job, "exits_with_run": exits_with_run}
        member = GroupMember(membership, config, say, node, **job, has_card=has_card)
        if node is not None:
            device = f"{node.world_size} x {device}"
            stack.push(lambda kind, error, trace: node.dismiss_others(has_failed=error is not None))
        signals = stack.enter_context(StopSignals(lambda name: setattr(member, "is_leaving", True)))
        signals.has_deadline = config.leave_within > 0
        with suppress(OSError, ConfigError):
            server = CommandServer(membership.invite.group, lambda request: _obey(member, membership, request))
            commands.enter_context(closing(server))
            folder.record_socket(server.path)
        stack.enter_context(closing(member))
        if at_login:
            entry = membership.login.add(
                membership.invite.to_string(), config.model_copy(update={"run_dir": folder.root})
            )
            say(f"this member now starts at every login, until `geo-diloco group leave`; see {entry}")
        name = member_name(config)
        who = f"{name} ({device}, id {member_id})"
        say(f"{who} is waiting for runs of {membership.invite.name}; leave it running. Ctrl-C stops only this machine")
        description = {"name": name, "device": device[:100], "has_gpu": has_gpu, "has_address": config.can_serve}
        if membership.invite.is_for_volunteers:  # the owner keeps no record of it
            description = {"name": ""}
        is_member = asyncio.run(_follow(member, membership, **description))
        if not is_member and membership.invite.is_for_volunteers:
            membership.end()
            say(f"{membership.invite.name} has closed, so this machine has left it and deleted its files. Thank you!")
        elif not is_member:
            raise _end_refused(membership, say)
        if member.failure is not None:
            raise member.failure


def _end_refused(membership: MemberFolder, say: Callable[[str], None]) -> RefusedError:
    """End the membership, but keep what the owner may lack: a group that has lost its record refuses everybody."""
    waiting = membership.waiting_runs()
    membership.end(keep=waiting)
    for run, is_finished in waiting.items():
        what = "the finished model" if is_finished else "what may be the only copy"
        export = command_line(["geo-diloco", "export", str(membership.standby_folder(run)), "--merge", "--to", run[:8]])
        say(f"this machine still holds {what} of run {run[:8]}; to save it, run `{export}`")
    if waiting:
        leave = command_line(["geo-diloco", "group", "leave", str(membership.root)])
        say(f"The owner can collect that once this machine has joined again. To delete it, run `{leave}`")
    return RefusedError(
        f"{membership.invite.name} does not admit this machine: it was removed, its invite was replaced when "
        "another member was, or the group is full",
        remedy="ask the owner for the current invite",
    )


def _describe_device(config: PeerConfig, say: Callable[[str], None]) -> tuple[str, bool, bool]:
    with closing(PeerProcess(config, say, role="describe")) as process:
        outcome = process.wait()
    if process.device is None:
        raise outcome.failure or GeoDilocoError("the check of this machine's device was stopped")
    return process.device


async def _follow(member: GroupMember, membership: MemberFolder, **description: Any) -> bool:
    """Return once the member has left, or False once the owner has refused it."""
    is_member = True

    async def keep_asking(client: GroupClient) -> None:
        nonlocal is_member
        pause_s = 0.0
        while True:
            report = member.report()
            answer = await client.check_in(**report)
            member.hear_obstacle(client.obstacle)
            if answer is not None and answer.stage == GroupStage.REFUSED:
                is_member = False
                member.is_leaving = True
                return
            if answer is None:
                await asyncio.sleep(max(SEARCH_S, pause_s))
            else:
                member.hear(answer)
                pause_s = answer.pause_s
                await (asyncio.sleep(pause_s) if pause_s else _wait_for_news(member, report["state"]))

    async def keep_asking_standbys() -> None:
        while True:
            announced = member.run_without_owner
            if announced is not None:
                member.hear_standbys(await ask_standbys(announced))
            await asyncio.sleep(ASK_STANDBYS_S if announced else SEARCH_S)

    async with make_session() as session:
        client = GroupClient(membership, session, **description)
        tasks = [asyncio.create_task(keep_asking(client)), asyncio.create_task(keep_asking_standbys())]
        try:
            while member.is_busy or not member.is_leaving:
                for each in filter(asyncio.Task.done, tasks):
                    each.result()
                member.act()
                await asyncio.sleep(TICK_S)
        finally:
            for each in tasks:
                each.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                await client.check_in(state=MemberState.OFFLINE)
    return is_member


async def _wait_for_news(member: GroupMember, told: MemberState) -> None:
    """Return when the next check-in is due, or when the member's state is no longer the one that the owner was told."""
    period_s = READY_CHECK_IN_S if told == MemberState.READY else CHECK_IN_S
    for _ in range(math.ceil(period_s / TICK_S)):
        await asyncio.sleep(TICK_S)
        if member.report()["state"] != told:
            return


def _obey(member: GroupMember, membership: MemberFolder, request: str) -> PeerState:
    if request in ("pause", "resume"):
        member.is_paused = request == "pause"
    elif request == "leave":
        member.is_leaving = True
    report = member.report()
    paused = "pausing" if member.is_busy else "paused"
    return PeerState(
        run=report["run"],
        run_dir=str(membership.root.resolve()),
        pid=os.getpid(),
        role=MEMBER_ROLE,
        state="leaving" if member.is_leaving else paused if member.is_paused else report["state"],
        pause_reasons=[MANUAL_PAUSE] * member.is_paused,
    )


def leave_group(membership: MemberFolder) -> bool:
    """Stop the member, tell the owner if it answers, and delete the key, without which no run admits this machine.

    Return whether the owner was told.
    """

    async def take_leave() -> Announcement | None:
        async with make_session() as session:
            return await GroupClient(membership, session, name="").check_in(state=MemberState.LEFT)

    if is_held(membership.root):
        send_command("leave", str(membership.root), wait_s=600.0)
    folder = hold(membership.root)
    try:
        answer = asyncio.run(take_leave())
        membership.end()
    finally:
        folder.release()
    return answer is not None
