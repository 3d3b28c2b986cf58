"""Upload each blob that peers ask for once, and delete the weights and updates that were asked for longest ago.

In an open run, a blob is published under its digest. In a private one, its name and its pieces are encrypted with a
secret that never leaves this process.
"""

from __future__ import annotations

import asyncio
import math
import re
import secrets
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Literal, NamedTuple

from geo_diloco.common.retry import cancel_all
from geo_diloco.errors import BackupError, BlobError
from geo_diloco.node.backup.location import off_loop
from geo_diloco.node.publishing.location import FILES, STATE, PublicLocation
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.pieces import PART_BYTES, PART_PIECES, num_pieces
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.throttle import Shaper
from geo_diloco.runtime.wire.cache import TAG_BYTES, CacheKey
from geo_diloco.runtime.wire.published import PublishedBlob, part_name

BlobKind = Literal["update", "weights", "file"]

STATE_BLOBS_MAX = 4096
UPLOADS_AT_ONCE = 4
"""For each kind of blob, so that an update never waits behind weights."""
UPLOADS_MAX = 1024
"""The most uploads that run or wait."""
HOLD_S = 5.0
"""How long a peer's request waits for an upload, before the peer is told to ask again."""
WRITE_S = 4.0
SLOWEST_BYTES_PER_S = 250_000
"""A write that takes longer than `WRITE_S`, plus its size at this rate, sends the peers to the servers."""
REPAIR_EVERY_S = 60.0
"""How often one blob is uploaded again on the word of a peer."""
_OWN_FILE = re.compile(r"[0-9a-f]{32}")
_PLAIN_PART = re.compile(r"([0-9a-f]{64})\.\d+\.bin")


class _Repair(NamedTuple):
    at: float
    name: str
    """The blob's new name. A CDN would keep serving a damaged copy under the old one."""


@dataclass
class _Folder:
    name: str
    bytes_max: float = math.inf
    blobs_max: float = math.inf
    sizes: dict[str, int] = field(default_factory=dict)
    """The stored size of each blob, least recently wanted first. That of a failed upload is one byte too large."""
    num_bytes: int = 0

    def put(self, name: str, size: int) -> None:
        self.num_bytes += size - self.sizes.pop(name, 0)
        self.sizes[name] = size

    def remove(self, name: str) -> list[str]:
        """Forget a blob, and return the paths of its parts."""
        size = self.sizes.pop(name, 0)
        self.num_bytes -= size
        return [part_name(f"{self.name}/{name}", part) for part in range(size // PART_BYTES + 1)]

    @property
    def is_full(self) -> bool:
        return self.num_bytes > self.bytes_max or len(self.sizes) > self.blobs_max


class PublishedBlobs:
    """The blobs at a location, while this peer is the only one that writes there. Runs on the event loop."""

    def __init__(
        self,
        location: PublicLocation,
        public_url: str,
        *,
        state_bytes_max: int,
        is_private: bool,
        up: Shaper,
        on_uploaded: Callable[[int], None],
        on_failure: Callable[[BackupError], None],
    ) -> None:
        self.is_private = is_private
        self._location = location
        self._public_url = public_url
        self._up = up
        self._on_uploaded = on_uploaded
        self._on_failure = on_failure
        self._secret = secrets.token_bytes(32)
        self._files = _Folder(FILES)
        self._state = _Folder(STATE, state_bytes_max, STATE_BLOBS_MAX)
        self._unusable: dict[str, None] = {}
        """The paths of the parts that are to be deleted."""
        self._uploads: dict[str, asyncio.Task[None]] = {}
        self._lanes = {kind: asyncio.Semaphore(UPLOADS_AT_ONCE) for kind in ("update", "weights", "file")}
        self._repairs: dict[str, _Repair] = {}

    @property
    def num_bytes(self) -> int:
        return self._files.num_bytes + self._state.num_bytes

    async def load(self) -> None:
        """Take over what an earlier syncer has published. Raises BackupError."""
        for folder in (self._state, self._files):
            sizes = Counter[str]()
            for name, size in (await off_loop(partial(self._location.sizes, folder.name))).items():
                if (plain := _PLAIN_PART.fullmatch(name)) and not self.is_private:
                    sizes[plain[1]] += size
                elif _OWN_FILE.match(name):  # its key or name is lost, or it is readable in a run that is now private
                    self._unusable[f"{folder.name}/{name}"] = None
            for name, size in sizes.items():
                folder.put(name, size)

    async def offer(self, ref: BlobRef, store: BlobStore, kind: BlobKind, *, again: bool) -> PublishedBlob | None:
        """Return where the blob is, or None if its upload has not ended in time.

        `again` says that a peer has found it missing or damaged there. Raises BlobError or BackupError.
        """
        key = CacheKey.derive(self._secret, ref.digest) if self.is_private else None
        folder = self._files if kind == "file" else self._state
        name = self._current_name(folder, ref.digest if key is None else key.name, again=again)
        size = ref.size + (0 if key is None else TAG_BYTES * num_pieces(ref.size))
        if name not in self._uploads and folder.sizes.get(name) != size:
            if len(self._uploads) >= UPLOADS_MAX or part_name(f"{folder.name}/{name}", 0) in self._unusable:
                raise BlobError(f"blob {ref.digest[:12]} can't be published now")
            upload = asyncio.create_task(self._upload(ref, store, kind, f"{folder.name}/{name}", key), name="publish")
            upload.add_done_callback(partial(self._upload_ended, folder, name, size))
            self._uploads[name] = upload
            folder.put(name, size + 1)
        if (running := self._uploads.get(name)) is not None:
            await asyncio.wait([running], timeout=HOLD_S)
            if not running.done() or running.cancelled():
                return None
            running.result()
        folder.put(name, size)
        store.on_read(ref)  # keeps a snapshot whose download has begun
        index = await asyncio.to_thread(store.index, ref) if num_pieces(ref.size) > 1 else b""
        return PublishedBlob(f"{self._public_url}/{folder.name}/{name}", index, key)

    def _current_name(self, folder: _Folder, first_name: str, *, again: bool) -> str:
        """Return the name under which a blob is offered. A repair gives it a new one."""
        last = self._repairs.get(first_name, _Repair(-math.inf, first_name))
        if not again or last.name in self._uploads or time.monotonic() - last.at < REPAIR_EVERY_S:
            return last.name
        self._discard(folder, last.name)
        repair = _Repair(time.monotonic(), f"{first_name}-{secrets.token_hex(4)}")
        if len(self._repairs) >= UPLOADS_MAX and first_name not in self._repairs:
            forgotten = self._repairs.pop(next(iter(self._repairs))).name
            if forgotten in self._files.sizes:  # weights and updates are pruned anyway
                self._discard(self._files, forgotten)
        self._repairs[first_name] = repair
        return repair.name

    def _discard(self, folder: _Folder, name: str) -> None:
        """Queue the last part first. Whatever an interruption leaves is then found by its size."""
        self._unusable |= dict.fromkeys(reversed(folder.remove(name)))

    async def _upload(self, ref: BlobRef, store: BlobStore, kind: BlobKind, path: str, key: CacheKey | None) -> None:
        def read(pieces: range) -> bytes:
            plain = ((i, store.read_piece(ref, i)) for i in pieces)
            return b"".join(data if key is None else key.encrypt(i, data) for i, data in plain)

        count = num_pieces(ref.size)
        async with self._lanes[kind]:
            for part, first in enumerate(range(0, count, PART_PIECES)):
                data = await asyncio.to_thread(read, range(first, min(count, first + PART_PIECES)))
                await self._up.take(len(data))
                await self._write(path, part, data)

    async def _write(self, path: str, part: int, data: bytes) -> None:
        """A late write is reported at once, but keeps its lane until it ends, so that threads do not pile up."""
        patience_s = WRITE_S + len(data) / SLOWEST_BYTES_PER_S
        late = BackupError(f"public location {self._location.url} took over {patience_s:.0f} s to accept a file")
        timer = asyncio.get_running_loop().call_later(patience_s, self._on_failure, late)
        try:
            await off_loop(partial(self._location.write_part, path, part, data))
        except BackupError as exc:
            self._on_failure(exc)
            raise
        finally:
            timer.cancel()
        self._on_uploaded(len(data))

    def _upload_ended(self, folder: _Folder, name: str, size: int, upload: asyncio.Task[None]) -> None:
        del self._uploads[name]
        if not upload.cancelled() and upload.exception() is None:
            folder.put(name, size)

    async def prune(self) -> None:
        """Delete what is unusable, and then weights and updates until the rest fits. Raises BackupError."""
        state = self._state
        while True:
            while batch := list(islice(self._unusable, UPLOADS_AT_ONCE)):
                await asyncio.gather(*(off_loop(partial(self._location.delete, each)) for each in batch))
                for each in batch:
                    del self._unusable[each]
            oldest = next((each for each in state.sizes if each not in self._uploads), None)
            if oldest is None or not state.is_full:
                return
            self._discard(state, oldest)

    async def close(self) -> None:
        await cancel_all(list(self._uploads.values()))
