"""Have the system repeat a `join` at every login."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import tomli_w

from geo_diloco.config import PeerConfig, state_root
from geo_diloco.config.peer import make_own_folder
from geo_diloco.errors import ConfigError
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.system import autostart


@dataclass(frozen=True)
class LoginEntry:
    name: str
    invite_file: Path
    settings_file: Path

    @classmethod
    def of_run(cls, run: str) -> LoginEntry:
        folder = state_root().absolute() / "logins"
        return cls(f"geo-diloco-run-{run[:8]}", folder / f"{run}.txt", folder / f"{run}.toml")

    def add(self, invite: str, config: PeerConfig, *flags: str) -> Path:
        """Return the system's file that names the command. Raises ConfigError."""
        paths = {name: str(value.absolute()) for name, value in config if isinstance(value, Path)}
        settings = config.model_dump(mode="json", exclude_unset=True, exclude_none=True) | paths
        arguments = ["-P", "-m", "geo_diloco", "join", str(self.invite_file), "--config", str(self.settings_file)]
        try:
            make_own_folder(self.invite_file.parent)
            atomic_write(self.invite_file, f"{invite}\n".encode(), mode=0o600)
            atomic_write(self.settings_file, tomli_w.dumps(settings).encode(), mode=0o600)
            return autostart.add(self.name, [*arguments, *flags])
        except OSError as exc:
            problem = f"--at-login: {exc.filename}: {exc.strerror or exc}"
            raise ConfigError(problem, remedy="make that folder writable") from exc

    def remove(self, *, keeps_invite: bool = False) -> None:
        if self.settings_file.exists():
            autostart.remove(self.name)
            self.settings_file.unlink()
        if not keeps_invite:
            self.invite_file.unlink(missing_ok=True)
