"""Assemble a blob from pieces that arrive in any order.

Only verified pieces are written to disk; an unfinished piece stays in memory. After a restart, the pieces on disk are
found again by hashing them. Each uploader has its own unfinished pieces, and so do this peer's downloads, so wrong
bytes cost only their sender.
"""

from __future__ import annotations

import os
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from blake3 import blake3

from geo_diloco import system
from geo_diloco.errors import BlobError
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.disk import StoreFullError, atomic_write, disk_errors, read_at, write_at
from geo_diloco.runtime.storage.pieces import (
    PIECE_BYTES,
    PIECE_DIGEST_BYTES,
    BlobStatus,
    IndexMissingError,
    Range,
    check_index,
    digest_from_index,
    digest_in_index,
    joined,
    num_pieces,
    piece_size,
)

PART_SUFFIX = ".part"
INDEX_SUFFIX = ".index"
PIECE_BUFFER_BYTES_MAX = 256 << 20
RANGES_MAX = 256
"""Maximum separate byte ranges in an unfinished piece. Every write sorts them."""

Sender = tuple[str, ...]
"""An uploader's network and peer id; empty for this peer's own downloads."""
_Slot = tuple[int, Sender]


def _slot(i: int, sender: Sender) -> _Slot:
    """Return the key of a sender's buffer for piece `i`. An authenticated peer's key is independent of its address."""
    return i, sender[1:] if any(sender[1:]) else sender


class BuffersFullError(StoreFullError):
    """The memory for unfinished pieces is in use."""


class PieceBufferBudget:
    """Limits the memory of all unfinished pieces, evicting idle ones and those of a sender that hoards them."""

    def __init__(self, bytes_max: int = PIECE_BUFFER_BYTES_MAX, idle_s: float = 60.0) -> None:
        self._bytes_max = bytes_max
        self._idle_s = idle_s
        self._lock = threading.Lock()
        self._open: dict[PieceBuffer, Sender] = {}

    def open_piece(self, size: int, sender: Sender = ()) -> PieceBuffer:
        with self._lock:
            taken = sum(piece.size for piece in self._open)
            for piece in list(self._open):
                if taken + size <= self._bytes_max:
                    break
                if time.monotonic() - piece.touched_at >= self._idle_s:
                    taken -= piece.size
                    self._open.pop(piece)
                    piece.evict()
            if taken + size > self._bytes_max:
                for piece in self._hoarded(sender, size):
                    taken -= piece.size
                    self._open.pop(piece)
                    piece.evict()
                    if taken + size <= self._bytes_max:
                        break
                else:
                    raise BuffersFullError(f"too many unfinished pieces: {taken} of {self._bytes_max} bytes are taken")
            piece = PieceBuffer(size)
            self._open[piece] = sender
        return piece

    def _hoarded(self, sender: Sender, size: int) -> list[PieceBuffer]:
        """Return the buffers that may be evicted to make room for `sender`, least recently used first.

        They belong to the peer or network that holds the most memory, if it would still hold a quarter of the budget
        more than `sender`. For this peer's own download, the buffers of any upload may be evicted.
        """
        if not sender:
            return sorted((piece for piece, owner in self._open.items() if owner), key=lambda piece: piece.touched_at)
        for depth in (2, 1):
            held: Counter[Sender] = Counter()
            for piece, owner in self._open.items():
                held[owner[:depth]] += piece.size
            largest = max(filter(None, held), key=held.__getitem__, default=None)
            if largest and held[largest] >= held[sender[:depth]] + size + self._bytes_max // 4:
                pieces = (piece for piece, owner in self._open.items() if owner[:depth] == largest)
                return sorted(pieces, key=lambda piece: piece.touched_at)
        return []

    def close_piece(self, piece: PieceBuffer) -> None:
        with self._lock:
            self._open.pop(piece, None)


class PieceBuffer:
    """The buffer of an unfinished piece, whose bytes may arrive in any order."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.buffer = bytearray(size)
        self.received: list[Range] = []
        """The byte ranges received, as offsets within the piece."""
        self.touched_at = time.monotonic()
        self.is_evicted = False

    def is_filled_by(self, offset: int, size: int) -> bool:
        return joined([*self.received, (offset, offset + size)]) == [(0, self.size)]

    def put(self, offset: int, chunk: bytes | memoryview) -> bool:
        """Copy a chunk into the buffer, and return whether the piece is now full."""
        self.buffer[offset : offset + len(chunk)] = chunk
        self.received = joined([*self.received, (offset, offset + len(chunk))])
        self.touched_at = time.monotonic()
        return self.received == [(0, self.size)]

    def evict(self) -> None:
        self.is_evicted = True
        self.buffer = bytearray()


class PartialBlob:
    """An incomplete blob. `path`.part holds its verified pieces, and `path`.index their digests. Thread-safe.

    When the last piece is stored, the file is renamed to `path` and the object accepts no more bytes.
    """

    def __init__(
        self, ref: BlobRef, path: Path, budget: PieceBufferBudget, take_space: Callable[[int], None] = lambda size: None
    ) -> None:
        """`take_space` is called before a verified piece is written, and may raise StoreFullError."""
        self._take_space = take_space
        self.ref = ref
        self.is_over = False
        self._path = path
        self._part = path.with_name(path.name + PART_SUFFIX)
        self._index_path = path.with_name(path.name + INDEX_SUFFIX)
        self._budget = budget
        self._lock = threading.Condition()
        self._index: bytes | None = None
        self._held: set[int] | None = None
        self._is_complete = False
        self._open: dict[_Slot, PieceBuffer] = {}
        self._closing: set[_Slot] = set()
        """Full pieces that a thread is hashing and writing, outside the lock."""
        self._writing: set[int] = set()
        """The verified pieces that are being written. Only one sender's copy of each is written."""

    def status(self, sender: Sender = ()) -> BlobStatus:
        """Return the stored pieces and this sender's unverified bytes.

        Waits for the sender's pieces that are being written, which would otherwise be requested again.
        """
        with self._lock:
            held = self._load()
            closing = {slot for slot in self._closing if slot == _slot(slot[0], sender)}
            self._lock.wait_for(lambda: not closing & self._closing)
            unverified = [
                (i * PIECE_BYTES + begin, i * PIECE_BYTES + end)
                for (i, owner), piece in self._open.items()
                if (i, owner) == _slot(i, sender) and not piece.is_evicted
                for begin, end in piece.received
            ]
            return BlobStatus(self._is_complete, self._index is not None, frozenset(held), tuple(joined(unverified)))

    def index(self) -> bytes:
        with self._lock:
            self._load()
            if self._index is None:
                raise IndexMissingError(f"index of blob {self.ref.digest[:12]} is not held")
            return self._index

    def set_index(self, index: bytes) -> None:
        """Store the index, which must have passed `check_index`."""
        with self._lock:
            held = self._load()
            if self._is_complete:
                return  # an earlier process was killed just before the rename
            self._check_alive()
            if self._index is None:
                with disk_errors():
                    atomic_write(self._index_path, index, syncs=False)  # verified when it is loaded
                self._index = index
                self._complete_if_all(held)

    def has_begun(self, i: int, sender: Sender = ()) -> bool:
        """Return whether piece `i` is stored or already has a buffer for this sender."""
        slot = _slot(i, sender)
        with self._lock:
            return i in self._load() or slot in self._open or slot in self._closing

    def is_filled_by(self, i: int, offset: int, size: int, sender: Sender = ()) -> bool:
        """Return whether appending `size` bytes at `offset` would complete piece `i` and so block on the disk."""
        slot = _slot(i, sender)
        with self._lock:
            if slot in self._closing:
                return offset + size == piece_size(self.ref.size, i)
            piece = self._open.get(slot)
            if piece is None or piece.is_evicted:
                return size == piece_size(self.ref.size, i)
            return piece.is_filled_by(offset, size)

    def append(
        self, i: int, offset: int, chunk: bytes | memoryview, *, syncs: bool = True, sender: Sender = ()
    ) -> bool:
        """Add bytes to piece `i`, and return whether the piece is now stored.

        Blocks on the disk only if the chunk fills the piece, or reaches its end while the piece is being written. With
        `syncs`, the completed blob survives a machine crash.
        """
        size, slot = piece_size(self.ref.size, i), _slot(i, sender)
        with self._lock:
            held = self._load()
            if slot in self._closing and offset + len(chunk) == size:
                self._lock.wait_for(lambda: slot not in self._closing)
            if i in held:
                return True
            if slot in self._closing:
                return False
            self._check_alive()
            if self._index is None and num_pieces(self.ref.size) > 1:
                raise IndexMissingError(f"index of blob {self.ref.digest[:12]} must be sent before its pieces")
            piece = self._open.get(slot)
            if piece is None or piece.is_evicted:
                piece = self._open[slot] = self._budget.open_piece(size, sender)
            if len(piece.received) > RANGES_MAX:
                self._close(slot)
                raise BlobError(f"piece {i} came in over {RANGES_MAX} separate ranges and was discarded")
            if not piece.put(offset, chunk):
                return False
            self._close(slot)
            self._closing.add(slot)
        try:
            self._verify_and_write(i, piece.buffer, held, syncs=syncs)
        finally:
            with self._lock:
                self._closing.discard(slot)
                self._lock.notify_all()
        return True

    def read(self, i: int) -> bytes:
        with self._lock:
            if i not in self._load() or self._index is None or (self.is_over and not self._is_complete):
                raise BlobError(f"piece {i} of blob {self.ref.digest[:12]} is not held")
            with disk_errors():
                path = self._path if self._is_complete else self._part
                data = read_at(path, i * PIECE_BYTES, piece_size(self.ref.size, i))
            if blake3(data).digest() != digest_in_index(self._index, i):
                self._load().discard(i)
                raise BlobError(f"piece {i} of blob {self.ref.digest[:12]} was damaged on disk and is dropped")
            return data

    def drop_unfinished(self, i: int) -> None:
        """Discard the downloaded bytes of an unfinished piece."""
        with self._lock:
            self._close(_slot(i, ()))

    def release(self) -> None:
        """Free the buffers and accept no more bytes. The files stay."""
        with self._lock:
            self.is_over = True
            for slot in list(self._open):
                self._close(slot)

    def discard(self) -> None:
        """Free the buffers and delete the partial files. A completed blob is kept."""
        with self._lock:
            self.release()
            with disk_errors():
                system.remove(self._part)
                system.remove(self._index_path)

    def _verify_and_write(self, i: int, data: bytearray, held: set[int], *, syncs: bool) -> None:
        """Verify a full piece and write it to disk outside the lock, then mark it as stored."""
        digest = blake3(data).digest()
        index = self._index
        if index is None and digest_from_index(self.ref.size, digest) == self.ref.digest:
            index = digest
        if index is None or digest != digest_in_index(index, i):
            raise BlobError(f"piece {i} of blob {self.ref.digest[:12]} has a wrong digest and was discarded")
        with self._lock:
            self._lock.wait_for(lambda: i not in self._writing)
            if i in held:
                return
            self._writing.add(i)
        try:
            self._write(i, data, index, held, syncs=syncs)
        finally:
            with self._lock:
                self._writing.discard(i)
                self._lock.notify_all()

    def _write(self, i: int, data: bytearray, index: bytes, held: set[int], *, syncs: bool) -> None:
        self._take_space(len(data))
        with disk_errors():
            write_at(self._part, i * PIECE_BYTES, memoryview(data))
        with self._lock:
            if self.is_over:
                with disk_errors():
                    system.remove(self._part)
            self._check_alive()
            self._index = index
            self._complete_if_all(held | {i}, syncs=syncs)
            held.add(i)
            for slot in [slot for slot in self._open if slot[0] == i]:
                self._close(slot)

    # Call the following methods with the lock held.

    def _load(self) -> set[int]:
        """Return the stored pieces. The first call verifies those that an earlier process left on disk."""
        if self._held is None:
            held: set[int] = set()
            with disk_errors():
                self._index = self._load_index()
                if self._index is not None and self._part.exists():
                    held.update(i for i in range(num_pieces(self.ref.size)) if self._is_valid_on_disk(i, self._index))
            self._complete_if_all(held)
            self._held = held
        return self._held

    def _load_index(self) -> bytes | None:
        if self.is_over or not self._index_path.exists():
            return None
        index = read_at(self._index_path, 0, num_pieces(self.ref.size) * PIECE_DIGEST_BYTES + 1)
        try:
            check_index(self.ref, index)
        except BlobError:  # the file stays: `ref` may be a false claim about another upload's digest
            return None
        return index

    def _is_valid_on_disk(self, i: int, index: bytes) -> bool:
        return blake3(read_at(self._part, i * PIECE_BYTES, PIECE_BYTES)).digest() == digest_in_index(index, i)

    def _complete_if_all(self, held: set[int], *, syncs: bool = True) -> None:
        if self._index is None or len(held) < num_pieces(self.ref.size):
            return
        with disk_errors():
            handle = system.open_descriptor(self._part, os.O_RDWR | os.O_CREAT, 0o644)
            try:
                os.ftruncate(handle, self.ref.size)
                if syncs:
                    system.sync(handle)
            finally:
                os.close(handle)
            system.replace(self._part, self._path)
            if syncs:
                system.sync_folder(self._path.parent)
            system.remove(self._index_path)
        self.is_over = self._is_complete = True

    def _check_alive(self) -> None:
        if self.is_over:
            raise BlobError(f"blob {self.ref.digest[:12]} was deleted during the transfer")

    def _close(self, slot: _Slot) -> None:
        piece = self._open.pop(slot, None)
        if piece is not None:
            self._budget.close_piece(piece)
