"""Recognise a copy of a run's corpus in `--data-dir`, without parsing its files."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from geo_diloco.common.observability import EventLog, size_text
from geo_diloco.manifest import RunManifest
from geo_diloco.node.corpus_index import read_files
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.training.data.chunks import content_digest
from geo_diloco.training.data.index import FileList
from geo_diloco.training.data.local import files_digest, source_name


def find_copies(manifest: RunManifest, folder: RunDir, data_dir: Path | None, log: EventLog) -> dict[int, Path]:
    """Return the root of each source that `data_dir` holds. A source without a digest of its files has no copies."""
    if data_dir is None:
        return {}
    copies: dict[int, Path] = {}
    digests = read_summary(folder.assets).file_digests
    for part, (spec, digest) in enumerate(zip(manifest.data.parts(), digests, strict=False)):
        if not digest:
            continue
        files = read_files(folder.assets, part)
        for root in _roots_within(data_dir, files, source_name(spec.source)):
            if _is_copy(files, root, digest, folder.root / f"corpus-copy-{part}", log):
                copies[part] = root
                break
    return copies


def _roots_within(data_dir: Path, files: FileList, name: str) -> list[Path]:
    """The run's owner chooses `name` and the files' names, and neither may lead out of `data_dir`."""
    lent = Path(os.path.abspath(data_dir))

    def is_lent(path: Path) -> bool:
        return ".." not in path.parts and path.is_relative_to(lent)

    return [root for root in (lent, lent / name, lent.parent) if all(is_lent(root / file) for file, _ in files.sizes)]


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
