"""Keep the files of base models beside a member's run folder, by their digests, so that later runs need no download."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from geo_diloco.manifest import Asset
from geo_diloco.node.folder.rundir import RunDir

BASES_FOLDER = "group-bases"


def kept_base(folder: RunDir, asset: Asset) -> Path:
    """Return where an earlier run may have left the file. The caller must check its digest."""
    return folder.root.parent / BASES_FOLDER / asset.digest


def keep_bases(folder: RunDir, assets: Iterable[Asset]) -> None:
    """Link the files into the cache, and mark them as used now."""
    for asset in assets:
        target = kept_base(folder, asset)
        with suppress(OSError):  # without hard links, there is no cache
            target.parent.mkdir(exist_ok=True)
            target.unlink(missing_ok=True)
            target.hardlink_to(folder.assets / asset.name)
            os.utime(target, ns=(time.time_ns(), target.stat().st_mtime_ns))


def prune_bases(root: Path, limit: int, in_use: Collection[str] = ()) -> None:
    """Delete the files that were used least recently, until those that are not `in_use` take at most `limit` bytes."""
    with suppress(OSError):
        files = {path: path.stat() for path in (root / BASES_FOLDER).iterdir() if path.name not in in_use}
        size = sum(each.st_size for each in files.values())
        for path in sorted(files, key=lambda path: files[path].st_atime_ns):
            if size <= limit:
                return
            path.unlink()
            size -= files[path].st_size
