"""Turn records into token ids, in batches of bounded size."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.sources import Conversation, CorpusRecord
from geo_diloco.data.sources.formats.text import WORD_GAPS
from geo_diloco.data.tokenizer_files import load_tokenizer, open_tokenizer
from geo_diloco.data.tokenizer_pool import Encoding, TokenizerPool, tokenise
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec

BATCH_CHARACTERS = 1 << 16
"""A tokenizer needs about a hundred times its input in memory, so longer documents are split."""
WORKER_BATCH_CHARACTERS = 1 << 19
"""A worker is idle between batches, and tokenises one text at a time, so its batches are larger."""
_RELEASED_GAPS = [re.compile(r"(?<=\S) (?=\S)")]
_GAPS = list(map(re.compile, WORD_GAPS))
_LEAD = "a"
"""Stands for the text before a cut. Without it, some tokenizers would add a space, as at the start of a document."""

_Gaps = list[re.Pattern[str]]


class Encoder:
    """Ends each document with the end-of-text token, or with a newline if tokens are bytes."""

    def __init__(self, tokenizer: Any = None, *, vocabulary: int | None = None, bos: bool = False) -> None:
        """`tokenizer`: a Hugging Face tokenizer, or None for bytes. `vocabulary`: the model's size, if known.

        `bos`: begin each document and each sequence with the tokenizer's BOS token.
        """
        self.on_progress: Callable[[str], None] = lambda text: None
        """Called after the first batch, and then each time the total has doubled, from a million tokens on."""
        self.continues_text = False
        """Whether the pieces of a long text give the ids of the whole. Runs before `READING_REVISION` 1 differ."""
        self.keeps_spellings = False
        """Whether a text that spells a special token, as HTML's `</s>` does, stays text."""
        self._total = self._report_at = 0
        self._tokenizer = tokenizer
        self._pool: TokenizerPool | None = None
        self._vocabulary = vocabulary
        end = ord("\n") if tokenizer is None else tokenizer.eos_token_id
        self._end = [] if end is None else [end]
        self.bos: int | None = tokenizer.bos_token_id if bos and tokenizer is not None else None
        self._narrowest = np.min_scalar_type(255 if tokenizer is None else max(len(tokenizer), 256))

    @property
    def concurrency(self) -> int:
        """How many threads may call `encode` at once."""
        return 1 if self._pool is None else 1 + self._pool.size

    def end_with(self, token: int) -> None:
        """Use this in place of the tokenizer's end token."""
        self._end = [token]
        self._narrowest = np.promote_types(self._narrowest, np.min_scalar_type(token))

    def use_workers(self, cores: int, has_room: Callable[[int], bool], warn: Callable[[str], None]) -> None:
        """Tokenise in a `TokenizerPool` from now on."""
        if self._tokenizer is not None and self._pool is None:
            self._pool = TokenizerPool(self._tokenizer, cores, has_room, warn)

    def close(self) -> None:
        if self._pool is not None:
            self._pool.close()

    def encode(self, records: Iterable[CorpusRecord], *, narrow: bool = False) -> NDArray[Any]:
        """Return uint32 tokens or, with `narrow`, the smallest type that holds the tokenizer's."""
        dtype = self._narrowest if narrow else np.uint32
        tokens = np.concatenate([np.empty(0, dtype), *(np.asarray(each, dtype) for each in self._parts(records))])
        self._check_vocabulary(tokens)
        return tokens

    def stream(self, records: Iterable[CorpusRecord]) -> Iterator[NDArray[np.uint32]]:
        """Yield the result of `encode` in pieces."""
        for part in self._parts(records):
            tokens = np.asarray(part, np.uint32)
            self._check_vocabulary(tokens)
            yield tokens

    def count(self, records: Iterable[CorpusRecord]) -> int:
        """Return the number of tokens of text records."""
        return sum(map(len, self._parts(records)))

    def spelled_separator(self, texts: Iterable[str]) -> str | None:
        """Return the end token's spelling if that stays text, although it has a line of its own in one of these."""
        spelling = self._tokenizer.eos_token if self.keeps_spellings and self._tokenizer is not None else None
        if spelling is None:
            return None
        line = re.compile(rf"\n{re.escape(spelling)}\r?\n")
        return spelling if any(map(line.search, texts)) else None

    def prompt(self, text: str) -> list[int]:
        """Return the tokens of a document's beginning."""
        if self._tokenizer is None:
            data = text.encode("utf-8", "replace")
            self._check_vocabulary(np.frombuffer(data, np.uint8))
            return list(data)
        begin = [] if self.bos is None else [self.bos]
        return [*begin, *self._tokenizer(text, add_special_tokens=False)["input_ids"]]

    def decode(self, tokens: NDArray[Any]) -> str:
        if self._tokenizer is None:
            return tokens.astype(np.uint8).tobytes().decode("utf-8", "replace")
        return str(self._tokenizer.decode(tokens.tolist(), clean_up_tokenization_spaces=False))

    def count_bytes(self, tokens: NDArray[Any]) -> int:
        """Return the size of the tokens' text in UTF-8. Special tokens have none."""
        if self._tokenizer is None:
            return len(tokens)
        text = self._tokenizer.decode(tokens.tolist(), skip_special_tokens=True, clean_up_tokenization_spaces=False)
        return len(text.encode())

    def sequences(self, tokens: NDArray[Any], length: int, *, from_end: bool = False) -> NDArray[Any]:
        """Cut the result of `encode` into sequences, like `windows`."""
        if self.bos is None:
            return windows(tokens, length, from_end=from_end)
        rows, start = [], len(tokens) % (length - 1) if from_end else 0
        while start < len(tokens):
            start += int(tokens[start] == self.bos)
            if (start := start + length - 1) <= len(tokens):
                rows.append(np.insert(tokens[start - length + 1 : start], 0, self.bos))
        return np.array(rows, tokens.dtype).reshape(-1, length)

    def _parts(self, records: Iterable[CorpusRecord]) -> Iterator[Any]:
        begins_document = True
        has_workers = self.concurrency > 1
        characters = WORKER_BATCH_CHARACTERS if has_workers else BATCH_CHARACTERS
        for batch in _batches(records, characters, _GAPS if self.continues_text else _RELEASED_GAPS):
            encoded = self._encode_batch(batch, begins_document)
            for content, ends in batch:
                if isinstance(content, Conversation):
                    raise DataError("this run trains on plain text, and its data holds conversations; use text here")
                tokens = next(encoded) if isinstance(content, str) else content
                if begins_document and isinstance(content, str) and self.bos not in (None, *tokens[:1], *self._end):
                    yield [self.bos]
                yield tokens
                if ends:
                    yield self._end
                begins_document, self._total = ends, self._total + len(tokens)
            if self._tokenizer is not None and self._total > self._report_at:
                self.on_progress(f"tokenising: {self._total:,} tokens so far")
                self._report_at = max(2 * self._total, 1_000_000)

    def _check_vocabulary(self, tokens: NDArray[Any]) -> None:
        if self._vocabulary is not None and tokens.max(initial=0) >= self._vocabulary:
            raise DataError(
                f"the data has token id {tokens.max()}, but the model has only {self._vocabulary} tokens; remove "
                "that token from the data, or if the model is built from model.config, raise its vocab_size"
            )

    def _encode_batch(self, batch: list[CorpusRecord], begins_document: bool) -> Iterator[Any]:
        """Yield the tokens of each text. One that begins at a gap in a document is tokenised after `_LEAD`."""
        may_lead = self.continues_text and self._tokenizer is not None
        texts = []
        for content, ends in batch:
            if isinstance(content, str):
                follows_gap = may_lead and not begins_document and not content[:1].isalnum()
                texts.append((_LEAD * follows_gap, content))
            begins_document = ends
        encoded = self._encode_texts([lead + text for lead, text in texts])
        lead_ids = list(self._encode_texts([_LEAD])[0]) if any(lead for lead, _ in texts) else []
        for (lead, text), ids in zip(texts, encoded, strict=True):
            if not lead:
                yield ids
            elif list(ids[: len(lead_ids)]) == lead_ids:
                yield ids[len(lead_ids) :]
            else:
                yield self._encode_texts([text])[0]

    def _encode_texts(self, texts: list[str]) -> Any:
        if self._tokenizer is None or not texts:
            return [np.frombuffer(text.encode("utf-8", "surrogateescape"), np.uint8) for text in texts]
        texts = [text.encode("utf-8", "surrogateescape").decode("utf-8", "replace") for text in texts]
        encoded = [each.ids for each in self._tokenise(texts)]
        for place, ids in enumerate(encoded if self.keeps_spellings else ()):
            if not self._special.isdisjoint(ids):
                encoded[place] = tokenise(self._without_special, [texts[place]])[0].ids
        return encoded

    @cached_property
    def _special(self) -> frozenset[int]:
        return frozenset(index for index, token in self._tokenizer.added_tokens_decoder.items() if token.special)

    @cached_property
    def _without_special(self) -> Any:
        """A copy, because the option changes a tokenizer, and threads share that."""
        tokenizer = copy.deepcopy(self._tokenizer)
        tokenizer.split_special_tokens = True
        tokenise(tokenizer, [""])  # applies the option, before threads share the copy
        return tokenizer

    def _tokenise(self, texts: list[str], *, offsets: bool = False) -> list[Encoding]:
        if not texts:
            return []
        if self._pool is None:
            return tokenise(self._tokenizer, texts, offsets=offsets)
        return self._pool.tokenise(texts, offsets=offsets)


def load_encoder(spec: DataSpec, assets: Path | None = None, vocabulary: int | None = None) -> Encoder:
    """Load the run's tokenizer from its assets or, without them, from where the manifest says."""
    if spec.tokenizer == "bytes":
        return Encoder(vocabulary=vocabulary)
    tokenizer = open_tokenizer(spec.tokenizer) if assets is None else load_tokenizer(assets / "tokenizer")
    return Encoder(tokenizer, vocabulary=vocabulary, bos=bool(spec.bos))


def windows(tokens: NDArray[Any], length: int, *, from_end: bool = False) -> NDArray[Any]:
    """Cut tokens into sequences. The remainder is dropped at the end, or with `from_end` at the start."""
    rest = len(tokens) % length
    return (tokens[rest:] if from_end else tokens[: len(tokens) - rest]).reshape(-1, length)


def _batches(records: Iterable[CorpusRecord], characters: int, gaps: _Gaps) -> Iterator[list[CorpusRecord]]:
    batch: list[CorpusRecord] = []
    size = 0
    for record in records:
        for piece in _split(record, gaps):
            batch.append(piece)
            size += len(piece.content)
            if size >= characters:
                yield batch
                batch, size = [], 0
    yield batch


def _split(record: CorpusRecord, gaps: _Gaps) -> Iterator[CorpusRecord]:
    """Split a long text at the first kind of gap that it has."""
    text, start = record.content, 0
    while isinstance(text, str) and len(text) - start > 2 * BATCH_CHARACTERS:
        found = (each.search(text, start + BATCH_CHARACTERS, start + 2 * BATCH_CHARACTERS) for each in gaps)
        gap = next(filter(None, found), None)
        stop = start + BATCH_CHARACTERS if gap is None else gap.start()
        yield CorpusRecord(text[start:stop], False)
        start = stop
    yield CorpusRecord(text[start:], record.ends) if isinstance(text, str) else record
