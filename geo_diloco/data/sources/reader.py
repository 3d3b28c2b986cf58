"""Reads ranges of corpus files."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import IO, Any

from numpy.typing import NDArray

from geo_diloco.data.sources.files import CorpusRecord, DataFile
from geo_diloco.data.sources.formats import Scan, handler, tokens
from geo_diloco.data.sources.location import Location
from geo_diloco.data.sources.streams import Opener

OPEN_SHARDS_MAX = 16


@dataclass
class _Pass:
    """An open scan. `ahead` is its first record at or after the position `reached`."""

    file: DataFile
    scan: Scan
    reached: int
    ahead: tuple[int, Callable[[], CorpusRecord]] | None

    def leads_to(self, file: DataFile, start: int) -> bool:
        if file != self.file or start < self.reached:
            return False
        return self.ahead is None or start - self.ahead[0] < file.granule


class Reader:
    """Keeps its place in the last file, so that forward reads make one pass. Serves one read at a time."""

    def __init__(self, location: Location) -> None:
        self._opener = Opener(location)
        self._pass: _Pass | None = None
        self._turn = 0
        self._shards: dict[str, IO[bytes]] = {}

    def read(self, file: DataFile, start: int, stop: int) -> Iterator[CorpusRecord]:
        """The records whose position is in [start, stop); `stop >= file.extent` reads to the end. Raises DataError."""
        if start >= min(stop, file.extent):
            return
        end = math.inf if stop >= file.extent else stop
        self._turn = turn = self._turn + 1
        try:
            with self._opener.reporting(file):
                current = self._seek(file, start)
                while current.ahead is not None and current.ahead[0] < end:
                    position, parse = current.ahead
                    if position >= start:
                        yield parse()
                        if turn != self._turn:
                            raise AssertionError("this read was resumed after another read or close()")
                    current.reached = max(current.reached, position + 1)
                    current.ahead = next(current.scan, None)
        except (Exception, KeyboardInterrupt):
            self.close()  # a scan that has raised would look finished to the next read
            raise

    def read_ids(self, file: DataFile, start: int, stop: int) -> NDArray[Any]:
        """Like `read` for an uncompressed token file, with the records joined."""
        with self._opener.reporting(file):
            if file.name not in self._shards:
                if len(self._shards) >= OPEN_SHARDS_MAX:
                    self._shards.popitem()[1].close()
                self._shards[file.name] = self._opener.location.open(file.name, file.size)
            return tokens.read_ids(self._opener, self._shards[file.name], file, start, stop)

    def _seek(self, file: DataFile, start: int) -> _Pass:
        if self._pass is None or not self._pass.leads_to(file, start):
            self._end_pass()
            scan = handler(file.format).scan(self._opener, file, 0 if file.is_log else start)
            self._pass = _Pass(file, scan, start, next(scan, None))
        return self._pass

    def _end_pass(self) -> None:
        if self._pass is not None:
            self._pass.scan.close()
            self._pass = None

    def close(self) -> None:
        """Close the open file. The reader can be used again."""
        self._turn += 1
        self._end_pass()
        self._opener.close()
        while self._shards:
            self._shards.popitem()[1].close()
