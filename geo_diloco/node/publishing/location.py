"""Arrange one run's published files at a location (docs/reference/formats.md). All calls block."""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path

from blake3 import blake3

from geo_diloco.config import PeerConfig
from geo_diloco.errors import BackupError, BlobError, ConfigError
from geo_diloco.manifest import RunId
from geo_diloco.node.backup.location import BackupLocation
from geo_diloco.node.backup.repository import BackupRepository
from geo_diloco.runtime.wire.published import GROUP_FILE, PAGE_FILE, PEOPLE_FILE, SUMMARY_FILE, part_name

FILES = "files"
"""The folder of the run's named files and its corpus, which never change."""
STATE = "state"
"""The folder of the weights and the updates, which soon go out of use."""
_MARK_PREFIX = "geo-diloco-published-"
_HTML = "text/html; charset=utf-8"
_PAGE_TYPES = {PAGE_FILE: _HTML, PEOPLE_FILE: _HTML, SUMMARY_FILE: "application/json", GROUP_FILE: "application/json"}


def check_settings(config: PeerConfig, public_url: str, run_folder: Path | None) -> None:
    """Raise ConfigError unless --publish has a URL, and holds neither the backups nor the run's folder."""
    if config.public_url and not config.publish:
        raise ConfigError("--public-url says where the files of --publish can be read", remedy="give --publish too")
    if not config.publish:
        return
    if not public_url:
        raise ConfigError(
            "--publish needs the address at which learners can read those files", remedy="add --public-url URL"
        )
    published = config.publish.partition("?")[0]
    secret_places = {"--backup": config.backup, "the run's folder": str(run_folder.absolute()) if run_folder else ""}
    for name, place in secret_places.items():
        if place and Path(place.partition("?")[0]).is_relative_to(published):
            raise ConfigError(
                f"{name} is inside --publish {published}, where anybody could read its secrets",
                remedy="publish to a bucket or folder that holds nothing else",
            )


class PublicLocation:
    """Raises BackupUnavailable if a request fails."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._store = BackupLocation(url, is_public=True)

    @staticmethod
    def mark_of(run: RunId) -> str:
        """Return the name of the file by which a run owns a location. It does not give away a private run's id."""
        return _MARK_PREFIX + blake3(run.encode()).hexdigest()[:16]

    def check(self, run: RunId | None) -> None:
        """Raise BackupError unless this run, or a new one, can write, read and delete here."""
        self._refuse_others(run)
        name = f"probe-{secrets.token_hex(8)}"
        self._store.write(name, name.encode())
        try:
            self._store.read(name)
        except BlobError as exc:
            raise BackupError(f"public location {self.url} loses data ({exc}); give another one") from exc
        self._store.delete(name)

    def claim(self, run: RunId) -> None:
        self._refuse_others(run)
        self._store.write(self.mark_of(run), self.mark_of(run).encode())

    def _refuse_others(self, run: RunId | None) -> None:
        """Files are overwritten and deleted here, so they must be this run's."""
        names = set(self._store.sizes())
        if BackupRepository.runs_in(names):
            raise BackupError(f"public location {self.url} holds backups, which have secrets; give another path")
        if run is not None and self.mark_of(run) in names:
            return
        if any(name.startswith(_MARK_PREFIX) for name in names):
            raise BackupError(f"public location {self.url} belongs to another run; give each run its own path")
        if taken := sorted(names & {FILES, STATE, *_PAGE_TYPES}):
            raise BackupError(
                f"public location {self.url} already has {taken[0]}, which the run would replace; give a new path"
            )

    # ---- blobs

    def sizes(self, folder: str) -> dict[str, int]:
        return self._store.sizes(folder)

    def write_part(self, name: str, part: int, data: bytes) -> None:
        self._store.write(part_name(name, part), data, content_type="application/octet-stream", cached_s=3600)

    def delete(self, name: str) -> None:
        self._store.delete(name)

    # ---- the page

    def write_page(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            self._store.write(name, text.encode(), content_type=_PAGE_TYPES[name], cached_s=15)

    def read_page(self, name: str) -> bytes:
        """Return nothing if the file is missing."""
        with suppress(BlobError):
            return self._store.read(name)
        return b""

    def delete_page(self) -> None:
        for name in _PAGE_TYPES:
            self._store.delete(name)
