"""Choose the default folder of a new run, whose id is known only once that folder has been filled.

Windows can't rename a folder while a file in it is open or mapped, so there the folder keeps its first name.
"""

from __future__ import annotations

import secrets
import shutil
import sys
from contextlib import suppress
from pathlib import Path

from geo_diloco.config import default_root
from geo_diloco.errors import RunDirError
from geo_diloco.manifest import RunId, run_id_from_bytes
from geo_diloco.node.folder.rundir import RunDir, hold

_CAN_RENAME = sys.platform != "win32"
_PREFIX = ".founding-" if _CAN_RENAME else "founder-"


def draft_folder() -> Path:
    """Return a new folder name, and remove the drafts of killed processes: each can hold a copy of a corpus."""
    draft = default_root(RunId(_PREFIX + secrets.token_hex(8)))
    for assets in draft.parent.glob(f"{_PREFIX}*/assets"):
        if _has_run(RunDir(assets.parent)):
            continue
        with suppress(RunDirError):
            abandoned = hold(assets.parent)
            shutil.rmtree(abandoned.root, ignore_errors=True)
            abandoned.release()
    return draft


def settle_draft(draft: Path, run: RunId) -> Path:
    """Give the folder its lasting name, and return that. Raises OSError."""
    return draft.rename(default_root(run)) if _CAN_RENAME else draft


def default_roots(run: RunId) -> list[Path]:
    """Return the folder that is named after a run, preceded by that of a founder which has kept its first name."""
    root = default_root(run)
    kept = []
    for folder in root.parent.glob(f"{_PREFIX}*"):
        with suppress(OSError):
            if run_id_from_bytes(RunDir(folder).manifest.read_bytes()) == run:
                kept.append(folder)
    return [*kept, root]


def _has_run(folder: RunDir) -> bool:
    """A run that has lost its manifest can be repaired."""
    return folder.manifest.exists() or (folder.chain.exists() and folder.chain.stat().st_size > 0)
