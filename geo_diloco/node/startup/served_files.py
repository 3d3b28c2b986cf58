"""Make the chunks of a served corpus from its files, when a peer asks for them."""

from __future__ import annotations

import threading
import weakref
from contextlib import closing
from pathlib import Path

from geo_diloco.common.observability import EventLog
from geo_diloco.data.chunks import compress, plain_frame
from geo_diloco.data.index import HELDOUT, CorpusIndex, FileList, open_reader
from geo_diloco.data.sources import Location
from geo_diloco.errors import BlobError, DataError
from geo_diloco.manifest import DataSpec
from geo_diloco.runtime.storage.pieces import blob_ref

RECENT_CHUNKS = 16
"""The chunks that stay in memory, because one download reads its chunk several times."""


class ServedFiles:
    """A `BlobOrigin` for the chunks of one source. Thread-safe."""

    def __init__(self, files: FileList, root: Path, index: CorpusIndex, spec: DataSpec, log: EventLog) -> None:
        self._root = root
        self._index = index
        self._log = log
        self._reader = open_reader(files, Location(str(root)), index, spec)
        weakref.finalize(self, self._reader.close)
        self._numbers = {index.chunk(number).digest: number for number in range(HELDOUT, index.num_chunks)}
        self._recent: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def check(self) -> None:
        """Raise DataError unless the first chunks have their digests. Another version of zstd may not give them."""
        with self._lock, closing(self._reader):
            for number in range(HELDOUT, min(self._index.num_chunks, 4)):
                self._make(number)

    def size_of(self, digest: str) -> int | None:
        number = self._numbers.get(digest)
        return None if number is None else self._index.chunk(number).size

    def read(self, digest: str) -> bytes:
        with self._lock:
            if digest not in self._recent:
                try:
                    self._recent[digest] = self._make(self._numbers[digest])
                except DataError as error:
                    self._reader.close()  # so that a restored file is opened anew
                    self._log.note("data", f"a chunk can't be served: {error}", level="warning", cause=error)
                    raise BlobError(f"the files of chunk {digest[:12]} are missing or have changed") from error
                if len(self._recent) > RECENT_CHUNKS:
                    del self._recent[next(iter(self._recent))]
            return self._recent[digest]

    def _make(self, number: int) -> bytes:
        chunk = self._index.chunk(number)
        data = self._reader.read(chunk, heldout=number == HELDOUT)
        for pack in (plain_frame, compress):
            blob = pack(data)
            if len(blob) == chunk.size and blob_ref(blob).digest == chunk.digest:
                return blob
        raise DataError(f"{self._root} does not give the chunks that the run began with; restore its files")
