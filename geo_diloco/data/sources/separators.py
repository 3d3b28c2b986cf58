"""Decides whether tokenised documents need an end token between them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from numpy.typing import NDArray

from geo_diloco.data.sources.advice import Alternative
from geo_diloco.data.sources.context import Context, SpecialTokens
from geo_diloco.data.sources.files import DataFile
from geo_diloco.data.sources.streams import FormatError


def missing_separator(context: Context, file: DataFile, documents: Sequence[NDArray[Any]]) -> int | None:
    """Return the token to add after each document that lacks it, judging by a file's first `documents`."""
    documents = [each for each in documents if len(each)]
    are_sequences = len(documents) > 1 and len(set(map(len, documents))) == 1
    if context.special_tokens is None or are_sequences or not documents:
        return None
    special = context.special_tokens()
    end = _own_separator(documents, special)
    if context.is_strict and special.is_of_run:
        _check_is_the_runs(end, special)
    if end is None:
        end = special.end
    if end is None:
        return None
    lacking = [each for each in documents if each[-1] != end]
    holds_it_elsewhere = 2 * sum(end in each for each in lacking) > len(documents)
    if holds_it_elsewhere or not lacking:
        return None
    context.notes.add(file.path, f"adding the end token (id {end}) after each document that lacks it")
    return end


def _check_is_the_runs(own: int | None, special: SpecialTokens) -> None:
    if own is None and special.end is None:
        problem = "no token ends its documents, and the model names none"
        raise FormatError(problem, remedy="set data.end_token to the id that is to end them")
    if own is not None and own != special.end:
        models = "the model names none" if special.end is None else f"the model's end token is {special.end}"
        raise FormatError(
            f"its documents end with id {own}, but {models}",
            remedy="set data.end_token to the one at which the model is to stop",
            alternatives=[Alternative(f"make {own} the end token", {"end_token": own})],
        )


def _own_separator(documents: Sequence[NDArray[Any]], special: SpecialTokens) -> int | None:
    """Return the token that ends most documents, unless it is an ordinary one, such as a full stop."""
    last, count = Counter(int(each[-1]) for each in documents).most_common(1)[0]
    if special.ids is None:  # without a tokenizer, only a token that is nowhere else is known to be special
        is_special = len(documents) > 1 and not any(last in each[:-1] for each in documents)
    else:
        is_special = last in special.ids
    return last if is_special and 2 * count > len(documents) else None
