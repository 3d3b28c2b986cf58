"""Storage back ends: each lists and opens the files below one root."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from typing import IO

from geo_diloco.data.sources.files import Notes


class Store(ABC):
    """Constructing a store makes no request."""

    single = False
    """The source names one file. Known after `list`."""
    seekable = True
    """Reading from an offset is cheap. Known after `list`."""

    @property
    @abstractmethod
    def root(self) -> str:
        """A source from which the listed names can be opened."""

    @abstractmethod
    def list(self, notes: Notes) -> dict[str, int]:
        """Sizes of the files that the source selects, by name."""

    @abstractmethod
    def open(self, name: str, size: int | None) -> IO[bytes]:
        """A buffered, seekable stream. Raises OSError if the file does not have `size` bytes."""


def check_size(found: int, expected: int | None) -> None:
    if expected is not None and found != expected:
        raise OSError(f"the file has changed: it has {found:,} bytes instead of {expected:,}")


def split_glob(path: str) -> tuple[str, str]:
    """The folder before the first wildcard and the pattern below it, which is empty without a wildcard."""
    wildcard = re.search(r"[*?\[]", path)
    if wildcard is None:
        return path, ""
    cut = path.rfind("/", 0, wildcard.start()) + 1
    return path[:cut], path[cut:]


def matching(sizes: dict[str, int], pattern: str) -> dict[str, int]:
    """The files that match a glob. An empty pattern matches all."""
    if not pattern:
        return sizes
    from fsspec.utils import glob_translate

    pattern = "/".join(part if part == "**" else re.sub(r"\*+", "*", part) for part in pattern.split("/"))
    regex = re.compile(glob_translate(pattern + "**" if pattern.endswith("/") else pattern))
    return {name: size for name, size in sizes.items() if regex.match(name)}


def depth_of(pattern: str) -> int:
    """How many folder levels below its root a glob can reach."""
    return 64 if not pattern or "**" in pattern or pattern.endswith("/") else pattern.count("/")
