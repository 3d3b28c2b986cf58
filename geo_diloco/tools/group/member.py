"""Serve a group's runs, one after another. Only the learner of each run, a process of its own, imports torch."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from typing import Any

from geo_diloco.common.proxies import ProxyError
from geo_diloco.config import PeerConfig
from geo_diloco.config.hours import Hours
from geo_diloco.errors import (
    ConfigError,
    ConsentError,
    DataError,
    DiskShortageError,
    GeoDilocoError,
    LayoutError,
    ModelError,
    RefusedError,
    RemoteProtocolError,
    ResourceError,
    RunDirError,
    TransferError,
    UserError,
)
from geo_diloco.node.api.signals import StopSignals
from geo_diloco.node.control.channel import MANUAL_PAUSE, MEMBER_ROLE, CommandServer, PeerState
from geo_diloco.node.control.commands import send_command
from geo_diloco.node.folder.rundir import hold, is_held
from geo_diloco.runtime.net.client import Session, make_session, post_check_in
from geo_diloco.runtime.net.relay import RelayDownError, RelayRefusedError
from geo_diloco.runtime.wire.group import (
    DETAIL_CHARACTERS_MAX,
    FORMAT,
    Announcement,
    CheckIn,
    GroupStage,
    MemberState,
    admission_proof,
)
from geo_diloco.runtime.wire.urls import url_from_address
from geo_diloco.tools.group.membership import MemberFolder
from geo_diloco.tools.group.process import LearnerOutcome, LearnerProcess

CHECK_IN_S = 0.5
SEARCH_S = 2.0
"""The time between check-ins while the owner is away."""
ANSWER_S = 8.0
ABSENT_S = 120.0
"""A learner gives back its memory if the owner has not answered for this long."""
ATTEMPTS = 3
"""How often a learner may crash in one run, before the member skips it."""
DISK_EVERY_S = 5.0
TICK_S = 0.1
_HAS_RUN = (GroupStage.GATHERING, GroupStage.TRAINING)
_FINAL_FAILURES = (UserError, RefusedError, LayoutError)
_TOLD_TO_OWNER: dict[type, str] = {
    DiskShortageError: "it needs more disk space than this machine has free, or than its --max-disk allows",
    ResourceError: "it needs more memory than this machine has free, or than its --max-memory allows",
    ConsentError: "it names files that it does not serve, or a URL that is not public",
    DataError: "its data, tokenizer or chat template can't be read on this machine",
    ConfigError: "it needs a script or a member's own data, or does not suit this machine's flags",
    ModelError: "its model can't be built or trained on this machine; compare the versions of transformers",
    LayoutError: "its model has other tensors on this machine; compare the versions of transformers",
    RunDirError: "this machine's folder for it is full, damaged or not writable",
    RefusedError: "it refused this machine, or needs a newer release of geo-diloco on it",
    GeoDilocoError: "its learner failed on this machine, or was killed for lack of memory",
}
"""All that the owner learns of a failure, by its type. An error's own message may quote what the learner has read."""


class GroupClient:
    """Asks the owner what to do. Create it on the event loop."""

    def __init__(self, membership: MemberFolder, session: Session, **description: Any) -> None:
        """`description` has the fields of `CheckIn` that do not change."""
        invite = membership.invite
        self._identity = membership.identity()
        self._session = session
        self._urls = [url_from_address(each, peer=invite.group) for each in invite.contacts]
        self._answering: str | None = None
        self.obstacle = ""
        """Why the owner could not be reached even if it were there. Its own absence is normal."""
        member = self._identity.peer_id
        proof = admission_proof(invite.secret, member)
        self._fields = description | {"group": invite.group, "member": member, "proof": proof}

    async def check_in(self, state: MemberState, detail: str = "", run: str = "") -> Announcement | None:
        """Return the owner's answer, or None if none of its addresses gives one."""
        fields: dict[str, Any] = {"state": state, "detail": detail[:DETAIL_CHARACTERS_MAX], "run": run}
        message = CheckIn(**self._fields, **fields, nonce=secrets.token_hex(16))
        urls = [self._answering] if self._answering else self._urls
        requests = [asyncio.create_task(self._ask(url, message)) for url in urls]
        self._answering = None
        try:
            for request in asyncio.as_completed(requests):
                if answer := await request:
                    return answer
        finally:
            for each in requests:
                each.cancel()
            await asyncio.gather(*requests, return_exceptions=True)
        return None

    async def _ask(self, url: str, message: CheckIn) -> Announcement | None:
        try:
            async with asyncio.timeout(ANSWER_S):
                data = await post_check_in(self._session, url, message.signed(self._identity))
            answer = Announcement.answering(message, data)
        except (TransferError, RemoteProtocolError, TimeoutError) as error:
            if isinstance(error.__cause__, RelayDownError | ProxyError):
                self.obstacle = error.__cause__.problem
            elif isinstance(error.__cause__, RelayRefusedError):
                self.obstacle = ""
            return None
        self._answering = url
        self.obstacle = ""
        return answer


class GroupMember:
    """Follows announcements with one learner at a time."""

    def __init__(self, membership: MemberFolder, config: PeerConfig, say: Callable[[str], None]) -> None:
        self._membership = membership
        self._config = config.model_copy(update={"run_dir": None, "name": member_name(config)})
        self._hours = Hours.parse(config.hours) if config.hours else None
        self._say = say
        self._said = ""
        self._learner: LearnerProcess | None = None
        self._announced: Announcement | None = None
        self._heard_at = time.monotonic()
        self._disk_checked_at = -DISK_EVERY_S
        self._run = ""
        self._crashes = 0
        self._is_done = False
        """Whether this member has finished or skipped `_run`."""
        self._why_skipped = ""
        self.is_paused = False
        self.is_leaving = False

    @property
    def is_busy(self) -> bool:
        return self._learner is not None

    def report(self) -> tuple[MemberState, str, str]:
        """Return the state, its reason, and the run that it refers to."""
        learner = self._learner
        if learner is not None and learner.run and learner.is_ready:
            return MemberState.TRAINING if learner.has_begun else MemberState.READY, "", self._run
        if learner is not None and learner.run:
            return MemberState.LOADING, "", self._run
        if why := self._why_resting():
            return MemberState.RESTING, why, self._run
        return MemberState.SKIPPED if self._why_skipped else MemberState.IDLE, self._why_skipped, self._run

    def hear(self, announcement: Announcement) -> None:
        self._announced = announcement
        self._heard_at = time.monotonic()

    def act(self) -> None:
        """Bring the learner and the folder in line with the last announcement. Call it often."""
        if self._announced is not None and time.monotonic() - self._heard_at > ABSENT_S:
            self._announced = None
        if self._learner is not None and (outcome := self._learner.poll()) is not None:
            self._take_outcome(self._learner, outcome)
            self._learner = None
        announced = self._announced
        is_other_run = announced is not None and announced.run not in ("", self._run)
        if self._learner is not None and self._learner.run and is_other_run:
            self._learner.leave()
        elif announced is not None and is_other_run:
            self._turn_to(announced)
        elif announced is not None and self._wants_learner(announced):
            self._steer(announced)
        elif self._learner is not None:
            self._learner.leave()
        elif announced is not None and announced.stage == GroupStage.FINISHED:
            self._membership.remove_runs()
        self._look_after_disk()

    def close(self) -> None:
        if self._learner is not None:
            self._learner.close()

    def _why_resting(self) -> str:
        if self.is_paused:
            return "paused by its user"
        is_outside_hours = self._hours is not None and time.time() not in self._hours
        return f"trains only at {self._config.hours}" if is_outside_hours else ""

    def _wants_learner(self, announced: Announcement) -> bool:
        if self.is_leaving or self._why_resting():
            return False
        if announced.stage == GroupStage.PREPARING:
            return self._learner is not None or not self._crashes
        return announced.stage in _HAS_RUN and not self._is_done

    def _turn_to(self, announced: Announcement) -> None:
        self._run = announced.run
        self._crashes = 0
        self._is_done = False
        self._why_skipped = ""
        self._membership.remove_runs(keep=announced.run)
        self._disk_checked_at = -DISK_EVERY_S
        if announced.needs_format > FORMAT:
            self._skip("it needs a newer release of geo-diloco on this machine")

    def _steer(self, announced: Announcement) -> None:
        if self._learner is None:
            self._learner = LearnerProcess(self._config, self._say)
        learner = self._learner
        if announced.stage not in _HAS_RUN or learner.is_leaving:
            return
        folder = self._membership.run_folder(self._run)
        if not learner.run and not is_held(folder):  # the learner of a member that was killed may still be leaving
            learner.join(self._run, announced.invite, folder, keeps_bases=True)
            self.tell(f"{announced.title}: loading")
        if announced.stage == GroupStage.TRAINING:
            learner.begin()
        if learner.is_ready and learner.has_begun:
            self.tell(f"{announced.title}: training")

    def _take_outcome(self, learner: LearnerProcess, outcome: LearnerOutcome) -> None:
        has_ended = self._announced is not None and self._announced.stage == GroupStage.FINISHED
        if not learner.run:
            self._crashes += outcome.failure is not None
        elif outcome.is_finished or has_ended:
            self._is_done = True
            self._membership.remove_runs()
            self.tell(f"finished, with {outcome.tokens:,} tokens from this machine; waiting for the next run")
        elif learner.is_leaving:
            self.tell(f"stopped training: {self._why_resting() or 'this member or the owner has stopped'}")
        elif outcome.failure is None:
            self._skip("its learner was told to leave")
        else:
            self._take_failure(outcome.failure)

    def _take_failure(self, failure: GeoDilocoError) -> None:
        self._crashes += 1
        if isinstance(failure, _FINAL_FAILURES) or self._crashes >= ATTEMPTS:
            self._skip(_reason_for_owner(failure), in_full=f"{failure} ({failure.code})")
        else:
            self.tell(f"{failure}; trying again")

    def _skip(self, why: str, *, in_full: str = "") -> None:
        """The owner is told `why`. `in_full` stays on this machine."""
        self._is_done = True
        self._why_skipped = why
        self._membership.remove_runs()
        self.tell(f"skipping this run: {in_full or why}")

    def _look_after_disk(self) -> None:
        if time.monotonic() - self._disk_checked_at < DISK_EVERY_S:
            return
        self._disk_checked_at = time.monotonic()
        is_in_run = self._announced is not None and self._announced.stage in _HAS_RUN and not self._is_done
        if self._learner is None:
            self._membership.remove_abandoned_runs()
        bases = self._announced.bases if self._announced is not None and is_in_run else {}
        with suppress(OSError):
            self._membership.limit_disk(self._config.max_disk, bases)

    def tell(self, text: str) -> None:
        if text != self._said:
            self._said = text
            self._say(text)


def _reason_for_owner(failure: GeoDilocoError) -> str:
    kind = next(each for each in type(failure).__mro__ if each in _TOLD_TO_OWNER)
    return f"{_TOLD_TO_OWNER[kind]} ({failure.code})"


def member_name(config: PeerConfig) -> str:
    return config.name or socket.gethostname()[:64]


def serve_group(membership: MemberFolder, config: PeerConfig, say: Callable[[str], None], *, at_login: bool) -> None:
    """Be a member until a signal or `geo-diloco leave` arrives. Raises RefusedError if the owner has removed it."""
    if is_held(membership.root):
        remedy = "stop it with `geo-diloco leave`, or give a second member its own --run-dir"
        raise RunDirError(f"this machine already serves {membership.invite.name}, in {membership.root}", remedy=remedy)
    member = GroupMember(membership, config, say)
    with ExitStack() as stack:
        commands = stack.enter_context(ExitStack())  # `geo-diloco leave` returns when this closes
        folder = hold(membership.root)
        stack.callback(folder.release)
        membership.enter()
        device, has_gpu = _describe_device(config, say)
        stack.enter_context(StopSignals(lambda name: setattr(member, "is_leaving", True)))
        with suppress(OSError, ConfigError):
            server = CommandServer(membership.invite.group, lambda request: _obey(member, membership, request))
            commands.enter_context(closing(server))
            folder.record_socket(server.path)
        stack.enter_context(closing(member))
        if at_login:
            entry = membership.start_at_login(config)
            say(f"this member now starts at every login, until `geo-diloco group leave`; see {entry}")
        name = member_name(config)
        say(f"{name} ({device}) is waiting for runs of {membership.invite.name}; leave it running, or press Ctrl-C")
        is_member = asyncio.run(_follow(member, membership, name=name, device=device[:100], has_gpu=has_gpu))
        if not is_member:
            membership.end()
            raise RefusedError(
                f"{membership.invite.name} does not admit this machine: it was removed, its invite was replaced when "
                "another member was, or the group is full",
                remedy="ask the owner for the current invite",
            )


def _describe_device(config: PeerConfig, say: Callable[[str], None]) -> tuple[str, bool]:
    with closing(LearnerProcess(config, say, describes=True)) as process:
        outcome = process.wait()
    if process.device is None:
        raise outcome.failure or GeoDilocoError("the check of this machine's device was stopped")
    return process.device


async def _follow(member: GroupMember, membership: MemberFolder, **description: Any) -> bool:
    """Return once the member has left, or False once the owner has refused it."""
    is_member = True

    async def keep_asking(client: GroupClient) -> None:
        nonlocal is_member
        while True:
            was_cut_off = bool(client.obstacle)
            answer = await client.check_in(*member.report())
            if bool(client.obstacle) != was_cut_off:
                member.tell("connected again" if was_cut_off else f"{client.obstacle}; trying again")
            if answer is not None and answer.stage == GroupStage.REFUSED:
                is_member = False
                member.is_leaving = True
                return
            if answer is not None:
                member.hear(answer)
            await asyncio.sleep(SEARCH_S if answer is None else CHECK_IN_S)

    async with make_session() as session:
        client = GroupClient(membership, session, **description)
        asking = asyncio.create_task(keep_asking(client))
        try:
            while member.is_busy or not member.is_leaving:
                if asking.done():
                    asking.result()
                member.act()
                await asyncio.sleep(TICK_S)
        finally:
            asking.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                await client.check_in(MemberState.OFFLINE)
    return is_member


def _obey(member: GroupMember, membership: MemberFolder, request: str) -> PeerState:
    if request in ("pause", "resume"):
        member.is_paused = request == "pause"
    elif request == "leave":
        member.is_leaving = True
    state, _, run = member.report()
    paused = "pausing" if member.is_busy else "paused"
    return PeerState(
        run=run,
        run_dir=str(membership.root.resolve()),
        pid=os.getpid(),
        role=MEMBER_ROLE,
        state="leaving" if member.is_leaving else paused if member.is_paused else state,
        pause_reasons=[MANUAL_PAUSE] * member.is_paused,
    )


def leave_group(membership: MemberFolder) -> None:
    """Stop the member, tell the owner if it answers, and delete the key, without which no run admits this machine."""

    async def take_leave() -> None:
        async with make_session() as session:
            await GroupClient(membership, session, name="").check_in(MemberState.LEFT)

    if is_held(membership.root):
        send_command("leave", str(membership.root), wait_s=600.0)
    folder = hold(membership.root)
    try:
        asyncio.run(take_leave())
        membership.end()
    finally:
        folder.release()
