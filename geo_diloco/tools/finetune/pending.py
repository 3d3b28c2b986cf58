"""Remember which run an unfinished `finetune` command has founded, so that the same command resumes it."""

from __future__ import annotations

import glob
import hashlib
import json
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

from geo_diloco.config import state_root
from geo_diloco.node.folder.rundir import RunDir, disk_failures
from geo_diloco.runtime.storage.disk import atomic_write

FILES_MAX = 10_000
READ_BYTES_MAX = 256 << 20
"""Files are compared by their content up to this total, and then by their sizes and times."""


class PendingRun:
    """Commands are the same if their options are, and the local files that they name."""

    def __init__(self, options: Mapping[str, object], sources: Iterable[str]) -> None:
        facts = json.dumps([options, [list(_file_facts(each)) for each in sources]], sort_keys=True, default=str)
        folder = state_root() / "finetunes"
        with disk_failures(folder):
            folder.mkdir(parents=True, exist_ok=True)
        self._pointer = folder / hashlib.sha256(facts.encode()).hexdigest()[:32]
        self.lock = self._pointer.with_suffix(".lock")

    def folder(self) -> Path | None:
        """Return the founder's folder, unless there is none or the user has removed it."""
        with suppress(OSError):
            root = Path(os.fsdecode(self._pointer.read_bytes()))
            return root if RunDir(root).manifest.exists() else None
        return None

    def begin(self, root: Path) -> None:
        with disk_failures(self._pointer.parent):
            atomic_write(self._pointer, os.fsencode(root))

    def end(self) -> None:
        self._pointer.unlink(missing_ok=True)
        self.lock.unlink(missing_ok=True)


def _file_facts(source: str) -> Iterator[object]:
    read_bytes = 0
    for path in sorted(islice(_files_of(os.path.expanduser(source)), FILES_MAX)):
        with suppress(OSError):
            found = path.stat()
            read_bytes += found.st_size
            if read_bytes > READ_BYTES_MAX:
                yield path.name, found.st_size, found.st_mtime_ns
                continue
            with path.open("rb") as file:
                yield path.name, hashlib.file_digest(file, "sha256").hexdigest()


def _files_of(source: str) -> Iterator[Path]:
    for name in [source] if os.path.exists(source) else glob.iglob(source, recursive=True):
        paths = Path(name).rglob("*") if os.path.isdir(name) else [Path(name)]
        yield from filter(Path.is_file, paths)
