"""The owner's side of a takeover: say whether one is possible, follow another syncer, and take a lost run back."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, NamedTuple

from geo_diloco.errors import GeoDilocoError, TransferError
from geo_diloco.groups.folder import SHORT_ID, MemberRecord, MemberSighting
from geo_diloco.groups.stakes import MUCH_WORK_S, missed_seconds
from geo_diloco.monitoring.outlook import duration_text
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.folder.credentials import folder_principal
from geo_diloco.node.folder.finished import recorded_run_end
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.search import try_peer
from geo_diloco.protocol.ballots import majority
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.net.client import fetch_status, known_relays
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.storage.archive import Shortfall
from geo_diloco.runtime.wire.group import MemberState, StandbyState
from geo_diloco.runtime.wire.status import RunStatus, SyncerInfo
from geo_diloco.runtime.wire.urls import at_relays, relay_endpoints, url_from_address
from geo_diloco.serving.crew import GroupCrew
from geo_diloco.system import command_line

if TYPE_CHECKING:
    from geo_diloco.node.api.founder import Founder

ASK_EVERY_S = 2.0
ANSWER_S = 8.0
REPORT_ATTEMPTS = 8
STORE_S = 30.0
STORE_POLL_S = 0.2
RECLAIM_S = 45.0
"""The shortest wait for a trusted member that is gone. Its restart takes less."""
SETTLE_S = 10.0
"""How long a state that may pass by itself must last before the owner is told."""
COLLECT_S = 120.0
"""How long a finished run waits for the kept snapshots of a member that is online."""
_UNCOLLECTED = {
    Shortfall.SILENT: ("does not answer, and may have kept snapshots that this machine lacks", "once it is back"),
    Shortfall.DOWNLOAD_FAILED: ("has kept snapshots whose download has failed", "to try again"),
    Shortfall.NO_ROOM: ("has kept snapshots for which this machine has no room", "once you have made room"),
}
_TOO_FEW_MACHINES = (Why.NEEDS_THIRD_MACHINE.name, Why.NEEDS_SECOND_MACHINE.name)


class _Outlook(NamedTuple):
    text: str
    may_pass: bool = False


class Succession:
    """Use it from the thread that serves the run."""

    def __init__(self, founder: Founder, crew: GroupCrew, group: str, say: Callable[[str], None]) -> None:
        self._founder = founder
        self._crew = crew
        self._group = group
        self._say = say
        self._thread = NodeThread("geo_diloco syncer's status")
        self._closing = AsyncExitStack()
        principal = folder_principal(RunDir(founder.run_dir), founder.info.run)
        self._session = self._thread.wait(self._closing.enter_async_context(signed_session(principal)))
        self._remote: RunStatus | None = None
        self._asked_at = -ASK_EVERY_S
        self._served_at = time.monotonic()
        self._looked_at = time.monotonic()
        self._is_alone = False
        self._said: dict[str, str] = {}
        self._outlook: _Outlook | None = None
        self._outlook_since = 0.0
        self._report_attempts = 0
        self._collecting_since = 0.0

    def close(self) -> None:
        try:
            self._thread.wait(self._closing.aclose())
        finally:
            self._thread.stop()

    def syncers_status(self, own: RunStatus, *, is_fresh: bool = False) -> RunStatus | None:
        """Return the status of the syncer, or of the last one of a finished run. None if it does not answer."""
        syncer = _last_syncer(own)
        if own.role == "syncer" or (own.finished and syncer is not None and syncer.peer == own.peer):
            return own
        if syncer is None or syncer.peer == own.peer or not syncer.address:
            return None
        if is_fresh or time.monotonic() - self._asked_at >= ASK_EVERY_S:
            known_relays(self._session).contacts = lambda: self._crew.contacts
            url = url_from_address(syncer.address, peer=syncer.peer)
            answer = self._thread.wait(try_peer(fetch_status(self._session, url), ANSWER_S))
            self._asked_at = time.monotonic()
            self._remote = None if answer is None else RunStatus.parse(answer)
        remote = self._remote
        return remote if remote is not None and (remote.role == "syncer" or remote.finished) else None

    def successor(self, status: RunStatus, *, with_corpus: bool = False) -> str | None:
        """Return the name of a member that can take over, or has done so. A standby is ready once it has the corpus."""
        standbys = (status.election.standbys or []) if status.election else []
        peers = [status.peer, *(each.peer for each in standbys if each.here and each.stored_seq is not None)]
        members = filter(None, map(self._crew.member_of, peers))
        for member, seen in members:
            is_ready = seen.standby != StandbyState.CHANGING
            if seen.stands_by(self._crew.run) and (is_ready or not with_corpus):
                return member.name
        return None

    # ---- telling the owner

    def tell_outlook(self, status: RunStatus) -> None:
        """Say in one line whether the run would survive this machine, and again if that changes."""
        outlook = self._outlook_of(status)
        if outlook != self._outlook:
            self._outlook = outlook
            self._outlook_since = time.monotonic()
        has_settled = time.monotonic() - self._outlook_since >= SETTLE_S
        if outlook is not None and (has_settled or not outlook.may_pass):
            self._tell("outlook", outlook.text)
        if names := " and ".join(each.name for each in self._crew.abandoned_models()):
            kept = "keeps that model until this machine has finished the run itself"
            self._tell("abandoned", f"{names} had finished the run while out of reach, and {kept}")

    def _outlook_of(self, status: RunStatus) -> _Outlook | None:
        """Return None if there is nothing new to say yet."""
        crew = self._crew
        waits = "the run would wait for this machine"
        obstacles = {member.name: crew.why_no_standby(seen) for member, seen in crew.trusted()}
        if not obstacles:
            return _Outlook(f"{waits}; to let a member take over, run `geo-diloco group trust {self._group} MEMBER`")
        is_cut_off = not any(seen.is_online for _, seen in crew.members.values())
        if crew.is_cut_off or (is_cut_off and "outlook" in self._said):  # the members may be going on already
            return None
        if all(obstacles.values()):
            reasons = ", and ".join(f"{name} {why}" for name, why in obstacles.items())
            return _Outlook(f"{waits}, because {reasons}", may_pass="outlook" in self._said)
        name = self.successor(status, with_corpus=True)
        names = " or ".join(each for each, why in obstacles.items() if not why)
        if name is None or status.election is None:
            is_first = "outlook" not in self._said
            return _Outlook(f"{waits} until {names} has a copy of it") if is_first else None
        others = [each for each in status.election.electors if each.here and each.peer != self._founder.info.peer]
        if len(others) >= majority(len(status.election.roster)):
            return _Outlook(f"the run would survive this machine: {names} can take over")
        if MemberState.LOADING in crew.states() or status.election.roster_plan_code not in _TOO_FEW_MACHINES:
            return None
        rule = "an election needs three separate machines"
        sharing = "members on one computer count as one, unless the manifest sets election.one_machine"
        text = f"{waits}, because {rule} ({sharing}); --detach hands it over to {name}"
        return _Outlook(text, may_pass=sum(seen.is_online for _, seen in crew.members.values()) > 1)

    def _tell(self, topic: str, text: str) -> None:
        if self._said.get(topic) != text:
            self._said[topic] = text
            self._say(text)

    # ---- a run without a syncer

    def reclaim_if_lost(self, *, has_syncer: bool) -> None:
        """Make this machine the only elector, once the members that could serve have been gone for long enough."""
        crew = self._crew
        self._founder._explain_elections(explains=not crew.has_result)  # a finished run needs none
        is_starting = any(seen.stands_by(crew.run) and not seen.standby_obstacle for _, seen in crew.trusted())
        is_served = has_syncer or is_starting
        may_return = crew.is_cut_off and bool(_holders(crew))  # a relay's return brings them back
        if self._has_just_returned() or is_served or may_return or not crew.is_shared:
            self._served_at = time.monotonic()
            return
        waited_s = time.monotonic() - self._served_at
        if waited_s < SETTLE_S:
            return
        behind_s = missed_seconds(RunDir(self._founder.run_dir)) - waited_s
        patience_s = patience(crew, behind_s)
        if waited_s < patience_s:
            self._tell("lost", self._waiting_text(patience_s))
            return
        from geo_diloco.tools.admin.reform import reform

        self._say("no member serves the run, so this machine goes on from the work that it has")
        try:
            reform(str(self._founder.run_dir), [self._founder.info.peer], confirm=lambda plan: True)
        except GeoDilocoError as error:
            self._say(f"warning: {error.problem}; trying again")
        self._served_at = time.monotonic()

    def _has_just_returned(self) -> bool:
        """Whether this machine was asleep or cut off until now. That time says nothing about a trusted member."""
        has_slept = time.monotonic() - self._looked_at > ANSWER_S + SETTLE_S
        was_alone = self._is_alone
        self._looked_at = time.monotonic()
        self._is_alone = not any(seen.is_online for _, seen in self._crew.members.values())
        return has_slept or (was_alone and not self._is_alone)

    def _waiting_text(self, patience_s: float) -> str:
        crew = self._crew
        holders = _holders(crew)
        reasons = [(each.name, crew.why_no_standby(seen)) for each, seen in holders.values()]
        facts = ", and ".join(f"{name} {why or 'is starting'}" for name, why in reasons)
        limit = "" if math.isinf(patience_s) else f" for {duration_text(patience_s)}"
        awaited = "the finished model" if crew.has_result else "the run's newest work"
        if crew.has_result and recorded_run_end(RunDir(self._founder.run_dir)):
            awaited = "the kept snapshots"
        ids = [key[:SHORT_ID] for key in holders]
        command = command_line(["geo-diloco", "group", "trust", self._group, *ids, "--revoke"])
        if not any(seen.is_online for _, seen in holders.values()):
            facts += ". If its `join` has ended, have its user run that again"
        return f"waiting{limit} for {awaited}, but {facts}. To give it up and go on, run `{command}`"

    # ---- the end

    def final_status(self, own: RunStatus) -> RunStatus | None:
        """Return the status with the report, or this machine's if nobody has one. None means to ask again."""
        syncer = _last_syncer(own)
        holder = self._crew.member_of(syncer.peer) if syncer else None
        if holder is None or not self._can_serve(*holder):
            return self.syncers_status(own, is_fresh=True) or own
        if holder[1].standby != StandbyState.COMPLETE:
            return None
        self._report_attempts += 1
        status = self.syncers_status(own, is_fresh=True)
        return status or (own if self._report_attempts >= REPORT_ATTEMPTS else None)

    def collect_snapshots(self) -> bool | None:
        """Copy the members' kept snapshots, and return whether this machine has them all. None means to ask again."""
        self._collecting_since = self._collecting_since or time.monotonic()
        is_patient = time.monotonic() - self._collecting_since < COLLECT_S
        lacking = []
        for member, seen in _holders(self._crew).values():
            shortfall = self._copy_snapshots(member, seen)
            may_pass = shortfall != Shortfall.NO_ROOM and self._can_serve(member, seen)
            if shortfall is not None and may_pass and is_patient:
                return None
            if shortfall is not None:
                lacking.append((member.name, shortfall))
        again = command_line(["geo-diloco", "start", str(self._founder.run_dir)])
        for name, shortfall in lacking:
            problem, remedy = _UNCOLLECTED[shortfall]
            self._say(f"warning: {name} {problem}. It keeps them for you; {remedy}, run `{again}`")
        return not lacking

    def _copy_snapshots(self, member: MemberRecord, seen: MemberSighting) -> Shortfall | None:
        """A standby may still keep a snapshot until it has completed the run."""
        if not (seen.stands_by(self._crew.run) and seen.standby == StandbyState.COMPLETE):
            return Shortfall.SILENT
        known = filter(None, [member.copies[self._crew.run].address])
        for address in at_relays(known, relay_endpoints(self._crew.contacts)):
            shortfall = self._founder._copy_snapshots(url_from_address(address))
            if shortfall != Shortfall.SILENT:
                return shortfall
        return Shortfall.SILENT

    def _can_serve(self, member: MemberRecord, seen: MemberSighting) -> bool:
        return member.is_trusted and self._crew.run in seen.kept and not self._crew.why_no_standby(seen)


def patience(crew: GroupCrew, behind_s: float) -> float:
    """Return how long to wait for the trusted members, if this machine has missed `behind_s` of the run.

    That much work could be lost, so waiting longer would cost more than doing it again. A member that will return, or
    that may hold the finished model or much work, is worth any wait: only the user may give those up.
    """
    holders = _holders(crew).values()
    if not holders:
        return 0.0
    witnesses = [seen for _, seen in crew.members.values() if seen.is_online and seen.run == crew.run]
    may_be_finished = not witnesses or any(seen.has_seen_end for seen in witnesses)
    is_finished = any(member.holds_model(crew.run) for member, _ in holders)
    will_return = any(seen.is_online and crew.run in seen.kept for _, seen in holders)
    if is_finished or may_be_finished or will_return or behind_s >= MUCH_WORK_S:
        return math.inf
    return max(RECLAIM_S, round(behind_s, -1))


def _holders(crew: GroupCrew) -> dict[str, tuple[MemberRecord, MemberSighting]]:
    """Return the members that may have newer work than this machine, by their ids."""
    members = crew.members.items()
    return {key: (member, seen) for key, (member, seen) in members if member.is_trusted and crew.run in member.copies}


def _last_syncer(status: RunStatus) -> SyncerInfo | None:
    """Nobody follows the syncer of a finished run, but its chain names it."""
    if status.finished and status.election is not None and status.election.syncer is not None:
        peer, address = status.election.syncer
        return SyncerInfo(peer=peer, address=address)
    return status.served_by


def status_with_model(read: Callable[[], RunStatus]) -> RunStatus:
    """Return a finished run's status once it passes `check_has_model`. After catching up, the disk may lag behind."""
    deadline = time.monotonic() + STORE_S
    while True:
        own = read()
        try:
            check_has_model(own)
            return own
        except TransferError:
            if time.monotonic() >= deadline:
                raise
        time.sleep(STORE_POLL_S)


def check_has_model(own: RunStatus) -> None:
    """Raise TransferError if this machine knows the run's end, but lacks updates. Members must then keep theirs."""
    if own.election is None:
        return
    _, _, complete_seq, _ = own.election.best
    if complete_seq < own.seq:
        raise TransferError(
            "the run is finished, but its syncer left before this machine had the model",
            remedy="repeat this command when that member is online",
        )
