"""Read what a restarting learner needs from the end of its tape, without parsing the rest."""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

from geo_diloco import system
from geo_diloco.common.rotation import closed_segments
from geo_diloco.errors import TapeError
from geo_diloco.protocol.events import StepDone
from geo_diloco.tape.record import LINE_BYTES_MAX, parse_line
from geo_diloco.tape.serialization import build, from_json
from geo_diloco.tape.totals import TokenTotals

TOTALS_EVERY_BYTES = 1 << 20
"""The writer repeats the totals this often, which limits the search for them."""
_TOTALS, _STEP, _RESUMED = b'{"kind":"totals"', b'"type":"StepDone"', b'"type":"Resumed"'


def last_totals(path: Path) -> TokenTotals | None:
    """Return the last recorded totals, advanced to the last step. Raises TapeError."""
    for data in _newest_first(path):
        offset, record = _last_record(data, _TOTALS, max(0, len(data) - TOTALS_EVERY_BYTES - LINE_BYTES_MAX))
        if record is not None:
            totals = cast(TokenTotals, build(TokenTotals, record, path.name))
            if (step := _last_record(data, _STEP, offset)[1]) is not None:
                totals.advance(cast(StepDone, from_json(step, where=path.name)))
            return totals
    return None


def tokens_lost_after(path: Path, step: int, tokens: int) -> tuple[int, int]:
    """Return the steps and tokens that the last process trained after this checkpoint. Raises TapeError."""
    last = last_totals(path) or _last_step(path)
    return (0, 0) if last is None else (max(0, last.step - step), max(0, last.tokens - tokens))


def _last_step(path: Path) -> StepDone | None:
    """Return the last inner step on a tape that has no `totals` record.

    Return None if there is no step, or if a process has resumed since and so has already accounted for the lost tokens.
    """
    for data in _newest_first(path):
        offset, record = _last_record(data, _STEP, 0)
        if _last_record(data, _RESUMED, offset)[1] is not None:
            return None
        if record is not None:
            return cast(StepDone, from_json(record, where=path.name))
    return None


def _newest_first(path: Path) -> Iterator[mmap.mmap]:
    try:
        for each in (path, *reversed(closed_segments(path).values())):
            if each.exists() and each.stat().st_size:
                with system.open_file(each) as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
                    yield data
    except OSError as exc:
        raise TapeError(f"can't read the tape {path}: {exc.strerror or exc}") from exc


def _last_record(data: mmap.mmap, marker: bytes, start: int) -> tuple[int, dict[str, Any] | None]:
    """Return the offset and fields of the last intact record after `start` that contains `marker`.

    A marker includes JSON quotes, so it cannot match inside a string value, where quotes are escaped.
    """
    end = len(data)
    while (found := data.rfind(marker, start, end)) >= 0:
        end = data.rfind(b"\n", 0, found) + 1
        data.seek(end)
        if (record := parse_line(data.readline())) is not None:
            return end, {key: value for key, value in record.items() if key not in ("kind", "t")}
    return start, None
