"""Read the messages of Slack's export as their readers saw them."""

from __future__ import annotations

import re
from typing import Any

_WRITTEN_SUBTYPES = (None, "bot_message", "thread_broadcast", "reply_broadcast", "file_share", "me_message")
_MARKUP = re.compile(r"<([^<>|]+)(?:\|([^<>]*))?>")


def written(message: dict[str, Any]) -> dict[str, Any] | None:
    """Return a message with plain text, or None for a notice, such as that someone has joined."""
    text = message.get("text")
    if message.get("subtype") not in _WRITTEN_SUBTYPES or not isinstance(text, str):
        return None
    text = _MARKUP.sub(_shown, text)
    return message | {"text": text.replace("&lt;", "<").replace("&gt;", ">").replace("&amp;", "&")}


def thread_of(message: dict[str, Any], *, is_answer: bool) -> str:
    """Return "" for the channel itself. An answer that begins a thread stays there, behind its question."""
    thread = message.get("thread_ts")
    begins_thread = thread == message.get("ts")
    return "" if thread is None or (is_answer and begins_thread) else str(thread)


def _shown(markup: re.Match[str]) -> str:
    target = markup[1]
    label = markup[2]
    if target.startswith("!"):
        return label or f"@{target[1:]}"
    if target.startswith(("@", "#")):
        return target[0] + (label or target[1:])
    if not label:
        return target
    return label if target.partition(":")[2].strip("/") == label or target == label else f"{label} ({target})"
