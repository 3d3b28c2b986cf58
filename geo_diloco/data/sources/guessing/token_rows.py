"""Recognise a column of token ids, with its mask, its padding and its end tokens."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from numpy.typing import NDArray

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import DataFile, TokenRows
from geo_diloco.data.sources.rows.messages import key_of
from geo_diloco.data.sources.rows.tokens import ID_NAMES, MASK_NAME, document_of
from geo_diloco.data.sources.separators import missing_separator
from geo_diloco.data.sources.streams import FormatError

PADDING_RUN_MIN = 8
"""Without a mask, a token is padding if a quarter of the rows begin or end with this many of it."""
_UNTRAINED = {"labels": -100, "loss_mask": 0, "completion_mask": 0, "assistant_masks": 0}
"""The columns by which other trainers leave tokens out of the loss, with the value that does so."""


def id_column(kinds: Mapping[str, fields.Kind]) -> str | None:
    """Raises NoTextError if `input_ids` holds something else."""
    columns = {key_of(name): name for name, kind in kinds.items() if kind == "tokens"}
    if kinds.get("input_ids") == "other":
        problem = "column 'input_ids' does not hold lists of whole numbers from 0 up"
        raise fields.NoTextError(problem, remedy="save each document's ids as one list of integers")
    return next((columns[name] for name in ID_NAMES if name in columns), None)


def token_rows(context: Context, file: DataFile, column: str, rows: list[Any]) -> TokenRows:
    """Return how the ids in `column` become documents, judging by a file's first rows."""
    rows = [row for row in rows if isinstance(row, dict) and fields.kind_of(row.get(column)) == "tokens"]
    mask = next((name for row in rows for name in row if key_of(name) == MASK_NAME), None)
    how = TokenRows(mask=mask)
    how = TokenRows(mask=mask, padding=_padding(context, _documents(how, column, rows)))
    if mask is not None:
        context.notes.add(file.path, f"reading token ids from {column!r}, without the positions that {mask!r} masks")
    else:
        context.notes.add(file.path, f"reading token ids from {column!r}")
    if how.padding is not None:
        context.notes.add(file.path, f"dropping the padding (id {how.padding}) at the ends of each row")
    for name, value in _UNTRAINED.items():
        if any(_hides_tokens(row, name, value, mask) for row in rows):
            remedy = "to train on answers alone, give the conversations as text"
            context.notes.add(file.path, f"{name!r} is not read, so all tokens are trained on; {remedy}")
    return how.model_copy(update={"end": missing_separator(context, file, _documents(how, column, rows))})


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


def _hides_tokens(row: dict[str, Any], name: str, value: int, mask: str | None) -> bool:
    """Return whether a column leaves more out of the loss than the masked positions and a shifted first one."""
    marks = row.get(name)
    masks = row.get(mask or "")
    masked = masks.count(0) if isinstance(masks, list) else 0
    return isinstance(marks, list) and marks.count(value) > masked + 1
