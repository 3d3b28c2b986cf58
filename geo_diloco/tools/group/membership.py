"""A member's folder: its key, its invite, the bases that it keeps, and the files of the current run."""

from __future__ import annotations

import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import tomli_w

from geo_diloco.config import PeerConfig, default_root, state_root
from geo_diloco.errors import ConfigError, InviteError
from geo_diloco.manifest import RunId
from geo_diloco.node.folder.bases import BASES_FOLDER, bases_bytes, prune_bases
from geo_diloco.node.folder.rundir import RunDir, disk_failures
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.group import GroupInvite
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.system import autostart

BASES_BYTES = 50_000_000_000
"""Without `--max-disk`, bases take at most this much, and at most half of the space that is free for them."""
ABANDONED_S = 86400.0
"""How long the files of a run are kept after its owner has stopped it."""
_RUN_PREFIX = "group-run-"
_INVITE_FILE = "group-invite.txt"


class MemberFolder:
    def __init__(self, invite: GroupInvite, root: Path | None = None) -> None:
        self.invite = invite
        self.root = (root or state_root() / "memberships" / invite.group[:16]).absolute()
        self._key = self.root / "group-member.key"
        self._settings = self.root / "group-settings.toml"
        self._login_name = f"geo-diloco-{invite.name}-{invite.group[:8]}"

    @classmethod
    def existing(cls, wanted: str | None) -> MemberFolder:
        """Return the membership with this group's name or this folder, or the only one. Raises ConfigError."""
        if wanted is not None and (found := cls._read(Path(wanted).expanduser())):
            return found
        known = [each for each in map(cls._read, sorted(state_root().glob("memberships/*"))) if each]
        matches = [each for each in known if wanted in (None, each.invite.name)]
        if len(matches) == 1:
            return matches[0]
        if not known:
            raise ConfigError("this machine is in no group", remedy="if it joined with --run-dir, give that folder")
        choices = ", ".join(f"{each.invite.name} ({each.root})" for each in matches or known)
        raise ConfigError(f"{len(matches) or 'no'} groups match", remedy=f"give a name or a folder: {choices}")

    @classmethod
    def _read(cls, root: Path) -> MemberFolder | None:
        with suppress(OSError, ValueError, InviteError):
            if invite := GroupInvite.parse((root / _INVITE_FILE).read_text("ascii")):
                return cls(invite, root)
        return None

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

    def start_at_login(self, config: PeerConfig) -> Path:
        """Have the system repeat this `join` at every login, and return the file that says so."""
        settings = config.model_dump(mode="json", exclude_unset=True, exclude_none=True) | {"run_dir": str(self.root)}
        arguments = ["-P", "-m", "geo_diloco", "join", str(self.root / _INVITE_FILE), "--config", str(self._settings)]
        try:
            atomic_write(self._settings, tomli_w.dumps(settings).encode())
            return autostart.add(self._login_name, arguments)
        except OSError as exc:
            problem = f"--at-login: {exc.filename}: {exc.strerror or exc}"
            raise ConfigError(problem, remedy="make that folder writable") from exc

    def end(self) -> None:
        """Delete everything that the membership has stored, and do not start at login any more."""
        with disk_failures(self.root):
            if self._settings.exists():
                autostart.remove(self._login_name)
            self.remove_runs()
            shutil.rmtree(self.root / BASES_FOLDER, ignore_errors=True)
            for path in (self._settings, self._key, self.root / _INVITE_FILE):
                path.unlink(missing_ok=True)

    def run_folder(self, run: str) -> Path:
        return self.root / f"{_RUN_PREFIX}{run}"

    def remove_runs(self, *, keep: str = "") -> None:
        for folder in self.root.glob(f"{_RUN_PREFIX}*"):
            if folder != self.run_folder(keep):
                _remove_run(folder)

    def remove_abandoned_runs(self) -> None:
        for folder in self.root.glob(f"{_RUN_PREFIX}*"):
            with suppress(OSError):
                if time.time() - max(each.stat().st_mtime for each in (folder, *folder.iterdir())) > ABANDONED_S:
                    _remove_run(folder)

    def limit_disk(self, max_disk: int, bases: Mapping[str, int]) -> None:
        """Delete other bases until they fit beside the current run, which has these."""
        limit = max_disk or min(BASES_BYTES, (shutil.disk_usage(self.root).free + bases_bytes(self.root)) // 2)
        stored = sum(RunDir(folder).num_bytes() for folder in self.root.glob(f"{_RUN_PREFIX}*"))
        needed = sum(bases.values())
        if max_disk and needed > max_disk:  # the run will be skipped
            needed = 0
        prune_bases(self.root, limit - max(stored, needed), bases)


def _remove_run(folder: Path) -> None:
    """Delete a run's files, and the contacts that its learner has left for other peers on this machine."""
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(OSError, ConfigError):
        shared = RunDir(default_root(RunId(folder.name.removeprefix(_RUN_PREFIX))))
        has_only_contacts = list(shared.root.iterdir()) == [shared.contacts]
        if has_only_contacts:
            shared.contacts.unlink()
            shared.root.rmdir()
