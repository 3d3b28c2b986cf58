"""Write the records of `evaluate --predictions` as JSON Lines or CSV."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TextIO

from geo_diloco import system
from geo_diloco.errors import ConfigError
from geo_diloco.runtime.storage.disk import draft_path

WriteRecord = Callable[[Mapping[str, Any]], object]
_FORMULA = re.compile(r"[\t\r]|\s*[=+\-@\uff1d\uff0b\uff0d\uff20]")
_NUMBER_OR_DATE = re.compile(r"[0-9]+(([-/:.,]|[eE][-+]?)[0-9]+)*")
_UNCHANGED_NUMBER = re.compile(r"(?!.{12})-?(0|[1-9][0-9]*)(\.[0-9]*[1-9])?")


@contextmanager
def prediction_writer(path: Path | None, inputs: Iterable[Path]) -> Iterator[WriteRecord]:
    """Yield a function that adds a record. The file appears once it is complete. Raises ConfigError."""
    if path is None:
        yield lambda record: None
        return
    _check(path, inputs)
    is_csv = path.suffix.lower() == ".csv"
    draft = draft_path(path)
    with _writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        file = draft.open("w", encoding="utf-8-sig" if is_csv else "utf-8", errors="replace", newline="")

    def write(record: Mapping[str, Any]) -> None:
        with _writing(path):
            (_write_row if is_csv else _write_line)(file, record)

    try:
        yield write
        with _writing(path):
            file.close()
    except BaseException:
        with suppress(OSError):
            file.close()
        draft.unlink(missing_ok=True)
        raise
    with _writing(path, remedy=f"close the program that has it open; the predictions are in {draft}"):
        system.replace(draft, path)


def _check(path: Path, inputs: Iterable[Path]) -> None:
    if path.suffix.lower() not in (".csv", ".jsonl", ".ndjson") or path.is_dir():
        raise ConfigError(f"--predictions {path}: name a file that ends in .jsonl or .csv")
    if path.exists() and any(map(path.samefile, inputs)):
        raise ConfigError(f"--predictions {path} would replace the questions; name another file")


@contextmanager
def _writing(path: Path, remedy: str = "name a file that can be written") -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"--predictions {path}: {error.strerror or error}", remedy=remedy) from error


def _write_line(file: TextIO, record: Mapping[str, Any]) -> None:
    line = json.dumps(record, ensure_ascii=False)
    has_unicode_break = len(line.splitlines()) > 1
    file.write((json.dumps(record) if has_unicode_break else line) + "\n")


def _write_row(file: TextIO, record: Mapping[str, Any]) -> None:
    writer = csv.writer(file, quoting=csv.QUOTE_NONNUMERIC)
    if not file.tell():
        writer.writerow(record)
    writer.writerow(map(_cell, record.values()))


def _cell(value: object) -> object:
    """Put an apostrophe before text that a spreadsheet would run as a formula, or rewrite as a number or a date."""
    if not isinstance(value, str) or _UNCHANGED_NUMBER.fullmatch(value):
        return value
    text = value.replace("\0", "\ufffd")  # spreadsheets skip this character, even before a formula
    return f"'{text}" if _FORMULA.match(text) or _NUMBER_OR_DATE.fullmatch(text) else text
