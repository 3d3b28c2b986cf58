"""The built-in corpus: the source of Python's standard library, about 10 MB, held in memory.

That text differs between versions of Python, so a run keeps its founder's as an asset, and all peers read that.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from geo_diloco.data.chunks import compress, decode_chunk, decompress, encode_chunk
from geo_diloco.data.order import permutation
from geo_diloco.data.sources import CorpusRecord
from geo_diloco.data.streaming import Sequences
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.data.tokens import Document, documents, encode_documents, share_of, share_tokens
from geo_diloco.errors import DataError
from geo_diloco.manifest import Asset, DataSpec, RunManifest

STDLIB_BYTES = 10_000_000
"""Approximate size, for planning shares."""
STDLIB_ASSET = "data/stdlib.zst"
"""A compressed chunk with two records for each document: its name and its text."""
_LOCAL_SETTINGS = ("sitecustomize.py", "usercustomize.py")
"""A machine's administrator writes these, so they are not sent to other peers."""


def _has_stdlib(assets: Iterable[Asset]) -> bool:
    return any(each.name == STDLIB_ASSET for each in assets)


def store_stdlib(assets: Path) -> None:
    """Write this interpreter's standard library as the asset. Raises DataError or OSError."""
    records = []
    for each in documents(DataSpec(source="stdlib")):
        if each.name not in _LOCAL_SETTINGS:
            records += [CorpusRecord(each.name, False), CorpusRecord(each.read().decode("utf-8", "replace"), True)]
    (assets / STDLIB_ASSET).parent.mkdir(parents=True, exist_ok=True)
    (assets / STDLIB_ASSET).write_bytes(compress(encode_chunk(records), level=1))


def offer_stdlib(wanted: Iterable[Asset], assets: Path) -> None:
    """Write the asset if it is wanted. The caller must check its digest, which only the founder's Python gives."""
    if _has_stdlib(wanted):
        with suppress(DataError, OSError):
            store_stdlib(assets)


def run_documents(manifest: RunManifest, assets: Path) -> Iterator[Document]:
    """Yield the documents of a run that has no index. Without the asset, they are read from `data.source`."""
    if not _has_stdlib(manifest.assets):
        yield from documents(manifest.data)
        return
    path = assets / STDLIB_ASSET
    try:
        chunk = decompress(path.read_bytes())
    except OSError as error:
        raise DataError(f"{path}: {error.strerror or error}", remedy="start this peer again") from error
    for pair in itertools.batched(decode_chunk(chunk), 2):  # noqa: B911 (Python 3.12 has no `strict`)
        match pair:
            case CorpusRecord(content=str(name)), CorpusRecord(content=str(text)):
                yield Document(name, text.encode)
            case _:
                raise DataError(f"{path} is malformed", remedy="tell the run's owner")


class StdlibSource:
    """A `DataSource` that shuffles all sequences in each epoch and deals them out to the shares."""

    def __init__(self, manifest: RunManifest, assets: Path, encoder: Encoder) -> None:
        spec = manifest.data
        self._spec, self._encoder = spec, encoder
        self._documents = functools.partial(run_documents, manifest, assets)
        self._order = functools.lru_cache(2)(lambda epoch: permutation(len(self._rows), spec.seed, epoch))

    @functools.cached_property
    def _rows(self) -> NDArray[Any]:
        spec = self._spec
        training = (each for each in self._documents() if share_of(each.name, spec) != "heldout")
        rows = self._encoder.sequences(encode_documents(training, self._encoder), spec.sequence_length)
        if not len(rows):
            raise DataError(f"data.source = 'stdlib' has less than one sequence of {spec.sequence_length} tokens")
        return rows

    def sequences(self, share: int, epoch: int, cursor: int) -> Sequences:
        order = self._order(epoch)[share :: self._spec.leased_shares]
        for taken in range(cursor, len(order)):
            yield self._rows[order[taken]], taken + 1

    def heldout(self) -> NDArray[Any]:
        return share_tokens(self._spec, "heldout", listed=self._documents(), encoder=self._encoder)

    def close(self) -> None:
        self._order.cache_clear()
        self._encoder.close()
