"""Parse and format the address that `geo-diloco relay` prints."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field

RELAY_FORM = "relay://SECRET@HOST:PORT, as `geo-diloco relay` prints it"
RELAYS_MAX = 4
"""An invite has room for a server's address at this many relays."""
SECRET = re.compile(r"[A-Za-z0-9_-]{16,128}")
_ADDRESS = re.compile(
    rf"relay://(?P<secret>{SECRET.pattern})@"
    r"(?P<endpoint>(?:[A-Za-z0-9._-]{1,200}|\[[0-9A-Fa-f:.]{2,45}\]):(?P<port>[0-9]{1,5}))/?"
)


@dataclass(frozen=True)
class RelayAddress:
    """Where a relay listens, and the secret that lets a founder or standby register there."""

    endpoint: str
    """The `host:port` of the bootstrap's HTTP server."""
    secret: str = field(repr=False)

    @classmethod
    def parse(cls, text: str) -> RelayAddress:
        """Raises ValueError, whose message does not quote the text."""
        match = _ADDRESS.fullmatch(text.strip())
        if match is None or not 0 < int(match["port"]) < 65536:
            raise ValueError(f"wanted {RELAY_FORM}")
        return cls(match["endpoint"], match["secret"])

    def to_string(self) -> str:
        return f"relay://{self.secret}@{self.endpoint}"

    @property
    def bootstrap_url(self) -> str:
        """The URL of the bootstrap that hosts the relay."""
        return f"http://{self.endpoint}"


def parse_relays(text: str) -> tuple[RelayAddress, ...]:
    """Parse addresses that commas separate. Raises ValueError, whose message does not quote the text."""
    return tuple(dict.fromkeys(RelayAddress.parse(each) for each in text.split(","))) if text else ()


def relays_text(relays: Iterable[RelayAddress]) -> str:
    """Invert `parse_relays`."""
    return ",".join(each.to_string() for each in relays)
