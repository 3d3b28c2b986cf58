"""Turn a request into the manifest's [data] section."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from geo_diloco.errors import ConfigError
from geo_diloco.manifest import LOG_TEMPLATE, RowSpec
from geo_diloco.planning.request import (
    COLUMN_OPTIONS,
    ROW_OPTIONS,
    TEMPLATES,
    RunRequest,
    given_with,
    option_flag,
)

EXAMPLE = "example"
"""As a source, this names `EXAMPLE_CHATS`, unless a file or folder has that name."""
EXAMPLE_CHATS = Path(__file__).with_name("example-chats.jsonl")
_SOURCE_OPTIONS = {
    **{key: key for key in (*COLUMN_OPTIONS, "encoding", "token_dtype", "keep_rows")},
    "ignored_fields": "ignore_field",
}
_TOKEN_OPTIONS = ("end_token", "special_tokens")
OPTION_OF_KEY = {
    **_SOURCE_OPTIONS,
    **{key: key for key in ("sequence_length", *_TOKEN_OPTIONS)},
    "chat.template": "chat_template",
}
"""Maps keys of the section to the options that set them, so that messages can name the option."""


def data_keys(request: RunRequest) -> dict[str, object]:
    """Build the section. Raises ConfigError.

    Chat settings are included unless the flags ask for a single source of plain text. They make a source that has both
    conversations and a text column be read as conversations.
    """
    tokens = {key: value for key in _TOKEN_OPTIONS if (value := getattr(request, key)) is not getattr(RunRequest, key)}
    return _source_keys(request) | tokens


def _source_keys(request: RunRequest) -> dict[str, object]:
    sources = list(map(source_path, request.data or ()))
    weights = request.weight
    dependent = ("chat_template", "train_on", "weight", *_SOURCE_OPTIONS.values(), *ROW_OPTIONS)
    given = {name: value for name in dependent if (value := getattr(request, name)) not in (None, [])}
    describes_sites = request.own_data and not weights
    given_with("--data", data=sources or describes_sites or None, **given)
    if request.test_data and (not sources or request.own_data):
        raise ConfigError(
            "--test-data needs a corpus of the run's own; give --data without --own-data, or leave it out"
        )
    formats = _formats(given)
    chat = {"template": request.chat_template, "train_on": request.train_on or "assistant"}
    if not sources:
        return {"own": "files", **formats, "chat": chat} if given else {}
    if weights and (len(weights) != len(sources) or len(sources) == 1):
        raise ConfigError(
            f"got {len(weights)} --weight for {len(sources)} --data; to mix sources, give at least two --data and one "
            "--weight for each"
        )
    keys: dict[str, object] = {"source": sources[0], **formats}
    if len(sources) > 1:
        pairs = zip(sources, weights or [1.0] * len(sources), strict=True)
        keys = {"mix": [{"source": source, "weight": weight, **formats} for source, weight in pairs]}
    if request.test_data:
        keys["test_source"] = request.test_data
    is_text = "text_field" in given or "text" in given or sources[0] == "stdlib"
    if len(sources) > 1 or not is_text or request.chat_template or request.train_on:
        keys["chat"] = chat
    return keys


def source_path(source: str) -> str:
    from geo_diloco.data.sources.stores.local import with_megatron_suffix  # slow to import

    return str(EXAMPLE_CHATS) if source == EXAMPLE and not os.path.exists(source) else with_megatron_suffix(source)


def _formats(given: Mapping[str, Any]) -> dict[str, object]:
    """Return the keys that say how each source is read."""
    formats = {key: given[name] for key, name in _SOURCE_OPTIONS.items() if name in given}
    if "text_field" in formats and len(formats.keys() & COLUMN_OPTIONS) > 1:
        raise ConfigError(
            "--text-field is for plain text, but the other column flags are for instruction data; give only one kind"
        )
    rows = {name: given[name] for name in ROW_OPTIONS if name in given}
    rows |= {name: with_line_breaks(given[name]) for name in TEMPLATES if name in given}
    if rows.keys() - {"system"}:
        for name in (each for each in COLUMN_OPTIONS if each in formats):
            template = name.removesuffix("_field")
            if template in rows:
                raise ConfigError(
                    f"{option_flag(name)} and {option_flag(template)} name the same part; give one of them"
                )
            rows |= {name: formats.pop(name)} if template == "messages" else {template: f"{{{formats.pop(name)}}}"}
    if "answer_if" in rows:
        rows = _with_log_defaults(rows)
    if rows:
        _check(rows)
    return formats | ({"rows": [rows]} if rows else {})


def _with_log_defaults(rows: dict[str, Any]) -> dict[str, Any]:
    has_content = not rows.keys().isdisjoint(("prompt", "answer", "text", "messages_field"))
    templates = {} if has_content else {"prompt": LOG_TEMPLATE, "answer": LOG_TEMPLATE}
    return {"each": "*", **templates, **rows}


def _check(rows: Mapping[str, Any]) -> None:
    from geo_diloco.config.manifests import row_conflicts
    from geo_diloco.config.validation import shown

    for name, allowed in row_conflicts(RowSpec(**rows), option_flag):
        raise ConfigError(f"{option_flag(name)} {shown(rows[name])}: allowed is {allowed}")


def with_line_breaks(template: str) -> str:
    r"""Read \n as a line break, which a shell makes hard to type, and \\n as those two characters."""
    return re.sub(r"\\\\n|\\n", lambda found: "\n" if found[0] == r"\n" else r"\n", template)
