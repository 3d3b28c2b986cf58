"""Choose where a peer reads its tokens from, and enforce what a manifest may read."""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from torch import Tensor

from geo_diloco.config import PeerConfig
from geo_diloco.errors import BlobError, ConsentError, DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.host.rundir import RunDir
from geo_diloco.node.startup.consent import is_trusted
from geo_diloco.node.startup.corpus import chunk_ref, find_files, read_files, read_index
from geo_diloco.observability import EventLog
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.training.data.cache import TokenCache
from geo_diloco.training.data.chunks import content_digest, decompress
from geo_diloco.training.data.index import ChunkReader, CorpusIndex, FileList
from geo_diloco.training.data.local import chunk_function, open_files, source_in, split_pattern
from geo_diloco.training.data.sources import Location, SourceUnavailable, is_remote
from geo_diloco.training.data.sources.stores.retries import Retries
from geo_diloco.training.data.stdlib import StdlibSource
from geo_diloco.training.data.streaming import ChunkSource, DataSource
from geo_diloco.training.data.tokenizer import Encoder, load_encoder
from geo_diloco.training.data.tokens import TokenStream, evaluation_batches, share_tokens, whole_share
from geo_diloco.training.models.builder import vocabulary_of

RETRY_S = 10.0


class PeerData:
    """One peer's access to the run's data. Calls block, and raise DataError."""

    def __init__(
        self,
        manifest: RunManifest,
        folder: RunDir,
        config: PeerConfig,
        log: EventLog,
        fetch: Callable[[BlobRef], bytes],
    ) -> None:
        """`fetch` returns a blob of a served corpus."""
        self._manifest, self._spec = manifest, manifest.data
        self._folder, self._config, self._log, self._fetch = folder, config, log, fetch
        self._cancelled = threading.Event()

    def cancel(self) -> None:
        """End reads that wait for the network. Thread-safe."""
        self._cancelled.set()

    def check_open(self) -> None:
        if self._cancelled.is_set():
            raise DataError("this peer has left the run")

    def open(self, *, training: bool = True) -> DataSource:
        """Return the source of a run with leased shares or an index. The caller closes it.

        A source for `training` caches its tokens and waits for a server that is down.
        """
        spec, index, data_dir = self._spec, self._index, self._config.data_dir
        cache = TokenCache(self._folder.cache / "tokens", self._config.data_cache) if training else None
        if data_dir is not None:
            return self._open_own(source_in(data_dir, spec.source), cache)
        if spec.source == "stdlib":
            return StdlibSource(spec, self._encoder())
        if index is None:
            self._require_trust("data.source", spec.source)
            return self._open_own(spec.source, cache)
        if spec.serve:
            return ChunkSource(spec, index, functools.partial(self._served, index), self._encoder(), cache=cache)
        return self._open_named(index, cache)

    def check(self) -> None:
        """Raise now, before the state is downloaded, what `looping_stream` would raise for lack of consent."""
        if self._index is None and self._spec.source != "stdlib":
            self._require_trust("data.source", self._spec.source)

    def looping_stream(self, *, share: int, cursor: int, pass_number: int) -> TokenStream:
        """Return the stream of a run without leased shares. It holds its share in memory."""
        self.check()
        self._log.note("data", f"tokenising share {share}")
        if self._index is None:
            tokens = share_tokens(self._spec, share, data_dir=self._config.data_dir, encoder=self._encoder())
        else:
            with closing(self.open()) as source:
                tokens = whole_share(source, share)
        return TokenStream(self._spec, share=share, cursor=cursor, pass_number=pass_number, tokens=tokens)

    def heldout(self) -> list[Tensor]:
        """Return the batches that the held-out loss is measured on."""
        if self._spec.leased_shares or self._index is not None:
            with closing(self.open(training=False)) as source:
                tokens = source.heldout()
        else:
            self.check()
            tokens = share_tokens(self._spec, "heldout", data_dir=self._config.data_dir, encoder=self._encoder())
        return evaluation_batches(tokens, self._spec, self._manifest.evaluation.sequences)

    @functools.cached_property
    def _index(self) -> CorpusIndex | None:
        return read_index(self._manifest, self._folder.assets)

    @functools.cached_property
    def _is_trusted(self) -> bool:
        return is_trusted(self._manifest.run_id(), self._folder)

    def _require_trust(self, key: str, path: str) -> None:
        if self._config.data_dir is None and not self._is_trusted:
            raise ConsentError(
                f"the run's manifest has {key} = {path!r} and no digests for it, so it is not read on this machine; "
                "choose the data to train on with --data-dir PATH"
            )

    def _encoder(self) -> Encoder:
        has_asset = any(asset.name.startswith("tokenizer/") for asset in self._manifest.assets)
        if self._spec.tokenizer != "bytes" and not has_asset:
            self._require_trust("data.tokenizer", self._spec.tokenizer)
        assets = self._folder.assets if has_asset else None
        encoder = load_encoder(self._spec, assets, vocabulary_of(self._manifest.model))
        encoder.on_progress = functools.partial(self._log.note, "data")
        return encoder

    def _served(self, index: CorpusIndex, number: int) -> bytes:
        try:
            return decompress(self._fetch(chunk_ref(index.chunk(number))))
        except BlobError as error:
            raise DataError(f"a chunk of the run's corpus can't be read: {error}; start this peer again") from error

    def _reader(self, files: FileList, location: Location, index: CorpusIndex) -> ChunkReader:
        return ChunkReader(files, location, block_bytes=index.block_bytes, seed=self._spec.seed)

    def _open_own(self, source: str, cache: TokenCache | None) -> DataSource:
        """Open data that the user chose. A copy of the run's corpus is cut exactly like the original."""
        files, index, encoder = find_files(source, self._manifest, self._log), self._index, self._encoder()
        if index is None or _sizes(files) != _sizes(original := read_files(self._folder.assets)):
            sequences = self._manifest.evaluation.sequences
            return open_files(files, self._spec, encoder, heldout_sequences=sequences, cache=cache)
        reader = self._reader(original, Location(files.root), index)
        read = chunk_function(reader, index)
        return ChunkSource(self._spec, index, read, encoder, close=reader.close, cache=cache, mutable=True)

    def _open_named(self, index: CorpusIndex, cache: TokenCache | None) -> DataSource:
        """Open the path or URL that the run names. A local chunk is used only if it has the run's digest."""
        files, encoder = read_files(self._folder.assets), self._encoder()
        remote = is_remote(files.root)
        if remote:
            restricted = not (self._config.allow_private_urls or self._is_trusted)
            location = Location(files.root, restricted=restricted, retries=Retries(self._log, self._cancelled.is_set))
        else:
            location = Location(str(self._find_copy(files)))
        reader = self._reader(files, location, index)

        def read(number: int) -> bytes:
            data, digest = chunk_function(reader, index)(number), index.chunk(number).digest
            if content_digest(data) == digest or (remote and not digest):
                return data
            if remote or self._is_trusted:
                remedy = "restore it, or choose other data with --data-dir PATH"
                raise DataError(f"{files.root!r} has changed since the run was founded; {remedy}")
            raise self._no_copy()

        try:
            read(0)
        except BaseException:
            reader.close()
            raise
        patient = read if cache is None else functools.partial(self._retry, read)
        return ChunkSource(self._spec, index, patient, encoder, close=reader.close, cache=cache)

    def _retry(self, read: Callable[[int], bytes], number: int) -> bytes:
        """Outlast an outage of the server that holds the corpus."""
        while True:
            try:
                return read(number)
            except SourceUnavailable as error:
                self._log.note("data", f"waiting for the corpus: {error}", level="warning")
                if self._cancelled.wait(RETRY_S):
                    raise

    def _find_copy(self, files: FileList) -> Path:
        """Return the folder with regular files of the run's names and sizes. No file is opened."""
        named, sizes = split_pattern(self._spec.source)[0].absolute(), _sizes(files)
        for root in (named, named.parent, Path(files.root)):
            if all(os.path.isfile(root / name) and os.path.getsize(root / name) == size for name, size in sizes):
                return root
        raise self._no_copy()

    def _no_copy(self) -> ConsentError:
        return ConsentError(
            f"the run does not serve its corpus, and data.source = {self._spec.source!r} is not an identical copy of "
            "it on this machine; give a copy, or your own data, with --data-dir PATH"
        )


def _sizes(files: FileList) -> list[tuple[str, int]]:
    return [(file.name, file.size) for file in (*files.train, *files.heldout)]
