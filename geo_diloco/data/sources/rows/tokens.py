"""Turn a row of token ids into a document or, if a loss mask comes with it, into an example."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.sources.advice import Alternative
from geo_diloco.data.sources.files import Conversation, TokenRows
from geo_diloco.data.sources.streams import FormatError

ID_NAMES = ("input_ids", "token_ids", "tokens")
MASK_NAME = "attention_mask"
LABELS_NAME = "labels"
LOSS_NAMES = (
    *(LABELS_NAME, "loss_mask", "loss_masks", "label_mask", "labels_mask"),
    *("completion_mask", "assistant_mask", "assistant_masks", "response_mask"),
)
"""The columns by which other trainers leave tokens out of the loss. `labels` does so with -100, the others with 0."""
_IGNORED_LABEL = -100
_EXAMPLE_START = b'{"messages":[],"ids":'


def document_of(how: TokenRows, ids: Any, mask: Any) -> NDArray[np.uint32]:
    """Drop the masked positions and the padding, and add the end token. Raises FormatError."""
    tokens = np.asarray(ids, np.uint32)
    tokens = tokens[_kept_places(how, tokens, mask, np.zeros(len(tokens), bool))]
    lacks_end = how.end is not None and len(tokens) and tokens[-1] != how.end
    return np.append(tokens, np.uint32(how.end or 0)) if lacks_end else tokens


def trained_tokens(how: TokenRows, ids: Any, row: Mapping[str, Any]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """Return the ids without their padding, and whether the loss covers each. Raises FormatError."""
    tokens = np.asarray(ids, np.int64)
    is_trained = np.ones(len(tokens), bool)
    is_shifted = False
    for name in (each for each in how.loss or () if row.get(each) is not None):
        marks = _numbers(row[name], name, len(tokens))
        if name.casefold() == LABELS_NAME:
            is_shifted = _are_shifted(marks, tokens, name)
            is_trained &= marks != _IGNORED_LABEL
        elif np.isin(marks, (0, 1)).all():
            is_trained &= marks == 1
        else:
            raise _unusable(f"has other numbers than 0 and 1 in {name!r}", "make it a mask", [name])
    if is_shifted:
        is_trained = np.roll(is_trained, 1)
    is_marked = is_trained & how.are_examples  # the end token may also be the padding
    places = _kept_places(how, tokens, row.get(how.mask or ""), is_marked)
    return tokens[places], is_trained[places]


def check_all_trained(how: TokenRows, ids: Any, row: Mapping[str, Any]) -> None:
    if not trained_tokens(how, ids, row)[1][1:].all():
        problem = "has a loss mask that hides tokens, unlike the first rows"
        raise _unusable(problem, "move such a row to the top of its file", list(how.loss or ()))


def tokenised_example(ids: NDArray[Any], is_trained: NDArray[Any]) -> Conversation:
    """Return an example that needs no template. It is packed and held out as any other conversation is."""
    lists = (json.dumps(each.tolist(), separators=(",", ":")).encode() for each in (ids, is_trained.astype(np.uint8)))
    return Conversation(_EXAMPLE_START + b',"trained":'.join(lists) + b"}")


def is_tokenised_example(conversation: bytes) -> bool:
    return conversation.startswith(_EXAMPLE_START)


def _kept_places(how: TokenRows, tokens: NDArray[Any], mask: Any, is_marked: NDArray[Any]) -> NDArray[Any]:
    places = np.arange(len(tokens)) if mask is None else np.flatnonzero(_numbers(mask, how.mask, len(tokens)))
    if how.padding is None:
        return places
    content = np.flatnonzero((tokens[places] != how.padding) | is_marked[places])
    return places[content[0] : content[-1] + 1] if len(content) else places[:0]


def _numbers(values: Any, name: str | None, count: int) -> NDArray[Any]:
    if not (isinstance(values, list) and len(values) == count and set(map(type, values)) <= {int, bool, float}):
        raise FormatError(f"has no number in {name!r} for each of its {count:,} ids; correct or remove it")
    return np.asarray(values)


def _are_shifted(labels: NDArray[Any], tokens: NDArray[Any], name: str) -> bool:
    """Return whether each label is the next token, as Megatron has them, and not the one at its own place."""
    is_ignored = labels == _IGNORED_LABEL
    if (is_ignored | (labels == tokens)).all():
        return False
    if (is_ignored[:-1] | (labels[:-1] == tokens[1:])).all():
        return True
    raise _unusable(f"has other tokens in {name!r} than its ids", f"give each id again or {_IGNORED_LABEL}", [name])


def _unusable(problem: str, repair: str, names: list[str]) -> FormatError:
    remedy = f"{repair}, or to train on all tokens, set data.ignored_fields = {json.dumps(names)}"
    unmasked = Alternative("train on all tokens", {"ignore_field": names})
    return FormatError(problem, remedy=remedy, alternatives=[unmasked])
