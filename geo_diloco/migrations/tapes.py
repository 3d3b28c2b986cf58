"""Bring the records of older tapes into today's form, so that they can be read. They are not executed again."""

from __future__ import annotations

from typing import Any

OLDEST_TAPE_VERSION = 3
_UNRECORDED_WIRE_VERSION = 5
_REPLAYING_RELEASES = dict.fromkeys(range(12), "0.15.0")
"""By revision of the core. When you raise `CORE_REVISION`, add the last release that had the former one."""


def replaying_release(revision: int) -> str:
    """Name a release that can replay the events of another revision."""
    version = _REPLAYING_RELEASES.get(revision)
    return f"geo-diloco {version}" if version else "the release that recorded them"


def complete_boot(record: dict[str, Any]) -> None:
    """Add the fields that the first releases left out of a `boot` record."""
    if isinstance(record.get("hello"), dict):
        record["hello"].setdefault("wire_version", _UNRECORDED_WIRE_VERSION)
    if isinstance(record.get("rules"), dict):
        record["rules"].setdefault("revision", 0)


def drop_negotiation(record: dict[str, Any]) -> None:
    """Remove the fields of an `event` record by which peers told each other what their releases could do."""
    if record.get("type") == "Connected":
        for name in ("knows_collectors", "knows_limits", "takes_dense_closing"):
            record.pop(name, None)
    elif isinstance(message := record.get("message"), dict):
        message.pop("obeys_limits", None)
