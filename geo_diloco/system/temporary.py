"""A temporary folder for a model's files, which may still be mapped when their user is done."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from geo_diloco.system.processes import start_detached

_CLEANER = """
import os, shutil, sys, time
for folder in sys.stdin.buffer.read().split(b"\\0")[:-1]:
    for _ in range(300):  # a process closes its pipes before it unmaps its files
        shutil.rmtree(folder, ignore_errors=True)
        if not os.path.exists(folder):
            break
        time.sleep(0.1)
"""


@contextmanager
def temporary_folder(prefix: str, parent: Path | None = None) -> Iterator[Path]:
    """Yield a new folder, and then delete it. Windows keeps mapped files, so those go when this process has ended."""
    holder = tempfile.TemporaryDirectory(prefix=prefix, dir=parent, ignore_cleanup_errors=True)
    folder = Path(holder.name)
    try:
        yield folder
    finally:
        holder.cleanup()
        if folder.exists():
            _delete_at_exit(folder)


def _delete_at_exit(folder: Path) -> None:
    with suppress(OSError):
        pipe = _cleaner().stdin
        assert pipe is not None
        pipe.write(bytes(folder.absolute()) + b"\0")


@cache
def _cleaner() -> subprocess.Popen[bytes]:
    """Start the process that deletes the folders in its input, once that ends."""
    command = [sys.executable, "-I", "-S", "-c", _CLEANER]
    nowhere = subprocess.DEVNULL
    return start_detached(command, stdin=subprocess.PIPE, stdout=nowhere, stderr=nowhere, bufsize=0)
