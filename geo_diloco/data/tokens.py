"""In-memory shares that a learner loops over: for simulators, lockstep, and runs without leased shares.

Without a corpus index, a hash of a document's name decides its share, so the same file falls into the same share on
every machine. A share is cut into sequences, which are visited in a seeded order: `TokenStream` is a pure function of
(share, pass number, cursor), and the cursor counts tokens.

The readers of `sources.formats` would change these streams: they give no line numbers, which name the documents here,
and they drop a text that is only white space (`test_a_row_of_white_space_is_a_document`).
"""

from __future__ import annotations

import functools
import glob as globbing
import hashlib
import json
import os
import sysconfig
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from geo_diloco.common.confinement import LentFolder
from geo_diloco.data.index import FileList
from geo_diloco.data.local import open_files, source_in, split_pattern
from geo_diloco.data.order import permutation
from geo_diloco.data.sources import CorpusRecord, Location, discover, is_training_file
from geo_diloco.data.sources.stores.local import NOT_STDLIB
from geo_diloco.data.streaming import DataSource, windows
from geo_diloco.data.tokenizer import Encoder, load_encoder
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec

TEXT_SUFFIXES = (".txt", ".py", ".md")
ROW_SUFFIXES = (".jsonl", ".parquet")

Tokens = NDArray[Any]


@dataclass(frozen=True, slots=True)
class Document:
    """A named text that is read lazily, only if its name falls into the requested share."""

    name: str
    read: Callable[[], bytes]


def documents(spec: DataSpec, *, data_dir: Path | None = None, follows_links: bool = False) -> Iterator[Document]:
    """Yield the source's documents, sorted by name. `data_dir` replaces the manifest's folder on this machine.

    A document's name is its relative path, plus the row number in a JSONL or Parquet file. Raises DataError if there
    are no documents. For `follows_links`, see `LentFolder`.
    """
    lent = None if data_dir is None else LentFolder(data_dir, follows_links)
    try:
        root, files = _find_files(spec, lent)
    except OSError as error:
        raise DataError(f"{source_of(spec, data_dir)}: {error.strerror or error}") from error
    if len(files) > 1 and (data_dir is not None or spec.source != "stdlib"):
        files = [path for path in files if is_training_file(path.relative_to(root).as_posix())]
    if not files:
        wanted = ", ".join(TEXT_SUFFIXES + ROW_SUFFIXES)
        raise DataError(
            f"{source_of(spec, data_dir)}: no training data, because there is no file here ending in {wanted}; "
            "check the path, or point --data-dir at the data on this machine"
        )
    for path in files:
        if lent is not None:
            lent.check(str(path))
        name = path.relative_to(root).as_posix()
        if path.suffix == ".jsonl":
            yield from _jsonl_rows(path, name, spec.text_field)
        elif path.suffix == ".parquet":
            yield from _parquet_rows(path, name, spec.text_field)
        else:
            yield Document(name, functools.partial(_file_text, path))


def source_of(spec: DataSpec, data_dir: Path | None) -> str:
    """Describe the data source as the user gave it, for error messages."""
    return f"--data-dir {data_dir}" if data_dir is not None else f"data.source = {spec.source!r}"


def share_of(name: str, spec: DataSpec) -> int | Literal["heldout"]:
    """Return the share of a document, which depends only on its name and the manifest."""
    digest = hashlib.blake2b(f"{spec.seed}\0{name}".encode("utf-8", "surrogateescape"), digest_size=16).digest()
    if int.from_bytes(digest[:8], "little") / 2**64 < spec.heldout_share:
        return "heldout"
    return int.from_bytes(digest[8:], "little") % spec.num_shares


def encode_documents(chosen: Iterable[Document], encoder: Encoder) -> Tokens:
    records = (CorpusRecord(each.read().decode("utf-8", "surrogateescape"), True) for each in chosen)
    return encoder.encode(records, narrow=True)


def share_tokens(
    spec: DataSpec,
    share: int | Literal["heldout"],
    *,
    data_dir: Path | None = None,
    listed: Iterable[Document] | None = None,
    encoder: Encoder | None = None,
) -> Tokens:
    """Return a share's tokens: its documents in name order, separated by a newline or the end-of-text token.

    `listed` has the documents of all shares. By default, they are read from `data_dir` or the source.
    """
    if listed is None:
        listed = documents(spec, data_dir=data_dir)
    chosen = (each for each in listed if share_of(each.name, spec) == share)
    _check_is_plain(spec)
    encoder = encoder or load_encoder(spec)
    tokens = encode_documents(chosen, encoder)
    if encoder.bos is not None:
        tokens = encoder.sequences(tokens, spec.sequence_length).reshape(-1)
    if not len(tokens):
        which = "the held-out share" if share == "heldout" else f"share {share}"
        raise DataError(
            f"{source_of(spec, data_dir)}: no data in {which}: the source has too few documents for "
            f"data.num_shares = {spec.num_shares} and data.heldout_share = {spec.heldout_share}; "
            "lower num_shares or add documents"
        )
    return tokens


def _check_is_plain(spec: DataSpec) -> None:
    if spec.chat or spec.mix:
        raise DataError("only a real run can train on chats or on a mixture; use one source of plain text here")


def whole_share(source: DataSource, share: int) -> Tokens:
    """Read a share of an indexed corpus into memory."""
    return np.array([sequence for sequence, _ in source.sequences(share, 0, 0)]).reshape(-1)


def _open_source(spec: DataSpec, heldout_sequences: int = 1) -> DataSource:
    """Open the corpus of the user's own manifest, outside a run."""
    _check_is_plain(spec)
    files = FileList.of(discover(Location(spec.source), spec))
    return open_files(files, spec, load_encoder(spec), heldout_sequences=heldout_sequences)


class Batches(Protocol):
    """An endless, repeatable stream of batches from one share of the data."""

    @property
    def cursor(self) -> int:
        """The number of tokens read so far, including the last batch."""

    def next_batch(self) -> Tensor:
        """Return the next int64 batch, and advance the cursor by its `numel()`."""


def batches_for(
    model: nn.Module, spec: DataSpec, *, share: int, cursor: int = 0, pass_number: int = 0, dealt: bool = False
) -> Batches:
    """Return a simulated learner's data: `model.batches(...)` if defined, else the manifest's text.

    With `dealt`, the built-in corpus is divided by sequence, as in a run that is not in lockstep, and not by document.
    Raises DataError if the data cannot be read.
    """
    own = getattr(model, "batches", None)
    if callable(own):
        stream: Batches = own(spec, share=share, cursor=cursor, pass_number=pass_number)
        return stream
    tokens = None
    if spec.source != "stdlib":
        with closing(_open_source(spec)) as source:
            tokens = whole_share(source, share)
    elif dealt and spec.num_shares > 1:
        corpus = _all_training_tokens(replace(spec, num_shares=1))
        return _DealtStream(spec, share=share, cursor=cursor, pass_number=pass_number, tokens=corpus)
    return TokenStream(spec, share=share, cursor=cursor, pass_number=pass_number, tokens=tokens)


class TokenStream:
    """An endless, reproducible stream of int64 batches [batch_size, sequence_length] from one share.

    Each epoch visits every sequence of the share once, in an order seeded by (data.seed, share, pass_number, epoch).
    Not thread-safe.
    """

    def __init__(
        self,
        spec: DataSpec,
        *,
        share: int,
        cursor: int = 0,
        pass_number: int = 0,
        data_dir: Path | None = None,
        vocabulary: int | None = None,
        tokens: Tokens | None = None,
    ) -> None:
        """Start at `cursor` tokens, rounded up to a whole sequence.

        `vocabulary` is the model's vocabulary size. `tokens` is the share's content, if it has been read already.
        Raises DataError if the share is shorter than one sequence or has tokens outside the vocabulary.
        """
        if tokens is None:
            tokens = share_tokens(spec, share, data_dir=data_dir, encoder=load_encoder(spec, vocabulary=vocabulary))
        self.spec = spec
        self.share = share
        self.pass_number = pass_number
        self._num_windows = len(tokens) // spec.sequence_length
        if self._num_windows == 0:
            raise DataError(
                f"{source_of(spec, data_dir)}: share {share} has {len(tokens)} tokens, fewer than one sequence of "
                f"data.sequence_length = {spec.sequence_length}; shorten sequences, lower num_shares or add documents"
            )
        self._windows = windows(tokens, spec.sequence_length)
        self._window = -(-cursor // spec.sequence_length)
        self._epoch = -1
        self._order: NDArray[np.int64] = np.empty(0, dtype=np.int64)

    @property
    def cursor(self) -> int:
        """The number of tokens read so far, including the last batch."""
        return self._window * self.spec.sequence_length

    def __iter__(self) -> Iterator[Tensor]:
        while True:
            yield self.next_batch()

    def next_batch(self, size: int | None = None) -> Tensor:
        """Return the next int64 batch of shape [size, sequence_length]. The default size is `batch_size`."""
        rows = [self._next_index() for _ in range(size or self.spec.batch_size)]
        return torch.from_numpy(self._windows[rows].astype(np.int64))

    def _next_index(self) -> int:
        number, place = divmod(self._window, self._num_windows)
        if number != self._epoch:
            seed = [self.spec.seed, self.share, self.pass_number, number]
            self._order = np.random.default_rng(seed).permutation(self._num_windows)
            self._epoch = number
        self._window += 1
        return int(self._order[place])


class _DealtStream(TokenStream):
    """Shuffles all sequences of the corpus in each epoch, and reads every `num_shares`-th of them."""

    def _next_index(self) -> int:
        shares = self.spec.num_shares
        number, place = divmod(self._window, max(1, self._num_windows // shares))
        if number != self._epoch:
            self._order = permutation(self._num_windows, self.spec.seed, self.pass_number, number)
            self._epoch = number
        self._window += 1
        return int(self._order[(place * shares + self.share) % self._num_windows])


@functools.lru_cache(2)
def _all_training_tokens(spec: DataSpec) -> Tokens:
    return share_tokens(spec, 0)


def heldout_batches(spec: DataSpec, num_sequences: int) -> list[Tensor]:
    """Return up to `num_sequences` sequences, spread evenly over the held-out documents, as int64 batches."""
    if spec.source == "stdlib":
        return evaluation_batches(share_tokens(spec, "heldout"), spec, num_sequences)
    with closing(_open_source(spec, num_sequences)) as source:
        return evaluation_batches(source.heldout(), spec, num_sequences)


def evaluation_batches(tokens: Tokens, spec: DataSpec, num_sequences: int) -> list[Tensor]:
    """Pick sequences evenly from held-out tokens and batch them."""
    num_windows = len(tokens) // spec.sequence_length
    if num_windows == 0:
        raise DataError(
            f"the held-out documents have {len(tokens)} tokens, fewer than one "
            f"sequence of data.sequence_length = {spec.sequence_length}; raise data.heldout_share or add documents"
        )
    chosen = np.unique(np.linspace(0, num_windows - 1, num=min(num_sequences, num_windows)).round().astype(np.int64))
    picked = torch.from_numpy(windows(tokens, spec.sequence_length)[chosen].astype(np.int64))
    return list(torch.split(picked, spec.batch_size))


def _find_files(spec: DataSpec, lent: LentFolder | None) -> tuple[Path, list[Path]]:
    if lent is None and spec.source == "stdlib":
        root = Path(sysconfig.get_path("stdlib"))
        return root, _files_below(root, (".py",), NOT_STDLIB)
    source = Path(os.path.expanduser(spec.source) if lent is None else source_in(lent, spec.source))
    if source.is_file():
        return source.parent, [source]
    if source.is_dir():
        return source, _files_below(source, TEXT_SUFFIXES + ROW_SUFFIXES, frozenset())
    matches = sorted(Path(found) for found in globbing.glob(str(source), recursive=True))
    root = split_pattern(str(source))[0]
    return root, [f for f in matches if f.suffix in TEXT_SUFFIXES + ROW_SUFFIXES and f.is_file()]


def _file_text(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise DataError(f"{path}: {error.strerror or error}") from error


def _files_below(root: Path, suffixes: tuple[str, ...], skipped: frozenset[str]) -> list[Path]:
    """List the files with these suffixes, sorted by POSIX path, without entering the `skipped` folders."""
    found: list[Path] = []
    for folder, folders, names in os.walk(root):
        folders[:] = [name for name in folders if name not in skipped]
        found += [Path(folder, name) for name in names if name.endswith(suffixes)]
    return sorted((path for path in found if path.is_file()), key=Path.as_posix)


def _jsonl_rows(path: Path, name: str, text_field: str) -> Iterator[Document]:
    try:
        with path.open("rb") as lines:
            for number, line in enumerate(lines):
                if line.strip():
                    yield Document(f"{name}#{number}", _jsonl_text(line, f"{path}, line {number + 1}", text_field))
    except OSError as error:
        raise DataError(f"{path}: {error.strerror or error}") from error


def _jsonl_text(line: bytes, where: str, text_field: str) -> Callable[[], bytes]:
    def read() -> bytes:
        try:
            row = json.loads(line)
        except (ValueError, RecursionError) as error:
            raise DataError(f"{where}: not JSON: {error}") from error
        text = row.get(text_field) if isinstance(row, dict) else None
        if not isinstance(text, str):
            raise DataError(f"{where}: no text under data.text_field = {text_field!r}")
        return text.encode("utf-8", "surrogatepass")

    return read


def _parquet_rows(path: Path, name: str, text_field: str) -> Iterator[Document]:
    import pyarrow.parquet

    number = 0
    try:
        with pyarrow.parquet.ParquetFile(path) as table:
            if text_field not in table.schema_arrow.names:
                columns = ", ".join(table.schema_arrow.names)
                raise DataError(f"{path}: no column data.text_field = {text_field!r}; it has {columns}")
            kind = table.schema_arrow.field(text_field).type
            if not any(text in str(kind) for text in ("string", "null")):
                raise DataError(f"{path}: column data.text_field = {text_field!r} holds {kind}, not text")
            for block in table.iter_batches(batch_size=1024, columns=[text_field]):
                for text in block.column(0).to_pylist():
                    if isinstance(text, str) and text:
                        yield Document(f"{name}#{number}", functools.partial(text.encode, "utf-8", "surrogatepass"))
                    number += 1
    except (pyarrow.ArrowException, OSError) as error:
        raise DataError(f"{path}: not a readable parquet file: {error}") from error
