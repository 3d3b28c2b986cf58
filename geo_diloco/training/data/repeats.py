"""Find the held-out records that repeat training records, which would make the held-out loss too kind."""

from __future__ import annotations

import string
from collections.abc import Iterable

from geo_diloco.training.data.chunks import record_hash
from geo_diloco.training.data.sources import Conversation
from geo_diloco.training.data.sources.files import CorpusRecord

REPEATS_MAX = 2000
"""The most records that a run leaves out. Their keys are stored in a small asset."""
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


class RepeatFinder:
    """Compares training records with the held-out ones, which are few enough to keep."""

    def __init__(self, heldout: Iterable[CorpusRecord]) -> None:
        self._heldout = [(record_key(each), _answer_key(each)) for each in heldout]
        self._unseen_keys = {key for key, _ in self._heldout}
        self._unseen_answers = {answer for _, answer in self._heldout}

    def compare(self, training: Iterable[CorpusRecord]) -> None:
        for record in training:
            self._unseen_keys.discard(record_key(record))
            self._unseen_answers.discard(_answer_key(record))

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
