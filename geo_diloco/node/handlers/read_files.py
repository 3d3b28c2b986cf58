"""Name the training files that were read in a stretch of the chain, from the cursors of its leases."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from geo_diloco.data.mixture import Mixture
from geo_diloco.data.streaming import CURSOR_STRIDE, ChunkId, ChunkSource
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.errors import DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.corpus_index import all_origins
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.amendments import DataChanges
from geo_diloco.protocol.messages import Commit, Entry, LeaseChange
from geo_diloco.runtime.storage.chain import read_entries

NAMED_MAX = 12
NAMES_CHARACTERS_MAX = 1500


def files_before_rise(manifest: RunManifest, folder: RunDir, changes: DataChanges, good: int, bad: int) -> str:
    """Name the files that were merged between the entries `good` and `bad`. Empty unless the run has several.

    Blocks. Raises DataError, RunDirError or OSError.
    """
    if not manifest.data.leased_shares:
        return ""
    entries = read_entries(folder.chain)
    commits = [each.header.seq for each in entries if isinstance(each, Commit) and each.header.seq <= good]
    sweep = manifest.sync.num_fragments
    first = commits[-sweep - 1] if len(commits) > sweep else 0  # data is read up to a sweep before it is merged
    sizes = _bytes_by_file(manifest, folder, changes, cursors_between(entries, first, bad))
    if not sizes:
        return ""
    total = sizes.total()
    names = [f"{name} ({size / total:.0%})" for name, size in sizes.most_common(NAMED_MAX)]
    while len(names) > 1 and sum(map(len, names)) > NAMES_CHARACTERS_MAX:
        names.pop()
    more = f" and {len(sizes) - len(names):,} more" if len(sizes) > len(names) else ""
    remedy = "`geo-diloco amend RUN_DIR --set exclude=FILE` leaves one out"
    return f"files read before the loss rose: {', '.join(names)}{more}; {remedy}"


def cursors_between(entries: Sequence[Entry], first: int, last: int) -> dict[int, range]:
    """Return the cursors that each share has passed after entry `first`, up to entry `last`."""
    before: dict[int, int] = {}
    after: dict[int, int] = {}
    for entry in entries:
        if isinstance(entry, Commit | LeaseChange) and entry.header.seq <= last:
            cursors = before if entry.header.seq <= first else after
            cursors.update(share for lease in entry.leases for share in lease.shares)
    passed = {number: range(before.get(number, 0), cursor) for number, cursor in after.items()}
    return {number: cursors for number, cursors in passed.items() if cursors}


def _bytes_by_file(
    manifest: RunManifest, folder: RunDir, changes: DataChanges, cursors: dict[int, range]
) -> Counter[str]:
    """A chunk counts in full as soon as any of it is read."""
    spec = manifest.data
    listed = all_origins(manifest, folder.assets)
    if sum(len(each.files.train) for each in listed) < 2:
        return Counter()
    origins = {ChunkSource(spec, each.index, _unread, Encoder()): each for each in listed}
    sources = list(origins)
    reader = Mixture(spec, sources, read_summary(folder.assets).sequences) if spec.mix else sources[0]
    reader.follow(changes)
    chunks: set[ChunkId] = set()
    for number, passed in cursors.items():
        epoch, share = divmod(number, spec.leased_shares)
        for part in reader.parts_of(share, epoch)[passed[0] // CURSOR_STRIDE : passed[-1] // CURSOR_STRIDE + 1]:
            chunks.update(reader.chunks_of(part, epoch))
    sizes: Counter[str] = Counter()
    for source, number in chunks:
        for name, size in origins[source].spans(number):
            sizes[name] += max(1, size)
    return sizes


def _unread(number: int) -> bytes:
    raise DataError(f"chunk {number} is not needed to name its files")
