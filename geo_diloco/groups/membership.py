"""A member's folder: its key, its invite, the bases that it keeps, and the files of the current run."""

from __future__ import annotations

import shutil
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel, field_validator

from geo_diloco.config import default_root, state_root
from geo_diloco.errors import ConfigError, InviteError, RemoteProtocolError
from geo_diloco.manifest import RunId
from geo_diloco.migrations.groups import with_relays
from geo_diloco.node.folder.bases import BASES_FOLDER, prune_bases
from geo_diloco.node.folder.rundir import MEMBER_RUN_PREFIX, STANDBY_FOLDER, RunDir, disk_failures
from geo_diloco.node.processes.login import LoginEntry
from geo_diloco.runtime.discovery.contacts import Contacts, read_contacts, write_contacts
from geo_diloco.runtime.storage.disk import atomic_write, free_bytes, used_bytes
from geo_diloco.runtime.wire.group import AWAITED_MAX, STANDBYS_MAX, Announcement, GroupInvite
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import CONTACTS_MAX, Invite
from geo_diloco.runtime.wire.urls import at_relays, relay_endpoints

BASES_BYTES = 50_000_000_000
"""Without `--max-disk`, bases and a run's files take at most this much, and half of the space that is free for them."""
ABANDONED_S = 86400.0
"""How long the files of a run are kept once its owner no longer awaits it."""
_END_FILE = "complete"
_SETTLED_FILE = "settled"
"""Marks a standby's state that the owner no longer awaits."""
_INVITE_FILE = "group-invite.txt"


class OngoingRun(BaseModel):
    """What a member needs to go on with a run while the owner is away."""

    announcement: Announcement
    has_seen_end: bool = False

    @field_validator("announcement", mode="before")
    @classmethod
    def _migrate(cls, stored: Any) -> Any:
        return with_relays(stored)


class MemberFolder:
    def __init__(self, invite: GroupInvite, root: Path | None = None) -> None:
        self.invite = invite
        self.root = (root or state_root() / "memberships" / invite.group[:16]).absolute()
        self._key = self.root / "group-member.key"
        self._ongoing = self.root / "group-ongoing.json"
        self._contacts = self.root / "group-contacts.json"
        self.told_contacts: tuple[str, ...] = ()
        """The owner's addresses, as it has last announced them."""
        with suppress(OSError, RemoteProtocolError):
            self.told_contacts = read_contacts(self._contacts).addresses[:CONTACTS_MAX]
        self.awaited: Collection[str] | None = None
        """The runs whose standby's state must be kept. Until the owner has said, that is all of them."""
        login_name = f"geo-diloco-{invite.name}-{invite.group[:8]}"
        self.login = LoginEntry(login_name, self.root / _INVITE_FILE, self.root / "group-settings.toml")

    @classmethod
    def existing(cls, wanted: str | None) -> MemberFolder:
        """Return the membership with this group's name or this folder, or the only one. Raises ConfigError."""
        if wanted is not None and (found := cls._read(Path(wanted).expanduser())):
            return found
        known = cls.known()
        matches = [each for each in known if wanted in (None, each.invite.name)]
        if len(matches) == 1:
            return matches[0]
        if not known:
            raise ConfigError("this machine is in no group", remedy="if it joined with --run-dir, give that folder")
        choices = ", ".join(f"{each.invite.name} ({each.root})" for each in matches or known)
        raise ConfigError(f"{len(matches) or 'no'} groups match", remedy=f"give a name or a folder: {choices}")

    @classmethod
    def known(cls) -> list[MemberFolder]:
        """Return the memberships that have their default folder."""
        return [each for each in map(cls._read, sorted(state_root().glob("memberships/*"))) if each]

    @classmethod
    def _read(cls, root: Path) -> MemberFolder | None:
        with suppress(OSError, ValueError, InviteError):
            if invite := GroupInvite.parse((root / _INVITE_FILE).read_text("ascii")):
                return cls(invite, root)
        return None

    @property
    def contacts(self) -> tuple[str, ...]:
        """Where to look for the owner. Either the invite or the last announcement may be the newer."""
        return tuple(dict.fromkeys((*self.told_contacts, *self.invite.contacts)))

    def take_contacts(self, announcement: Announcement) -> None:
        """Remember the owner's addresses, for a restart with an old invite and for the learners that are running."""
        contacts = tuple(announcement.contacts[:CONTACTS_MAX])
        if not contacts or contacts == self.told_contacts:
            return
        self.told_contacts = contacts
        with suppress(OSError):
            write_contacts(self._contacts, Contacts(contacts))
        with suppress(InviteError):  # it has none between runs
            invite = Invite.parse(announcement.invite)
            if relays := relay_endpoints(contacts):
                _add_contacts(invite.run, at_relays(invite.contacts, relays))

    def at_known_relays(self, announcement: Announcement) -> Announcement:
        """Give the standbys of an earlier announcement their addresses at the relays that are known now."""
        standbys = at_relays(announcement.standbys, relay_endpoints(self.contacts))[:STANDBYS_MAX]
        return announcement.model_copy(update={"standbys": standbys, "contacts": list(self.contacts)})

    def enter(self) -> Identity:
        """Store the invite, and return the member's key. Raises UserError."""
        earlier = self._read(self.root)
        if earlier is not None and earlier.invite.group != self.invite.group:
            raise ConfigError(f"{self.root} is the folder of a member of {earlier.invite.name}; give another --run-dir")
        with disk_failures(self.root):
            atomic_write(self.root / _INVITE_FILE, f"{self.invite.to_string()}\n".encode(), mode=0o600)
        return self.identity()

    def identity(self) -> Identity:
        return Identity.load_or_create(self._key, repair="remove it to become a new member")

    def end(self, *, keep: Collection[str] = ()) -> None:
        """Delete what the membership has stored, and do not start at login any more.

        The standby's state of the runs in `keep` stays, with the key and the invite that a return needs.
        """
        with disk_failures(self.root):
            self.login.remove(keeps_invite=True)
            self.awaited = keep
            self.remove_runs()
            shutil.rmtree(self.root / BASES_FOLDER, ignore_errors=True)
            for_return = () if keep else (self._contacts, self._key, self.root / _INVITE_FILE)
            for path in (self._ongoing, *self.root.glob("group-quota*.json"), *for_return):
                path.unlink(missing_ok=True)

    def run_folder(self, run: str) -> Path:
        return self.root / f"{MEMBER_RUN_PREFIX}{run}"

    def standby_folder(self, run: str) -> Path:
        return self.run_folder(run) / STANDBY_FOLDER

    def ongoing(self) -> OngoingRun | None:
        with suppress(OSError, ValueError):
            stored = OngoingRun.model_validate_json(self._ongoing.read_bytes())
            return stored.model_copy(update={"announcement": self.at_known_relays(stored.announcement)})
        return None

    def save_ongoing(self, run: OngoingRun | None) -> None:
        with suppress(OSError):  # a full disk then costs only the return after a restart
            if run is None:
                self._ongoing.unlink(missing_ok=True)
            else:
                atomic_write(self._ongoing, run.model_dump_json().encode(), mode=0o600)
        if run is not None and run.announcement.standbys and not run.has_seen_end:
            _add_contacts(run.announcement.run, run.announcement.standbys)

    def kept_runs(self) -> dict[str, bool]:
        """Return the runs of which a standby's state is here, and whether each is complete."""
        standbys = {_run_of(each): RunDir(each / STANDBY_FOLDER) for each in self._run_folders()}
        return {run: (each.root / _END_FILE).exists() for run, each in standbys.items() if each.joined.exists()}

    def waiting_runs(self) -> dict[str, bool]:
        """Return those of `kept_runs` that the owner may still lack. It needs no running member."""
        kept = self.kept_runs()
        return {run: kept[run] for run in kept if not (self.standby_folder(run) / _SETTLED_FILE).exists()}

    def reported_runs(self) -> dict[str, bool]:
        """Return as many of `kept_runs` as a check-in takes: first the awaited ones, and of those the complete."""
        kept = self.kept_runs()
        runs = sorted(kept, key=lambda run: (self.is_awaited(run), kept[run]), reverse=True)
        return {run: kept[run] for run in runs[:AWAITED_MAX]}

    def mark_complete(self, run: str, *, is_complete: bool = True) -> None:
        _set_mark(self.standby_folder(run) / _END_FILE, is_set=is_complete)

    def set_awaited(self, runs: Collection[str]) -> None:
        """Take the owner's word on which runs it awaits, and note it for other processes."""
        self.awaited = runs
        for run in self.kept_runs():
            _set_mark(self.standby_folder(run) / _SETTLED_FILE, is_set=run not in runs)

    def kept_bytes(self, *, without: str) -> int:
        return sum(RunDir(self.standby_folder(run)).num_bytes() for run in self.kept_runs() if run != without)

    def remove_runs(self, *, keep: str = "") -> None:
        """Delete the files of the other runs, except for a standby's state that the owner awaits."""
        for folder in self._run_folders():
            if folder == self.run_folder(keep):
                continue
            if self.is_awaited(_run_of(folder)):
                _remove_learners(folder)
            else:
                _remove_run(folder)

    def remove_old_runs(self, *, keep: str = "") -> None:
        """Delete the runs that were abandoned, and the models that the owner has collected. An awaited run stays."""
        kept = self.kept_runs()
        for folder in set(self._run_folders()) - {self.run_folder(keep)}:
            run = _run_of(folder)
            if self.is_awaited(run):
                continue
            is_collected = kept.get(run)
            with suppress(OSError):
                paths = (folder, *folder.iterdir(), *folder.glob(f"{STANDBY_FOLDER}/*"))
                age_s = time.time() - max(each.stat().st_mtime for each in paths)
                if is_collected or age_s > ABANDONED_S:
                    _remove_run(folder)

    def _run_folders(self) -> list[Path]:
        return sorted(self.root.glob(MEMBER_RUN_PREFIX + "[0-9a-f]" * 40))

    def is_kept(self, run: str) -> bool:
        return RunDir(self.standby_folder(run)).joined.exists()

    def is_awaited(self, run: str) -> bool:
        return self.is_kept(run) and (self.awaited is None or run in self.awaited)

    def disk_space(self) -> int:
        """Return the free bytes, plus those that bases and runs occupy."""
        return free_bytes(self.root) + used_bytes(self.root / BASES_FOLDER, *self._run_folders())

    def default_limit(self) -> int:
        """Return the bytes that downloads may take without `--max-disk`."""
        return min(BASES_BYTES, self.disk_space() // 2)

    def standby_download_limit(self) -> int:
        """Return what the kept runs leave of `default_limit`. Their links to cached bases take no space."""
        bases = self.root / BASES_FOLDER
        kept_bytes = used_bytes(bases, *map(self.standby_folder, self.kept_runs())) - used_bytes(bases)
        return max(0, self.default_limit() - kept_bytes)

    def limit_disk(self, max_disk: int, bases: Mapping[str, int]) -> None:
        """Delete other bases until they fit beside the current run, which has these."""
        limit = max_disk or self.default_limit()
        needed = sum(bases.values())
        if needed > limit:  # the run will be skipped
            needed = 0
        prune_bases(self.root, limit - max(used_bytes(*self._run_folders()), needed), bases)


def _add_contacts(run: str, servers: Sequence[str]) -> None:
    """Tell this machine's running learners of servers. A founder that hands over may leave before they ask it."""
    path = RunDir(default_root(RunId(run))).contacts
    with suppress(OSError, RemoteProtocolError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_contacts(path, Contacts(tuple(servers)).before(read_contacts(path)))


def _set_mark(mark: Path, *, is_set: bool) -> None:
    with suppress(OSError):
        if is_set:
            mark.touch(exist_ok=False)  # its time counts towards the run's age
        else:
            mark.unlink()


def _run_of(folder: Path) -> str:
    return folder.name.removeprefix(MEMBER_RUN_PREFIX)


def _remove_learners(folder: Path) -> None:
    with suppress(OSError):
        for path in folder.iterdir():
            if not path.is_dir():
                path.unlink()
            elif path.name != STANDBY_FOLDER:
                shutil.rmtree(path, ignore_errors=True)


def _remove_run(folder: Path) -> None:
    """Delete a run's files, and the contacts that its learner has left for other peers on this machine."""
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(OSError, ConfigError):
        shared = RunDir(default_root(RunId(_run_of(folder))))
        has_only_contacts = list(shared.root.iterdir()) == [shared.contacts]
        if has_only_contacts:
            shared.contacts.unlink()
            shared.root.rmdir()
