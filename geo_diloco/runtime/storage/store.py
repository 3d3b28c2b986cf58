"""Store blobs by digest and signed chain entries on disk.

Both stores survive a crash at any moment: a blob is verified, synced and then renamed into place, and the chain grows
by one synced line, with a torn last line truncated. The event loop and the worker thread may use them concurrently.
"""

from __future__ import annotations

import os
import re
import shutil
import threading
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import BinaryIO, NamedTuple

from blake3 import blake3

from geo_diloco import system
from geo_diloco.errors import BlobError, RemoteProtocolError, RunDirError
from geo_diloco.manifest import Digest
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.disk import (
    DiskQuota,
    StoreFullError,
    atomic_write,
    disk_errors,
    draft_path,
    read_at,
    remove_drafts,
)
from geo_diloco.runtime.storage.partial import INDEX_SUFFIX, PART_SUFFIX, PartialBlob, PieceBufferBudget, Sender
from geo_diloco.runtime.storage.pieces import (
    PIECE_BYTES,
    BlobStatus,
    blob_ref,
    check_index,
    check_size,
    digest_from_index,
    digest_in_index,
    num_pieces,
    piece_digests,
    piece_size,
)
from geo_diloco.runtime.storage.recent import RecentBlobs
from geo_diloco.runtime.wire.signed import LINE_BYTES_MAX, Signed

__all__ = ["PIECE_BYTES", "BlobStatus", "BlobStore", "ChainStore", "atomic_write", "blob_ref", "piece_digests"]

DISK_RESERVE_BYTES = 64 << 20
"""Disk space that blobs must leave free for the chain and the tape, whose writes must not fail."""
_INDEXES_MAX = 256
_DIGEST = re.compile(r"[0-9a-f]{64}")


class BlobStore:
    """Stores blobs by digest in a folder that belongs to one process."""

    def __init__(self, root: Path, *, budget: PieceBufferBudget | None = None, is_read_only: bool = False) -> None:
        """With `is_read_only`, nothing is cleaned up or deleted, because another process may be using the folder."""
        self.on_damaged: Callable[[BlobRef], None] = lambda ref: None
        """Called, from any thread, with a blob that was deleted because it was corrupt on disk."""
        self.on_read: Callable[[BlobRef], None] = lambda ref: None
        """Called, from any thread, when a piece of a complete blob is read for another peer."""
        self.on_full: Callable[[int], None] = lambda needed: None
        """Called, from any thread, with the size of a write that was refused for lack of space."""
        self.quota: DiskQuota | None = None
        self.recent = RecentBlobs()
        self._root = root
        self._is_read_only = is_read_only
        self._budget = budget or PieceBufferBudget()
        self._lock = threading.Lock()
        self._partials: dict[BlobRef, PartialBlob] = {}
        """Incomplete blobs by digest and size, because a peer may announce another peer's digest with a false size."""
        self._indexes: dict[Digest, bytes] = {}
        if is_read_only:
            return
        with disk_errors():
            root.mkdir(parents=True, exist_ok=True)
            remove_drafts(root)

    def put(
        self, data: bytes | memoryview, *, claim: Callable[[BlobRef], None] = lambda ref: None, syncs: bool = True
    ) -> BlobRef:
        """Store `data` and return its reference. `claim` is called with the reference before the write.

        Without `syncs`, the blob may not survive a crash of the machine until `sync` is called.
        """
        index = b"".join(piece_digests(data))
        size = memoryview(data).nbytes
        ref = BlobRef(digest_from_index(size, index), size)
        claim(ref)
        self._cache_index(ref, index)
        if not self.has(ref):
            self._take_space(ref.size)
            with disk_errors():
                atomic_write(self._path(ref), data, syncs=syncs)
            self._discard_partial(ref)
        return ref

    def sync(self, digests: Collection[Digest]) -> None:
        """Make these blobs survive a crash of the machine, as far as they are held. Raises BlobError."""
        with disk_errors():
            for ref in filter(None, map(self.find, digests)):
                system.sync_file(self._path(ref))
            system.sync_folder(self._root)

    def put_stream(self, ref: BlobRef, chunks: Iterable[bytes]) -> None:
        """Store a blob without holding it in memory.

        The blob is not verified here. The `chunks` iterator must raise on a mismatch, and then nothing is stored.
        """
        self._take_space(ref.size)
        draft = draft_path(self._path(ref))
        with disk_errors():
            try:
                with draft.open("wb") as file:
                    file.writelines(chunks)
                    file.flush()
                    system.sync(file.fileno())
                system.replace(draft, self._path(ref))
            finally:
                draft.unlink(missing_ok=True)
            system.sync_folder(self._root)

    def get(self, ref: BlobRef) -> bytes:
        """Read and verify a whole blob. A damaged one is deleted, so that it can be fetched again. Raises BlobError."""
        if not self.has(ref):
            raise BlobError(f"blob {ref.digest[:12]} of {ref.size} bytes is not held")
        with disk_errors(), self.open(ref) as file:
            data = file.read()
        if blob_ref(data) != ref:
            raise self._damaged(ref)
        return data

    def open(self, ref: BlobRef) -> BinaryIO:
        """Open a complete blob without verifying it. It stays readable if it is deleted meanwhile."""
        with disk_errors():
            return system.open_file(self._path(ref))

    def has(self, ref: BlobRef) -> bool:
        """Return whether the store holds the complete blob."""
        _check_digest(ref)
        return self._size_of(ref.digest) == ref.size

    def is_new(self, ref: BlobRef) -> bool:
        """Return True if the store surely has no byte of the blob. Unlike `status`, this never blocks."""
        is_one_piece = num_pieces(ref.size) == 1  # such a blob reaches the disk only as a whole
        return is_one_piece and ref not in self._partials and not self.has(ref)

    def find(self, digest: str) -> BlobRef | None:
        """Return the reference of the complete blob with this digest, or None."""
        size = self._size_of(digest) if _DIGEST.fullmatch(digest) else None
        return None if size is None else BlobRef(Digest(digest), size)

    def _size_of(self, digest: str) -> int | None:
        try:
            return os.stat(f"{self._root}{os.sep}{digest}").st_size  # building a Path takes longer than the call
        except OSError:
            return None

    def delete(self, ref: BlobRef) -> None:
        """Delete a complete or partial blob. Does nothing if it is absent."""
        self._discard_partial(ref)
        self.recent.discard(ref)
        with self._lock:
            self._indexes.pop(ref.digest, None)
        if self.quota is not None and self.has(ref):
            self.quota.add(-ref.size)
        with disk_errors():
            system.remove(self._path(ref))

    def release(self, ref: BlobRef) -> None:
        """Free a partial blob's buffers, but keep its files, which a blob of the same digest and another size uses."""
        with self._lock:
            partial = self._partials.pop(ref, None)
        if partial is not None:
            partial.release()

    def sweep(self, keep: Collection[str]) -> int:
        """Delete every complete or partial blob whose digest is not in `keep`, and return how many were deleted."""
        with disk_errors():
            found = {path.name.removesuffix(PART_SUFFIX).removesuffix(INDEX_SUFFIX) for path in self._root.iterdir()}
        unwanted = sorted(name for name in found if _DIGEST.fullmatch(name) and name not in keep)
        with self._lock:
            begun = {ref.digest: ref for ref in self._partials}
        for digest in map(Digest, unwanted):
            self.delete(begun.get(digest, BlobRef(digest, 0)))
        return len(unwanted)

    def status(self, ref: BlobRef, sender: Sender = ()) -> BlobStatus:
        if self.has(ref):
            return BlobStatus(True, True, frozenset(range(num_pieces(ref.size))))
        return self._partial(ref).status(sender)

    def index(self, ref: BlobRef) -> bytes:
        """Return a blob's concatenated piece digests. Raises BlobError if they are unknown."""
        if not self.has(ref):
            return self._partial(ref).index()
        with self._lock:
            known = self._indexes.get(ref.digest)
        if known is None:
            with disk_errors(), system.open_file(self._path(ref)) as file:  # by piece: many peers may ask at once
                known = b"".join(blake3(file.read(PIECE_BYTES)).digest() for _ in range(num_pieces(ref.size)))
            if digest_from_index(ref.size, known) != ref.digest:
                raise self._damaged(ref)
            self._cache_index(ref, known)
        return known

    def _cache_index(self, ref: BlobRef, index: bytes) -> None:
        """Cache an index, so that the first request for it does not wait for the whole blob to be read."""
        with self._lock:
            if len(self._indexes) >= _INDEXES_MAX:
                self._indexes.pop(next(iter(self._indexes)))
            self._indexes[ref.digest] = index

    def set_index(self, ref: BlobRef, index: bytes) -> None:
        """Store a blob's index, which must precede its pieces if it has several. Raises BlobError on a mismatch."""
        if self.has(ref):
            return
        check_index(ref, index)
        self._check_space(ref.size)
        self._cache_index(ref, index)
        partial = self._partial(ref)
        partial.set_index(index)
        self._drop_if_over(partial)

    def append_piece(
        self, ref: BlobRef, i: int, offset: int, chunk: bytes | memoryview, *, syncs: bool = True, sender: Sender = ()
    ) -> bool:
        """Add bytes to piece `i` at `offset`, and return whether the piece is now stored.

        Bytes may arrive in any order, repeatedly and from several threads. Once one sender has filled the piece, it is
        verified; on a mismatch, that sender's bytes are discarded and BlobError is raised. Without `syncs`, a machine
        crash may corrupt the blob, which is detected when it is read.
        """
        size = piece_size(ref.size, i)
        if offset < 0 or offset + len(chunk) > size:
            raise BlobError(f"bytes {offset} to {offset + len(chunk)} are outside a piece of {size} bytes")
        partial = self._receiving(ref, i, sender)
        if partial is None:
            if self.has(ref):
                return True
            partial = self._partial(ref)
            if self.has(ref):  # another writer has just completed it, so `partial` may be a new, empty one
                with self._lock:
                    self._partials.pop(ref, None)
                return True
            if not partial.has_begun(i, sender):
                self._check_space(size)
        is_held = partial.append(i, offset, chunk, syncs=syncs, sender=sender)
        self._drop_if_over(partial)
        return is_held

    def is_piece_filled_by(self, ref: BlobRef, i: int, offset: int, size: int, sender: Sender = ()) -> bool:
        """Return whether appending `size` bytes at `offset` would hash piece `i` and block on the disk."""
        if (partial := self._receiving(ref, i, sender)) is not None:
            return partial.is_filled_by(i, offset, size, sender)
        return not self.has(ref) and self._partial(ref).is_filled_by(i, offset, size, sender)

    def _receiving(self, ref: BlobRef, i: int, sender: Sender) -> PartialBlob | None:
        """Return the partial blob if piece `i` has begun. Saves a `stat` for each chunk from the network."""
        partial = self._partials.get(ref)
        if partial is None or not partial.has_begun(i, sender) or partial.is_over:
            return None
        return partial

    def drop_unfinished(self, ref: BlobRef, i: int) -> None:
        """Discard the downloaded bytes of piece `i` if it is unfinished."""
        if not self.has(ref):
            self._partial(ref).drop_unfinished(i)

    def read_piece(self, ref: BlobRef, i: int) -> bytes:
        """Read and verify piece `i` of a complete or partial blob. Raises BlobError if it is not stored."""
        size = piece_size(ref.size, i)
        if not self.has(ref):
            return self._partial(ref).read(i)
        self.on_read(ref)
        wanted = digest_in_index(self.index(ref), i)
        with disk_errors():
            data = read_at(self._path(ref), i * PIECE_BYTES, size)
        if blake3(data).digest() != wanted:
            raise self._damaged(ref)
        return data

    def _path(self, ref: BlobRef) -> Path:
        _check_digest(ref)
        return self._root / ref.digest

    def _partial(self, ref: BlobRef) -> PartialBlob:
        path = self._path(ref)
        check_size(ref)
        with self._lock:
            partial = self._partials.get(ref)
            if partial is None or partial.is_over:
                partial = self._partials[ref] = PartialBlob(ref, path, self._budget, self._take_space)
        return partial

    def _drop_if_over(self, partial: PartialBlob) -> None:
        if partial.is_over:
            with self._lock:
                if self._partials.get(partial.ref) is partial:
                    self._partials.pop(partial.ref)

    def _discard_partial(self, ref: BlobRef) -> None:
        path = self._path(ref)
        with self._lock:
            partial = self._partials.pop(ref, None) or PartialBlob(ref, path, self._budget)
            partial.discard()

    def _damaged(self, ref: BlobRef) -> BlobError:
        if self._is_read_only:
            return BlobError(f"blob {ref.digest[:12]} is damaged on disk")
        self.delete(ref)
        self.on_damaged(ref)
        return BlobError(f"blob {ref.digest[:12]} was damaged on disk and is dropped")

    def free_bytes(self) -> int:
        """Return the space left for blobs. Raises DiskError."""
        with disk_errors():
            free = shutil.disk_usage(self._root).free - DISK_RESERVE_BYTES
        return free if self.quota is None else min(free, self.quota.free_bytes)

    def why_full(self, needed: int = PIECE_BYTES) -> str:
        """Return why `needed` bytes can't be stored now, or "" if they can. Never raises, because `status` calls it."""
        try:
            free = shutil.disk_usage(self._root).free
        except OSError as exc:
            return f"{self._root} can't be used: {(exc.strerror or str(exc)).lower()}; restore it, or restart"
        if free >= needed + DISK_RESERVE_BYTES:
            return "" if self.quota is None else self.quota.why_exceeded(needed)
        return (
            f"disk full: {needed} bytes wanted, {free} free of which {DISK_RESERVE_BYTES} are kept back; "
            f"free some space for {self._root}"
        )

    def _check_space(self, needed: int) -> None:
        if why := self.why_full(needed):
            self.on_full(needed)
            raise StoreFullError(why)

    def _take_space(self, needed: int) -> None:
        self._check_space(needed)
        if self.quota is not None:
            self.quota.add(needed)


def _check_digest(ref: BlobRef) -> None:
    if not _DIGEST.fullmatch(ref.digest):
        raise BlobError(f"{ref.digest[:80]!r} is not a digest")


class LogLocation(NamedTuple):
    """The byte offset and size of a line in the chain's log file."""

    offset: int
    size: int


class ChainStore:
    """Appends signed entries, forks included, to a file that one process owns. `ChainCopy` verifies them."""

    def __init__(self, path: Path, *, is_read_only: bool = False, repair: str = "") -> None:
        """Open the log. `repair` is the advice that errors give for a damaged log.

        With `is_read_only`, an incomplete last line is left alone, because another process may be appending it.
        """
        self._path = path
        self._is_read_only = is_read_only
        self.repair = repair and f"; {repair}"
        self._lock = threading.Lock()
        self._end = 0
        self.num_entries = 0
        try:
            if not is_read_only:
                path.parent.mkdir(parents=True, exist_ok=True)
            is_new = not path.exists()
            self._file = system.open_file(path, "rb" if is_read_only else "a+b", buffering=0)
        except OSError as exc:
            raise RunDirError(f"chain {path}: {exc.strerror or exc}") from exc
        try:
            if is_new:
                system.sync_folder(path.parent)
            self._scan()
        except OSError as exc:
            self._file.close()
            raise RunDirError(f"chain {path}: {exc.strerror or exc}") from exc
        except RunDirError:
            self._file.close()
            raise
        if is_read_only:
            self._file.close()  # on Windows, it would keep the owner from compacting the log

    def append(self, signed: Signed, *, sync: bool = True) -> LogLocation:
        """Append an entry, and sync it unless `sync` is false. On failure, raises RunDirError and changes nothing."""
        with self._lock:
            line = signed.to_line().encode() + b"\n"
            try:
                _write_all(self._file.fileno(), line)
                if sync:
                    system.sync(self._file.fileno())
            except OSError as exc:
                os.ftruncate(self._file.fileno(), self._end)
                raise RunDirError(f"chain {self._path}: {exc.strerror or exc}; free some space") from exc
            location = LogLocation(self._end, len(line))
            self._end += len(line)
            self.num_entries += 1
            return location

    @property
    def path(self) -> Path:
        return self._path

    def rewrite(self, entries: Collection[Signed]) -> list[LogLocation]:
        """Replace the log atomically and return the entries' locations. Raises OSError."""
        draft, locations, end = draft_path(self._path), [], 0
        with self._lock:
            file = system.open_file(draft, "a+b", buffering=0)
            try:
                for signed in entries:
                    line = signed.to_line().encode() + b"\n"
                    _write_all(file.fileno(), line)
                    locations.append(LogLocation(end, len(line)))
                    end += len(line)
                system.sync(file.fileno())
                self._replace_with(draft)
                self._file, file = file, self._file
                self._end, self.num_entries = end, len(locations)
            finally:
                file.close()
                draft.unlink(missing_ok=True)
            system.sync_folder(self._path.parent)
        return locations

    def _replace_with(self, draft: Path) -> None:
        """Close the log and replace it, because Windows cannot replace an open file. Reopen it if that fails."""
        self._file.close()
        try:
            system.replace(draft, self._path)
        except BaseException:
            self._file = system.open_file(self._path, "a+b", buffering=0)
            raise

    def load(self) -> list[Signed]:
        """Return all entries, oldest first."""
        return [signed for signed, _ in self.load_with_locations()]

    def load_with_locations(self) -> list[tuple[Signed, LogLocation]]:
        """Return all entries with their locations in the file, oldest first."""
        with self._lock, disk_errors():
            lines = read_at(self._path, 0, self._end).splitlines(keepends=True)
        located: list[tuple[Signed, LogLocation]] = []
        offset = 0
        for line in lines:
            located.append((Signed.from_line(line.rstrip(b"\n")), LogLocation(offset, len(line))))
            offset += len(line)
        return located

    def read(self, location: LogLocation) -> Signed:
        """Read the entry at a location. Raises BlobError or RemoteProtocolError if it is unreadable."""
        with disk_errors():
            return Signed.from_line(read_at(self._path, *location).rstrip(b"\n"))

    def close(self) -> None:
        self._file.close()

    def _scan(self) -> None:
        """Count the lines and truncate an incomplete last one. Raises RunDirError if an earlier line is damaged."""
        size = os.fstat(self._file.fileno()).st_size
        with self._path.open("rb") as file:
            while line := file.readline(LINE_BYTES_MAX + 1):
                end = self._end + len(line)
                try:
                    if not line.endswith(b"\n"):
                        raise RemoteProtocolError("the line is incomplete")
                    Signed.from_line(line.rstrip(b"\n"))
                except RemoteProtocolError as exc:
                    if end >= size:
                        break
                    where = f"chain {self._path}, line {self.num_entries + 1}"
                    raise RunDirError(f"{where} is damaged{self.repair}") from exc
                self._end = end
                self.num_entries += 1
        if self._end < size and not self._is_read_only:
            os.ftruncate(self._file.fileno(), self._end)
            system.sync(self._file.fileno())


def _write_all(handle: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(handle, view) :]
