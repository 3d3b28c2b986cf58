"""The machines of a fine-tune: this one's learner, and a group's members."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from geo_diloco.config import PeerConfig
from geo_diloco.manifest import RunManifest
from geo_diloco.node.folder.credentials import LEARNER_INVITE_NAME
from geo_diloco.node.folder.rundir import is_held
from geo_diloco.runtime.wire.group import BASES_MAX, GroupStage, MemberState
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import LearnerInfo, RunStatus
from geo_diloco.tools.finetune.progress import MachineProgress
from geo_diloco.tools.group.folder import MemberSighting
from geo_diloco.tools.group.host import GroupHost
from geo_diloco.tools.group.member import member_name
from geo_diloco.tools.group.process import LearnerOutcome, LearnerProcess

LEARNER_FOLDER = "peer-1"
"""Inside the founder's folder, where `join` would put it too."""
CREDIT_EVERY_S = 10.0
_INVITE_PREFIX = "member-"
_KEY_CHARACTERS = 32


def direct_invite(text: str) -> str:
    """Leave out the bootstraps, so that the learner dials the founder at once."""
    return replace(Invite.parse(text), bootstraps=(), bootstrap_urls=()).to_string()


class OwnLearner:
    """This machine's learner. It loads its libraries while the run is being prepared."""

    def __init__(self, config: PeerConfig, on_output: Callable[[str], None]) -> None:
        self.outcome: LearnerOutcome | None = None
        self.why_idle = ""
        """Why it has not been asked to join."""
        self._name = member_name(config)
        self._device = ""
        self._process = LearnerProcess(config, on_output)

    @property
    def state(self) -> MemberState:
        process = self._process
        if self.outcome is not None:
            return MemberState.SKIPPED if self.outcome.failure else MemberState.IDLE
        if self.why_idle:
            return MemberState.RESTING
        if not process.is_ready:
            return MemberState.LOADING
        return MemberState.TRAINING if process.has_begun else MemberState.READY

    def follow(self, run: str, invite: str, founder_folder: Path) -> None:
        process = self._process
        folder = founder_folder / LEARNER_FOLDER
        self.outcome = self.outcome or process.poll()
        if not (process.run or self.why_idle or is_held(folder)):  # that of a killed command may still be leaving
            process.join(run, direct_invite(invite), folder, keeps_bases=False)

    def begin(self) -> None:
        self._process.begin()

    def progress(self, status: RunStatus) -> MachineProgress:
        peers = {each.peer for each in status.access.peers if each.name == LEARNER_INVITE_NAME} if status.access else ()
        prefix = f"{self._name} ("
        own = [each for each in status.learners if each.peer in peers and each.host.startswith(prefix)]
        failure = self.outcome and self.outcome.failure
        if own:
            self._device = own[0].host.removeprefix(prefix).rpartition(")")[0]
        row = MachineProgress(
            name=f"{self._name} (this machine)",
            device=self._device,
            state=self.state,
            detail=str(failure) if failure else self.why_idle,
            tokens_per_s=sum(each.tokens_per_s for each in own),
        )
        return _with_rest(row, own, status)

    def leave(self) -> None:
        self._process.leave()

    def close(self) -> None:
        self._process.close()


class GroupCrew:
    """Gives each member an invite of its own to one run, revokes it on removal, and records what members contribute."""

    def __init__(self, host: GroupHost, run_dir: Path, manifest: RunManifest, title: str) -> None:
        from geo_diloco.training.models.base_weights import base_assets

        self._host = host
        self._run_dir = run_dir
        self._run = manifest.run_id()
        self._members = host.members()
        self._peers: dict[str, str] = {}
        """For each peer id of the run, the start of its member's key."""
        self._credited_at = time.monotonic()
        self._revoke_strangers()
        bases = {asset.digest: asset.size for asset in base_assets(manifest)[:BASES_MAX]}
        host.announce(stage=GroupStage.GATHERING, run=self._run, title=title, bases=bases)

    def update(self, status: RunStatus) -> None:
        from geo_diloco.tools.admin.access.invites import create_invite

        before = self._members
        self._members = self._host.members()
        if before.keys() - self._members.keys():
            self._revoke_strangers()
        invites = {key: text for key, text in self._host.notice.invites.items() if key in self._members}
        for key, (_, seen) in self._members.items():
            if key not in invites and seen.is_online:
                name = f"{_INVITE_PREFIX}{key[:_KEY_CHARACTERS]}-{secrets.token_hex(4)}"
                invites[key] = direct_invite(create_invite(self._run_dir, name=name)["invite"])
        self._host.announce(invites=invites)
        for each in status.access.peers if status.access else ():
            if each.name.startswith(_INVITE_PREFIX):
                self._peers[each.peer] = _key_in(each.name)
        if time.monotonic() - self._credited_at >= CREDIT_EVERY_S:
            self.credit(status)

    def states(self) -> list[str]:
        return [self._state(seen) for _, seen in self._members.values()]

    def progress(self, status: RunStatus) -> list[MachineProgress]:
        rows = []
        for key, (member, seen) in self._members.items():
            state = self._state(seen)
            own = [each for each in status.learners if self._belongs(each.peer, key)]
            is_paused = state == MemberState.TRAINING and any(each.state == "paused" for each in own if each.connected)
            row = MachineProgress(
                name=member.name,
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
            for key, member in record.members.items():
                own = {peer: tokens for peer, tokens in merged.items() if self._belongs(peer, key)}
                if own:
                    member.credit(self._run, own)

    def _belongs(self, peer: str, member: str) -> bool:
        return self._peers.get(peer) == member[:_KEY_CHARACTERS]

    def _state(self, seen: MemberSighting) -> str:
        """A member that has not heard of this run yet is about to load it."""
        if not seen.is_online:
            return MemberState.OFFLINE
        has_heard = seen.run == self._run or seen.state == MemberState.RESTING
        is_waiting = seen.state == MemberState.IDLE and self._host.notice.stage == GroupStage.GATHERING
        return seen.state if has_heard and not is_waiting else MemberState.LOADING

    def _revoke_strangers(self) -> None:
        from geo_diloco.tools.admin.access.invites import access
        from geo_diloco.tools.admin.access.revocation import revoke

        keys = {key[:_KEY_CHARACTERS] for key in self._members}
        for each in access(self._run_dir)["invites"]:
            is_members = each["state"] == "valid" and each["name"].startswith(_INVITE_PREFIX)
            if is_members and _key_in(each["name"]) not in keys:
                revoke(self._run_dir, each["name"], force=True)


def _with_rest(row: MachineProgress, own: list[LearnerInfo], status: RunStatus) -> MachineProgress:
    """Show a machine whose learner the plan lets rest."""
    resting = status.plan.resting if status.plan else []
    if not any(each.connected and each.peer in resting for each in own):
        return row
    return replace(row, state=MemberState.RESTING, detail="it would not bring the end nearer", tokens_per_s=0.0)


def _key_in(invite_name: str) -> str:
    return invite_name.removeprefix(_INVITE_PREFIX)[:_KEY_CHARACTERS]
