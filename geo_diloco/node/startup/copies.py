"""Recognise a copy of a run's corpus in `--data-dir`, without parsing its files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from geo_diloco.common.confinement import LentFolder, parts_below
from geo_diloco.common.observability import EventLog, size_text
from geo_diloco.data.chunks import content_digest
from geo_diloco.data.index import FileList
from geo_diloco.data.local import files_digest
from geo_diloco.errors import ConsentError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.corpus_index import read_files, source_names
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.storage.disk import atomic_write


def find_copies(manifest: RunManifest, folder: RunDir, lent: LentFolder | None, log: EventLog) -> dict[int, Path]:
    """Return the root of each source that `lent` holds. A source without a digest of its files has no copies."""
    if lent is None:
        return {}
    lent = replace(lent, path=lent.path.absolute())
    copies: dict[int, Path] = {}
    digests = read_summary(folder.assets).file_digests
    for part, (name, digest) in enumerate(zip(source_names(manifest, folder.assets), digests, strict=False)):
        if not digest:
            continue
        files = read_files(folder.assets, part)
        for root in _roots_within(lent, files, name, log):
            if _is_copy(files, root, digest, folder.root / f"corpus-copy-{part}", log):
                copies[part] = root
                break
    return copies


def _roots_within(lent: LentFolder, files: FileList, source: str, log: EventLog) -> Iterator[Path]:
    """Yield the folders below which all files would be lent ones: `lent`, its entry `source`, and its parent."""
    names = list(dict(files.sizes))
    roots = {lent.path: names}
    if parts_below(source):
        roots[lent.path / source] = [f"{source}/{name}" for name in names]
    prefix = f"{lent.path.name}/"
    if names == [lent.path.name]:  # the user has named that very file
        roots[lent.path.parent] = []
    elif all(name.startswith(prefix) for name in names):
        roots[lent.path.parent] = [name.removeprefix(prefix) for name in names]
    for root, lent_names in roots.items():
        try:
            if all(map(lent.join, lent_names)):
                yield root
        except ConsentError as error:
            log.note("data", f"a copy is not used, because {error}", level="warning")


def has_sizes(files: FileList, root: Path) -> bool:
    """Return whether `root` has regular files of these names and sizes. No file is opened."""
    return all(os.path.isfile(root / name) and os.path.getsize(root / name) == size for name, size in files.sizes)


def _is_copy(files: FileList, root: Path, digest: str, receipt: Path, log: EventLog) -> bool:
    """Compare the files with their digest. The `receipt` of a match saves reading them again until one changes."""
    try:
        if not has_sizes(files, root):
            return False
        times = [(stat.st_mtime_ns, stat.st_ctime_ns) for stat in (os.stat(root / name) for name, _ in files.sizes)]
        state = content_digest(ascii((str(root), digest, times)).encode()).encode()
        if receipt.exists() and receipt.read_bytes() == state:
            return True
        log.note("data", f"checking the copy in {root} ({size_text(sum(dict(files.sizes).values()))})")
        if files_digest(files, root) != digest:
            text = f"the files in {root} have the names and sizes of the run's, but other contents; copy them again"
            log.note("data", text, level="warning")
            return False
    except OSError:
        return False
    with suppress(OSError):
        atomic_write(receipt, state)
    return True
