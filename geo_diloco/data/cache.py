"""A size-limited disk cache of tokenised chunks."""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.chunks import compress, decompress
from geo_diloco.errors import DataError


class TokenCache:
    """Evicts the least recently used entry. A damaged entry or a full disk is a miss, never an error. Thread-safe."""

    def __init__(self, folder: Path, limit_bytes: int) -> None:
        self._folder = folder
        self._limit = limit_bytes
        self._lock = threading.Lock()
        found = sorted((path.stat().st_mtime_ns, path.name, path.stat().st_size) for path in folder.glob("*"))
        self._sizes = {name: size for _, name, size in found}
        self._used = sum(self._sizes.values())
        self._make_room(0)

    def get(self, key: str) -> NDArray[np.uint32] | None:
        with self._lock:
            if key not in self._sizes:
                return None
            try:
                tokens = np.frombuffer(decompress((self._folder / key).read_bytes()), "<u4")
                (self._folder / key).touch()
            except (OSError, DataError):
                self._remove(key)
                return None
            self._sizes[key] = self._sizes.pop(key)
            return tokens

    def put(self, key: str, tokens: NDArray[np.uint32]) -> None:
        data = compress(tokens.astype("<u4").tobytes())
        with self._lock:
            if len(data) > self._limit or key in self._sizes:
                return
            self._make_room(len(data))
            self._sizes[key] = len(data)
            self._used += len(data)
            try:
                self._folder.mkdir(parents=True, exist_ok=True)
                (self._folder / key).write_bytes(data)
            except OSError:
                self._remove(key)

    def _make_room(self, needed: int) -> None:
        while self._used + needed > self._limit:
            self._remove(next(iter(self._sizes)))

    def _remove(self, key: str) -> None:
        self._used -= self._sizes.pop(key)
        with suppress(OSError):
            (self._folder / key).unlink()
