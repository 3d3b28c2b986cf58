"""The settings and collectors that the steps of one discovery share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from geo_diloco.data.sources.advice import DataAdvice
from geo_diloco.data.sources.files import DataFile, Notes
from geo_diloco.data.sources.streams import Opener
from geo_diloco.manifest import DataSpec

Released = Literal["legacy", "lenient", "accounting"]
"""The frozen rules that a stored run follows if it states no description of its rows, oldest first."""
READING_REVISION = 2
"""The version of the rules that turn files into tokens. A run keeps its own.

Revision 1 reads MDS and the masks of token rows, leaves out other loaders' indexes, adds missing end tokens, and cuts
long texts where tokenizers do.
Revision 2 honours loss masks, has one end token, keeps the spellings of special tokens as text, refuses another
tokenizer's ids, cuts long rows, and needs a training split beside any other.
"""


class SpecialTokens(NamedTuple):
    """The token that ends a document, and all of the tokenizer's special tokens if there is a tokenizer."""

    end: int | None
    ids: frozenset[int] | None = None
    padding: int | None = None
    is_of_run: bool = False
    """Whether a model is to learn `end`, so that no other token may stand for it."""

    @classmethod
    def of(cls, tokenizer: Any) -> SpecialTokens:
        added = (index for index, token in tokenizer.added_tokens_decoder.items() if token.special)
        return cls(tokenizer.eos_token_id, frozenset({*tokenizer.all_special_ids, *added}), tokenizer.pad_token_id)


@dataclass(frozen=True)
class Context:
    """What a probe needs besides the file."""

    opener: Opener
    spec: DataSpec
    vocabulary: int | None
    notes: Notes
    released: Released | None = None
    advice: DataAdvice | None = None
    revision: int = READING_REVISION
    special_tokens: Callable[[], SpecialTokens] | None = None
    """Called only for tokenised documents, since it may load a tokenizer. Without it, no end token is added."""
    recorded: Mapping[tuple[str, int], DataFile] = field(default_factory=dict)
    """The files that the run has read before, by path and size. They keep their encoding."""

    @property
    def is_init(self) -> bool:
        return self.advice is not None and self.advice.is_init

    @property
    def allows_chats(self) -> bool:
        """Whether reading a table or a log as plain text may be doubted."""
        return self.spec.chat is not None if self.is_init else self.advice is not None and self.advice.allows_chats

    @property
    def is_strict(self) -> bool:
        """Whether the rules of `READING_REVISION` 2 apply."""
        return self.released is None and self.revision >= 2

    @property
    def is_revised(self) -> bool:
        """Whether the rules of `READING_REVISION` 1 apply."""
        return self.released is None and self.revision >= 1

    @property
    def legacy(self) -> bool:
        """Whether files and columns are chosen by the oldest rules, those of a run without a corpus summary."""
        return self.released == "legacy"
