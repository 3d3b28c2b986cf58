"""Read the sheets of an Excel workbook as CSV, so that both give the same examples."""

from __future__ import annotations

import csv
import datetime
import io
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import IO, Any

WORKBOOK_SUFFIXES = (".xlsx", ".xlsm")
SHEET_SUFFIX = ".csv"
UNPACKED_BYTES_MAX = 512 << 20
"""The limit on a workbook's XML, and on the CSV of one sheet."""
_DIGITS = 15
"""Excel shows and compares numbers to this many digits."""


class WorkbookError(Exception):
    """The message has the cause and a remedy."""


def is_workbook(name: str) -> bool:
    return name.lower().endswith(WORKBOOK_SUFFIXES)


def sheet_names(stream: IO[bytes]) -> dict[str, bool]:
    """Return the name of each sheet, with whether it is visible."""
    with _workbook(stream) as book:
        return {sheet.title: sheet.sheet_state == "visible" for sheet in book.worksheets}


def sheet_as_csv(stream: IO[bytes], name: str) -> bytes:
    """Return a sheet with each row on the line of its number, unless cells above it have line breaks."""
    rows = []
    size = width = 0
    with _workbook(stream) as book:
        sheet = book[name]
        sheet.reset_dimensions()  # some writers state wrong ones
        for values in sheet.iter_rows(values_only=True):
            cells = [_text(each) for each in values]
            size += len(cells) + sum(map(len, cells))
            while cells and not cells[-1]:
                cells.pop()
            rows.append(cells)
            width = max(width, len(cells))
            _check_size(size)
    _check_size(3 * width * sum(map(bool, rows)))
    text = io.StringIO()
    csv.writer(text, quoting=csv.QUOTE_ALL).writerows(row and row + [""] * (width - len(row)) for row in rows)
    return text.getvalue().encode("utf-8", "replace")


@contextmanager
def _workbook(stream: IO[bytes]) -> Iterator[Any]:
    import openpyxl

    try:
        with zipfile.ZipFile(stream) as archive:
            _check_size(sum(each.file_size for each in archive.infolist() if each.filename.endswith(".xml")))
        with (
            warnings.catch_warnings(action="ignore"),  # about styles and extensions, which are not read
            closing(openpyxl.load_workbook(stream, read_only=True, data_only=True, keep_links=False)) as book,
        ):
            yield book
    except (WorkbookError, ConnectionError):
        raise
    except Exception as error:  # openpyxl lets the errors of its parsers through
        cause = " ".join(str(error).split())[:200]
        raise WorkbookError(f"not a readable workbook ({cause}); save it as .xlsx without a password") from error


def _check_size(size: int) -> None:
    if size > UNPACKED_BYTES_MAX:
        raise WorkbookError(f"the workbook unpacks to over {UNPACKED_BYTES_MAX >> 20} MiB; save its sheet as CSV")


def _text(value: Any) -> str:
    from openpyxl.utils.escape import unescape

    if isinstance(value, str):
        return str(unescape(value))
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return f"{value:.{_DIGITS}g}"
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return str(value.date())
    return "" if value is None else str(value)
