"""The machines of a run: this one's learner, and a group's members."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from geo_diloco.common.machine_settings import NO_HOST
from geo_diloco.common.peer_names import MACHINE_CHARACTERS
from geo_diloco.config import PeerConfig
from geo_diloco.errors import DirectoryError, RemoteProtocolError
from geo_diloco.groups.folder import MemberRecord, MemberSighting, RunCopy, why_no_standby
from geo_diloco.groups.host import GroupHost
from geo_diloco.groups.member import member_name
from geo_diloco.groups.rights import INVITE_PREFIXES, invite_stem, revoke_lost_rights, rights_of
from geo_diloco.groups.site import GpuLearners
from geo_diloco.manifest import RunManifest
from geo_diloco.monitoring.problems import silent_learners
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.processes.attempts import CrashAttempts
from geo_diloco.node.processes.process import JoinOrder
from geo_diloco.node.processes.supervisor import ProcessSupervisor
from geo_diloco.protocol.access import AccessRole
from geo_diloco.runtime.discovery.contacts import Contacts, read_contacts, write_contacts
from geo_diloco.runtime.wire.group import BASES_MAX, GroupStage, MemberState
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import LearnerInfo, RunStatus
from geo_diloco.runtime.wire.urls import is_address
from geo_diloco.serving.progress import MachineProgress

LEARNER_FOLDER = "peer-1"
"""Inside the founder's folder, where `join` would put it too."""
CREDIT_EVERY_S = 10.0


def _new_invite(run_dir: Path, role: AccessRole, stem: str) -> str:
    """Leave out the bootstraps, which a member would try first. The contacts name the relays anyway."""
    from geo_diloco.tools.admin.access.invites import create_invite

    invite = Invite.parse(create_invite(run_dir, role=role, name=f"{stem}-{secrets.token_hex(4)}")["invite"])
    return replace(invite, bootstraps=(), bootstrap_urls=()).to_string()


class OwnLearner:
    """This machine's learner. It loads its libraries while the run is being prepared."""

    def __init__(self, config: PeerConfig, on_output: Callable[[str], None]) -> None:
        self.supervisor = ProcessSupervisor(CrashAttempts(), on_output)
        self.why_idle = ""
        """Why it has not been asked to join."""
        self._name = member_name(config)
        self._device = ""
        self._machine = ""
        self._start = partial(GpuLearners, config.model_copy(update={"elector": False, "dht_host": NO_HOST}), on_output)
        self.supervisor.keep_running(self._start)

    @property
    def state(self) -> MemberState:
        if (outcome := self.supervisor.outcome) is not None:
            return MemberState.SKIPPED if outcome.failure else MemberState.IDLE
        if self.why_idle:
            return MemberState.RESTING
        return self.supervisor.process.state if self.supervisor.process else MemberState.LOADING

    def follow(self, run: str, founder: str, founder_folder: Path) -> None:
        """Have it join with an invite whose name says that it is on the machine of the peer `founder`."""
        folder = founder_folder / LEARNER_FOLDER
        self.supervisor.poll()
        process = self.supervisor.keep_running(self._start)
        if process is not None and not self.why_idle and process.can_join(folder):
            self._machine = founder[:MACHINE_CHARACTERS]
            invite = _new_invite(founder_folder, "learner", f"owner-{self._machine}")
            process.join(run, JoinOrder(invite=invite, run_dir=folder))

    def begin(self) -> None:
        if self.supervisor.process is not None:
            self.supervisor.process.begin()

    def progress(self, status: RunStatus) -> MachineProgress:
        rights = status.access.peers if status.access else ()
        peers = {each.peer for each in rights if each.name.startswith(f"owner-{self._machine}-")}
        prefix = f"{self._name} ("
        own = [each for each in status.learners if each.peer in peers and each.host.startswith(prefix)]
        failure = self.supervisor.outcome and self.supervisor.outcome.failure
        if own:
            device = own[0].host.removeprefix(prefix).rpartition(")")[0]
            self._device = f"{count} x {device}" if (count := sum(each.connected for each in own)) > 1 else device
        row = MachineProgress(
            name=f"{self._name} (this machine)",
            device=self._device,
            state=self.state,
            detail=str(failure) if failure else self.why_idle,
            is_here=True,
            tokens_per_s=sum(each.tokens_per_s for each in own),
        )
        return _with_rest(row, own, status)


class GroupCrew:
    """Gives each member its own invites to one run, revokes them with its rights, and records what it contributes."""

    def __init__(self, host: GroupHost, run_dir: Path, manifest: RunManifest) -> None:
        from geo_diloco.models.base_weights import base_assets

        self._host = host
        self._run_dir = run_dir
        self.run = manifest.run_id()
        self.members = host.members()
        self._credited_at = time.monotonic()
        self.is_shared = self.run in host.folder.read().awaited
        """Whether a member has stood by for the run since the owner last had all of it."""
        self._has_stale_rights = True
        """Whether the run may still honour an invite whose member has lost that right."""
        self._is_overtaken = False
        """Whether the run trains on after a reform, so that a member's finished copy is of an abandoned branch."""
        bases = {asset.digest: asset.size for asset in base_assets(manifest)[:BASES_MAX]}
        stage = GroupStage.FINISHED if self.has_result else GroupStage.GATHERING
        host.announce(stage=stage, run=self.run, title=manifest.name, bases=bases)

    @property
    def has_result(self) -> bool:
        """Whether a member holds the end of a run that finished while the owner was away."""
        return bool(self._finishers()) and not self._is_overtaken

    def abandoned_models(self) -> list[MemberRecord]:
        """Return the members that have finished the run out of reach, while this machine went on without them."""
        return self._finishers() if self._is_overtaken else []

    def _finishers(self) -> list[MemberRecord]:
        return [member for member, _ in self.trusted() if member.holds_model(self.run)]

    def trusted(self) -> list[tuple[MemberRecord, MemberSighting]]:
        return [(member, seen) for member, seen in self.members.values() if member.is_trusted]

    def why_no_standby(self, seen: MemberSighting) -> str:
        return why_no_standby(seen, has_relay=self._host.has_relay)

    @property
    def is_cut_off(self) -> bool:
        """Whether the members are out of reach because no relay works."""
        return self._host.is_cut_off

    @property
    def contacts(self) -> tuple[str, ...]:
        """The owner's addresses, which name the group's relays."""
        return self._host.contacts

    def renew_contacts(self) -> None:
        """Put the founder's current addresses into the invites that the members have."""
        contacts = Invite.parse(RunDir(self._run_dir).invite.read_text("utf-8")).contacts

        def renewed(invites: Mapping[str, str]) -> dict[str, str]:
            return {key: replace(Invite.parse(text), contacts=contacts).to_string() for key, text in invites.items()}

        notice = self._host.notice
        self._host.announce(invites=renewed(notice.invites), standby_invites=renewed(notice.standby_invites))

    def update(self, status: RunStatus) -> None:
        """`status` is the syncer's, if there is one."""
        before = self._rights()
        self.members = self._host.members()
        self._has_stale_rights |= bool(before - self._rights())
        serves_here = status.role == "syncer" and bool(status.is_founder)
        self._is_overtaken = serves_here and status.lineage > 0 and not status.finished
        if self._has_stale_rights and status.role == "syncer":
            self._revoke()
        notice = self._host.notice
        online = [key for key, (_, seen) in self.members.items() if seen.is_online]
        trusted = [key for key in online if self.members[key][0].is_trusted]
        able = [key for key in trusted if self._may_stand_by(*self.members[key])]
        standby_invites = self._invites("standby", notice.standby_invites, able)
        self._note_peers(status, is_shared=bool(standby_invites) and not status.finished)
        self._host.announce(invites=self._invites("learner", notice.invites, online), standby_invites=standby_invites)
        if time.monotonic() - self._credited_at >= CREDIT_EVERY_S:
            self.credit(status)

    def states(self) -> list[str]:
        return [self._state(seen) for _, seen in self.members.values()]

    def progress(self, status: RunStatus) -> list[MachineProgress]:
        rows = []
        for member, seen in self.members.values():
            state = self._state(seen)
            own = [each for each in status.learners if each.peer in member.peers]
            is_paused = state == MemberState.TRAINING and any(each.state == "paused" for each in own if each.connected)
            is_syncer = status.role == "syncer" and status.peer in member.peers
            row = MachineProgress(
                name=f"{member.name} (the syncer)" if is_syncer else member.name,
                device=member.device,
                state="paused" if is_paused else state,
                detail=seen.detail if state == seen.state else "",
                tokens_per_s=sum(each.tokens_per_s for each in own),
            )
            rows.append(_with_rest(row, own, status))
        return rows

    def credit(self, status: RunStatus) -> None:
        self._credited_at = time.monotonic()
        merged = {each.peer: each.tokens_merged for each in status.learners if each.tokens_merged}
        merged |= {each.peer: each.tokens_merged for each in status.contributors if each.tokens_merged}
        with self._host.folder.editing() as record:
            for member in record.members.values():
                if own := {peer: tokens for peer, tokens in merged.items() if peer in member.peers}:
                    member.credit(self.run, own)

    def member_of(self, peer: str) -> tuple[MemberRecord, MemberSighting] | None:
        return next((each for each in self.members.values() if peer in each[0].peers), None)

    def _rights(self) -> set[str]:
        return rights_of({key: member for key, (member, _) in self.members.items()})

    def _revoke(self) -> None:
        with suppress(DirectoryError):  # the syncer has just failed, and the next one must be told
            revoke_lost_rights(self._run_dir, self._host.folder.read().members, is_served=True)
            self._has_stale_rights = False

    def _may_stand_by(self, member: MemberRecord, seen: MemberSighting) -> bool:
        """A holder needs its invite to try again. One with an abandoned model would give that up for this branch."""
        if member in self.abandoned_models():
            return False
        return self.run in seen.kept or not self.why_no_standby(seen)

    def _invites(self, role: AccessRole, issued: Mapping[str, str], keys: list[str]) -> dict[str, str]:
        rights = self._rights()
        invites = {key: text for key, text in issued.items() if invite_stem(role, key) in rights}
        for key in (each for each in keys if each not in invites):
            invites[key] = _new_invite(self._run_dir, role, invite_stem(role, key))
        return invites

    def _note_peers(self, status: RunStatus, *, is_shared: bool) -> None:
        """Store what the owner must know on its return: whose the peers are, and who may hold the run."""
        stems = {each.peer: each.name.rpartition("-")[0] for each in status.access.peers} if status.access else {}
        standbys = (status.election.standbys or []) if status.election else []
        servers = [*standbys, status.election.seat] if status.election else []
        absent = {stems.get(each.peer) for each in standbys if not each.here}
        addresses = {stems.get(each.peer): each.address for each in servers if is_address(each.address)}
        with self._host.folder.editing() as record:
            if is_shared:
                record.share(self.run)
                self.is_shared = True
            for key, member in record.members.items():
                own = [invite_stem(role, key) for role in INVITE_PREFIXES]
                for peer in (peer for peer, stem in stems.items() if stem in own):
                    member.add_peer(peer)
                stem = invite_stem("standby", key)
                if stem in addresses and stem not in absent and self.run in record.awaited:
                    copy = member.copies.setdefault(self.run, RunCopy())
                    copy.address = addresses[stem]
                    copy.may_be_ahead = True
        if is_shared:
            self._save_contacts(Contacts(tuple(addresses.values())))

    def _save_contacts(self, servers: Contacts) -> None:
        """The owner's commands need them, and a founder that hands over may leave before it has saved them itself."""
        path = RunDir(self._run_dir).contacts
        with suppress(OSError, RemoteProtocolError):  # the founder reports a damaged file
            saved = read_contacts(path)
            if not set(servers.addresses) <= set(saved.addresses):
                write_contacts(path, servers.before(saved))

    def _state(self, seen: MemberSighting) -> str:
        """A member that has not heard of this run yet is about to load it."""
        if not seen.is_online:
            return MemberState.OFFLINE
        has_heard = seen.run == self.run or seen.state == MemberState.RESTING
        is_waiting = seen.state == MemberState.IDLE and self._host.notice.stage == GroupStage.GATHERING
        return seen.state if has_heard and not is_waiting else MemberState.LOADING


def _with_rest(row: MachineProgress, own: list[LearnerInfo], status: RunStatus) -> MachineProgress:
    """Show a machine whose learner the plan lets rest, or which says that it trains and reports no steps."""
    if row.state == MemberState.TRAINING and any(each in own for each in silent_learners(status)):
        return replace(row, state="silent", tokens_per_s=0.0)
    resting = status.plan.resting if status.plan else []
    if not any(each.connected and each.peer in resting for each in own):
        return row
    return replace(row, state=MemberState.RESTING, detail="it would not bring the end nearer", tokens_per_s=0.0)
