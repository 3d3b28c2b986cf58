"""Restrict incoming messages to what the sender's role allows, before any other part of the core sees them."""

from __future__ import annotations

from dataclasses import replace

from geo_diloco.protocol.ballots import Ack, Append, Ask, Need, Offer, Release, Serving
from geo_diloco.protocol.events import Received
from geo_diloco.protocol.messages import Goodbye, Hello


def permitted(event: Received) -> Received | None:
    """Return the message as it counts, or None to drop it.

    Only a standby keeps its address. Without one a peer gets neither a serving seat nor a handover.
    """
    message = event.message
    if event.role == "standby":
        return event
    if isinstance(message, Ask | Append | Release | Serving):
        return None
    only_reads = isinstance(message, Need | Goodbye) or (isinstance(message, Hello) and not message.trains)
    if event.role == "viewer" and not only_reads:
        return None
    if isinstance(message, Hello | Offer | Ack) and message.address:
        return replace(event, message=replace(message, address=""))
    return event
