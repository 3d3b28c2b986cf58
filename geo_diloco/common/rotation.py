"""Append to a file that is split into numbered segments, of which only a few are kept.

For example, `tape.jsonl` is the active file, and `tape.000001.jsonl` its first closed segment. The first segment is
never deleted, because it records the peer's start. It also holds everything that was written before rotation was turned
on, so it can be of any size.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from geo_diloco import system


def closed_segments(path: Path) -> dict[int, Path]:
    """Return the closed segments of a file by number, oldest first."""
    pattern = re.compile(rf"{re.escape(path.stem)}\.([0-9]{{6,}}){re.escape(path.suffix)}")
    matches = ((pattern.fullmatch(each.name), each) for each in path.parent.glob("*"))
    return dict(sorted((int(match[1]), each) for match, each in matches if match and each.is_file()))


class RotatingFile:
    """Appends lines unbuffered. Lines that fail to be written are kept for a retry. Not thread-safe."""

    def __init__(self, path: Path, *, segment_bytes: int | None, segments_kept: int) -> None:
        """Open the file, or raise OSError. With `segment_bytes=None`, nothing is rotated or deleted."""
        self._path, self._segment_bytes, self._segments_kept = path, segment_bytes, segments_kept
        self.number = max(closed_segments(path), default=0) + 1
        """The segment number that the active file will get when it is rotated."""
        self._fd = self._open()
        self._size = os.fstat(self._fd).st_size
        is_torn = self._size > 0 and system.pread(self._fd, 1, self._size - 1) != b"\n"
        self._pending = bytearray(b"\n" if is_torn else b"")

    @property
    def pending_bytes(self) -> int:
        return len(self._pending)

    def write(self, data: bytes) -> None:
        """Append whole lines. If the write fails, the next call retries it."""
        if self._fd < 0:
            return
        self._pending += data
        with suppress(OSError):
            while self._pending:
                written = os.write(self._fd, self._pending)
                self._size += written
                del self._pending[:written]

    def drop_pending(self) -> None:
        """Discard the unwritten lines except the first, which may be partly written."""
        del self._pending[self._pending.find(b"\n") + 1 :]

    def rotate_if_full(self, *, pinned: Collection[int] = ()) -> bool:
        """Start a new segment if the active file is full, and return whether that happened.

        The oldest segments beyond `segments_kept` are then deleted, except the first and those in `pinned`.
        """
        if self._fd < 0 or self._pending or self._segment_bytes is None or self._size < self._segment_bytes:
            return False
        try:
            with suppress(FileNotFoundError):  # deleted by the user, or renamed by an attempt that then failed
                self._path.rename(self._path.with_stem(f"{self._path.stem}.{self.number:06d}"))
            previous, self._fd = self._fd, self._open()
        except OSError:
            return False
        self._size = 0
        self.number += 1
        with suppress(OSError):
            os.close(previous)
            segments = closed_segments(self._path)
            deletable = [path for number, path in segments.items() if number != 1 and number not in pinned]
            for path in deletable[: max(0, len(segments) - self._segments_kept)]:
                path.unlink()
        return True

    def close(self) -> None:
        if self._fd >= 0:
            self.write(b"")
            previous, self._fd = self._fd, -1
            os.close(previous)

    def _open(self) -> int:
        return system.open_descriptor(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o644)
