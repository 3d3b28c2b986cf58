"""Serialize, sign, verify and parse entries, snapshots and messages.

Digests and signatures cover `Signed.body` as received, never a re-encoding. The signed bytes start with their purpose,
so an envelope can't pass for an entry. Sizes are checked before parsing. Wrong types, numbers out of range, NaN,
control characters and malformed ids raise RemoteProtocolError. Writing applies the same rules and raises
LocalProtocolError, so the chain never gets an entry that other peers must reject.

A message may have unknown keys, so that a release can add one without a new wire version. Whatever is stored or obeyed
as a whole may not: entries, votes, snapshots, bases and orders.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import re
import types
import typing
import zlib
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NewType, cast

from blake3 import blake3
from pydantic import Field, TypeAdapter, ValidationError
from pydantic.config import ExtraValues
from pydantic_core import PydanticSerializationError

from geo_diloco.common.wording import with_text
from geo_diloco.errors import LocalProtocolError, RemoteProtocolError
from geo_diloco.manifest import FORMAT_VERSION, BootId, BranchId, Digest, PeerId, RunId, Seq, is_omitted
from geo_diloco.migrations.plans import with_own_steps
from geo_diloco.protocol.amendments import Amended, AmendmentOrder
from geo_diloco.protocol.ballots import ELECTORS_MAX, Head, SignedVote, Vote
from geo_diloco.protocol.events import ChainBase
from geo_diloco.protocol.messages import Amendment, Entry, Envelope, Open, Reform, Snapshot
from geo_diloco.protocol.reasons import Text
from geo_diloco.runtime.wire.identity import Identity, verify

Purpose = Literal["entry", "snapshot", "envelope", "order", "amendment", "base", "former"]

MESSAGE_BYTES_MAX = 1 << 20
"""Maximum size of an envelope's body."""
ENTRY_BYTES_MAX = 4 << 20
"""Maximum size of an entry's or a snapshot's body."""
INTEGER_MAX = (1 << 53) - 1
"""The largest accepted integer. It far exceeds any real value, and larger ones lose precision as floats."""
TEXT_CHARACTERS_MAX = 4096
"""Maximum length of a free-text field."""

ORDER_BYTES_MAX = 256 << 10
"""Maximum size of an admin order, which may contain a signed amendment or reform."""
AMENDMENT_BYTES_MAX = 160 << 10
"""Maximum size of an amendment. The largest access policy fits."""

FORMER_PAGE_CHARACTERS = 1 << 20

_LINE_OVERHEAD = 1024
MESSAGE_LINE_BYTES_MAX = 2 * MESSAGE_BYTES_MAX + _LINE_OVERHEAD
"""Maximum size of an envelope on the wire. JSON quoting at most doubles a valid body."""
LINE_BYTES_MAX = 2 * ENTRY_BYTES_MAX + _LINE_OVERHEAD
"""Maximum size of any signed line."""

_BYTES_MAX: dict[str, int] = {
    "entry": ENTRY_BYTES_MAX,
    "snapshot": ENTRY_BYTES_MAX,
    "base": 7 << 20,  # mostly numbers, so it fits into a line when quoted
    "envelope": MESSAGE_BYTES_MAX,
    "order": ORDER_BYTES_MAX,
    "amendment": AMENDMENT_BYTES_MAX,
}


class UnknownContent(RemoteProtocolError):
    """A text has a valid signature, so it is as its author wrote it, but it can't be parsed."""


@dataclass(frozen=True, slots=True)
class Signed:
    """A signed text. `from_line` only parses it; `open_entry` and the other `open_` functions verify it."""

    body: str
    signer: PeerId
    signature: str
    purpose: Purpose = "entry"

    @property
    def digest(self) -> Digest:
        """The BLAKE3 digest of the body's UTF-8 bytes, which identifies an entry on the chain."""
        return Digest(blake3(self.body.encode()).hexdigest())

    def to_line(self) -> str:
        """Serialize as one line of JSON, without a newline."""
        return _SIGNED.dump_json(self).decode()

    @classmethod
    def from_line(cls, line: str | bytes) -> Signed:
        """Parse a signed line without verifying it. Raises RemoteProtocolError if it is malformed."""
        if len(line) > LINE_BYTES_MAX:
            raise RemoteProtocolError(f"signed line of {len(line)} bytes, at most {LINE_BYTES_MAX} are allowed")
        signed = _parse(_SIGNED, line, what="signed line", peer="unknown")
        if not _HEX_64.fullmatch(signed.signer) or not _HEX_128.fullmatch(signed.signature):
            raise RemoteProtocolError("the signed line's signer or signature is not lower-case hex of the right length")
        return signed


def seal_entry(entry: Entry, identity: Identity) -> Signed:
    return _seal(_ENTRY, entry, identity, "entry")


def open_entry(signed: Signed) -> Entry:
    """Verify and parse an entry, including any votes and owner's orders in it.

    The core checks whether the signer is the term's syncer and whether the votes form a majority.
    """
    entry = _open(_ENTRY, signed, "entry")
    if isinstance(entry, Open):
        if entry.syncer != signed.signer:
            raise RemoteProtocolError("`open` entry that names another syncer than its signer", peer=signed.signer)
        if len(entry.votes) > ELECTORS_MAX:
            raise RemoteProtocolError(
                f"`open` entry has {len(entry.votes)} votes, more than {ELECTORS_MAX}", peer=signed.signer
            )
        for vote in entry.votes:
            _check_vote(entry, vote)
    elif isinstance(entry, Amendment):
        header = entry.header
        expected = AmendmentOrder(run=header.run, branch=header.branch, number=entry.number, changes=entry.changes)
        _check_order(entry.order, entry.owner, expected, signed.signer)
    elif isinstance(entry, Reform) and (each := entry.extension) is not None:
        header = entry.header
        expected = AmendmentOrder(run=header.run, branch=header.branch, number=each.number, changes=each.changes)
        if (each.seq, each.branch) != (header.seq, header.branch):
            raise RemoteProtocolError("a reform whose extension names another entry", peer=signed.signer)
        _check_order(each.order, each.owner, expected, signed.signer)
    return entry


def _check_order(order: str, owner: PeerId, expected: AmendmentOrder, sender: PeerId) -> None:
    """Raise RemoteProtocolError unless `owner` signed exactly the amendment `expected`."""
    actual, signer = open_amendment(order)
    if signer != owner or actual != expected:
        raise RemoteProtocolError(f"amendment {expected.number} is not what its owner signed", peer=sender)


def _check_vote(entry: Open, vote: SignedVote) -> None:
    """Verify that the elector signed this vote for this run and branch. The syncer's own vote needs no evidence."""
    if vote.elector == entry.syncer and not vote.evidence:
        return
    actual = open_envelope(vote.evidence)
    expected = Vote(candidate=vote.candidate, head=vote.head, enrolment=vote.enrolment)
    header = entry.header
    if (actual.sender, actual.run, actual.branch, actual.term) != (vote.elector, header.run, header.branch, vote.term):
        raise RemoteProtocolError("`open` entry with a vote of another elector, run, branch or term", peer=entry.syncer)
    if actual.message != expected:
        raise RemoteProtocolError("`open` entry with a vote that its elector did not sign", peer=entry.syncer)


def seal_snapshot(snapshot: Snapshot, identity: Identity) -> Signed:
    return _seal(_SNAPSHOT, snapshot, identity, "snapshot")


def open_snapshot(signed: Signed) -> Snapshot:
    """Verify and parse a snapshot, including the owner's orders in it."""
    snapshot = _open(_SNAPSHOT, signed, "snapshot")
    for each in snapshot.amended:
        expected = AmendmentOrder(run=snapshot.run, branch=each.branch, number=each.number, changes=each.changes)
        _check_order(each.order, each.owner, expected, signed.signer)
    return snapshot


def seal_base(base: ChainBase, identity: Identity) -> Signed:
    """Sign a base without its former contributors. `seal_former` signs those."""
    return _seal(_BASE, dataclasses.replace(base, former=""), identity, "base")


def seal_former(base: ChainBase, identity: Identity) -> tuple[Signed, ...]:
    """Sign a base's former contributors, in as many pages as they need."""
    starts = range(0, len(base.former), FORMER_PAGE_CHARACTERS)
    bodies = (
        _page_heading(base, number, len(starts)) + base.former[start : start + FORMER_PAGE_CHARACTERS]
        for number, start in enumerate(starts)
    )
    return tuple(
        Signed(body, identity.peer_id, identity.sign(_signed_bytes("former", body.encode())), "former")
        for body in bodies
    )


def _page_heading(base: ChainBase, number: int, count: int) -> str:
    return f"{base.position.head_digest} {number + 1}/{count}\n"


def _open_former(base: ChainBase, pages: Sequence[Signed], signer: PeerId) -> str:
    parts = []
    for number, page in enumerate(pages):
        heading = _page_heading(base, number, len(pages))
        is_signed = verify(signer, _signed_bytes("former", page.body.encode("utf-8", "replace")), page.signature)
        if not (is_signed and page.body.startswith(heading)):
            raise RemoteProtocolError("the former contributors are incomplete, or not this base's", peer=signer)
        parts.append(page.body.removeprefix(heading))
    if not _FORMER_LINES.fullmatch(text := "".join(parts)):
        raise RemoteProtocolError("the former contributors are malformed", peer=signer)
    return text


def open_base(signed: Signed, run: RunId, former: Sequence[Signed] = ()) -> ChainBase:
    """Verify the signature and the owner's orders. `proof.check_base` decides whether to trust the signer."""
    base = _open(_BASE, signed, "base")
    for each in base.position.amended:
        expected = AmendmentOrder(run=run, branch=each.branch, number=each.number, changes=each.changes)
        _check_order(each.order, each.owner, expected, signed.signer)
    return dataclasses.replace(base, former=_open_former(base, former, signed.signer))


def seal_envelope(envelope: Envelope, identity: Identity) -> str:
    if envelope.sender != identity.peer_id:
        raise LocalProtocolError(f"peer {identity.peer_id[:8]} can't sign an envelope from {envelope.sender[:8]}")
    return _seal(_ENVELOPE, envelope, identity, "envelope").to_line()


def open_envelope(text: str | bytes | Signed) -> Envelope:
    """Verify the sender's signature and parse an envelope. `ControlLink` checks run, receiver, nonce and number."""
    signed = text if isinstance(text, Signed) else Signed.from_line(text)
    envelope = _open(_ENVELOPE, signed, "envelope", extra="ignore")
    if isinstance(envelope.message, Vote):  # its text goes into an `open` entry
        _parse(_ENVELOPE, signed.body, what="vote", peer=signed.signer)
    if envelope.sender != signed.signer:
        raise RemoteProtocolError("envelope signed by another peer than its sender", peer=signed.signer)
    return envelope


@dataclass(frozen=True, kw_only=True, slots=True)
class Order:
    """An admin command for a running peer, signed with that peer's key or the run owner's."""

    run: RunId
    nonce: str
    """A single-use value that the receiving peer issued, which prevents replay."""
    wish: Literal["hand_over", "amend", "reform", "rollback"]
    to: PeerId | None = None
    """The peer to hand over to, or None for the best candidate."""
    signed: str = ""
    """The order's argument: a signed amendment, a signed `reform` entry, or a snapshot's number for a rollback."""


def seal_order(order: Order, identity: Identity) -> str:
    return _seal(_ORDER, order, identity, "order").to_line()


def open_order(text: str | bytes) -> tuple[Order, PeerId]:
    """Verify and parse an order, and return it with its signer."""
    signed = Signed.from_line(text)
    return _open(_ORDER, signed, "order"), signed.signer


def seal_amendment(order: AmendmentOrder, identity: Identity) -> str:
    return _seal(_AMENDMENT, order, identity, "amendment").to_line()


def open_amendment(text: str) -> tuple[AmendmentOrder, PeerId]:
    """Verify and parse an amendment order, and return it with its signer."""
    signed = Signed.from_line(text)
    return _open(_AMENDMENT, signed, "amendment"), signed.signer


# ---- compressing lines --------------------------------------------------------------------------------------------

_PACKED_FROM = 4096
"""Lines with fewer characters than this are sent uncompressed."""


def pack_line(line: str) -> str | bytes:
    """Compress a long signed line for a control connection, and return a short one unchanged.

    A commit with a thousand participants is mostly hex digits and quotes, and shrinks to a fifth. Pack it once for all
    receivers.
    """
    return line if len(line) < _PACKED_FROM else zlib.compress(line.encode(), 1)


def unpack_line(packed: bytes, *, bytes_max: int) -> str:
    """Decompress a packed line. Raises RemoteProtocolError if it is malformed or expands beyond `bytes_max`."""
    decompressor = zlib.decompressobj()
    try:
        line = decompressor.decompress(packed, bytes_max)
        if not decompressor.eof or decompressor.unused_data:
            raise RemoteProtocolError(f"the packed line is truncated or exceeds {bytes_max} bytes")
        return line.decode()
    except (zlib.error, UnicodeDecodeError) as exc:
        raise RemoteProtocolError("the packed line can't be unpacked") from exc


# ---- sealing and opening ---------------------------------------------------------------------------------------

_SIGNED: TypeAdapter[Signed] = TypeAdapter(Signed)
_ENTRY: TypeAdapter[Entry] = TypeAdapter(Annotated[Entry, Field(discriminator="kind")])
_SNAPSHOT: TypeAdapter[Snapshot] = TypeAdapter(Snapshot)
_BASE: TypeAdapter[ChainBase] = TypeAdapter(ChainBase)
_ENVELOPE: TypeAdapter[Envelope] = TypeAdapter(Envelope)
_ORDER: TypeAdapter[Order] = TypeAdapter(Order)
_AMENDMENT: TypeAdapter[AmendmentOrder] = TypeAdapter(AmendmentOrder)


def _signed_bytes(purpose: Purpose, body: bytes) -> bytes:
    return f"geo-diloco {purpose} {FORMAT_VERSION}\n".encode() + body


def _seal[T](adapter: TypeAdapter[T], value: T, identity: Identity, purpose: Purpose) -> Signed:
    value = with_text(value)
    try:
        _check(value)
        body = adapter.dump_json(value, exclude=_omitted(value) or None, warnings="error")
    except (_BadValue, PydanticSerializationError, UnicodeError) as exc:
        raise LocalProtocolError(f"can't sign an invalid {purpose}: {exc}") from exc
    if len(body) > _BYTES_MAX[purpose]:
        raise LocalProtocolError(f"{purpose} of {len(body)} bytes, at most {_BYTES_MAX[purpose]} may be sent")
    return Signed(body.decode(), identity.peer_id, identity.sign(_signed_bytes(purpose, body)), purpose)


def _omitted(value: Any) -> dict[Any, Any]:
    """Return the unset optional fields of a value at any depth, in the form of pydantic's `exclude`."""
    found: dict[Any, Any] = {}
    if isinstance(value, tuple):
        found = dict(enumerate(map(_omitted, value)))
    for spec in _fields_to_search(cast(Hashable, type(value))):
        item = getattr(value, spec.name)
        found[spec.name] = is_omitted(spec, item) or _omitted(item)
    return {key: inner for key, inner in found.items() if inner}


@functools.cache
def _fields_to_search(kind: Any) -> tuple[dataclasses.Field[Any], ...]:
    """Return the fields of a dataclass that are optional or can contain an optional field."""
    if not dataclasses.is_dataclass(kind):
        return ()

    def contains(hint: Any) -> bool:
        return bool(_fields_to_search(hint)) or any(map(contains, typing.get_args(hint)))

    hints, specs = typing.get_type_hints(kind), dataclasses.fields(kind)
    return tuple(each for each in specs if is_omitted(each, each.default) or contains(hints[each.name]))


def _open[T](adapter: TypeAdapter[T], signed: Signed, purpose: Purpose, *, extra: ExtraValues = "forbid") -> T:
    if signed.purpose != purpose:
        raise RemoteProtocolError(f"expected a signed {purpose}, got a signed {signed.purpose}", peer=signed.signer)
    if len(signed.body) > _BYTES_MAX[purpose]:
        raise RemoteProtocolError(f"the {purpose} exceeds {_BYTES_MAX[purpose]} bytes", peer=signed.signer)
    body = signed.body.encode("utf-8", "replace")
    if len(body) > _BYTES_MAX[purpose]:
        raise RemoteProtocolError(f"the {purpose} exceeds {_BYTES_MAX[purpose]} bytes", peer=signed.signer)
    if not verify(signed.signer, _signed_bytes(purpose, body), signed.signature):
        raise RemoteProtocolError(f"the {purpose}'s signature is invalid", peer=signed.signer)
    value = _parse(adapter, signed.body, what=purpose, peer=signed.signer, extra=extra, error=UnknownContent)
    try:
        _check(value)
    except _BadValue as exc:
        raise RemoteProtocolError(f"{purpose}: {exc}", peer=signed.signer) from exc
    return with_own_steps(value)


def _parse[T](
    adapter: TypeAdapter[T],
    text: str | bytes,
    *,
    what: str,
    peer: str,
    extra: ExtraValues = "forbid",
    error: type[RemoteProtocolError] = RemoteProtocolError,
) -> T:
    try:
        return adapter.validate_json(text, strict=True, extra=extra)
    except ValidationError as exc:
        first = exc.errors(include_url=False, include_context=False, include_input=False)[0]
        place = ".".join(str(part)[:40] for part in first["loc"][:6])
        raise error(f"invalid {what} at {place or 'the top level'}: {first['msg'][:200]}", peer=peer) from exc
    except (ValueError, RecursionError) as exc:
        raise RemoteProtocolError(f"{what} is not valid JSON text", peer=peer) from exc


# ---- checks beyond types: ranges, alphabets and lengths --- ------------------------------------------------------


class _BadValue(ValueError):
    pass


_HEX_128 = re.compile(r"[0-9a-f]{128}")
_HEX_64 = re.compile(r"[0-9a-f]{64}")
_HEX_40 = re.compile(r"[0-9a-f]{40}")
_HEX_16 = re.compile(r"[0-9a-f]{16}")
_HEX_64_OR_EMPTY = re.compile(r"(?:[0-9a-f]{64})?")
_FORMER_LINES = re.compile(r"(?:[0-9a-f]{64},(?:0|[1-9][0-9]{0,39}),[1-9][0-9]{0,15}\n)*+")
_ALPHABETS: dict[object, re.Pattern[str]] = {
    PeerId: _HEX_64,
    Digest: _HEX_64,
    BranchId: _HEX_64_OR_EMPTY,
    RunId: _HEX_40,
    BootId: _HEX_16,
}
_SIGNED_FIELDS = {(Amendment, "order"), (Amended, "order"), (Order, "signed")}
"""The fields that hold a nested signed line, which is checked when it is opened."""
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def _check(value: object) -> None:
    """Validate the fields of a dataclass or named tuple recursively. Raises _BadValue, which names the field."""
    for name, check in _checks_of(cast(Hashable, type(value))):
        try:
            check(getattr(value, name))
        except _BadValue as exc:
            raise _BadValue(f"{name}: {exc}") from exc


@functools.cache
def _checks_of(kind: Hashable) -> tuple[tuple[str, Callable[[Any], None]], ...]:
    assert isinstance(kind, type)
    hints = typing.get_type_hints(kind)
    if kind is Head:  # an empty chain has no head digest
        hints["digest"] = Digest | Literal[""]
    names = [field.name for field in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else hints
    return tuple((name, _check_for(hints[name])) for name in names if (kind, name) not in _SIGNED_FIELDS)


def _check_for(hint: Any) -> Callable[[Any], None]:
    if hint == Text:
        return _check_text
    if hint in _ALPHABETS:
        return functools.partial(_check_alphabet, _ALPHABETS[hint])
    if hint is Seq:  # -1 stands for an empty chain
        return functools.partial(_check_integer, minimum=-1)
    if isinstance(hint, NewType):
        return _check_for(hint.__supertype__)
    if dataclasses.is_dataclass(hint) or (isinstance(hint, type) and issubclass(hint, tuple)):
        return _check
    origin = typing.get_origin(hint)
    if origin is tuple and typing.get_args(hint)[-1] is not ...:
        return functools.partial(_check_each, tuple(map(_check_for, typing.get_args(hint))))
    if origin is tuple:
        return functools.partial(_check_all, _check_for(typing.get_args(hint)[0]))
    if origin in (typing.Union, types.UnionType):
        return _check_for_union(typing.get_args(hint))
    return cast(Callable[[Any], None], {int: _check_integer, float: _check_float, str: _check_text}.get(hint, _accept))


def _check_for_union(members: tuple[Any, ...]) -> Callable[[Any], None]:
    """Return the check for `X | None`, `Digest | Literal[""]` or a union of dataclasses."""
    if all(dataclasses.is_dataclass(member) for member in members):
        return _check
    exempt = {None} if type(None) in members else set()
    for member in members:
        if typing.get_origin(member) is Literal:
            exempt.update(typing.get_args(member))
    others = [m for m in members if m is not type(None) and typing.get_origin(m) is not Literal]
    if not others:
        return _accept
    (rest,) = others
    check = _check_for(rest)
    return lambda value: None if value in exempt else check(value)


def _check_all(check: Callable[[Any], None], values: tuple[Any, ...]) -> None:
    for value in values:
        check(value)


def _check_each(checks: tuple[Callable[[Any], None], ...], values: tuple[Any, ...]) -> None:
    for check, value in zip(checks, values, strict=True):
        check(value)


def _check_alphabet(alphabet: re.Pattern[str], value: str) -> None:
    if not alphabet.fullmatch(value):
        raise _BadValue(f"{value[:80]!r} is not {alphabet.pattern}")


def _check_integer(value: int, *, minimum: int = 0) -> None:
    if not minimum <= value <= INTEGER_MAX:
        raise _BadValue(f"integer outside {minimum} to {INTEGER_MAX}")


def _check_float(value: float) -> None:
    if not math.isfinite(value):
        raise _BadValue(f"{value} is not a finite number")


def _check_text(value: str) -> None:
    if len(value) > TEXT_CHARACTERS_MAX:
        raise _BadValue(f"text of {len(value)} characters, at most {TEXT_CHARACTERS_MAX} are allowed")
    if _CONTROL.search(value):
        raise _BadValue("text with control characters")


def _accept(value: object) -> None:
    pass
