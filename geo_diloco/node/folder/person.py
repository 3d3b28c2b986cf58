"""Find the key of the person who runs this machine. Machines with the same key share one record of credit."""

from __future__ import annotations

import os
import re
import secrets
from contextlib import suppress
from pathlib import Path

from geo_diloco import system
from geo_diloco.config.peer import PERSON_KEY_VARIABLE, make_own_folder, state_root
from geo_diloco.errors import ConfigError
from geo_diloco.node.folder.rundir import disk_failures
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.identity import Identity, create_key_file

_SECRET = re.compile(r"[0-9a-f]{64}")
_FILE_BYTES_MAX = 4096
_GROUP_FILE = "public-group"


def person_key_path() -> Path:
    return state_root() / "person.key"


def record_public_group(folder: Path, group: str) -> None:
    """Note in a peer's folder that people have the same ids in its run as in all others of this group."""
    with disk_failures(folder):
        make_own_folder(folder)
        atomic_write(folder / _GROUP_FILE, group.encode())


def public_group_of(folder: Path) -> str:
    with suppress(OSError, ValueError):
        return (folder / _GROUP_FILE).read_text("ascii")
    return ""


def person_in(scope: str) -> Identity:
    """Return the person's key for one run or one public group, so that ids link nothing else that a person does.

    Raises ConfigError for a malformed secret, and OSError if the file can't be read or created.
    """
    if secret := os.environ.get(PERSON_KEY_VARIABLE, "").strip():
        origin = PERSON_KEY_VARIABLE
        remedy = "set it to the line in the file person.key of your first machine, or unset it"
    else:
        path = person_key_path()
        if not path.exists():
            create_key_file(path, f"{secrets.token_hex(32)}\n".encode())
        secret = system.read_file(path, _FILE_BYTES_MAX).decode("utf-8-sig", "replace").strip()
        origin = str(path)
        remedy = "copy it again from another of your machines, or remove it to begin a new record"
    if not _SECRET.fullmatch(secret):
        raise ConfigError(f"{origin} is not a person's key, which has 64 hexadecimal digits", remedy=remedy)
    return Identity.derived(bytes.fromhex(secret), f"geo-diloco person 1 {scope}")
