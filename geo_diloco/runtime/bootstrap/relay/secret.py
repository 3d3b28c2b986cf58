"""Keep the secret with which founders and standbys register at a relay."""

from __future__ import annotations

import secrets
from pathlib import Path

from geo_diloco.common.relay_address import SECRET
from geo_diloco.errors import RunDirError
from geo_diloco.runtime.discovery.p2pd import unwritable_folder_error
from geo_diloco.runtime.storage.disk import atomic_write

SECRET_FILE = "relay.secret"


def load_or_create_secret(state_dir: Path) -> str:
    """Return the secret in the folder. A missing one is replaced, which is how it is rotated. Raises RunDirError."""
    path = state_dir / SECRET_FILE
    try:
        if not path.exists():
            state_dir.mkdir(parents=True, exist_ok=True)
            atomic_write(path, f"{secrets.token_hex(16)}\n".encode(), mode=0o600)
        secret = path.read_text("utf-8-sig", "replace").strip()
    except OSError as exc:
        raise unwritable_folder_error(state_dir, exc) from exc
    if not SECRET.fullmatch(secret):
        raise RunDirError(f"{path} does not hold 16 to 128 letters and digits", remedy="remove it to get a new secret")
    return secret
