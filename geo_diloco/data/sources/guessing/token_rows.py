"""Recognise a column of token ids, with its masks, its padding and its end tokens."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from numpy.typing import NDArray

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import DataFile, TokenRows
from geo_diloco.data.sources.rows.messages import key_of
from geo_diloco.data.sources.rows.tokens import ID_NAMES, LOSS_NAMES, MASK_NAME, document_of, trained_tokens
from geo_diloco.data.sources.separators import missing_separator
from geo_diloco.data.sources.streams import FormatError

PADDING_RUN_MIN = 8
"""Without a mask, a token is padding if a quarter of the rows begin or end with this many of it."""


def id_column(kinds: Mapping[str, fields.Kind]) -> str | None:
    """Raises NoTextError if `input_ids` holds something else."""
    columns = {key_of(name): name for name, kind in kinds.items() if kind == "tokens"}
    if kinds.get("input_ids") == "other":
        problem = "column 'input_ids' does not hold lists of whole numbers from 0 up"
        raise fields.NoTextError(problem, remedy="save each document's ids as one list of integers")
    return next((columns[name] for name in ID_NAMES if name in columns), None)


def masked_id_column(kinds: Mapping[str, fields.Kind], sample: Callable[[], list[Any]]) -> str | None:
    """Return the column of ids, if a loss mask hides some of them."""
    if "tokens" not in kinds.values() or (column := id_column(kinds)) is None:
        return None
    rows = _rows_with_ids(column, sample())
    how = TokenRows(mask=_attention_column(rows), loss=_loss_columns(rows))
    return column if any(_hides_tokens(how, row[column], row) for row in rows) else None


def token_rows(context: Context, file: DataFile, column: str, rows: list[Any]) -> TokenRows:
    """Return how the ids in `column` become documents or examples, judging by a file's first rows."""
    rows = _rows_with_ids(column, rows)
    mask = _attention_column(rows)
    how = TokenRows(mask=mask)
    how = TokenRows(mask=mask, padding=_padding(context, _documents(how, column, rows)))
    if mask is not None:
        context.notes.add(file.path, f"reading token ids from {column!r}, without the positions that {mask!r} masks")
    else:
        context.notes.add(file.path, f"reading token ids from {column!r}")
    if how.padding is not None:
        context.notes.add(file.path, f"dropping the padding (id {how.padding}) at the ends of each row")
    if context.is_strict and (loss := _loss_columns(rows)):
        how = how.model_copy(update={"loss": loss})
        if any(_hides_tokens(how, row[column], row) for row in rows):
            context.notes.add(file.path, f"training on the tokens that {' and '.join(map(repr, loss))} selects")
            return how.model_copy(update={"are_examples": True})
    return how.model_copy(update={"end": missing_separator(context, file, _documents(how, column, rows))})


def _rows_with_ids(column: str, rows: list[Any]) -> list[Any]:
    return [row for row in rows if isinstance(row, dict) and fields.kind_of(row.get(column)) == "tokens"]


def _attention_column(rows: list[Any]) -> str | None:
    return next((name for row in rows for name in row if key_of(name) == MASK_NAME), None)


def _loss_columns(rows: list[Any]) -> tuple[str, ...]:
    lists = (name for row in rows for name in row if isinstance(row[name], list))
    return tuple(name for name in dict.fromkeys(lists) if name.casefold() in LOSS_NAMES)


def _documents(how: TokenRows, column: str, rows: list[Any]) -> list[NDArray[Any]]:
    documents = []
    for row in rows:
        with suppress(FormatError):  # reported with its line when it is read
            documents.append(document_of(how, row[column], row.get(how.mask)))
    return documents


def _padding(context: Context, rows: list[NDArray[Any]]) -> int | None:
    """The tokenizer's padding token may also separate documents, so one copy of it says nothing."""
    special = None if context.special_tokens is None else context.special_tokens()
    if special is not None and special.padding in _edge_runs(rows, 3 if special.padding == special.end else 2):
        return special.padding
    runs = _edge_runs(rows, PADDING_RUN_MIN).most_common(1)
    return next((token for token, count in runs if 4 * count >= len(rows) > 1), None)


def _edge_runs(rows: list[NDArray[Any]], length: int) -> Counter[int]:
    edges = (edge for row in rows if len(row) >= length for edge in (row[:length], row[-length:]))
    return Counter(int(edge[0]) for edge in edges if (edge == edge[0]).all())


def _hides_tokens(how: TokenRows, ids: Any, row: dict[str, Any]) -> bool:
    """No loss ever covers the first token."""
    with suppress(FormatError):  # reported with its line when it is read
        return not trained_tokens(how, ids, row)[1][1:].all()
    return False
