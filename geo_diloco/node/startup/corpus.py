"""Index a run's corpus at founding, and keep complete copies of a served one."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from torch import nn

from geo_diloco.common.confinement import LentFolder
from geo_diloco.common.observability import EventLog, printable, size_text
from geo_diloco.data.chat.prompting import ChatHabits, stated_prompting
from geo_diloco.data.chunks import compress, decompress
from geo_diloco.data.index import (
    HELDOUT,
    Chunk,
    ChunkReader,
    CorpusIndex,
    FileList,
    IndexBuilder,
    count_shares,
    open_reader,
)
from geo_diloco.data.local import (
    check_has_sequence,
    chunk_function,
    source_in,
    source_name,
    split_pattern,
)
from geo_diloco.data.mixture import epoch_size, heldout_sequences, leading
from geo_diloco.data.origins import pack_counts
from geo_diloco.data.repeats import REPEATS_MAX, RepeatFinder
from geo_diloco.data.sources import DataFile, Location, is_remote
from geo_diloco.data.sources.context import READING_REVISION, Released
from geo_diloco.data.stdlib import STDLIB_BYTES, store_stdlib
from geo_diloco.data.streaming import ChunkSource
from geo_diloco.data.survey import survey
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.errors import DataError, ModelError
from geo_diloco.manifest import SCRIPT_SHARES, DataSpec, Digest, RunManifest
from geo_diloco.models.builder import vocabulary_of
from geo_diloco.models.corpus import RunReading, list_files, prepare_chat, prepare_masks, run_encoder, stop_at_end_token
from geo_diloco.models.template_tokens import untrained_template_tokens
from geo_diloco.node.corpus_index import FILES_ASSET, INDEX_ASSET, SPANS_ASSET, asset_name, read_files, read_index
from geo_diloco.node.folder.corpus_summary import CorpusSummary, has_summary, read_summary, write_summary
from geo_diloco.node.folder.prompting import write_prompting
from geo_diloco.node.folder.row_descriptions import described_source, has_descriptions, store_guesses
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.startup.doubts import check_conversations, undoubted_files
from geo_diloco.node.startup.indexing import SourceIndexer
from geo_diloco.node.startup.scan_journal import ScanJournal, ScanJournals
from geo_diloco.node.startup.served_files import ServedFiles
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.runtime.storage.disk import atomic_write

REMOTE_SCAN_BYTES_MAX = 256 << 20
"""A larger remote corpus is downloaded at founding only if it is to be served."""
END_TOKEN_CHUNKS = 64


def chunk_ref(chunk: Chunk) -> BlobRef:
    return BlobRef(Digest(chunk.digest), chunk.size)


def _served_indexes(manifest: RunManifest, assets: Path) -> dict[int, CorpusIndex]:
    served = (part for part, spec in enumerate(manifest.data.parts()) if spec.serve)
    return {part: index for part in served if (index := read_index(manifest, assets, part)) is not None}


def served_blobs(manifest: RunManifest, assets: Path, *, mirror: bool) -> list[BlobRef]:
    """Return the chunks that a standby holds: all of them as a mirror, else only the held-out ones."""
    indexes = _served_indexes(manifest, assets).values()
    return [chunk_ref(each) for index in indexes for each in (index.heldout, *(index.chunks if mirror else ()))]


def serve_from_copy(manifest: RunManifest, store: AssetStore, part: int, root: Path, log: EventLog) -> bool:
    """Let `store` make the chunks of a served source from the files below `root`. Return whether it can."""
    spec = manifest.data.parts()[part]
    index = read_index(manifest, store.root, part) if spec.serve else None
    if index is None:
        return False
    origin = ServedFiles(read_files(store.root, part), root, index, spec, log)
    try:
        origin.check()
    except DataError as error:
        log.note("data", f"the corpus can't be served from its files: {error}", level="warning")
        return False
    store.blobs.origins.insert(0, origin)
    return True


def own_sources(spec: DataSpec, names: list[str], lent: LentFolder | None) -> list[str | None]:
    """Return each source's replacement from `--data-dir`, or None. In a mixture, sources are matched by `names`."""
    if lent is None or not spec.mix:
        return [None if lent is None else source_in(lent, part.source) for part in spec.parts()]
    found: list[str | None] = []
    for part, name in zip(spec.parts(), names, strict=True):
        path = lent.join(name)
        found.append(source_in(lent, part.source, name) if path and os.path.exists(path) else None)
    if not any(found):
        raise DataError(
            f"--data-dir {lent.path} holds none of the run's data sources ({', '.join(map(repr, names))}); give a "
            "folder that holds at least one of them under its name"
        )
    return found


def _founders_sources(spec: DataSpec, data_dir: Path | None) -> list[str | None]:
    """The founder's user has written the manifest, so links are followed."""
    names = [source_name(part.source) for part in spec.parts()]
    return own_sources(spec, names, None if data_dir is None else LentFolder(data_dir, follows_links=True))


def prepare_corpus(
    manifest: RunManifest,
    store: AssetStore,
    data_dir: Path | None,
    log: EventLog,
    model: nn.Module | None = None,
    journals: ScanJournals | None = None,
) -> RunManifest:
    """Check and index the corpus, and return the manifest with its shares and chat settings. Raises DataError."""
    spec, note = manifest.data, partial(log.note, "data")
    shares = count_shares(spec, STDLIB_BYTES)
    if spec.chat is not None:
        manifest = prepare_chat(manifest, store.root, note, model)
    manifest = prepare_masks(manifest, store.root, model)
    stop_at_end_token(manifest, store.root)
    guesses = [tuple(each for each in part.rows if each.guessed) for part in spec.parts()]
    if spec.own is not None:
        write_summary(store.root, CorpusSummary(reading_revision=READING_REVISION))
        shares = shares if spec.own == "files" else SCRIPT_SHARES if manifest.script else 0
    elif spec.source == "stdlib" and not spec.mix:
        store_stdlib(store.root)
    else:
        is_local = [not is_remote(part.source) for part in spec.parts()]
        own = _founders_sources(spec, data_dir if any(is_local) else None)
        sources = [
            (local and mine) or part.source for part, local, mine in zip(spec.parts(), is_local, own, strict=True)
        ]
        try:
            pairs = zip(sources, spec.parts(), strict=True)
            files = [undoubted_files(*each, manifest, note, RunReading(store.root), is_founder=True) for each in pairs]
            if spec.chat is None and any(each.is_chat for each in files):
                manifest = prepare_chat(manifest, store.root, note, model)
                _check_template_is_trained(manifest, store.root, model)
            shares = _index_sources(manifest, files, store, log, journals)
            guesses = [each.descriptions() for each in files]
        except DataError as error:
            # The data may exist on the learners only, or be read by the loader of a factory's model.
            is_absent = is_local[0] and not split_pattern(sources[0])[0].exists()
            if spec.serve or spec.mix or not (is_absent or manifest.model.factory):
                raise
            consequence = "the run has no corpus: every learner needs --data-dir or a loader of its own"
            log.note("data", f"warning {error.code}: {error}. So {consequence}", level="warning")
            write_summary(store.root, CorpusSummary(reading_revision=READING_REVISION))
    manifest = replace(manifest, data=replace(manifest.data, test_source=None))  # the list of files has it now
    if spec.own == "files" or spec.source != "stdlib" or spec.mix:
        manifest = store_guesses(manifest, store.root, guesses)
    return manifest if manifest.sync.lockstep else replace(manifest, data=replace(manifest.data, leased_shares=shares))


def _check_template_is_trained(manifest: RunManifest, assets: Path, model: nn.Module | None) -> None:
    """Refuse chats that were found only after the adapter was built, if it would have to train their template."""
    lora = manifest.model.lora
    if lora is None or model is None:
        return
    untrained = untrained_template_tokens(model, manifest.data, assets / "tokenizer")
    model.train()
    if missing := [token for index, token in untrained.items() if index not in lora.token_ids]:
        raise ModelError(
            f"the base knows {printable(missing[0])} of its chat template too little, so its answers would not end; "
            "add a line [data.chat] to the manifest, and the adapter will train that token"
        )


def _index_sources(
    manifest: RunManifest, files: list[FileList], store: AssetStore, log: EventLog, journals: ScanJournals | None
) -> int:
    """Write each source's index, and the summary. Return the number of shares."""
    spec, length = manifest.data, manifest.data.sequence_length
    sizes, shares = [], []
    left_out: list[int] = []
    answers: list[bool] = []
    digests: list[str] = []
    habits = ChatHabits()
    leads_in_order = len(spec.mix) > 1
    for each, own in zip(files, spec.parts(), strict=True):
        if _is_scanned(each, own):
            each.check_indexable()
    with closing(run_encoder(manifest, store.root)) as encoder:
        for part, (each, own) in enumerate(zip(files, spec.parts(), strict=True)):
            name, found = source_name(own.source), survey(each, own, encoder, length=length)
            found.check_usable(name, length)
            check_conversations(found, name, manifest)
            for line in found.loss_lines(length, with_empty=False):
                log.note("data", f"{name}: {line}", level="warning")
            sizes.append(found.sequences(length, packing=bool(spec.chat and spec.chat.packing)))
            open_journal = partial(journals.open, part) if journals else None
            indexer = _build_index(manifest, own, each, sizes[-1], encoder, store, log, open_journal)
            index = indexer.index.in_order() if leads_in_order and part == leading(spec) else indexer.index
            digests.append(indexer.files_digest)
            left_out += _left_out(indexer.repeats, name, log)
            answers += indexer.repeats.answers()
            (store.root / INDEX_ASSET).parent.mkdir(exist_ok=True)
            (store.root / asset_name(INDEX_ASSET, part)).write_bytes(index.to_bytes())
            (store.root / asset_name(FILES_ASSET, part)).write_bytes(each.to_bytes())
            if indexer.span_records and len(each.train) > 1 and spec.chat is None:  # packing mixes a chunk's examples
                (store.root / SPANS_ASSET.format(part=part)).write_bytes(pack_counts(indexer.span_records))
            shares.append(index.num_shares)
            if each.is_chat:
                _read_habits(habits, each, index, own, store)
    if spec.chat is not None:
        sources = [replace(own, rows=each.descriptions()) for each, own in zip(files, spec.parts(), strict=True)]
        write_prompting(store.root, habits.complete(stated_prompting(sources), store.root / "tokenizer"))
    epoch = epoch_size(spec, sizes) * length
    repeated = sum(answers) / max(1, len(answers))
    summary = CorpusSummary(
        sequences=sizes,
        epoch_tokens=epoch,
        left_out=left_out[:REPEATS_MAX],
        repeated_answers=repeated,
        file_digests=digests,
        leads_in_order=leads_in_order,
        reading_revision=READING_REVISION,
    )
    write_summary(store.root, summary)
    budget = f", so stop.tokens is about {manifest.stop.tokens / epoch:.2f} epochs" if manifest.stop.tokens else ""
    log.note("data", f"an epoch has about {epoch:,} tokens{budget}")
    return shares[leading(spec)]


def _read_habits(habits: ChatHabits, files: FileList, index: CorpusIndex, spec: DataSpec, store: AssetStore) -> None:
    """Go through a source's conversations, or only its first chunk if that would be a large download."""
    is_whole = not is_remote(files.root) or index.train.stop <= REMOTE_SCAN_BYTES_MAX
    with closing(open_reader(files, Location(files.root), index, spec)) as reader:
        numbers = range(index.num_chunks if is_whole else 1)
        habits.read(map(_scanned_chunks(reader, index, spec, store), numbers), is_whole=is_whole)


def _scanned_chunks(
    reader: ChunkReader, index: CorpusIndex, spec: DataSpec, store: AssetStore
) -> Callable[[int], bytes]:
    """The chunks of a served source are stored, so its files need not be parsed again."""
    if not spec.serve:
        return chunk_function(reader, index)
    return lambda number: decompress(store.blobs.get(chunk_ref(index.chunk(number))))


def _is_scanned(files: FileList, spec: DataSpec) -> bool:
    return spec.serve or not is_remote(spec.source) or sum(each.weight for each in files.train) <= REMOTE_SCAN_BYTES_MAX


def _left_out(repeats: RepeatFinder, name: str, log: EventLog) -> list[int]:
    if repeats.is_all_repeated:
        problem = "every held-out row repeats a training row, so the held-out loss will be too kind"
        log.note("data", f"{name}: {problem}; remove the repeats, or give `init` other --test-data", level="warning")
    elif keys := repeats.left_out():
        log.note("data", f"{name}: {len(keys):,} held-out row(s) repeat training rows, and are not measured")
    return repeats.left_out()


def _build_index(
    manifest: RunManifest,
    spec: DataSpec,
    files: FileList,
    sequences: int,
    encoder: Encoder,
    store: AssetStore,
    log: EventLog,
    open_journal: Callable[[str], ScanJournal | None] | None,
) -> SourceIndexer:
    def publish(blob: bytes) -> tuple[str, int]:
        ref = store.add(blob)
        return ref.digest, ref.size

    vocabulary, remote = vocabulary_of(manifest.model), is_remote(spec.source)
    builder = IndexBuilder(
        files,
        spec,
        vocabulary=vocabulary,
        publish=publish if spec.serve else None,
        sequences=sequences,
        has_wide_chunks=manifest.rules().plans_for_usual_fleet,
    )
    scan = _is_scanned(files, spec)
    with closing(builder.reader) as reader:
        indexer = SourceIndexer(builder, heldout_sequences(manifest, files, sequences), store, log)
        if scan:
            indexer.scan(files, spec, vocabulary, open_journal)
        index = indexer.index
        if spec.serve and files.is_token_shards:
            store.blobs.origins.append(ServedFiles(files, Path(files.root), index, spec, log))
        source = ChunkSource(spec, index, _scanned_chunks(reader, index, spec, store), encoder)
        heldout = source.heldout()
        if spec.mask_documents and files.is_tokenised:
            _check_has_end_token(source, spec)
        if not len(heldout):
            why = f"{source_name(spec.source)} is too small to hold out a sequence"
            log.note("data", f"{why}, so no held-out loss will be measured on it; add data", level="warning")
        check_has_sequence(source, index, files, spec)
    share = spec.heldout_share if index.heldout_below else index.train.start / index.train.stop
    held_out = f"{len(files.heldout)} file(s)" if files.heldout else f"{share:.1%}"
    checked = (
        f"{indexer.empty_rows:,} empty rows skipped"
        if scan
        else "too large to check completely: only samples were read"
    )
    size = f"{len(files.train):,} training file(s), about {size_text(files.train_bytes)}"
    log.note("data", f"{size}, in {index.num_shares} shares; {held_out} held out; {checked}")
    if not spec.serve and not remote:
        log.note("data", "the corpus stays on this machine: learners need a copy, or set serve = true under [data]")
    return indexer


def _check_has_end_token(source: ChunkSource, spec: DataSpec) -> None:
    numbers = range(HELDOUT, min(source.num_chunks, END_TOKEN_CHUNKS))
    if not any(spec.end_token in source.tokens(number) for number in numbers):
        raise DataError(
            f"{source_name(spec.source)}: its first chunks have no end token (id {spec.end_token}) to mask at",
            remedy="set data.end_token to the id that ends its documents, or remove data.mask_documents",
        )


def find_files(
    source: str, manifest: RunManifest, folder: RunDir, log: EventLog, part: int, lent: LentFolder | None
) -> FileList:
    """List the user's files that replace one of the run's sources, and log those that are skipped.

    While their names and sizes stay the same, they are read as at the first time, whatever a later release would guess.
    """
    note: Callable[[str], None] = partial(log.note, "data")
    # `start` removes this key, so a manifest that still has it names a path that nothing vouches for.
    manifest = replace(manifest, data=replace(manifest.data, test_source=None))
    path = folder.own_files(part)
    recorded = _recorded_files(folder.assets / asset_name(FILES_ASSET, part), path)
    run = RunReading(folder.assets, read_summary(folder.assets).reading_revision, recorded)
    if not has_descriptions(manifest):
        released = _released_rules(manifest)
        return list_files(source, manifest.data.parts()[part], manifest, note, released=released, lent=lent, run=run)
    described = described_source(manifest, folder.assets, part)
    files = undoubted_files(source, described, manifest, note, run, lent=lent, is_founder=False)
    with suppress(OSError, DataError):
        first = FileList.from_bytes(path.read_bytes())
        if first.root == files.root and first.sizes == files.sizes:
            return first
    if manifest.data.tokenizer == "bytes" and not files.is_tokenised and _has_token_files(manifest, folder, part):
        problem = f"{source}: holds text, and the run trains on token ids without a tokenizer to make them"
        raise DataError(problem, remedy="give token files like the run's")
    with suppress(OSError):  # a full disk must not stop the learner
        atomic_write(path, files.to_bytes())
    return files


def _recorded_files(*lists: Path) -> list[DataFile]:
    found: list[DataFile] = []
    for path in lists:
        with suppress(OSError, DataError):
            files = FileList.from_bytes(path.read_bytes())
            found += [*files.train, *files.heldout]
    return found


def _has_token_files(manifest: RunManifest, folder: RunDir, part: int) -> bool:
    if (folder.assets / asset_name(FILES_ASSET, part)).exists():
        return read_files(folder.assets, part).is_tokenised
    return manifest.data.token_dtype is not None


def _released_rules(manifest: RunManifest) -> Released:
    chat = manifest.data.chat
    if chat is None:
        return "lenient" if has_summary(manifest) else "legacy"
    return "accounting" if chat.revision else "lenient"


def check_served_corpus(
    manifest: RunManifest, store: AssetStore, log: EventLog, *, data_dir: Path | None = None
) -> None:
    """Announce that the founder serves the corpus, and make the chunks that it lacks from the source files.

    `data_dir` may hold token files that have moved.
    """
    indexes = _served_indexes(manifest, store.root)
    if not indexes:
        return
    size = size_text(sum(chunk.size for index in indexes.values() for chunk in index.chunks))
    log.note("data", f"serving the corpus ({size} in chunks) to whoever may join")
    for part, index in indexes.items():
        lost = [n for n in range(HELDOUT, index.num_chunks) if not store.blobs.has(chunk_ref(index.chunk(n)))]
        if not lost:
            continue
        try:
            files = read_files(store.root, part)
            if not files.is_token_shards:
                _rebuild(lost, files, index, manifest.data, store)
            elif not _serve_moved(manifest, store, part, data_dir, log):
                _serve_shards(files, index, manifest.data, store, log)
        except DataError as error:
            problem = f"{len(lost)} chunk(s) are lost and can't be rebuilt ({error})"
            log.note("data", f"{problem}; copy {store.root} from a standby or a backup", level="warning")


def _serve_moved(manifest: RunManifest, store: AssetStore, part: int, data_dir: Path | None, log: EventLog) -> bool:
    with suppress(DataError):
        if source := _founders_sources(manifest.data, data_dir)[part]:
            return serve_from_copy(manifest, store, part, Path(Location(source).root), log)
    return False


def _serve_shards(files: FileList, index: CorpusIndex, spec: DataSpec, store: AssetStore, log: EventLog) -> None:
    """Files that are missing now are served as soon as they are back."""
    origin = ServedFiles(files, Path(files.root), index, spec, log)
    store.blobs.origins.append(origin)
    try:
        origin.check()
    except DataError as error:
        consequence = "Learners without a copy wait, unless a standby serves them"
        log.note("data", f"{error}. {consequence}. If the files have moved, give --data-dir", level="warning")
    else:
        log.note("data", f"the token files are served from {files.root}; keep them there, unchanged")


def _rebuild(lost: list[int], files: FileList, index: CorpusIndex, spec: DataSpec, store: AssetStore) -> None:
    with closing(open_reader(files, Location(files.root), index, spec)) as reader:
        for number in lost:
            if store.blobs.put(compress(chunk_function(reader, index)(number))) != chunk_ref(index.chunk(number)):
                raise DataError(f"{files.root} has changed")
