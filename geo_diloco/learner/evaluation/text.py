"""Measure a model's loss and bits per byte on plain text or token files."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import cache, partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from geo_diloco.data.sources import Corpus, CorpusRecord, DataFile, Location, Reader
from geo_diloco.data.sources.context import SpecialTokens
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.data.tokenizer_files import adds_bos
from geo_diloco.errors import DataError
from geo_diloco.models.conversation import ChatModel
from geo_diloco.models.loss import next_token_loss
from geo_diloco.models.pretrained import BYTE_VOCABULARY_MAX

CONTEXT_DEFAULT = 1024
"""The tokens of a sequence, for a model that does not state the context of its training."""
PASS_TOKENS = 4096
WINDOW_RECORDS = 256
"""The records that are read at a time."""


@dataclass
class TextTotals:
    """The sums for one model."""

    sequence_length: int
    nats: float = 0.0
    tokens: int = 0
    num_bytes: int | None = 0
    """Of the text. None for token files, if the model has no tokenizer to decode them."""

    def summary(self) -> dict[str, Any]:
        """Return the figures of `--json`."""
        return {
            "loss": self.nats / self.tokens,
            "bits_per_byte": self.nats / math.log(2) / self.num_bytes if self.num_bytes else None,
            "tokens": self.tokens,
            "bytes": self.num_bytes,
            "sequence_length": self.sequence_length,
        }


class TextFiles:
    """The held-out files of a source if it has some, and otherwise all of them."""

    def __init__(self, location: Location, find: Callable[..., Corpus], *, special_tokens: bool = False) -> None:
        """`find` is `discover` for this source. For `special_tokens`, see `DataSpec`."""
        self._special_tokens = special_tokens
        self._location = location
        self._find = find
        corpus = find()
        self.is_chat = any(each.is_chat for each in corpus.train)
        self.files = corpus.heldout or corpus.train
        self.notes = corpus.notes

    @property
    def extent(self) -> int:
        """The size in the units that `measure` reports as its progress."""
        return sum(each.extent for each in self.files)

    def measure(
        self, models: Mapping[str, ChatModel], context: int | None, advance: Callable[[int], None]
    ) -> dict[str, TextTotals]:
        """Predict each token once, in consecutive sequences of `context` tokens. Raises DataError."""
        main = models["model"]
        limit = getattr(main.model.config.get_text_config(), "max_position_embeddings", None) or CONTEXT_DEFAULT
        length = context or min(limit, CONTEXT_DEFAULT)
        totals = {name: TextTotals(length) for name in models}
        sizes = TextTotals(length)
        for batch in self._batches(main, sizes, advance):
            for name, each in models.items():
                predicted = batch.numel() - len(batch)
                totals[name].nats += _loss(each, batch) * predicted
                totals[name].tokens += predicted
        if not totals["model"].tokens:
            raise DataError(f"{self._location.source}: has fewer than two tokens", remedy="give a longer text")
        for each_total in totals.values():
            each_total.num_bytes = sizes.num_bytes
        return totals

    def _batches(self, chat: ChatModel, sizes: TextTotals, advance: Callable[[int], None]) -> Iterator[torch.Tensor]:
        """A sequence begins with the BOS token if the tokenizer adds one, and otherwise with the last one's end."""
        vocabulary = chat.model.get_input_embeddings().weight.shape[0]
        has_bos = chat.tokenizer is not None and adds_bos(chat.tokenizer)
        encoder = Encoder(chat.tokenizer, vocabulary=vocabulary, bos=has_bos)
        encoder.continues_text = True
        encoder.keeps_spellings = not self._special_tokens
        step = sizes.sequence_length - 1
        pass_tokens = step * max(1, PASS_TOKENS // step)
        pending = np.empty(0, np.uint32)
        for tokens in encoder.stream(self._records(chat, sizes, advance)):
            pending = np.concatenate([pending, tokens])
            while len(pending) > pass_tokens:
                yield _sequences(pending[: pass_tokens + 1], step, encoder.bos)
                pending = pending[pass_tokens:]
        whole = (len(pending) - 1) // step * step
        if whole > 0:
            yield _sequences(pending[: whole + 1], step, encoder.bos)
        if len(rest := pending[max(0, whole) :]) > 1:
            yield _sequences(rest, len(rest) - 1, encoder.bos)

    def _records(self, chat: ChatModel, sizes: TextTotals, advance: Callable[[int], None]) -> Iterator[CorpusRecord]:
        has_many_tokens = chat.model.get_input_embeddings().weight.shape[0] > BYTE_VOCABULARY_MAX
        for records in self._windows(self._files_for(chat.tokenizer), advance):
            if chat.tokenizer is None and has_many_tokens and isinstance(records[0].content, str):
                raise DataError("this model has no tokenizer, so it can't read text", remedy="give token files")
            _count_bytes(records, chat.tokenizer, sizes)
            yield from records

    def _files_for(self, tokenizer: Any) -> list[DataFile]:
        """Return the files as a run with this tokenizer reads them."""
        files = self.files
        if tokenizer is not None and any(each.holds_tokens for each in files):
            corpus = self._find(special_tokens=cache(partial(SpecialTokens.of, tokenizer)))
            files = corpus.heldout or corpus.train
        return [each.replace(cuts_at_words=True) if each.format == "text" else each for each in files]

    def _windows(self, files: list[DataFile], advance: Callable[[int], None]) -> Iterator[list[CorpusRecord]]:
        with closing(Reader(self._location)) as reader:
            for file in files:
                records = reader.read(file, 0, file.extent)
                left = file.extent
                while window := list(islice(records, WINDOW_RECORDS)):
                    yield window
                    done = min(left, sum(len(each.content) for each in window))
                    left -= done
                    advance(done)
                advance(left)


def _count_bytes(records: list[CorpusRecord], tokenizer: Any, sizes: TextTotals) -> None:
    """`records` are of one file, so either all are text or none is, apart from empty rows."""
    arrays = [each.content for each in records if isinstance(each.content, np.ndarray)]
    texts = [each.content for each in records if isinstance(each.content, str) and not arrays]
    if arrays and tokenizer is not None:
        ids = np.concatenate(arrays).tolist()
        texts = [tokenizer.decode(ids, skip_special_tokens=True, clean_up_tokenization_spaces=False)]
    if not texts:
        sizes.num_bytes = None
    if sizes.num_bytes is not None:
        sizes.num_bytes += sum(len(each.encode("utf-8", "surrogateescape")) for each in texts)


def _sequences(tokens: NDArray[Any], step: int, bos: int | None) -> torch.Tensor:
    rows = torch.from_numpy(tokens.astype(np.int64)).unfold(0, step + 1, step).clone()
    if bos is not None:
        rows[:, 0] = bos
    return rows


def _loss(chat: ChatModel, batch: torch.Tensor) -> float:
    with torch.no_grad(), chat.context(), chat.precision():
        return float(next_token_loss(chat.model, batch.to(chat.model.device), {"use_cache": False}))
