"""Cut a corpus into chunks and shares, and check it on the way.

The index tells every peer which part of the corpus a share is. A scanned corpus also has a digest for each chunk, by
which a learner fetches the chunk or verifies its own copy.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Annotated, Any, Literal, NamedTuple, Self

from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from geo_diloco.common.observability import compared_sizes
from geo_diloco.data.chunks import (
    DECODED_BYTES_MAX,
    compress,
    content_digest,
    decode_chunk,
    decompress,
    encode_chunk,
    encode_ids,
    plain_frame,
    record_hash,
)
from geo_diloco.data.order import CorpusOrder
from geo_diloco.data.sources import Conversation, Corpus, DataFile, Location, Reader, is_remote
from geo_diloco.data.sources.formats.tokens import RECORD_TOKENS
from geo_diloco.data.sources.streams import is_plain
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec, RowSpec

CHUNK_BYTES = 1 << 20
"""Largest planned chunk."""
SHARES_MAX = 4096
SHARES_WANTED = 256
"""The number of shares to aim for in a small corpus, by making each share smaller."""
SERVED_SHARE_BYTES = 8 << 10
"""A served corpus gets shares beyond `SHARES_WANTED` only if each has this much.

Its chunks are no larger than its shares, and each chunk costs a signed request and a synced file.
"""
WIDE_SHARES = 128
"""A run from scratch has no more shares than this until its chunks have the largest size.

Sequences are shuffled only within a chunk, and a model learns much less from steps that repeat a few documents.
"""
SHARES_PER_CHUNK_MAX = 16
SLICED_CHUNK_BYTES = 768 << 10
"""Small shares of such a run are slices of one shuffled chunk, within these two limits.

A learner fetches the whole chunk for a slice. Larger ones gain little, and delay a newcomer on a thin link.
"""
BLOCKS_PER_CHUNK = 8
"""The number of separate blocks of the corpus that one chunk mixes, if seeking is cheap."""
PACKED_SEQUENCES_MIN = 64
"""A chunk of conversations is large enough for this many sequences, because its last one is partly padding."""
BLOCK_BYTES_MIN = 1024
BYTES_PER_TOKEN = 4
PARSED_BYTES_MAX = 4 << 30
SCANNED_BYTES_MAX = DECODED_BYTES_MAX // 108 * CHUNK_BYTES
"""The largest source whose index peers accept. A chunk's entry takes less than 108 bytes."""
NAMED_FILES_MAX = 2000
HELDOUT = -1
"""Number of the chunk that the held-out loss is measured on."""

_Offset = Annotated[int, Field(ge=0, le=1 << 60)]


class Chunk(NamedTuple):
    start: _Offset
    stop: _Offset
    digest: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """Digest of the blob if the corpus is served, else of the content. Empty if the corpus was not scanned."""
    size: Annotated[int, Field(ge=0, le=DECODED_BYTES_MAX)] = 0


class _Stored(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")

    version: Literal[1] = 1

    def to_bytes(self) -> bytes:
        return compress(self.model_dump_json().encode())

    @classmethod
    def from_bytes(cls, data: bytes, memory_bytes: int = PARSED_BYTES_MAX) -> Self:
        """Raises DataError if parsing would need more than `memory_bytes`."""
        text = decompress(data)
        # A few compressed kilobytes can hold millions of values, and parsing makes an object of each.
        needed = 100 * text.count(b",") + 400 * text.count(b"[") + 1500 * text.count(b"{")
        if needed > (limit := min(PARSED_BYTES_MAX, memory_bytes)):
            need, allowed = compared_sizes(needed, limit)
            raise DataError(
                f"the run's corpus index needs about {need} of memory, and the limit here is "
                f"{allowed}; ask the run's owner to use fewer, larger files"
            )
        try:
            return cls.model_validate_json(text)
        except ValidationError as error:
            why = error.errors()[0]["msg"] if error.error_count() < 100 else "unknown fields"
            raise DataError(f"the run's corpus index can't be read ({why}); install the founder's release") from error


class FileList(_Stored):
    """The files of a corpus. Learners of a served corpus never parse it."""

    root: str
    train: Annotated[list[DataFile], Field(fail_fast=True)]
    heldout: Annotated[list[DataFile], Field(fail_fast=True)]

    @classmethod
    def of(cls, corpus: Corpus) -> FileList:
        return cls(root=corpus.root, train=corpus.train, heldout=corpus.heldout)

    @property
    def name(self) -> str:
        """The only file, or else the folder, for messages."""
        return f"{self.root}/{self.train[0].name}" if len(self.train) == 1 else self.root

    @property
    def is_chat(self) -> bool:
        return any(file.is_chat for file in self.train)

    @property
    def is_tokenised(self) -> bool:
        return all(file.holds_tokens for file in self.train)

    @property
    def is_token_shards(self) -> bool:
        """Whether all are local, uncompressed token files, from which a chunk is cheap to make."""
        is_shard = (file.format == "tokens" and is_plain(file) for file in (*self.train, *self.heldout))
        return not is_remote(self.root) and all(is_shard)

    @property
    def train_bytes(self) -> int:
        """The uncompressed size of the training data, for messages."""
        return sum(each.extent * int(each.dtype[-1]) if each.format == "tokens" else each.weight for each in self.train)

    def check_indexable(self) -> None:
        """Raise DataError if a scan would give an index that is too large for peers to read."""
        weight = sum(file.weight for file in self.train)
        if weight > SCANNED_BYTES_MAX:
            size, limit = compared_sizes(self.train_bytes, self.train_bytes * SCANNED_BYTES_MAX // weight)
            raise DataError(
                f"{self.name} has {size}, and the index of one source holds {limit} of such files; divide them among "
                f"{math.ceil(weight / SCANNED_BYTES_MAX)} or more folders, and give `init` a --data for each"
            )

    @property
    def sizes(self) -> list[tuple[str, int]]:
        return [(file.name, file.size) for file in (*self.train, *self.heldout)]

    def descriptions(self) -> tuple[RowSpec, ...]:
        """Return how the tables are read. Each way but the most common names its files, unless they are many."""
        paths: dict[RowSpec, list[str]] = {}
        for file in (each for each in (*self.train, *self.heldout) if each.is_table):
            rows = RowSpec(text_field=file.field, guessed=True) if file.reading is None else file.reading.rows
            paths.setdefault(rows, []).append(file.path)
        ways = sorted(paths, key=lambda each: -len(paths[each]))
        if sum(len(paths[each]) for each in ways[1:]) > NAMED_FILES_MAX:
            return tuple(ways)
        return (*ways[:1], *(replace(each, files=tuple(paths[each])) for each in ways[1:]))


class CorpusIndex(_Stored):
    """The chunks of a corpus, as offsets into its `CorpusOrder`."""

    block_bytes: Annotated[int, Field(ge=1, le=1 << 60)]
    train: Chunk
    """The range of offsets with training data. Everything before it is held out."""
    heldout: Chunk
    num_chunks: Annotated[int, Field(ge=1, le=1 << 32)]
    chunks: Annotated[list[Chunk], Field(fail_fast=True)]
    """The scanned chunks. If the corpus was not scanned, this is empty and `train` is divided evenly."""
    num_shares: Annotated[int, Field(ge=1, le=100_000)]
    random_access: bool
    """Whether each epoch shuffles the shares. That needs chunks that are cheap to read in any order."""
    heldout_below: Annotated[int, Field(ge=0, le=1 << 64)] = Field(default=0, exclude_if=lambda value: not value)
    """Conversations whose `record_hash` is below this are held out, wherever they are."""

    @model_validator(mode="after")
    def _is_consistent(self) -> Self:
        if len(self.chunks) not in (0, self.num_chunks):
            raise ValueError("the number of chunks is wrong")
        return self

    def in_order(self) -> Self:
        """Return this index with shares that follow one another, as a mixture's leading source needs them."""
        return self.model_copy(update={"random_access": False})

    def chunk(self, number: int) -> Chunk:
        if number == HELDOUT:
            return self.heldout
        if self.chunks:
            return self.chunks[number]
        start, size = self.train.start, self.train.stop - self.train.start
        return Chunk(start + number * size // self.num_chunks, start + (number + 1) * size // self.num_chunks)


def sequence_bytes(spec: DataSpec) -> int:
    """Estimate the bytes of text in one sequence."""
    return spec.sequence_length * (1 if spec.tokenizer == "bytes" else BYTES_PER_TOKEN)


def count_shares(spec: DataSpec, corpus_bytes: int) -> int:
    """Choose the number of shares: at least 64 sequences each, or 16 in a small corpus."""
    return _shares_for(spec, corpus_bytes // sequence_bytes(spec))


def _shares_for(spec: DataSpec, sequences: int) -> int:
    return max(spec.num_shares, min(SHARES_WANTED, sequences // 16), min(SHARES_MAX, sequences // 64))


class ChunkReader:
    """Reads encoded chunks from the files of a corpus. Not thread-safe."""

    def __init__(
        self, files: FileList, location: Location, *, block_bytes: int, seed: int, heldout_below: int = 0
    ) -> None:
        self._root, self.heldout_below = files.root, heldout_below
        self._reader = Reader(location)
        self._is_token_shards = files.is_token_shards
        self.train = CorpusOrder(files.train, block_bytes=block_bytes, seed=seed)
        split = CorpusOrder(files.heldout, block_bytes=block_bytes, seed=seed)
        self.heldout = split if split.size else self.train
        self.span_records: list[int] = []
        """The records that each span gave to the chunk that was read last."""

    def read(self, chunk: Chunk, *, heldout: bool = False, vocabulary: int | None = None) -> bytes:
        order = self.heldout if heldout else self.train
        if self._is_token_shards:
            spans = list(self._read_ids(order, chunk, vocabulary))
            self.span_records = [-(-len(ids) // RECORD_TOKENS) for ids in spans]
            return encode_ids(spans)
        data = bytearray()
        self.span_records = []
        for file, first, last in order.spans(chunk.start, chunk.stop):
            self.span_records.append(0)
            for record in order.read_span(self._reader, file, first, last):
                ids = record.content
                if isinstance(ids, Conversation):
                    if self.heldout is self.train and heldout != (record_hash(ids) < self.heldout_below):
                        continue
                elif not isinstance(ids, str):
                    self._check_ids(file, ids, vocabulary)
                data += encode_chunk([record])
                self.span_records[-1] += 1
                self._check_size(file, len(data))
        return bytes(data)

    def _read_ids(self, order: CorpusOrder, chunk: Chunk, vocabulary: int | None) -> Iterator[NDArray[Any]]:
        size = 0
        for file, start, stop in order.spans(chunk.start, chunk.stop):
            size += BYTES_PER_TOKEN * (stop - start)
            self._check_size(file, size)
            ids = self._reader.read_ids(file, start, stop)
            self._check_ids(file, ids, vocabulary)
            yield ids

    def _check_ids(self, file: DataFile, ids: NDArray[Any], vocabulary: int | None) -> None:
        if not vocabulary or not len(ids):
            return
        has_negative = ids.dtype.kind != "u" and ids.min() < 0
        if has_negative or int(ids.max()) >= vocabulary:
            raise DataError(
                f"{self._root}/{file.name}: has token ids from {ids.min()} to {ids.max()}, but the model knows "
                f"{vocabulary}; check data.token_dtype, and that the model's tokenizer wrote this file"
            )

    def _check_size(self, file: DataFile, chunk_bytes: int) -> None:
        if chunk_bytes > DECODED_BYTES_MAX // 2:
            raise DataError(f"{self._root}/{file.name}: a row exceeds {DECODED_BYTES_MAX >> 21} MiB; split it")

    def close(self) -> None:
        self._reader.close()


class _HeldOutRange(NamedTuple):
    """The chunk to evaluate on, which begins at offset 0."""

    stop: int
    data: bytes
    reserved: int = 0
    """The offset before which nothing is trained on."""


class IndexBuilder:
    """Plans the chunks of a corpus and, optionally, scans them."""

    def __init__(
        self,
        files: FileList,
        spec: DataSpec,
        *,
        vocabulary: int | None = None,
        publish: Callable[[bytes], tuple[str, int]] | None = None,
        sequences: int = 0,
        has_wide_chunks: bool = False,
    ) -> None:
        """`publish` stores a chunk of a served corpus and returns the digest and size of its blob.

        `sequences` estimates how many the corpus gives. It matters for conversations, and if much of a file is unused.
        `has_wide_chunks` applies `WIDE_SHARES`. Only a founder may choose it, because learners follow the stored index.
        """
        self._files, self._spec, self._vocabulary, self._publish = files, spec, vocabulary, publish
        self.corpus_bytes = sum(file.weight for file in files.train)
        unit, measured = sequence_bytes(spec), max(1, self.corpus_bytes // max(1, sequences))
        self._unit = unit = measured if sequences and (files.is_chat or measured > 1.5 * unit) else unit
        self._num_shares = _shares_for(spec, self.corpus_bytes // unit)
        if spec.serve and not files.is_chat:
            most = max(spec.num_shares, SHARES_WANTED, self.corpus_bytes // SERVED_SHARE_BYTES)
            self._num_shares = min(self._num_shares, most)
        self._chunk_bytes = max(min(CHUNK_BYTES, self.corpus_bytes // self._num_shares), 4 * unit)
        local_block = max(self._chunk_bytes // BLOCKS_PER_CHUNK, 4 * unit, BLOCK_BYTES_MIN)
        if files.is_chat:
            self._num_shares = max(1, min(self._num_shares, self.corpus_bytes // unit))
            self._chunk_bytes = max(CHUNK_BYTES, min(PACKED_SEQUENCES_MIN * unit, 32 * CHUNK_BYTES))
        elif unit > sequence_bytes(spec):
            self._chunk_bytes = max(self._chunk_bytes, min(16 * unit, self.corpus_bytes // self._num_shares))
        wide_shares = max(spec.num_shares, WIDE_SHARES, self.corpus_bytes // CHUNK_BYTES)
        self._shares_per_chunk = 1
        if has_wide_chunks and not files.is_chat and wide_shares < self._num_shares:
            self._num_shares = wide_shares
            self._chunk_bytes = max(self._chunk_bytes, min(CHUNK_BYTES, self.corpus_bytes // wide_shares))
            fitting = range(1, min(SHARES_PER_CHUNK_MAX, SLICED_CHUNK_BYTES // self._chunk_bytes) + 1)
            self._shares_per_chunk = max((count for count in fitting if wide_shares % count == 0), default=1)
            self._chunk_bytes *= self._shares_per_chunk
        self._block_bytes = CHUNK_BYTES if is_remote(files.root) else local_block
        self.reader = ChunkReader(files, Location(files.root), block_bytes=self._block_bytes, seed=spec.seed)
        self.heldout_data = b""
        """The held-out chunk that `build` has chosen."""
        self.unmeasured: list[Chunk] = []
        """The held-out ranges after that chunk."""

    def build(self, heldout_sequences: int, *, scan: bool) -> CorpusIndex:
        """Raises DataError if the corpus is unreadable or too small."""
        order = self.reader.train
        if not heldout_sequences:
            held = _HeldOutRange(0, b"")
        elif self._files.is_chat and self.reader.heldout is order:
            held = self._hold_out_by_hash(heldout_sequences)
        else:
            held = self._hold_out(heldout_sequences)
        self.heldout_data = held.data
        starts = range(held.stop, held.reserved, CHUNK_BYTES)
        self.unmeasured = [Chunk(start, min(start + CHUNK_BYTES, held.reserved)) for start in starts]
        train = Chunk(held.reserved if self.reader.heldout is order else 0, order.size)
        random_access = self._publish is not None or order.size <= 2 * self._block_bytes * order.num_blocks
        # Every share that begins inside a compressed file or a row group reads it from its start, so use few.
        most = self._num_shares if random_access else max(order.num_blocks, SHARES_WANTED, self._spec.num_shares)
        index = CorpusIndex(
            block_bytes=self._block_bytes,
            train=train,
            heldout=self._finish(0, held.stop, held.data),
            num_chunks=max(1, self.corpus_bytes // self._chunk_bytes),
            chunks=[],
            num_shares=min(self._num_shares, most),
            random_access=random_access,
            heldout_below=self.reader.heldout_below,
        )
        if train.start == train.stop:
            raise too_small(self._files.name, self._spec)
        return self.with_chunks(index, list(self._scan(index))) if scan else self._completed(index, [])

    def with_chunks(self, index: CorpusIndex, chunks: list[Chunk]) -> CorpusIndex:
        """Add the result of a scan to an index. Raises DataError if it is empty."""
        if not chunks:
            raise too_small(self._files.name, self._spec)
        return self._completed(index, chunks)

    def _completed(self, index: CorpusIndex, chunks: list[Chunk]) -> CorpusIndex:
        count = len(chunks) or index.num_chunks
        shares = index.num_shares if self._files.is_chat else min(index.num_shares, count * self._shares_per_chunk)
        return index.model_copy(update={"chunks": chunks, "num_chunks": count, "num_shares": shares})

    def _hold_out_by_hash(self, sequences: int) -> _HeldOutRange:
        """Hold out conversations by their hash, so that neither file order nor duplicates can bias the evaluation."""
        order, share = self.reader.train, self._spec.heldout_share
        stop = min(order.size, max(2 * CHUNK_BYTES, round(sequences * self._unit / share)), 64 * CHUNK_BYTES)
        threshold = int(share * (1 << 64))
        if order.size <= 2 * CHUNK_BYTES:  # chance alone could hold out none of a few rows, or all
            contents = (each.content for each in decode_chunk(self.reader.read(Chunk(0, stop))))
            hashes = sorted({record_hash(each) for each in contents if isinstance(each, Conversation)})
            threshold = hashes[math.ceil(share * len(hashes))] if len(hashes) > 1 else 0
        self.reader.heldout_below = threshold
        data = self.reader.read(Chunk(0, stop), heldout=True)
        order.num_empty = 0
        return _HeldOutRange(stop, data)

    def _hold_out(self, sequences: int) -> _HeldOutRange:
        order, unit = self.reader.heldout, sequence_bytes(self._spec)
        reserved = math.ceil(order.size * self._spec.heldout_share) if order is self.reader.train else order.size
        stop = min(reserved, 4 * sequences * self._unit, 64 * CHUNK_BYTES)
        while True:
            order.num_empty = 0
            data = self.reader.read(Chunk(0, stop), heldout=True, vocabulary=self._vocabulary)
            if len(data) >= 2 * unit or stop >= order.size:
                break
            stop = min(order.size, stop + max(unit, stop // 4))
        return _HeldOutRange(stop, data, max(reserved, stop))

    def _scan(self, index: CorpusIndex) -> Iterator[Chunk]:
        """Read every planned chunk, and drop those that long or empty rows leave empty."""
        for chunk in self.unmeasured:  # only to report errors
            self.reader.read(chunk, heldout=True, vocabulary=self._vocabulary)
        for number in range(index.num_chunks):
            chunk = index.chunk(number)
            if data := self.reader.read(chunk, vocabulary=self._vocabulary):
                yield self._finish(chunk.start, chunk.stop, data)

    def _finish(self, start: int, stop: int, data: bytes) -> Chunk:
        if self._publish is None:
            return Chunk(start, stop, content_digest(data), len(data))
        return Chunk(start, stop, *self._publish(plain_frame(data) if self._files.is_token_shards else compress(data)))


def open_reader(files: FileList, location: Location, index: CorpusIndex, spec: DataSpec) -> ChunkReader:
    return ChunkReader(
        files, location, block_bytes=index.block_bytes, seed=spec.seed, heldout_below=index.heldout_below
    )


class TooSmallError(DataError):
    """A corpus that gives no training sequence."""


def too_small(source: str, spec: DataSpec) -> DataError:
    return TooSmallError(
        f"{source}: too little data for both a held-out and a training sequence of data.sequence_length = "
        f"{spec.sequence_length} tokens; add documents or shorten the sequences"
    )
