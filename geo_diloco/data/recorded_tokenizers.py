"""Refuse token files if their folder records that another tokenizer than the run's wrote them."""

from __future__ import annotations

import json
import posixpath
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from geo_diloco.common.model_names import is_hub_name
from geo_diloco.common.observability import printable
from geo_diloco.data.sources import DataFile, Location
from geo_diloco.data.tokenizer_files import open_tokenizer
from geo_diloco.errors import DataError

_DEFINITION_BYTES_MAX = 128 << 20
_REMOTE_FILES_MAX = 16
_DEFINITIONS = ("tokenizer.json", "tokenizer/tokenizer.json")
"""Where open-instruct and others save the tokenizer, seen from the tokens or from the source's root."""


def check_recorded_tokenizers(
    location: Location, files: Sequence[DataFile], own_name: str, load_own: Callable[[], Any]
) -> list[str]:
    """Return the names of the recorded tokenizers that can't be opened. Raises DataError if one differs."""
    paths = [each.name for each in files if each.holds_tokens][: _REMOTE_FILES_MAX if location.remote else None]
    for path, vocabulary, added in _saved_vocabularies(location, paths):
        _compare(location, path, vocabulary, added, load_own())
    unopened = []
    for name in sorted(_named_tokenizers(location, paths) - {own_name}):
        try:
            if location.remote and not is_hub_name(name):
                raise DataError("a stranger's path is not looked up")
            recorded = open_tokenizer(name)
        except DataError:
            unopened.append(name)
        else:
            _compare(location, name, recorded.get_vocab(), recorded.get_added_vocab(), load_own())
    return unopened


def _compare(location: Location, name: str, recorded: Mapping[str, int], added: Mapping[str, int], own: Any) -> None:
    """A model's later stages often rename its reserved tokens, so an added token may be missing."""
    known = own.get_vocab()
    for token, index in sorted(recorded.items(), key=lambda each: each[1]):
        if known.get(token, index if token in added else None) != index:
            problem = f"{location.source}: another tokenizer wrote these ids: {token!r} is {index} in {name}"
            raise DataError(
                printable(f"{problem}, but not in the run's tokenizer"),
                remedy="choose a model with that tokenizer, or tokenise the text again with this model's",
            )


def _read(location: Location, name: str, limit: int) -> bytes:
    try:
        with location.open(name) as stream:
            return stream.read(limit)
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # object stores answer 403 for a missing key
        return b""
    except OSError as error:
        raise DataError(printable(f"{location.describe(name)}: {error}"), remedy="check your access to it") from error


def _named_tokenizers(location: Location, paths: Sequence[str]) -> set[str]:
    """datatrove's metadata begins with the tokenizer's name and the bytes of a token, as in `gpt2|2`."""
    heads = (_read(location, f"{each}.metadata", 4096) for each in paths if each.endswith(".ds"))
    names = {each.partition(b"\n")[0].partition(b"|")[0].strip().decode("utf-8", "replace") for each in heads}
    return {each.removesuffix("/tokenizer.json") for each in names} - {"", "Unknown Tokenizer"}


def _saved_vocabularies(
    location: Location, paths: Sequence[str]
) -> Iterator[tuple[str, dict[str, int], dict[str, int]]]:
    """Yield each saved tokenizer's path, its tokens, and those of them that were added."""
    folders = {folder for each in paths for folder in ("", posixpath.dirname(each))}
    for path in sorted(posixpath.join(folder, name) for folder in folders for name in _DEFINITIONS):
        with suppress(ValueError, KeyError, TypeError, IndexError, RecursionError):  # no such file, or no tokenizer
            definition = json.loads(_read(location, path, _DEFINITION_BYTES_MAX))
            vocabulary = definition["model"]["vocab"]
            if isinstance(vocabulary, list):  # Unigram lists each token with its score
                vocabulary = {each[0]: index for index, each in enumerate(vocabulary)}
            added = {each["content"]: each["id"] for each in definition.get("added_tokens", ())}
            yield path, {token: int(index) for token, index in (vocabulary | added).items()}, added
