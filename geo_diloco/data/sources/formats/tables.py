"""What the formats with rows share: choosing how a file is read, and turning its rows into records."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import CorpusRecord, DataFile
from geo_diloco.data.sources.guessing import resolution
from geo_diloco.data.sources.rows.examples import RowReader, used_columns
from geo_diloco.data.sources.rows.logs import LogReader
from geo_diloco.data.sources.rows.messages import MediaError
from geo_diloco.data.sources.streams import FormatError

SAMPLE_ROWS = 100
SAMPLE_BYTES = 4 << 20

Entries = Iterable[tuple[int, Callable[[], CorpusRecord]]]


def resolve(
    context: Context, file: DataFile, kinds: Mapping[str, fields.Kind], sample: Callable[[], list[Any]]
) -> DataFile:
    """Return the file with the way in which its rows are read. `sample` reads the first. Raises FormatError."""
    choose = resolution.resolve if context.released is None else resolution.resolve_leniently
    return choose(context, file, kinds, cache(sample))


def needed(file: DataFile, names: Sequence[str]) -> list[str]:
    """Return the columns that the records are made from."""
    return [file.field] if file.reading is None else used_columns(file.reading, names)


def _spread(records: list[CorpusRecord], position: int, span: int) -> Entries:
    return ((position + n * span // len(records), partial(records.__getitem__, n)) for n in range(len(records)))


class RowScan:
    """Makes the entries of a scan from the rows of a file that has a `reading`."""

    def __init__(self, file: DataFile, start: int) -> None:
        assert file.reading is not None
        self._reader = RowReader(file.reading)
        self._has_many = file.reading.rows.each is not None
        self._has_offsets = file.format not in ("parquet", "arrow", "mds")
        self._numbers_rows = file.format in ("parquet", "mds")
        self._start = start
        self._extent = file.extent
        self._log = LogReader(file.reading) if file.is_log else None

    def entries(self, position: int, load: Callable[[], Any], span: int = 0) -> Entries:
        """The examples of one row are spread over `span` positions, so that a large row is shared out like many."""
        if self._log is not None:
            self._read(position, load, self._log.add)
            return []
        if not self._has_many:
            return [(position, lambda: self._read(position, load, self._reader.records)[0])]
        if position + span < self._start:
            return []
        return _spread(self._read(position, load, self._reader.records), position, span)

    def remaining(self) -> Entries:
        """Return the entries that are known only after the last row: those of a chat log."""
        return [] if self._log is None else _spread(self._log.records(), 0, self._extent)

    def _read[Result](self, position: int, load: Callable[[], Any], convert: Callable[[Any], Result]) -> Result:
        row = load()
        try:
            return convert(row)
        except RecursionError as error:
            raise self._placed(FormatError("is nested too deeply; remove it"), position) from error
        except FormatError as error:
            raise self._placed(error, position) from error

    def _placed(self, error: FormatError, position: int) -> FormatError:
        kind = MediaError if isinstance(error, MediaError) else FormatError
        return kind(
            f"the row {error.problem}",
            at=position if self._has_offsets else None,
            row=position if self._numbers_rows else None,
            remedy=error.remedy,
            alternatives=error.alternatives,
        )
