"""Index a run's corpus at founding, and keep complete copies of a served one."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec, Digest, RunManifest
from geo_diloco.node.host.memory import available_memory
from geo_diloco.observability import EventLog, TaskProgress
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.training.data.chunks import compress
from geo_diloco.training.data.index import (
    HELDOUT,
    Chunk,
    ChunkReader,
    CorpusIndex,
    FileList,
    IndexBuilder,
    count_shares,
)
from geo_diloco.training.data.local import check_has_sequence, chunk_function, source_in, split_pattern
from geo_diloco.training.data.sources import Location, discover, is_remote
from geo_diloco.training.data.stdlib import STDLIB_BYTES
from geo_diloco.training.data.streaming import ChunkSource
from geo_diloco.training.data.tokenizer import Encoder, load_encoder
from geo_diloco.training.models.builder import vocabulary_of

INDEX_ASSET = "data/index.json.zst"
FILES_ASSET = "data/files.json.zst"
REMOTE_SCAN_BYTES_MAX = 256 << 20
"""A larger remote corpus is downloaded at founding only if it is to be served."""


def chunk_ref(chunk: Chunk) -> BlobRef:
    return BlobRef(Digest(chunk.digest), chunk.size)


def read_index(manifest: RunManifest, assets: Path) -> CorpusIndex | None:
    """Return the run's index; None for the built-in corpus and for runs founded without one."""
    if not {INDEX_ASSET, FILES_ASSET} <= {asset.name for asset in manifest.assets}:
        return None
    return CorpusIndex.from_bytes((assets / INDEX_ASSET).read_bytes(), available_memory())


def read_files(assets: Path) -> FileList:
    return FileList.from_bytes((assets / FILES_ASSET).read_bytes(), available_memory())


def served_blobs(manifest: RunManifest, assets: Path, *, mirror: bool) -> list[BlobRef]:
    """Return the chunks that a standby holds: all of them as a mirror, else only the held-out one."""
    index = read_index(manifest, assets) if manifest.data.serve else None
    return [] if index is None else [chunk_ref(each) for each in (index.heldout, *(index.chunks if mirror else ()))]


def prepare_corpus(manifest: RunManifest, store: AssetStore, data_dir: Path | None, log: EventLog) -> RunManifest:
    """Check and index the corpus, and return the manifest with its number of shares. Raises DataError."""
    spec = manifest.data
    shares = count_shares(spec, STDLIB_BYTES)
    if spec.source != "stdlib":
        is_local = not is_remote(spec.source)
        source = source_in(data_dir, spec.source) if data_dir is not None and is_local else spec.source
        try:
            shares = _write_index(manifest, source, store, log).num_shares
        except DataError as error:
            # The data may exist on the learners only, or be read by the loader of a factory's model.
            is_absent = is_local and not split_pattern(source)[0].exists()
            if spec.serve or not (is_absent or manifest.model.factory):
                raise
            consequence = "the run has no corpus: every learner needs --data-dir or a loader of its own"
            log.note("data", f"warning {error.code}: {error}. So {consequence}", level="warning")
    return manifest if manifest.sync.lockstep else replace(manifest, data=replace(spec, leased_shares=shares))


def _write_index(manifest: RunManifest, source: str, store: AssetStore, log: EventLog) -> CorpusIndex:
    def publish(blob: bytes) -> tuple[str, int]:
        ref = store.add(blob)
        return ref.digest, ref.size

    spec, vocabulary = manifest.data, vocabulary_of(manifest.model)
    files = find_files(source, manifest, log)
    builder = IndexBuilder(files, spec, vocabulary=vocabulary, publish=publish if spec.serve else None)
    scan = spec.serve or not is_remote(source) or builder.corpus_bytes <= REMOTE_SCAN_BYTES_MAX
    with closing(builder.reader) as reader:
        progress = TaskProgress(log, "data", f"checking {source}", reader.train.size)
        index = builder.build(manifest.evaluation.sequences, scan=scan, progress=progress.update)
        empty = sum(order.num_empty for order in {reader.train, reader.heldout})
        _check_tokens(spec, files, index, reader, load_encoder(spec, store.root, vocabulary), log)
    (store.root / INDEX_ASSET).parent.mkdir(exist_ok=True)
    (store.root / INDEX_ASSET).write_bytes(index.to_bytes())
    (store.root / FILES_ASSET).write_bytes(files.to_bytes())
    held_out = f"{len(files.heldout)} file(s)" if files.heldout else f"{index.train.start / index.train.stop:.1%}"
    checked = f"{empty:,} empty rows skipped" if scan else "too large to check completely: only samples were read"
    size = f"{len(files.train):,} training file(s), about {builder.corpus_bytes / 1e6:,.1f} MB"
    log.note("data", f"{size}, in {index.num_shares} shares; {held_out} held out; {checked}")
    if not spec.serve and not is_remote(source):
        log.note("data", "the corpus stays on this machine: learners need a copy, or set serve = true under [data]")
    return index


def find_files(source: str, manifest: RunManifest, log: EventLog) -> FileList:
    """List the files of a source that the user chose, and log what is left out."""
    corpus = discover(Location(source), manifest.data, vocabulary=vocabulary_of(manifest.model))
    for note in corpus.notes:
        log.note("data", note)
    return FileList.of(corpus)


def _check_tokens(
    spec: DataSpec, files: FileList, index: CorpusIndex, reader: ChunkReader, encoder: Encoder, log: EventLog
) -> None:
    source = ChunkSource(spec, index, chunk_function(reader, index), encoder)
    if (count := len(source.heldout())) < spec.sequence_length:
        why = f"the held-out data has {count} tokens, less than one sequence"
        log.note("data", f"{why}, so no held-out loss will be measured; add data to it", level="warning")
    check_has_sequence(source, index, files, spec)


def check_served_corpus(manifest: RunManifest, store: AssetStore, log: EventLog) -> None:
    """Announce that the founder serves the corpus, and rebuild lost chunks from the source files."""
    index = read_index(manifest, store.root) if manifest.data.serve else None
    if index is None:
        return
    size = sum(chunk.size for chunk in index.chunks) / 1e6
    who = "anyone with an invite" if manifest.admission == "token" else "anyone who can reach this peer or a mirror"
    log.note("data", f"serving the corpus ({size:,.1f} MB compressed): {who} can download it", level="warning")
    lost = [n for n in range(HELDOUT, index.num_chunks) if not store.blobs.has(chunk_ref(index.chunk(n)))]
    if not lost:
        return
    try:
        files = read_files(store.root)
        reader = ChunkReader(files, Location(files.root), block_bytes=index.block_bytes, seed=manifest.data.seed)
        with closing(reader):
            for number in lost:
                if store.blobs.put(compress(chunk_function(reader, index)(number))) != chunk_ref(index.chunk(number)):
                    raise DataError(f"{files.root} has changed")
    except DataError as error:
        remedy = f"copy {store.root} from a standby or a backup"
        log.note("data", f"{len(lost)} chunk(s) are lost and can't be rebuilt ({error}); {remedy}", level="warning")
