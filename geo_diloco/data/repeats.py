"""Find the held-out records that repeat training records, which would make the held-out loss too kind."""

from __future__ import annotations

import string
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.chunks import decode_chunk, leading_ids, record_hash
from geo_diloco.data.sources import Conversation
from geo_diloco.data.sources.files import CorpusRecord
from geo_diloco.data.sources.formats.tokens import RECORD_TOKENS

REPEATS_MAX = 2000
"""The most records that a run leaves out. Their keys are stored in a small asset."""
_SKETCH_BITS = 20
_SKETCH_FACTORS = np.cumprod(np.full(8, 0x9E3779B1, np.uint32), dtype=np.uint32)
_IGNORED = (string.whitespace + string.punctuation).encode()
_LAST_MESSAGE = b'"content"'


def record_key(record: CorpusRecord) -> int:
    """Return a hash that ignores case, spacing and punctuation in ASCII."""
    content = record.content
    if isinstance(content, str):
        return _text_key(content.encode("utf-8", "replace"))
    return _text_key(content) if isinstance(content, Conversation) else record_hash(content.tobytes())


def _text_key(text: bytes) -> int:
    return record_hash(text.lower().translate(None, _IGNORED))


def _answer_key(record: CorpusRecord) -> int | None:
    content = record.content
    return _text_key(content.rpartition(_LAST_MESSAGE)[2]) if isinstance(content, Conversation) else None


def _sketch(ids: NDArray[Any]) -> Any:
    """Hash the first ids of each row. Only a row with the sketch of a held-out one needs its `record_key`."""
    return (ids[..., : len(_SKETCH_FACTORS)].astype(np.uint32) @ _SKETCH_FACTORS) >> (32 - _SKETCH_BITS)


class Repeats(NamedTuple):
    """The keys of held-out records, and of their last answers, that some training records have too."""

    keys: tuple[int, ...]
    answers: tuple[int, ...]


class RepeatFinder:
    """Compares training records with the held-out ones, which are few enough to keep."""

    def __init__(self, heldout: Iterable[CorpusRecord]) -> None:
        records = list(heldout)
        self._has_sketch = np.zeros(1 << _SKETCH_BITS, bool)
        for content, _ in records:
            if isinstance(content, np.ndarray) and len(content) == RECORD_TOKENS:
                self._has_sketch[_sketch(content)] = True
        self._heldout = [(record_key(each), _answer_key(each)) for each in records]
        self._unseen_keys = {key for key, _ in self._heldout}
        self._unseen_answers = {answer for _, answer in self._heldout if answer is not None}

    def find(self, chunk: bytes) -> Repeats:
        """Return the repeats in a training chunk, for `add`."""
        rows, rest = leading_ids(chunk)
        records = [CorpusRecord(ids, False) for ids in rows[self._has_sketch[_sketch(rows)]]]
        records += decode_chunk(rest)
        keys = self._unseen_keys.intersection(map(record_key, records))
        return Repeats(tuple(keys), tuple(self._unseen_answers.intersection(map(_answer_key, records))))

    def add(self, found: Repeats) -> None:
        self._unseen_keys.difference_update(found.keys)
        self._unseen_answers.difference_update(found.answers)

    @property
    def is_all_repeated(self) -> bool:
        return bool(self._heldout) and not self._unseen_keys

    def left_out(self) -> list[int]:
        """Return the keys of the records not to measure on. If that would be all, none is left out."""
        repeated = {key for key, _ in self._heldout} - self._unseen_keys
        return [] if self.is_all_repeated else sorted(repeated)[:REPEATS_MAX]

    def answers(self) -> list[bool]:
        """Return for each measured conversation whether a training row has its last answer."""
        left_out = set(self.left_out())
        measured = (answer for key, answer in self._heldout if key not in left_out and answer is not None)
        return [answer not in self._unseen_answers for answer in measured]
