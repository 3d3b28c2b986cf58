"""Decide whether two peers speak the same protocol, and say what to install if they do not."""

from __future__ import annotations

import re
from dataclasses import dataclass

from geo_diloco.common.join_command import install_advice
from geo_diloco.errors import RefusedError
from geo_diloco.manifest import WIRE_VERSION
from geo_diloco.version import __version__

RELEASE_HEADER = "Geo-Release"
"""In the refusal of another wire version: the server's own `user_agent`."""
_VERSION = r"[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}"
_USER_AGENT = re.compile(rf"geo-diloco/({_VERSION})\S{{0,32}} wire/([0-9]{{1,4}})")


@dataclass(frozen=True)
class PeerRelease:
    """The software version and wire version that a peer claims to run."""

    version: str
    """Only digits and dots, since it ends up in a command line."""
    wire: int

    @classmethod
    def from_user_agent(cls, text: str) -> PeerRelease | None:
        """Return None for other software, such as a browser."""
        match = _USER_AGENT.fullmatch(text)
        return cls(match[1], int(match[2])) if match else None

    @property
    def user_agent(self) -> str:
        return f"geo-diloco/{self.version} wire/{self.wire}"

    def __str__(self) -> str:
        return f"geo-diloco {self.version} (wire {self.wire})"


THIS_RELEASE = PeerRelease(__version__, WIRE_VERSION)


def mismatch_text(*, peer: PeerRelease, server: PeerRelease) -> str:
    """Say that two releases cannot work together. The text fits a WebSocket close frame."""
    return f"the run needs {server}, and the peer has {peer}"


class WireMismatch(RefusedError):
    """A server has another wire version than this process."""

    def __init__(self, server: PeerRelease | None) -> None:
        """`server` is None if it has not named its version."""
        upgrade = f"ask the run's owner to upgrade all its peers to {THIS_RELEASE.version}"
        if server is None:
            super().__init__(f"the run has another wire version than {THIS_RELEASE}", remedy=upgrade)
            return
        remedy = install_advice(server.version)
        if server.wire < WIRE_VERSION:
            remedy = f"{upgrade}, or {remedy}"
        super().__init__(mismatch_text(peer=THIS_RELEASE, server=server), remedy=remedy)
