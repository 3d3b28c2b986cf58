"""Folders that are costly to make, built once for all workers of a session."""

import os
import shutil
from pathlib import Path

from filelock import FileLock

FOLDER_VARIABLE = "PYTEST_PREPARED_FOLDERS"
"""conftest.py makes the session's folder, and removes it at the end."""


def prepared(name, build):
    """Return the folder that `build(folder)` has filled. Copy it before changing it."""
    root = Path(os.environ[FOLDER_VARIABLE])
    folder = root / name
    done = root / f"{name}.done"
    with FileLock(root / f"{name}.lock"):
        if not done.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            build(folder)
            done.touch()
    return folder
