"""Keep the finished part of a corpus's scan on disk, so that an interrupted `start` can continue it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from pydantic import ValidationError

from geo_diloco.errors import RunDirError
from geo_diloco.node.folder.rundir import RunDir, hold
from geo_diloco.node.startup.scan import SCANNED, Scanned
from geo_diloco.runtime.storage.assets import file_ref

JOURNALS = ".indexing"


class ScanJournal:
    """A folder with a line for each result, and with the chunks that the scan writes."""

    def __init__(self, folder: Path, key: str) -> None:
        """`key` must change with all that decides the results. The work of another key is deleted."""
        self.folder = folder
        self._path = folder / f"{key}.jsonl"
        if not self._path.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True, exist_ok=True)
            self._path.touch()

    def read(self, *, has_blobs: bool) -> Iterator[Scanned]:
        """Yield the results whose line and chunk are intact. Neither is synced, so a power cut can damage them."""
        with self._path.open("rb") as lines:
            for line in lines:
                with suppress(ValidationError, FileNotFoundError):
                    result = SCANNED.validate_json(line)
                    digest = result.chunk.digest if has_blobs and result.chunk else ""
                    if not digest or file_ref(self.folder / digest).digest == digest:
                        yield result

    def add(self, result: Scanned) -> None:
        with self._path.open("ab") as file:
            file.write(b"\n" + SCANNED.dump_json(result))


class ScanJournals:
    """Holds one journal for each source. A context manager, which deletes them if its block succeeds."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._held: RunDir | None = None

    def open(self, part: int, key: str) -> ScanJournal | None:
        """Return None if another founder is using the folder."""
        try:
            self._held = self._held or hold(self._root)
        except RunDirError:
            return None
        return ScanJournal(self._root / str(part), key)

    def __enter__(self) -> ScanJournals:
        return self

    def __exit__(self, failure: type[BaseException] | None, *details: object) -> None:
        if self._held is not None:
            if failure is None:
                shutil.rmtree(self._root, ignore_errors=True)
            self._held.release()
