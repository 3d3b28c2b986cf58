"""File formats. Each module has two functions:

- `probe(context, file)` resolves the file's options at discovery.
- `scan(opener, file, start)` yields the position of each record and a function that parses it, from a seek point at
  or before `start` to the end. Records that the reader skips are not parsed.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Generator
from typing import Protocol, cast

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import CorpusRecord, DataFile, Format
from geo_diloco.data.sources.streams import Opener

Scan = Generator[tuple[int, Callable[[], CorpusRecord]]]


class Handler(Protocol):
    def probe(self, context: Context, file: DataFile) -> DataFile: ...

    def scan(self, opener: Opener, file: DataFile, start: int) -> Scan: ...


def handler(name: Format) -> Handler:
    """Return the module that reads a format. It is imported on first use, so a text corpus does not load pyarrow."""
    module = {"jsonl": "json", "parquet": "columnar", "arrow": "columnar"}.get(name, name)
    return cast(Handler, importlib.import_module(f"{__name__}.{module}"))


def seek_point(file: DataFile, start: int, first: int) -> int:
    """The last known row offset at or before `start`, or `first`."""
    return max((point for point in file.seek_points if point <= start), default=first)
