"""Arrange one run's backups at a location (docs/reference/formats.md).

A backup exists once its record does, which is written last. Backups share no weights, so damage to one spares the
others. Writers delete only what sorts before their own work, so two syncers may overlap during a handover.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Callable, Iterable, Mapping
from typing import BinaryIO, Literal

from geo_diloco.errors import BackupError, BlobError
from geo_diloco.manifest import RunId
from geo_diloco.node.backup.location import BackupLocation, parts_of
from geo_diloco.protocol.messages import BlobRef, Snapshot
from geo_diloco.runtime.storage.store import BlobStore

BACKUPS_KEPT = 3
ASSETS = "assets"
RECORD = "record"
_RUN_PREFIX = "geo-diloco-run-"
_BACKUP = re.compile(r"backup-\d{6}-\d{12}-\d{20}")

DocumentKind = Literal["policy", "invites", "contacts", "description", "hidden"]
"""Small files that are written as soon as they change, without waiting for the next backup."""


def lineage_of(backup: str) -> int:
    return int(backup.split("-")[1])


class BackupRepository:
    """One run's backups. Calls block and raise as in `BackupLocation`; an `on_part` callback may raise to cancel."""

    def __init__(self, url: str) -> None:
        self.location = BackupLocation(url)

    def runs(self) -> list[RunId]:
        return self.runs_in(self.location.sizes())

    @staticmethod
    def runs_in(names: Iterable[str]) -> list[RunId]:
        """Return the runs that have claimed a location with these entries."""
        return [RunId(name.removeprefix(_RUN_PREFIX)) for name in sorted(names) if name.startswith(_RUN_PREFIX)]

    def check(self, run: RunId | None) -> None:
        """Raise BackupError unless this run, or a new one, can write, read and delete here."""
        self._refuse_others(run)
        name = f"probe-{secrets.token_hex(8)}"
        try:
            self._write_verified(name, name.encode())
        except BlobError as exc:
            raise BackupError(f"backup location {self.location.url} loses data ({exc}); give another one") from exc
        self.location.delete(name)

    def claim(self, run: RunId) -> None:
        if not self._refuse_others(run):
            self.location.write(_RUN_PREFIX + run, f"{run}\n".encode())

    def _refuse_others(self, run: RunId | None) -> bool:
        """Return whether the location belongs to this run. Raises BackupError if it belongs to another."""
        runs = self.runs()
        if other := next((each for each in runs if each != run), None):
            raise BackupError(
                f"backup location {self.location.url} belongs to another run, {other[:12]}; give each run its own "
                "path, or continue that run with `geo-diloco restore`"
            )
        return bool(runs)

    def backups(self) -> dict[str, bool]:
        """Return each backup's name and whether it is complete, newest first."""
        names = sorted(filter(_BACKUP.fullmatch, self.location.sizes()), reverse=True)
        return {name: RECORD in self.location.sizes(name) for name in names}

    def add_assets(self, refs: Iterable[BlobRef], store: BlobStore, on_part: Callable[[int], None]) -> list[BlobRef]:
        """Upload the blobs that the location lacks, and return those that are missing or damaged locally too."""
        present, missing = self.location.sizes(ASSETS).items(), []
        for ref in dict.fromkeys(refs):
            if not parts_of(ref).items() <= present:
                try:
                    with store.open(ref) as file:
                        self.location.upload(ASSETS, ref, file, on_part)
                except BlobError:
                    missing.append(ref)
        return missing

    def add_backup(
        self, snapshot: Snapshot, files: Mapping[BlobRef, BinaryIO], record: bytes, on_part: Callable[[int], None]
    ) -> None:
        if any(lineage_of(each) > snapshot.lineage for each in self.backups()):
            raise BackupError(
                f"backup location {self.location.url} shows that the run was restored or reformed without this peer; "
                "stop this peer and join that run, or give another --backup"
            )
        name = f"backup-{snapshot.lineage:06d}-{snapshot.seq:012d}-{time.time_ns():020d}"
        self._prune(name, on_part)  # failed attempts must not pile up
        for ref, file in files.items():
            self.location.upload(name, ref, file, on_part)
        present = self.location.sizes(name).items()
        if not all(parts_of(ref).items() <= present for ref in files):
            raise BlobError(f"{name} is incomplete after its upload")
        self._write_verified(f"{name}/{RECORD}", record)
        self._prune(name, on_part)

    def _prune(self, before: str, on_part: Callable[[int], None]) -> None:
        backups = self.backups()
        kept = [name for name, is_complete in backups.items() if is_complete][:BACKUPS_KEPT]
        for name in backups:
            if name < before and name not in kept:
                self.location.delete(f"{name}/{RECORD}")
                self.location.delete_folder(name, on_part)

    def documents(self, kind: DocumentKind) -> list[str]:
        """Return the names of a document's versions, newest first."""
        return sorted((name for name in self.location.sizes() if re.fullmatch(rf"{kind}-\d{{20}}", name)), reverse=True)

    def add_document(self, kind: DocumentKind, version: int, data: bytes) -> None:
        self._write_verified(f"{kind}-{version:020d}", data)
        for name in self.documents(kind)[BACKUPS_KEPT:]:
            self.location.delete(name)

    def _write_verified(self, name: str, data: bytes) -> None:
        self.location.write(name, data)
        if self.location.read(name) != data:
            self.location.delete(name)
            raise BlobError(f"{name} differs from what was written")
