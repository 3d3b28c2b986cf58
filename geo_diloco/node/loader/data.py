"""Choose where a peer reads its tokens from, and enforce what a manifest may read."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Literal, NamedTuple

import torch

from geo_diloco.common.confinement import LentFolder
from geo_diloco.common.model_names import is_hub_name
from geo_diloco.common.observability import EventLog, printable, size_text
from geo_diloco.config import PeerConfig
from geo_diloco.data.cache import TokenCache
from geo_diloco.data.chat.batch import Batch, as_batch
from geo_diloco.data.chunks import content_digest, decompress
from geo_diloco.data.index import CorpusIndex, FileList, open_reader
from geo_diloco.data.local import chunk_function, files_digest, open_files, split_pattern
from geo_diloco.data.mixture import Mixture, heldout_sequences, leading
from geo_diloco.data.sources import Location, SourceUnavailable, is_remote
from geo_diloco.data.sources.stores.retries import Retries
from geo_diloco.data.stdlib import StdlibSource, run_documents
from geo_diloco.data.streaming import ChunkSource, DataSource
from geo_diloco.data.survey import survey
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.data.tokens import Tokens, TokenStream, documents, evaluation_batches, share_tokens, whole_share
from geo_diloco.errors import BlobError, ConsentError, DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.corpus import run_encoder
from geo_diloco.node.corpus_index import read_files, read_index, read_origins, source_names
from geo_diloco.node.folder.corpus_summary import has_summary, read_summary
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.startup.consent import is_member, is_trusted, lent_folder
from geo_diloco.node.startup.copies import find_copies, has_sizes
from geo_diloco.node.startup.corpus import chunk_ref, find_files, own_sources
from geo_diloco.protocol.messages import BlobRef

RETRY_S = 10.0


class _PartContext(NamedTuple):
    """The index of a source that is being opened, with the encoder and cache that all sources share."""

    part: int
    encoder: Encoder
    cache: TokenCache | None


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
        """`fetch` must return a blob of the served corpus, downloading it if necessary."""
        self._manifest, self._spec = manifest, manifest.data
        self._folder, self._config, self._log, self._fetch = folder, config, log, fetch
        self._cancelled = threading.Event()
        self._copies: dict[int, Path] = {}
        """The folder with this machine's copy of each source that has been looked for."""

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
        self._check_own_data()
        spec = self._spec
        lent = self._own_dir
        own = own_sources(spec, self._names if lent and spec.mix else [], lent)
        cache = TokenCache(self._folder.cache / "tokens", self._config.data_cache) if training else None
        if spec.source == "stdlib" and not (spec.mix or own[0]):
            return StdlibSource(self._manifest, self._folder.assets, self._encoder())
        if self._index is None and not own[0]:
            self._require_trust("data.source", spec.parts()[0].source)  # before the tokenizer is refused
        left_out = frozenset(read_summary(self._folder.assets).left_out)
        with ExitStack() as stack:
            encoder, sources = stack.enter_context(closing(self._encoder())), []
            for part, source in enumerate(own):
                sources.append(
                    stack.enter_context(closing(self._open_part(_PartContext(part, encoder, cache), source)))
                )
                sources[-1].cache_prefix += f"{part}" if part else ""
                sources[-1].left_out = left_out
            opened = Mixture(spec, sources, self._sequences(sources)) if spec.mix else sources[0]
            stack.pop_all()
        return opened

    @functools.cached_property
    def _names(self) -> list[str]:
        return source_names(self._manifest, self._folder.assets)

    @property
    def _own_dir(self) -> LentFolder | None:
        """The data that replaces the run's. A member lends its own files only to a run that has no others."""
        lends_only_copies = is_member(self._folder) and self._spec.own is None
        return None if lends_only_copies else lent_folder(self._config, self._folder)

    @functools.cached_property
    def _lent_copies(self) -> dict[int, Path]:
        lent = lent_folder(self._config, self._folder)
        if lent is None or self._own_dir is not None:
            return {}
        copies = find_copies(self._manifest, self._folder, lent, self._log)
        for part, spec in enumerate(self._spec.parts()):
            name = printable(self._names[part])
            if part in copies:  # a member shows only warnings
                self._log.note("data", f"reading {name} from this machine's copy in {copies[part]}", level="warning")
            elif spec.serve or is_remote(spec.source):
                text = f"--data-dir {lent.path} has no verified copy of {name}, so that is downloaded as it is needed"
                self._log.note("data", text, level="warning")
        return copies

    def _check_own_data(self) -> None:
        if self._spec.own == "script":
            raise DataError("this run has no corpus: its learners are scripts that load their own data")
        if self._spec.own == "files" and self._config.data_dir is None:
            raise DataError("each learner of this run trains on its own data; name yours with --data-dir PATH")

    def _open_part(self, context: _PartContext, own: str | None) -> ChunkSource:
        spec = self._spec.parts()[context.part]
        index = read_index(self._manifest, self._folder.assets, context.part) if context.part else self._index
        if index is None and not own:
            self._require_trust("data.source", spec.source)
        if own or index is None:
            return self._open_own(context, own or spec.source, index, self._own_dir if own else None)
        if context.part in self._lent_copies:
            return self._open_copy(context, index, str(self._lent_copies[context.part]))
        if spec.serve:
            read = functools.partial(self._served, index)
            source = ChunkSource(spec, index, read, context.encoder, cache=context.cache, concurrent=True)
            return self._with_origins(source, context.part, index)
        return self._with_origins(self._open_named(context, index), context.part, index)

    def _with_origins(self, source: ChunkSource, part: int, index: CorpusIndex) -> ChunkSource:
        source.origins = read_origins(self._manifest, self._folder.assets, part, index)
        return source

    def _sequences(self, sources: list[ChunkSource]) -> list[int]:
        """Return the sequences of each source: as the founder estimated them, except for this machine's own data."""
        sizes = read_summary(self._folder.assets).sequences
        if len(sizes) != len(sources):
            raise DataError("the run's files do not give the size of each source; tell the run's owner")
        return [source.own_sequences or size for source, size in zip(sources, sizes, strict=True)]

    def check(self) -> None:
        """Raise ConsentError early, before the state is downloaded, if `looping_stream` would raise it."""
        if self._index is None and self._spec.source != "stdlib" and self._own_dir is None:
            self._require_trust("data.source", self._spec.source)

    def looping_stream(self, *, share: int, cursor: int, pass_number: int) -> TokenStream:
        """Return the stream of a run without leased shares. It holds its share in memory."""
        self.check()
        self._check_own_data()
        self._log.note("data", f"tokenising share {share}")
        if self._index is None:
            tokens = self._share_tokens(share)
        else:
            with closing(self.open()) as source:
                tokens = whole_share(source, share)
        return TokenStream(self._spec, share=share, cursor=cursor, pass_number=pass_number, tokens=tokens)

    def heldout(self, count: int | None = None) -> list[Batch]:
        """Return up to `count` held-out sequences, by default the manifest's. A mixture has a batch for each source."""
        spec, count = self._spec, count or self._manifest.evaluation.sequences
        if spec.leased_shares or self._index is not None:
            with closing(self.open(training=False)) as source:
                if isinstance(source, Mixture):
                    return self._heldout_by_source(source, -(-count // len(spec.mix)))
                tokens = source.heldout()
        else:
            self.check()
            tokens = self._share_tokens("heldout")
        return [as_batch(rows, spec) for rows in evaluation_batches(tokens, spec, count)]

    def _share_tokens(self, share: int | Literal["heldout"]) -> Tokens:
        lent = self._own_dir
        encoder = self._encoder()
        if lent is None:
            listed = run_documents(self._manifest, self._folder.assets)
            return share_tokens(self._spec, share, listed=listed, encoder=encoder)
        listed = documents(self._spec, data_dir=lent.path, follows_links=lent.follows_links)
        return share_tokens(self._spec, share, data_dir=lent.path, listed=listed, encoder=encoder)

    def _heldout_by_source(self, mixture: Mixture, count: int) -> list[Batch]:
        spec, parts = self._spec, [source.heldout() for source in mixture.sources]
        empty = evaluation_batches(max(parts, key=len), spec, 1)[0][:0]  # raises if no source has any
        picked = (torch.cat(evaluation_batches(tokens, spec, count)) if len(tokens) else empty for tokens in parts)
        return [as_batch(rows, spec) for rows in picked]

    @functools.cached_property
    def _index(self) -> CorpusIndex | None:
        return read_index(self._manifest, self._folder.assets)

    @functools.cached_property
    def _is_trusted(self) -> bool:
        return is_trusted(self._manifest.run_id(), self._folder)

    def _require_trust(self, key: str, path: str) -> None:
        if is_member(self._folder):
            raise ConsentError(
                f"the run has no digests for {key} = {path!r}, so a member can't recognise a copy",
                remedy="ask the owner to start it where those files are, or to plan it with `init --own-data`",
            )
        if not self._is_trusted:
            raise ConsentError(
                f"the run's manifest has {key} = {path!r} and no digests for it, so it is not read on this machine; "
                "choose the data to train on with --data-dir PATH"
            )

    def _encoder(self) -> Encoder:
        has_asset = any(asset.name.startswith("tokenizer/") for asset in self._manifest.assets)
        if self._spec.tokenizer != "bytes" and not has_asset:
            self._check_named_tokenizer()
        revision = read_summary(self._folder.assets).reading_revision
        encoder = run_encoder(self._manifest, self._folder.assets if has_asset else None, revision)
        encoder.on_progress = functools.partial(self._log.note, "data")
        return encoder

    def _check_named_tokenizer(self) -> None:
        """`--data-dir` allows a tokenizer from the hub, but no folder that the manifest chose."""
        name = self._spec.tokenizer
        if self._config.data_dir is None:
            self._require_trust("data.tokenizer", name)
        elif not (self._is_trusted or is_hub_name(name)):
            raise ConsentError(
                f"the run does not serve its tokenizer, and data.tokenizer = {name!r} is not read on this machine",
                remedy="ask the owner to start a new run",
            )

    def _served(self, index: CorpusIndex, number: int) -> bytes:
        try:
            return decompress(self._fetch(chunk_ref(index.chunk(number))))
        except BlobError as error:
            raise DataError(f"a chunk of the run's corpus can't be read: {error}; start this peer again") from error

    def _open_own(
        self, context: _PartContext, source: str, index: CorpusIndex | None, lent: LentFolder | None
    ) -> ChunkSource:
        """Open data that the user chose. A copy of the run's corpus is split exactly like the original."""
        (part, encoder, cache), spec = context, self._spec
        files = find_files(source, self._manifest, self._folder, self._log, part, lent)
        if index is not None and files.sizes == read_files(self._folder.assets, part).sizes:
            return self._open_copy(context, index, files.root)
        if files.is_chat and spec.chat is None:
            raise DataError(f"{source}: holds conversations, and this run trains on plain text; give text instead")
        size = 0
        if has_summary(self._manifest) or spec.chat is not None:
            found = survey(files, spec, encoder, length=spec.sequence_length)
            found.check_usable(source, spec.sequence_length)
            for line in found.loss_lines(spec.sequence_length):
                self._log.note("data", f"{source}: {line}")
            size = found.sequences(spec.sequence_length, packing=bool(spec.chat and spec.chat.packing))
        heldout = heldout_sequences(self._manifest, files, size)
        in_order = read_summary(self._folder.assets).leads_in_order and part == leading(spec)
        unserved = replace(spec, serve=False)
        opened = open_files(
            files, unserved, encoder, heldout_sequences=heldout, cache=cache, sequences=size, in_order=in_order
        )
        opened.own_sequences = size
        return opened

    def _open_copy(self, context: _PartContext, index: CorpusIndex, root: str) -> ChunkSource:
        part, encoder, cache = context
        reader = open_reader(read_files(self._folder.assets, part), Location(root), index, self._spec)
        read = chunk_function(reader, index)
        source = ChunkSource(self._spec, index, read, encoder, close=reader.close, cache=cache, mutable=True)
        return self._with_origins(source, part, index)

    def _open_named(self, context: _PartContext, index: CorpusIndex) -> ChunkSource:
        """Open the path or URL that the run names. Local files are parsed only if they have the run's digest."""
        part, encoder, cache = context
        files, source = read_files(self._folder.assets, part), self._spec.parts()[part].source
        remote = is_remote(files.root)
        if remote:
            restricted = not (self._config.allow_private_urls or self._is_trusted)
            location = Location(files.root, restricted=restricted, retries=Retries(self._log, self._cancelled.is_set))
        else:
            if part not in self._copies:
                self._copies[part] = self._find_copy(files, part)
            location = Location(str(self._copies[part]))
        reader = open_reader(files, location, index, self._spec)

        def read(number: int) -> bytes:
            data, digest = chunk_function(reader, index)(number), index.chunk(number).digest
            if content_digest(data) == digest or (remote and not digest):
                return data
            if remote or self._is_trusted:
                remedy = "restore it, or choose other data with --data-dir PATH"
                raise DataError(f"{files.root!r} has changed since the run was founded; {remedy}")
            raise _no_copy(source)

        try:
            read(0)
        except BaseException:
            reader.close()
            raise
        retrying_read = read if cache is None else functools.partial(self._retry, read)
        return ChunkSource(self._spec, index, retrying_read, encoder, close=reader.close, cache=cache)

    def _retry(self, read: Callable[[int], bytes], number: int) -> bytes:
        """Read a chunk, retrying for as long as the corpus server is unavailable."""
        while True:
            try:
                return read(number)
            except SourceUnavailable as error:
                self._log.note("data", f"waiting for the corpus: {error}", level="warning", cause=error)
                if self._cancelled.wait(RETRY_S):
                    raise

    def _find_copy(self, files: FileList, part: int) -> Path:
        """Return the folder with the run's files. A file that is missing, unreadable or different gives the same error.

        The digests of chunks can't vouch for a file: they need it parsed, and may cover as little as the owner likes.
        """
        source = self._spec.parts()[part].source
        if is_member(self._folder):
            raise _no_lent_copy(files)
        if is_remote(source):  # the list of files must not lead to a path that the manifest does not show
            raise _no_copy(source)
        digest = None if self._is_trusted else self._files_digest(part)
        named = split_pattern(source)[0].absolute()
        for root in dict.fromkeys((named, named.parent, Path(files.root).absolute())):
            with suppress(OSError):
                if has_sizes(files, root) and (digest is None or files_digest(files, root) == digest):
                    return root
        raise _no_copy(source)

    def _files_digest(self, part: int) -> str:
        digests = read_summary(self._folder.assets).file_digests
        if part >= len(digests):
            raise ConsentError(
                f"the run has no digest of the files of data.source = {self._spec.parts()[part].source!r}, because an "
                "earlier release founded it, so they are not read on this machine",
                remedy="name your copy with --data-dir PATH",
            )
        return digests[part]


def _no_lent_copy(files: FileList) -> ConsentError:
    sizes = dict(files.sizes)
    example = next(iter(sizes), "")
    wanted = f"{len(sizes):,} file(s) of {size_text(sum(sizes.values()))}, such as {example!r}"
    return ConsentError(
        f"the run does not serve its corpus, and this member's --data-dir has no identical copy of its {wanted}",
        remedy="copy them from the owner, and join with --data-dir FOLDER, and with --follow-links if they are links",
    )


def _no_copy(source: str) -> ConsentError:
    return ConsentError(
        f"the run does not serve its corpus, and data.source = {source!r} is not an identical copy of it on this "
        "machine; give a copy, or your own data, with --data-dir PATH"
    )
