"""Define the answer to a request for a place, and the list that a syncer sends to its standbys."""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, Field

from geo_diloco.errors import RemoteProtocolError

PLACE_BYTES_MAX = 1024
PLACE_LIST_BYTES_MAX = 8 << 20
FULL = "full"
"""The code of the `Refuse` for a learner without a place."""
USED_UP = "used-up"
"""The code of the HTTP refusal, and the reason of the denial, for one machine too many on an invite."""

_Key = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
_Count = Annotated[int, Field(ge=0, lt=1 << 31)]


class PlaceAnswer(BaseModel, frozen=True):
    position: _Count = 0
    """The position in the waiting list, or 0 for a machine that may take part."""
    num_waiting: _Count = 0
    places: _Count = 0
    """0 if this machine needs no place."""
    wait_s: _Count | None = None
    is_finished: bool = False


class PlaceList(BaseModel, frozen=True):
    holders: list[_Key] = []
    waiting: list[_Key] = []
    machines: dict[_Key, list[_Key]] = {}
    """The peers that have used each limited invite, by its key."""


def parse_places[Body: (PlaceAnswer, PlaceList)](kind: type[Body], body: bytes) -> Body:
    """Parse a peer's bytes. Raises RemoteProtocolError."""
    try:
        return kind.model_validate_json(body)
    except ValueError as exc:
        raise RemoteProtocolError("malformed message about places") from exc
