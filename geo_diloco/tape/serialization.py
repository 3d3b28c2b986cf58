"""Convert events and effects to JSON and back.

Parsing is exact, and raises a TapeError that names the invalid field. It is meant for this machine's own tapes and
checkpoint accounts. Data from other peers is parsed by `runtime/wire/signed.py`.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
import typing
from collections.abc import Sequence
from typing import Any, cast

from pydantic import TypeAdapter, ValidationError
from pydantic_core import SchemaValidator, core_schema

from geo_diloco.errors import TapeError
from geo_diloco.manifest import is_omitted
from geo_diloco.protocol import effects as effect_types
from geo_diloco.protocol import events as event_types
from geo_diloco.protocol.effects import Effect, Send
from geo_diloco.protocol.events import Event

TAPE_VERSION = 5
_SCALARS = frozenset({int, float, str, bool, type(None)})
_SORTED_JSON = json.JSONEncoder(sort_keys=True, separators=(",", ":"), check_circular=False)


def effects_hash(effects: Sequence[Effect]) -> str:
    """Return 16 hex digits that identify the effects and their order."""
    messages: dict[int, Any] = {}
    records = [_effect_json(effect, messages) for effect in effects]
    return hashlib.blake2s(_SORTED_JSON.encode(records).encode(), digest_size=8).hexdigest()


def _effect_json(effect: Effect, messages: dict[int, Any]) -> dict[str, Any]:
    """Like `to_json`, but convert a message that goes to many peers only once. `messages` caches them by id."""
    if not isinstance(effect, Send):
        return to_json(effect)
    message = messages.get(id(effect.message))
    if message is None:
        message = messages[id(effect.message)] = plain(effect.message)
    names = _field_names(Send)
    return {"type": "Send", **{name: getattr(effect, name) for name in names if name != "message"}, "message": message}


def to_json(thing: Event | Effect) -> dict[str, Any]:
    """Convert an event or effect to JSON values, with its class name under `type`."""
    return {"type": type(thing).__name__, **plain(thing)}


def plain(thing: Any) -> Any:
    """Convert a dataclass to JSON values, without its class name."""
    if isinstance(thing, (tuple, list)):
        return [item if type(item) in _SCALARS else plain(item) for item in thing]
    kind: type = type(thing)
    if not hasattr(kind, "__dataclass_fields__"):
        return thing
    fields = {}
    for name in _field_names(kind):
        value = getattr(thing, name)
        fields[name] = value if type(value) in _SCALARS else plain(value)
    for name, spec in _optional_fields(kind).items():
        if is_omitted(spec, getattr(thing, name)):
            del fields[name]
    return fields


@functools.cache
def _field_names(kind: type) -> tuple[str, ...]:
    return tuple(each.name for each in dataclasses.fields(kind))


@functools.cache
def _optional_fields(kind: type) -> dict[str, dataclasses.Field[Any]]:
    return {each.name: each for each in dataclasses.fields(kind) if is_omitted(each, each.default)}


def from_json(record: dict[str, Any], *, where: str = "record") -> Event | Effect:
    """Parse an event or effect that `to_json` wrote. Raises TapeError for anything else."""
    fields = dict(record)
    name = fields.pop("type", None)
    kind = _KINDS.get(name) if isinstance(name, str) else None
    if kind is None:
        raise TapeError(f"{where}: unknown type {name!r}")
    return cast("Event | Effect", build(kind, fields, where))


def build(kind: type, fields: object, where: str) -> Any:
    """Build a dataclass from its fields, validated against its type hints. Raises TapeError."""
    try:
        return _validator(kind).validate_python(fields, extra="forbid")
    except ValidationError as error:
        first = error.errors()[0]
        place = ".".join(map(str, (kind.__name__, *first["loc"])))
        raise TapeError(f"{where}: {place}: {first['msg']}, found {first['input']!r:.200}") from error


_KINDS: dict[str, type] = {
    kind.__name__: kind for kind in (*typing.get_args(event_types.Event), *typing.get_args(effect_types.Effect))
}


@functools.cache
def _validator(kind: type) -> SchemaValidator:
    return SchemaValidator(_exact(TypeAdapter(kind).core_schema))


def _exact(schema: Any) -> Any:
    """Forbid every conversion of scalars, even of 1 to 1.0: replay hashes their text."""
    if isinstance(schema, list):
        return [_exact(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    if schema.get("type") == "float":
        return core_schema.union_schema([core_schema.int_schema(strict=True), core_schema.float_schema(strict=True)])
    if schema.get("type") in ("int", "str", "bool"):
        return schema | {"strict": True}
    return {key: _exact(value) for key, value in schema.items()}
