"""Store the immutable files of a run: its named assets and the chunks of a served corpus."""

from __future__ import annotations

import io
import shutil
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Protocol

from geo_diloco import system
from geo_diloco.errors import RunDirError
from geo_diloco.manifest import Asset, Digest
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.pieces import PIECE_BYTES, blob_ref, digest_from_index, piece_digests, piece_size
from geo_diloco.runtime.storage.store import BlobStore

_BLOBS = ".blobs"


def ref_of(asset: Asset) -> BlobRef:
    return BlobRef(Digest(asset.digest), asset.size)


def read_only_blobs(root: Path) -> BlobStore:
    """Return the stored blobs of an asset folder that another process owns, and that may not exist yet."""
    return BlobStore(root / _BLOBS, is_read_only=True)


class BlobOrigin(Protocol):
    """Makes blobs from files outside the store."""

    def size_of(self, digest: str) -> int | None:
        """Return None for a blob that it does not make. Never blocks."""

    def read(self, digest: str) -> bytes:
        """Return a verified blob. Raises BlobError."""


class AssetBlobs(BlobStore):
    """A store that also holds the blobs of its `origins`, without writing them."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.origins: list[BlobOrigin] = []
        self.files: Mapping[str, Path] = {}
        """Blobs that are whole files outside the store, by digest."""

    def open(self, ref: BlobRef) -> BinaryIO:
        data = self._made(ref)
        return super().open(ref) if data is None else io.BytesIO(data)

    def index(self, ref: BlobRef) -> bytes:
        data = self._made(ref)
        return super().index(ref) if data is None else b"".join(piece_digests(data))

    def read_piece(self, ref: BlobRef, i: int) -> bytes:
        data = self._made(ref)
        if data is None:
            return super().read_piece(ref, i)
        return data[i * PIECE_BYTES : i * PIECE_BYTES + piece_size(ref.size, i)]

    def _size_of(self, digest: str) -> int | None:
        if (path := self.files.get(digest)) is not None:
            with suppress(OSError):
                return path.stat().st_size
        sizes = (origin.size_of(digest) for origin in self.origins)
        return next(filter(None, sizes), None) or super()._size_of(digest)

    def _path(self, ref: BlobRef) -> Path:
        return self.files.get(ref.digest) or super()._path(ref)

    def _made(self, ref: BlobRef) -> bytes | None:
        """Return the blob from its origin, or None if it has none or is on disk."""
        for origin in self.origins:
            if origin.size_of(ref.digest) == ref.size and super()._size_of(ref.digest) != ref.size:
                return origin.read(ref.digest)
        return None


class AssetStore:
    """Stores each asset as a blob that peers can fetch, with a hard link under its name. Nothing is pruned."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.blob_folder = root / _BLOBS
        self.blobs = AssetBlobs(self.blob_folder)

    @classmethod
    def create(cls, root: Path) -> AssetStore:
        """Return an empty store, removing the remains of a failed founding. Raises RunDirError if other files exist."""
        if (root / _BLOBS).is_dir():
            shutil.rmtree(root)
        elif root.exists() and any(root.iterdir()):
            raise RunDirError(f"{root} holds other files, which the run would publish; give another --run-dir")
        return cls(root)

    def add(self, data: bytes) -> BlobRef:
        """Write a blob without waiting for the disk. `register` makes it durable."""
        ref = blob_ref(data)
        (self.root / _BLOBS / ref.digest).write_bytes(data)
        return ref

    def link(self, path: Path) -> None:
        """Like `add`, for a file that is named by its digest."""
        _link(path, self.blob_folder / path.name)

    def register(self) -> tuple[Asset, ...]:
        """Add the named files that were written while creating the run as blobs, sync them, and return the assets."""
        assets = []
        for path in sorted(path for path in self.root.glob("[!.]*/**/*") if path.is_file()):
            ref = file_ref(path)
            _link(path, self.root / _BLOBS / ref.digest)
            assets.append(Asset(name=path.relative_to(self.root).as_posix(), digest=ref.digest, size=ref.size))
        for path in (self.root / _BLOBS).iterdir():
            system.sync_file(path)
        system.sync_folder(self.root / _BLOBS)
        return tuple(assets)

    def restore(self, assets: Iterable[Asset]) -> list[Asset]:
        """Repair each asset's blob from its named file, or the reverse. Return the assets with no intact copy."""
        missing = []
        for asset in assets:
            blob, named = self.root / _BLOBS / asset.digest, self.root / asset.name
            if asset.size == 0:
                self.blobs.put(b"")
            if blob.is_file() and file_ref(blob) == ref_of(asset):
                _link(blob, named)
            elif named.is_file() and file_ref(named) == ref_of(asset):
                _link(named, blob)
            else:
                blob.unlink(missing_ok=True)
                missing.append(asset)
        return missing


def file_ref(path: Path) -> BlobRef:
    with path.open("rb") as file:
        index = b"".join(piece_digests(piece)[0] for piece in iter(lambda: file.read(PIECE_BYTES), b""))
        return BlobRef(digest_from_index(file.tell(), index), file.tell())


def _link(source: Path, target: Path) -> None:
    if target.exists() and target.samefile(source):
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)
    try:
        target.hardlink_to(source)
    except OSError:  # a file system without hard links
        shutil.copyfile(source, target)
