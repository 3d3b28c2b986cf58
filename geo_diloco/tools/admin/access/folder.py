"""Read and update the owner's run folder: its policy, its token and the list of issued invites."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from geo_diloco import system
from geo_diloco.errors import InviteError, RunDirError
from geo_diloco.manifest import RunId
from geo_diloco.node.addresses.invites import shareable
from geo_diloco.node.folder.credentials import INVITES_FILE, LEARNER_INVITE_FILE, write_owner_invites
from geo_diloco.node.folder.rundir import RunDir, disk_failures, read_manifest
from geo_diloco.protocol.access import AccessPolicy, AccessRole, is_run_open
from geo_diloco.protocol.ballots import Roster
from geo_diloco.protocol.messages import Found, Open, Reform, RosterChange
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.storage.chain import read_base, read_entries
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.wire.credentials import Grant, derive_token, token_key
from geo_diloco.runtime.wire.invite import CONTACTS_MAX, Invite
from geo_diloco.tools.admin.owner import load_owned_run


@dataclass(frozen=True)
class IssuedInvite:
    """The terms of an invite, without its secret."""

    name: str
    role: AccessRole
    key: str
    expires: int
    generation: int
    machines: int = 0

    def state(self, policy: AccessPolicy) -> str:
        if self.key in policy.revoked_invites:
            return "revoked"
        if self.generation < policy.generation:
            return "rotated"
        return "expired" if 0 < self.expires <= time.time() else "valid"


_INVITES = TypeAdapter(list[IssuedInvite])


class OwnerFolder:
    """The founder's folder, opened to change access. The founder may be running at the same time."""

    def __init__(self, folder: RunDir, contacts: Sequence[str]) -> None:
        self.folder, self.manifest = folder, read_manifest(folder)
        self.run = load_owned_run(str(folder.root), None, contacts)
        if self.run.identity.peer_id != self.manifest.founder:
            raise RunDirError(f"{folder.key} is not the key of this run's owner; restore it from a backup")
        self.store = PolicyStore(self.manifest, folder.root)
        roster, syncer = _last_election(folder, self.run.run)
        self.is_only_elector = [each.peer for each in roster] == [self.manifest.founder]
        """Whether the founder is the only elector, so that the run can't continue without it."""
        named = (*contacts, *self.run.invite.contacts[:1], syncer, *(each.address for each in roster))
        self.addresses = Contacts(tuple(each for each in (*named, *self.run.invite.contacts) if each)).addresses
        self.invites = _read_invites(folder.root / INVITES_FILE)
        with suppress(FileNotFoundError, UnicodeDecodeError, InviteError):
            self.record(Invite.parse((folder.root / LEARNER_INVITE_FILE).read_text("utf-8")).grant)

    @property
    def policy(self) -> AccessPolicy:
        return self.store.current

    @property
    def is_run_open(self) -> bool:
        return is_run_open(self.manifest, self.policy)

    def template(self) -> Invite:
        """Return an invite that grants no rights, as the basis for new invites.

        It lists other serving peers as contacts, because the founder may be offline.
        """
        own = self.run.invite.contacts
        contacts = (shareable(own[0], self.addresses) if own else self.addresses)[:CONTACTS_MAX]
        return replace(self.run.invite, token="", grant=None, contacts=contacts, tls=self.policy.tls)

    def record(self, grant: Grant | None) -> None:
        if grant is not None and all(each.key != grant.key for each in self.invites):
            issued = IssuedInvite(grant.name, grant.role, grant.key, grant.expires, grant.generation, grant.machines)
            self.invites.append(issued)
            atomic_write(self.folder.root / INVITES_FILE, _INVITES.dump_json(self.invites, indent=1), mode=0o600)

    def token(self, generation: int) -> str:
        """Return the run's token after `generation` rotations.

        Rotated tokens are derived from the owner's key, so an interrupted rotation can't lose one.
        """
        if generation == 0:
            return self.run.invite.token
        return derive_token(self.run.identity, self.run.run, generation)

    def save(self) -> tuple[str, str]:
        """Write the policy and the files that depend on it. Return the full invite and the learner invite."""
        self.store.save()
        token = self.token(self.policy.generation)
        if token and token_key(token) == self.policy.token_key:
            atomic_write(self.folder.token, token.encode(), mode=0o600)
        invite = replace(self.template(), token=token)
        full, learner = write_owner_invites(self.folder, self.run.identity, invite, self.policy)
        self.record(Invite.parse(learner).grant if learner else None)
        return full, learner


@contextmanager
def owner_folder(path: Path, contacts: Sequence[str] = ()) -> Iterator[OwnerFolder]:
    """Open the folder, waiting for other access commands so that neither overwrites the other's change."""
    folder = RunDir(path)
    if str(path).startswith("gd1-") and not os.path.isdir(path):
        raise RunDirError("an invite can't change access; give the folder that `geo-diloco start` printed")
    if not folder.key.is_file():
        raise RunDirError(f"{path} has no key.pem; give the owner's folder, which `geo-diloco start` printed")
    with disk_failures(path), (path / "access.lock").open("a") as lock:
        system.lock(lock.fileno(), waits=True)
        yield OwnerFolder(folder, contacts)


def _read_invites(path: Path) -> list[IssuedInvite]:
    try:
        return _INVITES.validate_json(path.read_bytes())
    except FileNotFoundError:
        return []
    except ValidationError as exc:
        raise RunDirError(
            f"{path} is damaged; restore it, or remove it and rotate the token to revoke the invites that it listed"
        ) from exc


def _last_election(folder: RunDir, run: RunId) -> tuple[Roster, str]:
    """Return the newest roster and syncer address in this folder's chain."""
    base = read_base(folder.chain, run)
    roster = base.base.position.roster if base else ()
    syncer = base.base.position.opened.address if base and base.base.position.opened else ""
    for entry in read_entries(folder.chain):
        if isinstance(entry, Found | RosterChange | Reform):
            roster = entry.roster
        elif isinstance(entry, Open):
            syncer = entry.address
    return roster, syncer
