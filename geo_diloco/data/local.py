"""Open a corpus that this machine's user chose, and recognise a copy of a run's files."""

from __future__ import annotations

import glob
import itertools
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path, PurePath

from blake3 import blake3

from geo_diloco.common.confinement import LentFolder
from geo_diloco.data.cache import TokenCache
from geo_diloco.data.index import HELDOUT, ChunkReader, CorpusIndex, FileList, IndexBuilder, too_small
from geo_diloco.data.sources import Location
from geo_diloco.data.sources.files import Notes
from geo_diloco.data.streaming import ChunkSource
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec

SCAN_BYTES_MAX = 32 << 20
"""A learner checks its own data completely up to this size; a larger corpus as it streams."""
_READ_BYTES = 1 << 20
_DIGEST_THREADS = min(8, os.cpu_count() or 1)


def split_pattern(source: str) -> tuple[Path, Path]:
    """Split a path into the folder before its first wildcard, and the rest."""
    parts = Path(os.path.expanduser(source)).parts
    fixed = list(itertools.takewhile(lambda part: not glob.has_magic(part), parts))
    return Path(*fixed), Path(*parts[len(fixed) :])


def source_in(lent: LentFolder, source: str, name: str = "") -> str:
    """Return the source that `--data-dir` selects, or its entry `name`.

    This is the manifest's glob or file name inside that folder if it matches a file, and otherwise the whole folder.
    """
    if not lent.path.exists():
        raise DataError(f"--data-dir {lent.path}: no such folder or file")
    folder = lent.join(name) or str(lent.path)
    fixed, pattern = split_pattern(source)
    if not pattern.parts:
        file = lent.join(f"{name}/{fixed.name}" if name else fixed.name)
        return file if file and os.path.isfile(file) else folder
    within = os.path.join(glob.escape(folder), pattern)
    with suppress(OSError):
        if ".." not in pattern.parts and Location(within, lent=lent).store.list(Notes()):
            return within
    return folder


def source_name(source: str, *, is_file: bool | None = None) -> str:
    """Return the last part of a path or URL before any wildcard. The name of a file may have brackets.

    Without `is_file` the path is looked up, which is only for the user's own manifest. See `corpus_index.source_names`.
    """
    if is_file is None:
        is_file = os.path.isfile(os.path.expanduser(source))
    if is_file:
        return PurePath(source).name
    return split_pattern(source.partition("?")[0] if "://" in source else source)[0].name or source


def files_digest(
    files: FileList, root: Path, progress: Callable[[int], None] = lambda done: None, *, threads: int = _DIGEST_THREADS
) -> str:
    """Return one digest of all stored bytes of the files below `root`, without parsing them. Raises OSError."""
    digest = blake3(max_threads=threads)
    buffer = memoryview(bytearray(threads * _READ_BYTES))
    done = 0
    for name, size in dict.fromkeys(files.sizes):  # the members of an archive share its name
        left = size
        with (root / name).open("rb") as file:
            while left and (count := file.readinto(buffer[:left])):
                digest.update(buffer[:count])
                left -= count
                done += count
                progress(done)
            if left or file.read(1):  # files in /proc are longer than their size
                raise OSError(f"{name} does not have {size:,} bytes")
    return digest.hexdigest()


def chunk_function(reader: ChunkReader, index: CorpusIndex) -> Callable[[int], bytes]:
    return lambda number: reader.read(index.chunk(number), heldout=number == HELDOUT)


def open_files(
    files: FileList,
    spec: DataSpec,
    encoder: Encoder,
    *,
    heldout_sequences: int = 1,
    cache: TokenCache | None = None,
    sequences: int = 0,
    in_order: bool = False,
) -> ChunkSource:
    """Index the files and return their tokens. For `sequences`, see `IndexBuilder`. Raises DataError."""
    builder = IndexBuilder(files, spec, sequences=sequences)
    try:
        index = builder.build(heldout_sequences, scan=builder.corpus_bytes <= SCAN_BYTES_MAX)
        if in_order:
            index = index.in_order()
        read = chunk_function(builder.reader, index)
        source = ChunkSource(spec, index, read, encoder, close=builder.reader.close, cache=cache, mutable=True)
        check_has_sequence(source, index, files, spec)
    except BaseException:
        builder.reader.close()
        raise
    return source


def check_has_sequence(source: ChunkSource, index: CorpusIndex, files: FileList, spec: DataSpec) -> None:
    if not any(len(source.rows(number)) for number in range(index.num_chunks)):
        raise too_small(files.name, spec)
