"""Local files, folders and globs. Pipes and devices are never opened."""

from __future__ import annotations

import os
import stat
import sysconfig
from collections import deque
from pathlib import PurePath
from typing import IO

from geo_diloco.common.confinement import LentFolder, parts_below
from geo_diloco.data.sources.files import Notes
from geo_diloco.data.sources.stores import Store, check_size, depth_of, matching, split_glob

NOT_STDLIB = frozenset({"site-packages", "dist-packages", "__pycache__", "test", "tests", "idle_test"})
"""Standard library folders to skip: third-party code, and the test suite, which many systems don't install."""


def with_megatron_suffix(source: str) -> str:
    """Return the .bin file of a Megatron prefix, or else `source`. Megatron's caches go into a folder of that name."""
    path = os.path.expanduser(source)
    if not (os.path.isfile(path + ".bin") and os.path.isfile(path + ".idx")):
        return source
    is_cache = os.path.isdir(path) and os.listdir(path) in ([], ["cache"])
    return source + ".bin" if is_cache or not os.path.exists(path) else source


class LocalStore(Store):
    def __init__(self, source: str, lent: LentFolder | None = None) -> None:
        self._lent = lent
        self._stdlib = source == "stdlib"
        path, self._pattern = os.path.expanduser(with_megatron_suffix(source)), ""
        if self._stdlib:
            path, self._pattern = sysconfig.get_path("stdlib"), "**/*.py"
        elif not os.path.exists(path):
            path, self._pattern = split_glob(path.replace(os.sep, "/"))
        elif not os.path.isdir(path):
            self.single = True
            path, self._pattern = os.path.split(path)
        self._folder = os.path.realpath(path)

    @property
    def root(self) -> str:
        return "stdlib" if self._stdlib else self._folder

    def list(self, notes: Notes) -> dict[str, int]:
        if self.single:
            return {self._pattern: _regular_size(os.path.join(self._folder, self._pattern))}
        sizes: dict[str, int] = {}
        folders, seen = deque([""]), set()
        while folders:
            prefix = folders.popleft()
            path = os.path.realpath(os.path.join(self._folder, prefix))
            if path in seen or (prefix and PurePath(self._folder).is_relative_to(path)):
                notes.add(prefix, "left out: link to a parent folder or to one that is already listed")
                continue
            seen.add(path)
            if prefix:
                self._confine(os.path.join(self._folder, prefix.removesuffix("/")))
            for entry in sorted(os.scandir(path), key=lambda each: each.name):
                name = prefix + entry.name
                if entry.is_symlink() and not os.path.exists(entry):
                    notes.add(name, "left out: broken link")
                elif entry.is_file():
                    sizes[name] = entry.stat().st_size
                elif not entry.is_dir():
                    notes.add(name, "left out: not a regular file")
                elif name.count("/") >= depth_of(self._pattern) or (self._stdlib and entry.name in NOT_STDLIB):
                    continue
                elif entry.name.startswith(".") or entry.name in ("__pycache__", "lost+found"):
                    notes.add(name + "/", "left out: hidden")
                elif entry.is_symlink():
                    folders.append(name + "/")  # last, so that a folder is listed under its real name
                else:
                    folders.appendleft(name + "/")
        return matching(sizes, self._pattern)

    def open(self, name: str, size: int | None) -> IO[bytes]:
        if parts_below(name) is None:
            raise OSError("no file can have this name on this system")
        path = os.path.join(self._folder, name)
        self._confine(path)
        check_size(_regular_size(path), size)
        return open(path, "rb", buffering=1 << 15)

    def _confine(self, path: str) -> None:
        if self._lent is not None:
            self._lent.check(path)


def _regular_size(path: str) -> int:
    status = os.stat(path)
    if not stat.S_ISREG(status.st_mode):
        raise OSError("not a regular file (pipes and devices cannot be read twice)")
    return status.st_size
