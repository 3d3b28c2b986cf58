"""Read a source in a later stage as the earlier run did, unless the request says otherwise."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from geo_diloco.manifest import ChatSpec, DataSpec, SourceSpec

_SELECTING_KEYS = ("encoding", "keep_rows", "exclude")
_DESCRIBING_KEYS = ("text_field", "messages_field", "prompt_field", "answer_field", "ignored_fields", "rows")
"""These depend on each other, so a request that gives one of them inherits none."""
_TOKEN_KEYS = ("end_token", "special_tokens", "mask_documents")


def with_earlier_reading(data: DataSpec, earlier: DataSpec) -> DataSpec:
    """The paths of both must be absolute."""
    known = {each.source: each for each in earlier.parts()}
    if earlier.own or not any(each.source in known for each in data.parts()):
        return data
    data = replace(data, **_unset_from(data, earlier, _TOKEN_KEYS))
    if data.mix:
        mix = (_inheriting(each, known[each.source]) if each.source in known else each for each in data.mix)
        return replace(data, mix=tuple(mix))
    data = _inheriting(data, known[data.source])
    was_text = data.text_field != DataSpec.text_field and data.chat == ChatSpec()
    return replace(data, chat=None) if was_text else data


def _inheriting[Source: (DataSpec, SourceSpec)](source: Source, earlier: DataSpec) -> Source:
    is_described = any(_is_set(source, key) for key in _DESCRIBING_KEYS)
    keys = _SELECTING_KEYS if is_described else _SELECTING_KEYS + _DESCRIBING_KEYS
    return replace(source, **_unset_from(source, earlier, keys))


def _unset_from(source: DataSpec | SourceSpec, earlier: DataSpec, keys: tuple[str, ...]) -> dict[str, Any]:
    return {key: getattr(earlier, key) for key in keys if _is_set(earlier, key) and not _is_set(source, key)}


def _is_set(source: DataSpec | SourceSpec, key: str) -> bool:
    return bool(getattr(source, key) != getattr(type(source)(), key))
