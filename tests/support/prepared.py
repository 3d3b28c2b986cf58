"""Folders that are costly to make, built once for all workers of a session."""

import hashlib
import os
import shutil
import tempfile
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path

from filelock import FileLock

FOLDER_VARIABLE = "PYTEST_PREPARED_FOLDERS"
"""conftest.py makes the session's folder, and removes it at the end."""
CACHE_VARIABLE = "TEST_CACHE"
"""Names a folder in which `cached` keeps its results for later sessions."""
_LIBRARIES = ("torch", "transformers", "tokenizers", "peft", "safetensors")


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


def cached(name, build, *, files, settings):
    """Like `prepared`, but copy an earlier session's result if the files, settings and libraries are the same.

    `build` must use nothing of geo_diloco, and `files` must include its own code.
    """
    if not os.environ.get(CACHE_VARIABLE):
        return prepared(name, build)

    def copy_or_build(folder):
        inputs = [name, settings, *map(version, _LIBRARIES), *(Path(each).read_bytes() for each in files)]
        entry = Path(os.environ[CACHE_VARIABLE], hashlib.sha256(repr(inputs).encode()).hexdigest())
        if entry.exists():
            entry.touch()  # .ci/run deletes the entries that have not been used for a while
            shutil.copytree(entry, folder, dirs_exist_ok=True)
            return
        build(folder)
        entry.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=entry.parent) as scratch:
            draft = shutil.copytree(folder, Path(scratch, "draft"))
            with suppress(OSError):  # another session was first
                draft.rename(entry)

    return prepared(name, copy_or_build)
