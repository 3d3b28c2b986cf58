"""The owner's signed list of a run's relays. It holds their secrets, so only the founder and standbys exchange it."""

from __future__ import annotations

from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from geo_diloco.common.relay_address import RELAYS_MAX, parse_relays, relays_text
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import PeerId
from geo_diloco.runtime.wire.identity import Identity, verify

RELAY_LIST_BYTES_MAX = 16 << 10
FORMER_MAX = 4 * RELAYS_MAX
_STATEMENT = b"geo-diloco relay list 1\n"

RelaysText = Annotated[str, AfterValidator(lambda text: relays_text(parse_relays(text))), Field(repr=False)]


class RelayList(BaseModel):
    """On the wire, a line with the signature precedes the JSON. Readers ignore unknown keys."""

    model_config = ConfigDict(frozen=True, strict=True)

    run: str
    serial: int = 0
    relays: RelaysText = ""
    former: Annotated[list[str], Field(max_length=FORMER_MAX)] = []
    """The endpoints that earlier lists had, the newest first."""

    def signed(self, owner: Identity) -> bytes:
        body = self.model_dump_json().encode()
        return owner.sign(_STATEMENT + body).encode() + b"\n" + body

    @classmethod
    def verified(cls, data: bytes, *, run: str, owner: PeerId) -> RelayList:
        """Raises RemoteProtocolError unless the owner has signed `data` for this run."""
        signature, _, body = data.partition(b"\n")
        if not verify(owner, _STATEMENT + body, signature.decode("ascii", "replace")):
            raise RemoteProtocolError("the list of relays lacks the owner's signature")
        try:
            found = cls.model_validate_json(body)
        except ValidationError:  # its message could quote a secret
            raise RemoteProtocolError("the list of relays is malformed") from None
        if found.run != run:
            raise RemoteProtocolError("the list of relays is another run's")
        return found
