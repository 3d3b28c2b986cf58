"""The messages between a relay and the peers that use it, one JSON object per line.

A founder or standby keeps one connection open, its *registration*, and opens one more for each client:

    client                    relay                    server
                                | <--- Introduce -------- |
                                | ---- Challenge -------> |
                                | <--- Register --------- |
                                | ---- RelayReport -----> |   also the answer to each Ping
       | ---- Connect --------> |                         |
                                | ---- Incoming --------> |
                                | <--- Accept ----------- |   on a new connection
       | <--- CircuitOpen ----- |                         |
       | <================= TLS, unread ================> |

The relay also sends `Wanted` to a server whose piece a client requests from the cache (`cache.py`).
"""

from __future__ import annotations

import hmac
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, TypeAdapter, ValidationError

from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import PeerId
from geo_diloco.runtime.wire.identity import Identity, verify
from geo_diloco.runtime.wire.urls import ROUTE

FIRST_BYTE = b"{"
"""Tells a relay's connections from HTTP requests to the same port."""
LINE_BYTES_MAX = 1024
PING_S = 3.0
SILENCE_S = 15.0
"""Either end drops a registration on which nothing has arrived for this long."""
ACCEPT_S = 8.0
"""How long a relay waits for a server to dial back."""

_Token = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]
_Endpoint = Annotated[str, Field(pattern=r"^([0-9.]{7,15}|\[[0-9a-f:.]{2,45}\]):[0-9]{1,5}$")]
_Amount = Annotated[float, Field(ge=0, le=1e30)]


class _RelayMessage(BaseModel):
    """Readers ignore unknown keys."""

    model_config = ConfigDict(frozen=True, strict=True, allow_inf_nan=False)

    def to_line(self) -> bytes:
        return self.model_dump_json(exclude_none=True).encode() + b"\n"


# ---- to the relay


class Introduce(_RelayMessage):
    type: Literal["introduce"] = "introduce"


class Register(_RelayMessage):
    """Claims the route of `peer`. It proves the relay's secret and the peer's key without revealing either."""

    type: Literal["register"] = "register"
    peer: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
    run: Annotated[str, Field(pattern=r"^[0-9a-f]{40}$")]
    process: _Token
    """A random id, which tells a server that reconnects from a second process with its key."""
    local: _Endpoint | None = None
    """Where machines on the server's own network can reach it."""
    proof: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
    signature: Annotated[str, Field(pattern=r"^[0-9a-f]{128}$")]

    @classmethod
    def create(
        cls, identity: Identity, secret: str, nonce: str, *, run: str, process: str, local: str | None
    ) -> Register:
        proof = _proof(secret, nonce, identity.peer_id, run, process, local)
        signature = identity.sign(_signed_text(proof))
        return cls(peer=identity.peer_id, run=run, process=process, local=local, proof=proof, signature=signature)

    def knows(self, secret: str, nonce: str) -> bool:
        return hmac.compare_digest(self.proof, _proof(secret, nonce, self.peer, self.run, self.process, self.local))

    def is_signed(self) -> bool:
        """The signature covers the proof, so it is useless at a relay with another secret or nonce."""
        return verify(PeerId(self.peer), _signed_text(self.proof), self.signature)


def _proof(secret: str, nonce: str, peer: str, run: str, process: str, local: str | None) -> str:
    statement = "\n".join((nonce, peer, run, process, local or ""))
    return hmac.new(secret.encode(), statement.encode(), "sha256").hexdigest()


def _signed_text(proof: str) -> bytes:
    return f"geo-diloco relay registration 1\n{proof}".encode()


class Ping(_RelayMessage):
    type: Literal["ping"] = "ping"


class Returning(_RelayMessage):
    """Sent before a server drops a registration that it will open again. A close without it means that it stopped."""

    type: Literal["returning"] = "returning"


class Connect(_RelayMessage):
    type: Literal["connect"] = "connect"
    route: Annotated[str, Field(pattern=rf"^{ROUTE}$")]
    prefers_direct: bool = False
    """Whether the relay may answer with `Nearby`."""


class Accept(_RelayMessage):
    type: Literal["accept"] = "accept"
    ticket: _Token


# ---- from the relay


class Challenge(_RelayMessage):
    type: Literal["challenge"] = "challenge"
    nonce: _Token
    has_cache: bool = False


class RelayReport(_RelayMessage):
    """Running totals, from whose differences a server computes the relay's load."""

    type: Literal["report"] = "report"
    time_s: _Amount
    busy_s: _Amount
    """The processor time of the relay's event loop."""
    run_bytes: _Amount
    held_s: _Amount
    """How long the rate limit has held back some of the run's traffic."""
    limit_bytes_per_s: _Amount
    """The limit for all runs together, or 0."""


class Incoming(_RelayMessage):
    type: Literal["incoming"] = "incoming"
    ticket: _Token
    source: Annotated[str, Field(pattern=r"^[0-9a-f:.]{2,45}$")]
    """The client's IP address."""


class Wanted(_RelayMessage):
    """Asks a server to put a piece into the cache, at the URL that `ticket` names."""

    type: Literal["wanted"] = "wanted"
    ticket: _Token
    name: _Token
    piece: Annotated[int, Field(ge=0)]


class CircuitOpen(_RelayMessage):
    type: Literal["open"] = "open"


class Nearby(_RelayMessage):
    """The client and the server reach the relay from the same network, so `address` may work directly."""

    type: Literal["nearby"] = "nearby"
    address: _Endpoint


RefusalCode = Literal[
    "off", "malformed", "wrong-secret", "wrong-key", "in-use", "full", "over-limit", "offline", "left", "no-answer"
]


class RelayRefusal(_RelayMessage):
    type: Literal["refusal"] = "refusal"
    code: Annotated[str, Field(pattern=r"^[a-z-]{1,32}$")]
    """A `RefusalCode`, unless the relay has a newer release."""


_ToRelay = Introduce | Register | Ping | Returning | Connect | Accept
_FromRelay = Challenge | RelayReport | Incoming | Wanted | CircuitOpen | Nearby | RelayRefusal
RelayMessage = _ToRelay | _FromRelay
_MESSAGES: TypeAdapter[RelayMessage] = TypeAdapter(Annotated[RelayMessage, Field(discriminator="type")])


def parse_line(line: bytes) -> RelayMessage:
    """Raises RemoteProtocolError."""
    if len(line) > LINE_BYTES_MAX:
        raise RemoteProtocolError(f"a relay's message has at most {LINE_BYTES_MAX} bytes")
    try:
        return _MESSAGES.validate_json(line)
    except ValidationError as exc:
        raise RemoteProtocolError("not a relay's message") from exc
