"""Descriptions of a corpus, its files and their records."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple

from numpy.typing import NDArray
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from geo_diloco.common.confinement import check_name
from geo_diloco.errors import DataError
from geo_diloco.manifest import RowSpec
from geo_diloco.migrations.file_lists import upgrade_file

RECORD_BYTES_MAX = 128 << 20
SEEK_POINTS_MAX = 1024

Format = Literal["text", "jsonl", "json", "csv", "parquet", "arrow", "mds", "tokens", "masked", "whatsapp"]
Compression = Literal["gzip", "zstd", "bz2", "xz"]


class SourceUnavailable(DataError):
    """A transient failure: a lost connection, a timeout, HTTP 429 or 5xx. The read can be retried."""


def check_encoding(name: str) -> str:
    """Raise ValueError unless `name` is a text encoding. Codecs such as zlib are not."""
    try:
        "a".encode(name)
    except LookupError:
        raise ValueError(f"{name!r} is not a text encoding") from None
    return name


_Count = Annotated[int, Field(ge=0, le=1 << 50)]
_TokenId = Annotated[int, Field(ge=0, lt=1 << 31)]
_Names = Annotated[tuple[str, ...], Field(max_length=64)]
_Encoding = Annotated[str, Field(max_length=40), AfterValidator(check_encoding)]


def _is_unset(value: object) -> bool:
    """Return whether to omit a field when storing. A stored file list must keep its digest."""
    return value is None


class TokenRows(BaseModel):
    """How a row of token ids becomes a document."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    mask: str | None = None
    """The column whose zeros mark the positions to drop."""
    padding: _TokenId | None = None
    """The token to drop from both ends."""
    end: _TokenId | None = None
    """The token to add, unless the document ends with it."""
    loss: _Names | None = Field(default=None, exclude_if=_is_unset)
    """The columns that say which tokens are trained on."""
    are_examples: bool = Field(default=False, exclude_if=lambda value: not value)
    """Whether those hide any token in the first rows. If not, they may hide none later."""


class RowReading(BaseModel):
    """All that decides the records of a file's rows."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    rows: RowSpec
    keep: _Names = ()
    """The conditions of `data.keep_rows`."""
    ignored: _Names = ()
    marks: tuple[tuple[str, str], ...] = ()
    """Each mark of quality that the first rows share, with its value. A row with another value is an error."""
    has_optional_keys: bool = False
    """Whether each row brings its own keys, so that one may be of another form than the first."""
    is_log: bool | None = Field(default=None, exclude_if=_is_unset)
    """Whether each row is one message. `rows.each` is then the column that names its conversation, or `*`."""
    pause_s: _Count | None = Field(default=None, exclude_if=_is_unset)
    """If set, a log loses its notices, and is cut at replies and at longer pauses (`rows/conversations.py`)."""
    joins_calls: bool | None = Field(default=None, exclude_if=_is_unset)
    """Whether tool calls belong to an assistant's turn that directly precedes them."""
    is_discords_table: bool | None = Field(default=None, exclude_if=_is_unset)
    """Whether a log's notices are told by their words, since Discord's CSV has no column for their type."""
    tokens: TokenRows | None = Field(default=None, exclude_if=_is_unset)
    """Set if `rows.text_field` holds token ids."""
    is_lenient: bool | None = Field(default=None, exclude_if=_is_unset)
    """Whether optional columns may have any usual name in each row, and a blank question is kept.

    Only a run that stores no description of its rows reads them so.
    """


class DataFile(BaseModel):
    """One file and how to read it. Safe to parse from an untrusted index."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    name: Annotated[str, Field(max_length=4096), AfterValidator(check_name)]
    """Path below the root. The members of an archive share its name and size."""
    size: _Count
    """The stored size in bytes."""
    extent: _Count
    """Number of positions (bytes, rows or tokens). May be an estimate."""
    weight: _Count
    """Approximate bytes of text; 4 per token."""
    granule: Annotated[int, Field(ge=1, le=1 << 50)] = 1
    """Distance in positions between cheap seek points."""
    format: Format = "text"
    member: str | None = None
    """Path inside a zip or tar archive, or the name of a sheet with the suffix of CSV."""
    tar_span: tuple[_Count, _Count] | None = Field(default=None, exclude_if=_is_unset)
    """Offset and size of `member` in a decompressed tar archive."""
    compression: Compression | None = None
    encoding: _Encoding = "utf-8"
    fallback: _Encoding | None = None
    """Where `encoding` fails, a stored file list may name another. With "utf-8", bytes become U+FFFD."""
    field: str = "text"
    """Column or key that holds the text, unless `reading` is set."""
    cuts_at_words: bool | None = Field(default=None, exclude_if=_is_unset)
    """Whether a text file is cut where tokenizers split it anyway, and not at line ends."""
    reading: RowReading | None = Field(default=None, exclude_if=_is_unset)
    delimiter: Literal[",", "\t", ";", "|", "\n"] = ","
    quoting: Literal["double", "backslash", "none"] = "double"
    padded: bool = False
    """Whether spaces follow each CSV delimiter."""
    container: Literal["stream", "array", "nested-array", "object"] = "stream"
    """The JSON structure that contains the rows."""
    under: str | None = Field(default=None, exclude=True)
    """The key of the list of rows, if that was guessed. Only discovery uses it."""
    wrapper: tuple[str, str] | None = Field(default=None, exclude_if=_is_unset)
    """The key of the list of rows and, as members of a JSON object, the other fields that a description names."""
    has_header: bool | None = Field(default=None, exclude_if=_is_unset)
    """False for a CSV file whose columns are named by their positions."""
    offset: _Count = 0
    """Bytes before the first token, the first JSON row or the CSV header."""
    dtype: Annotated[str, Field(pattern=r"^[<>|][iu][1248]$")] = "<u2"
    seek_points: Annotated[tuple[_Count, ...], Field(max_length=SEEK_POINTS_MAX)] = ()
    """Byte offsets of rows in a large CSV, JSON or Arrow file."""
    has_long_rows: bool | None = Field(default=None, exclude_if=_is_unset)
    """Whether long texts in a JSON file are read in pieces, as a text file is."""
    end_token: _TokenId | None = Field(default=None, exclude_if=_is_unset)
    """The token to add after each document of a Megatron file, unless the document ends with it."""

    @model_validator(mode="before")
    @classmethod
    def _upgraded(cls, stored: Any) -> Any:
        return upgrade_file(stored)

    @property
    def path(self) -> str:
        """The name including the archive member. Unique in a corpus."""
        return self.name if self.member is None else f"{self.name}/{self.member}"

    @property
    def is_chat(self) -> bool:
        """Whether the records are whole examples, with a loss on some of their tokens."""
        return self.has_loss_mask or (self.reading is not None and self.reading.rows.is_chat)

    @property
    def has_loss_mask(self) -> bool:
        tokens = self.reading and self.reading.tokens
        return self.format == "masked" or bool(tokens and tokens.are_examples)

    @property
    def is_log(self) -> bool:
        """Whether the records depend on all rows, so that a scan must begin at the first."""
        return self.reading is not None and bool(self.reading.is_log)

    @property
    def is_table(self) -> bool:
        return self.format not in ("text", "tokens", "masked")

    @property
    def holds_tokens(self) -> bool:
        return self.format in ("tokens", "masked") or (self.reading is not None and self.reading.tokens is not None)

    @property
    def is_filtered(self) -> bool:
        return self.reading is not None and bool(self.reading.keep)

    def replace(self, **changes: Any) -> DataFile:
        return self.model_copy(update=changes)


class Conversation(bytes):
    """UTF-8 JSON with `messages` and optionally `tools`, as chat templates take them, or a `tokenised_example`."""


class CorpusRecord(NamedTuple):
    """Text, token ids or a conversation, and whether a document ends after them."""

    content: str | NDArray[Any] | Conversation
    ends: bool


@dataclass(frozen=True)
class Corpus:
    """The result of discovery. `notes` lists what was left out and what was inferred."""

    root: str
    train: list[DataFile]
    heldout: list[DataFile]
    notes: list[str]


class Notes:
    """Remarks about files, grouped so that a large corpus gives few lines."""

    def __init__(self) -> None:
        self._names: dict[str, list[str]] = {}
        self._first_of_kind: dict[str, str] = {}

    def add(self, name: str, remark: str, *, kind: str | None = None) -> None:
        """Of the remarks of one `kind`, which differ only in their figures, the first stands for all."""
        if kind is not None:
            remark = self._first_of_kind.setdefault(kind, remark)
        self._names.setdefault(remark, []).append(name)

    def forget(self, names: Collection[str]) -> None:
        remaining = {remark: [each for each in found if each not in names] for remark, found in self._names.items()}
        self._names = {remark: found for remark, found in remaining.items() if found}

    def lines(self) -> list[str]:
        lines = []
        for remark, names in sorted(self._names.items()):
            more = f" and {len(names) - 5:,} more" if len(names) > 5 else ""
            lines.append(printable(f"{', '.join(sorted(names)[:5])}{more}: {remark}"))
        return lines


def printable(text: str) -> str:
    """Escape control characters, which file names and servers can put into a message."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
