"""Write a peer's event log and count its traffic.

The log has one JSON object per line. A message that repeats the previous one on its topic is skipped. Tensors, keys and
admission tokens are never logged.
"""

from __future__ import annotations

import json
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, TextIO

from geo_diloco.common.rotation import RotatingFile
from geo_diloco.errors import GeoDilocoError, hide_invites

Level = Literal["debug", "info", "warning", "error"]
_RANK: Mapping[str, int] = {"debug": 0, "info": 1, "warning": 2, "error": 3}
TOPICS_MAX = 1024
LOG_SEGMENT_BYTES = 512 << 10
LOG_SEGMENTS_KEPT = 3
PROGRESS_EVERY_S = 10.0
_BAR_WIDTH = 20


class EventLog:
    """Writes JSON lines to a file and readable lines to a stream. Thread-safe: each line is a single write.

    Logging never stops the run. Lines are dropped if the disk is full, and stream errors are ignored.
    """

    def __init__(
        self,
        path: Path | None = None,
        *,
        level: str = "info",
        stream: TextIO | None = None,
        clock: Callable[[], float] = time.time,
        keep_history: bool = False,
    ) -> None:
        """Open the log. Its file is rotated and old segments are deleted, unless `keep_history` is set."""
        self.is_redundant: Callable[[str, BaseException | str], bool] = lambda topic, cause: False
        """A callback that takes a failure's topic and cause, and returns True if the failure is already reported
        elsewhere. Such a failure is logged at debug level.
        """
        self.explained_topics: Collection[str] = ()
        """Topics that a command explains better by itself at present. They are logged at debug level."""
        self.holds_back: Callable[[str, str, Level], bool] = lambda topic, text, level: False
        """A callback that may take over a message, given its topic, text and level. It is then only a debug line."""
        self.owner_folder = ""
        """In a founder's log, its quoted folder, which replaces the placeholder RUN_DIR in advice."""
        self.with_names: Callable[[str], str] = lambda text: text
        """Replaces the peers' ids with their names on the stream. The file keeps the ids."""
        size = None if keep_history else LOG_SEGMENT_BYTES
        self._file = None if path is None else RotatingFile(path, segment_bytes=size, segments_kept=LOG_SEGMENTS_KEPT)
        self._lines: deque[bytes] = deque(maxlen=4096)
        self._writing = threading.Lock()
        self._rank = _RANK.get(level, 1)
        self._stream = stream
        self._clock = clock
        self._last: dict[str, str] = {}
        self._warned: set[str] = set()
        """The first words of the topics whose warnings were shown, and are not resolved."""

    def note(
        self,
        topic: str,
        text: str,
        *,
        level: Level = "info",
        cause: BaseException | str | None = None,
        brief: str = "",
        resolves: Collection[str] = (),
        **fields: object,
    ) -> None:
        """Log a message, unless it repeats the topic's previous message.

        For a failure that a full disk may have caused, pass its exception or `FailureCause` as `cause`. The cause is
        not logged: `is_redundant` uses it to avoid reporting the same full disk many times.

        If `brief` is given, the stream shows it in place of `text`, unless the log's level is debug.

        `resolves` has the first words of the topics whose trouble this message ends. If a warning on one of them was
        shown, this message is shown too, whatever the log's level.
        """
        ends_warning = not self._warned.isdisjoint(resolves)
        if self._last.get(topic) == text and not ends_warning:
            return
        self._warned.difference_update(resolves)
        if len(self._last) >= TOPICS_MAX:
            self._last.clear()
            self._warned.clear()
        self._last[topic] = text
        is_redundant = level in ("warning", "error") and cause is not None and self.is_redundant(topic, cause)
        shown = brief if brief and self._rank > _RANK["debug"] else text
        if is_redundant or topic in self.explained_topics or self.holds_back(topic, shown, level):
            level = "debug"
        if _RANK[level] < self._rank and not ends_warning:
            return
        if _RANK[level] >= _RANK["warning"]:
            self._warned.add(topic.partition(" ")[0])
        if self.owner_folder:
            text = text.replace("RUN_DIR", self.owner_folder)
            shown = shown.replace("RUN_DIR", self.owner_folder)
        self._write({"at": round(self._clock(), 3), "level": level, "topic": topic, "text": text, **fields}, shown)

    def forget(self, topic: str) -> None:
        """Forget the topic's previous message, so that a repeat of it is logged again."""
        self._last.pop(topic, None)

    def failure(self, topic: str, failure: BaseException) -> None:
        """Log an exception: with its code if it is a GeoDilocoError, and otherwise with its traceback."""
        if isinstance(failure, GeoDilocoError):
            self.note(topic, f"{failure.code}: {failure}", level="error")
            return
        trace = "".join(traceback.format_exception(failure))
        self.note(topic, f"{type(failure).__name__}: {failure}", level="error", traceback=trace)

    def close(self) -> None:
        if self._file is not None and self._writing.acquire(timeout=1.0):
            try:
                self._file.close()
            finally:
                self._writing.release()

    def _append(self, file: RotatingFile, line: bytes) -> None:
        """Queue a line, and write the queue to the file unless another call is already doing so.

        This never waits for the lock, because that would deadlock if called from a signal handler.
        """
        self._lines.append(line)
        while self._lines and self._writing.acquire(blocking=False):
            try:
                while self._lines:
                    if file.pending_bytes > LOG_SEGMENT_BYTES:
                        file.drop_pending()
                    file.rotate_if_full()
                    file.write(self._lines.popleft())
            finally:
                self._writing.release()

    def _write(self, record: dict[str, object], shown: str) -> None:
        record = {key: hide_invites(value) if isinstance(value, str) else value for key, value in record.items()}
        if self._file is not None:
            self._append(self._file, json.dumps(record, separators=(",", ":"), default=str).encode() + b"\n")
        # ValueError: closed; RuntimeError: a signal handler interrupted a write to the same stream
        with suppress(OSError, ValueError, RuntimeError):
            if self._stream is not None:
                line = printable(f"{record['topic']}: {self.with_names(hide_invites(shown))}")
                print(f"{line}\n", end="", file=self._stream, flush=True)  # one write, so that threads do not mix lines


class TaskProgress:
    """Logs the progress of a long task in megabytes: at its start, then every few seconds with the time left."""

    def __init__(self, log: EventLog, topic: str, description: str, total_bytes: int, *, has_bar: bool = False) -> None:
        self.done = 0
        self._has_bar = has_bar
        self._log, self._topic, self._description, self._total = log, topic, description, total_bytes
        self._logged_at = time.monotonic()
        self._first: tuple[float, int] | None = None
        """The time and the bytes of the first update. These bytes may stem from an earlier attempt."""
        log.note(topic, f"{description} ({total_bytes / 1e6:,.1f} MB)")

    def update(self, done_bytes: int) -> None:
        self.done = done_bytes
        self._first = self._first or (time.monotonic(), done_bytes)
        if time.monotonic() - self._logged_at >= PROGRESS_EVERY_S:
            self._logged_at = time.monotonic()
            amount = f"{done_bytes / 1e6:,.1f} of {self._total / 1e6:,.1f} MB"
            filled = "#" * (_BAR_WIDTH * done_bytes // max(1, self._total))
            bar = f"[{filled:-<{_BAR_WIDTH}}] " if self._has_bar else ""
            self._log.note(self._topic, f"{self._description}: {bar}{amount}{self._time_left(*self._first)}")

    def _time_left(self, first_at: float, first_bytes: int) -> str:
        if not first_bytes < self.done < self._total:
            return ""
        left_s = (time.monotonic() - first_at) * (self._total - self.done) / (self.done - first_bytes)
        return f", about {duration_text(max(1.0, left_s))} left"


def printable(text: str) -> str:
    """Replace control characters, so that text from peers can't manipulate a terminal."""
    return text if text.isprintable() else "".join(c if c.isprintable() else "?" for c in text)


def one_line(error: BaseException) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"


def size_text(num_bytes: int, digits: int = 3) -> str:
    """Format a number of bytes with `digits` significant digits, such as "1.50 GB"."""
    rounded = float(f"{num_bytes:.{digits}g}")
    for unit, factor in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if (value := rounded / factor) >= 1:
            return f"{value:,.{max(0, digits - len(str(int(value))))}f} {unit}"
    return f"{num_bytes} bytes"


def duration_text(seconds: float) -> str:
    if seconds < 90:
        return f"{seconds:.0f} s"
    if seconds < 5400:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h" if seconds < 48 * 3600 else f"{seconds / 86400:.1f} days"


def aligned_lines(rows: Sequence[Sequence[str]], pad: Callable[[str, int], str] = str.ljust) -> list[str]:
    """Lay out rows of cells as the lines of a table."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(pad(*each) for each in zip(row, widths, strict=True)).rstrip() for row in rows]


def compared_sizes(first: int, second: int) -> tuple[str, str]:
    """Format two sizes with enough digits to tell them apart."""
    digits = next((n for n in range(3, 17) if size_text(first, n) != size_text(second, n)), 3)
    return size_text(first, digits), size_text(second, digits)


def stderr_log(path: Path | None, *, level: str, keep_history: bool = False) -> EventLog:
    """Create a log that writes to `path` and also prints readable lines to stderr."""
    return EventLog(path, level=level, stream=sys.stderr, keep_history=keep_history)


@dataclass
class Counters:
    """Traffic totals of this process.

    `up_params` and `down_params` count the model parameters that are encoded in `up_bytes` and `down_bytes`.
    """

    started_at: float = field(default_factory=time.monotonic)
    up_bytes: int = 0
    """Bytes of encoded contributions received."""
    up_params: int = 0
    down_bytes: int = 0
    """Bytes of encoded updates produced."""
    down_params: int = 0
    bytes_in: int = 0
    bytes_out: int = 0

    @property
    def uptime_s(self) -> float:
        return time.monotonic() - self.started_at
