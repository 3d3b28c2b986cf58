"""Bring the entries of a stored file list into today's form. The stored bytes, which a manifest pins, stay the same."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

_LISTS_ALTERNATIVES = re.compile(r"\s*(outputs|completions|responses|answers|targets)\s*(\.|$)", re.IGNORECASE)


def upgrade_file(stored: Any) -> Any:
    """Replace `columns` by a `reading`, and the text files' column `<words>` by `cuts_at_words`."""
    with suppress(AttributeError, TypeError):  # the validation reports what is wrong
        if stored.get("field") == "<words>" and stored.get("format", "text") == "text":
            return stored | {"field": "text", "cuts_at_words": True}
        if "columns" in stored:
            others = {key: value for key, value in stored.items() if key != "columns"}
            return others | {"reading": reading_of(stored["columns"], stored.get("format"))}
    return stored


def reading_of(columns: dict[str, Any], file_format: str) -> dict[str, Any]:
    """Describe the rows that a run without a description reads from these columns."""
    options = columns.get("options") or ()
    rows = {
        "text_field": columns.get("text"),
        "messages_field": columns.get("messages"),
        "messages_form": "replies" if columns.get("is_tree") else None,
        "prompt_field": columns.get("prompt"),
        "answer_field": columns.get("answer"),
        "first_answer": not options and bool(_LISTS_ALTERNATIVES.match(columns.get("answer") or "")),
        "answer_calls": bool(columns.get("answers_call")),
        "option_fields": options,
        "first_option": columns.get("first_option"),
        "context_fields": ["context", "passage", "input", "question", *filter(None, [columns.get("context")])],
        "history_field": "history",
        "system_field": "system",
        "tools_field": "tools",
        "reasoning_field": columns.get("reasoning"),
        "guessed": True,
    }
    return {
        "rows": rows,
        "keep": columns.get("keep") or (),
        "ignored": columns.get("ignored") or (),
        "marks": columns.get("marks") or (),
        "has_optional_keys": file_format in ("json", "jsonl"),
        "is_lenient": True,
    }
