"""File formats. Each module has two functions:

- `probe(context, file)` resolves the file's options at discovery.
- `scan(opener, file, start)` yields the position of each record and a function that parses it, from a seek point at
  or before `start` to the end. Records that the reader skips are not parsed.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Literal, Protocol, cast

from geo_diloco.manifest import DataSpec
from geo_diloco.training.data.sources.advice import DataAdvice
from geo_diloco.training.data.sources.files import CorpusRecord, DataFile, Format, Notes
from geo_diloco.training.data.sources.streams import Opener

Scan = Generator[tuple[int, Callable[[], CorpusRecord]], None, None]
Released = Literal["0.1", "0.3", "0.6"]
"""The first release with the rules that a stored run follows, if it states no description of its rows."""


@dataclass(frozen=True)
class Context:
    """What a probe needs besides the file."""

    opener: Opener
    spec: DataSpec
    vocabulary: int | None
    notes: Notes
    released: Released | None = None
    advice: DataAdvice | None = None
    """Given by `init`, which also completes the descriptions that it will write down."""

    @property
    def legacy(self) -> bool:
        """Whether files and columns are chosen as releases before 0.3.0 did."""
        return self.released == "0.1"

    @property
    def accounts(self) -> bool:
        """Whether the released code uses, names or refuses every field of a row, as it did from 0.6.0 on."""
        return self.released == "0.6"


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
