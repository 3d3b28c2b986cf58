"""Read a manifest's data as a run would, without founding one or loading weights."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from geo_diloco.data.chat.encoder import cut
from geo_diloco.data.chat.packing import TOKEN, TRAINED
from geo_diloco.data.chunks import decode_chunk
from geo_diloco.data.index import FileList, IndexBuilder, TooSmallError
from geo_diloco.data.local import open_files, source_name
from geo_diloco.data.mixture import Mixture, epoch_size, heldout_sequences, leading
from geo_diloco.data.survey import Survey, survey
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.manifest import DataSpec, RunManifest
from geo_diloco.models.corpus import Note, list_files, prepare_chat, prepare_masks, run_encoder
from geo_diloco.models.pretrained import write_tokenizer

_CHUNKS_TRIED = 16

Segments = list[tuple[str, bool]]
"""Pieces of text, each with whether it is trained on."""


@dataclass(frozen=True)
class SampledSource:
    name: str
    files: FileList
    survey: Survey

    def sequences(self, spec: DataSpec) -> int:
        return self.survey.sequences(spec.sequence_length, packing=bool(spec.chat and spec.chat.packing))


@dataclass(frozen=True)
class Inspection:
    """A manifest with its data settings completed, and a sample of each source."""

    manifest: RunManifest
    encoder: Encoder
    sources: list[SampledSource]

    def examples(self, source: SampledSource, count: int, manifest: RunManifest) -> list[Segments]:
        """Return some examples of a source, or sequences of its text, as a run with this manifest trains on them."""
        if source.files.is_tokenised and manifest.data.tokenizer == "bytes":
            return [[(" ".join(map(str, each)), True)] for each in self._first_rows(source, manifest)[:count]]
        if not source.files.is_chat:
            return [[(self.encoder.decode(each), True)] for each in self._first_rows(source, manifest)[:count]]
        examples = []
        # The sample is sorted by hash, and the lowest hashes are held out.
        for example in cut(source.survey.examples, manifest.data.sequence_length)[::-1][:count]:
            flags = (example & TRAINED != 0).tolist()
            borders = [0, *(place for place in range(1, len(flags)) if flags[place] != flags[place - 1]), len(flags)]
            spans = pairwise(borders)
            examples.append([(self.encoder.decode(example[start:stop] & TOKEN), flags[start]) for start, stop in spans])
        return examples

    def _first_rows(self, source: SampledSource, manifest: RunManifest) -> list[NDArray[Any]]:
        spec = manifest.data
        size = source.sequences(spec)
        builder = IndexBuilder(source.files, spec, sequences=size)
        with closing(builder.reader) as reader:
            try:
                index = builder.build(heldout_sequences(manifest, source.files, size), scan=False)
            except TooSmallError:
                return []
            chunks = (reader.read(index.chunk(number)) for number in range(index.num_chunks))
            for data in islice(filter(None, chunks), _CHUNKS_TRIED):  # a long row leaves the chunks after it empty
                tokens = Encoder.encode(self.encoder, decode_chunk(data))
                rows = Encoder.sequences(self.encoder, tokens, spec.sequence_length)
                if len(rows) or (spec.chat is not None and len(tokens)):
                    return list(rows) or [tokens]
        return []

    def sequences(self) -> Iterator[tuple[bool, NDArray[Any]]]:
        """Yield the sequences of the first epoch and then the held-out ones, each with whether it is held out."""
        spec = self.manifest.data
        sizes = [each.sequences(spec) for each in self.sources]
        opened = [
            open_files(
                each.files,
                spec,
                self.encoder,
                heldout_sequences=heldout_sequences(self.manifest, each.files, size),
                sequences=size,
            )
            for each, size in zip(self.sources, sizes, strict=True)
        ]
        with closing(Mixture(spec, opened, sizes)) as mixture:
            for part in range(opened[leading(spec)].num_parts):
                yield from ((False, row) for row in mixture.part(part, 0))
            yield from ((True, row) for row in mixture.heldout().reshape(-1, spec.sequence_length))


def epoch_tokens(spec: DataSpec, sources: Sequence[SampledSource]) -> int:
    return epoch_size(spec, [each.sequences(spec) for each in sources]) * spec.sequence_length


@contextmanager
def inspect(
    manifest: RunManifest,
    note: Note,
    *,
    files: Sequence[FileList] | None = None,
    length: int | None = None,
    budget: int = 0,
) -> Iterator[Inspection]:
    """Sample the sources of a resolved manifest, whose `files` may be known. Raises DataError or ModelError.

    Examples are measured up to `length` tokens, by default the manifest's sequence length.
    """
    parts = manifest.data.parts()
    files = files or [list_files(part.source, part, manifest, note) for part in parts]
    with tempfile.TemporaryDirectory() as folder:
        manifest = write_tokenizer(manifest, Path(folder), note)
        if manifest.data.chat is not None or any(each.is_chat for each in files):
            manifest = prepare_chat(manifest, Path(folder), note)
        manifest = prepare_masks(manifest, Path(folder))
        encoder = run_encoder(manifest, Path(folder))
    with closing(encoder):
        spec = replace(manifest.data, sequence_length=length or manifest.data.sequence_length)
        sources = [
            SampledSource(
                source_name(part.source), each, survey(each, spec, encoder, length=spec.sequence_length, budget=budget)
            )
            for part, each in zip(parts, files, strict=True)
        ]
        yield Inspection(manifest, encoder, sources)
