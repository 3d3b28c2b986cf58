"""Read a manifest's data as a run would, without founding one or loading weights."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from geo_diloco.manifest import DataSpec, RunManifest
from geo_diloco.training.chat.encoder import cut
from geo_diloco.training.chat.packing import TOKEN, TRAINED
from geo_diloco.training.data.corpus import Note, list_files, prepare_chat, run_encoder
from geo_diloco.training.data.index import FileList
from geo_diloco.training.data.local import open_files, source_name
from geo_diloco.training.data.mixture import Mixture, epoch_size, heldout_sequences, leading
from geo_diloco.training.data.survey import Survey, survey
from geo_diloco.training.data.tokenizer import Encoder
from geo_diloco.training.models.pretrained import write_tokenizer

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

    def examples(self, source: SampledSource, count: int, length: int) -> list[Segments]:
        """Return some rows of a source as the model sees them."""
        if not source.files.is_chat:
            documents = source.survey.documents[:count]
            return [[(self.encoder.decode(self.encoder.encode([each])), True)] for each in documents]
        examples = []
        for example in cut(source.survey.examples, length)[:count]:
            flags = (example & TRAINED != 0).tolist()
            borders = [0, *(place for place in range(1, len(flags)) if flags[place] != flags[place - 1]), len(flags)]
            spans = pairwise(borders)
            examples.append([(self.encoder.decode(example[start:stop] & TOKEN), flags[start]) for start, stop in spans])
        return examples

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
