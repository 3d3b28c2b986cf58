"""Record, in the user's state directory, where run folders are and which runs were exported."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from geo_diloco import system
from geo_diloco.config.peer import make_own_folder, state_root
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunId


def register_folder(root: Path) -> None:
    """Record a run folder outside the default location, and forget deleted ones. Failures are ignored."""
    with suppress(OSError, ConfigError):
        links, target = state_root() / "folders", root.resolve()
        if not target.is_relative_to((state_root() / "runs").resolve()):
            make_own_folder(links)
            for link in links.iterdir():
                if not system.linked_folder(link).exists():
                    link.unlink(missing_ok=True)
            system.link_folder(links / hashlib.sha256(os.fsencode(target)).hexdigest()[:32], target)


def known_folders() -> list[Path]:
    """Return every folder that may be a peer's. A learner's standby is inside the learner's folder."""
    runs = state_root() / "runs"
    found = {each.resolve() for each in (*runs.glob("*"), *runs.glob("*/peer-*"))}
    found.update(map(system.linked_folder, state_root().glob("folders/*")))
    return sorted(each for each in found if os.path.isfile(each / "manifest.json"))


def record_export(run: RunId, commit: int) -> None:
    with suppress(OSError, ConfigError):
        if commit > exported_commit(run):
            export_record(run).parent.mkdir(parents=True, exist_ok=True)
            export_record(run).write_text(str(commit))


def exported_commit(run: RunId) -> int:
    """Return the newest commit that was exported on this machine, or -1."""
    try:
        return int(export_record(run).read_text())
    except (OSError, ValueError):
        return -1


def export_record(run: RunId) -> Path:
    return state_root() / "exported" / run
