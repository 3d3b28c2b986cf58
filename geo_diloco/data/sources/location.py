"""Selects the storage back end for a source."""

from __future__ import annotations

import re
from typing import IO
from urllib.parse import unquote

from geo_diloco.common.confinement import LentFolder, check_name
from geo_diloco.data.sources.files import printable
from geo_diloco.data.sources.stores import Store
from geo_diloco.data.sources.stores.local import LocalStore
from geo_diloco.data.sources.stores.retries import Retries
from geo_diloco.errors import ConsentError, DataError


def _scheme(source: str) -> str:
    found = re.match(r"([A-Za-z][\w+.:-]*)://", source)
    return found[1].lower() if found else ""


def is_remote(source: str) -> bool:
    """Whether the source is a URL other than file://."""
    return _scheme(source) not in ("", "file")


class Location:
    """The file system and root of a source.

    `restricted` is for a URL from someone else's manifest: only public addresses are contacted, without this
    machine's credentials. Anything else raises ConsentError, here or at the first request.
    With `lent`, so does a local file or folder outside that one.
    """

    def __init__(
        self, source: str, *, restricted: bool = False, retries: Retries | None = None, lent: LentFolder | None = None
    ) -> None:
        self.lent = lent
        self.source, self.retries = source, retries or Retries()
        self.remote = is_remote(source)
        try:
            self.store = _store(source, restricted, self.retries, lent)
        except ValueError as error:
            raise DataError(printable(f"{source}: {error}; correct data.source")) from error

    @property
    def root(self) -> str:
        return self.store.root

    def open(self, name: str, size: int | None = None) -> IO[bytes]:
        """The stored bytes of a file. Raises OSError, also if it does not have `size` bytes."""
        return self.store.open(check_name(name), size)

    def describe(self, name: str) -> str:
        """The full path of a file, for messages."""
        root = self.root.partition("?")[0] if self.remote else self.root
        return f"{root.rstrip('/')}/{name}"


def _store(source: str, restricted: bool, retries: Retries, lent: LentFolder | None) -> Store:
    scheme = _scheme(source)
    if scheme in ("http", "https"):
        from geo_diloco.data.sources.stores.web import WebStore

        return WebStore(source, restricted, retries)
    if scheme == "hf":
        from geo_diloco.data.sources.stores.hub import HubStore

        return HubStore(source, restricted, retries)
    if scheme == "s3":
        from geo_diloco.data.sources.stores.s3 import S3Store

        return S3Store(source, restricted, retries)
    if restricted:
        raise ConsentError(
            f"{source!r} is not a public https://, http://, hf:// or s3:// URL; pass --data-dir to train on local "
            "files (--allow-private-urls applies to those four schemes only)"
        )
    if is_remote(source):
        raise ValueError("supported are local paths and https://, http://, hf://datasets/ and s3:// URLs")
    return LocalStore(unquote(source[len("file://") :]) if scheme else source, lent)
