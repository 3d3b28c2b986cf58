"""The local socket through which `pause`, `resume` and `leave` reach a peer.

Sockets are in a folder that only their user can enter. A request is one word and the reply is a `PeerState` as JSON.
No request is stored, so none can affect a later process.
"""

from __future__ import annotations

import json
import os
import secrets
import selectors
import socket
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, fields
from pathlib import Path

from geo_diloco import system
from geo_diloco.common.observability import size_text
from geo_diloco.config.peer import state_root
from geo_diloco.errors import SlowError
from geo_diloco.system.local_socket import LocalListener, connect

REPLY_S = 30.0
REQUEST_S = 2.0
REPLY_BYTES_MAX = 1 << 16
MANUAL_PAUSE = "on request (until `geo-diloco resume`)"
MEMBER_ROLE = "member"
"""The role of a group's member, which stands for the learner in its folder."""


@dataclass(frozen=True, kw_only=True)
class PeerState:
    """What a running peer reports about itself."""

    run: str
    run_dir: str
    pid: int
    role: str
    state: str
    pause_reasons: Sequence[str] = ()
    steps: int = 0
    tokens_trained: int = 0
    tokens_merged: int = 0
    share: float = 0.0
    unit: str = "tokens"
    person: str = ""
    """The id under which the work is credited. Empty until a syncer has said so."""
    name: str = ""
    person_tokens: int = 0
    """Merged from all of that person's machines."""
    person_share: float = 0.0
    machines: int = 0
    rank: int = 0
    people: int = 0
    tokens_waiting: int = 0
    """Once the learner has left: the work that it has submitted, and that was not merged by then."""
    bytes_up: int = 0
    bytes_down: int = 0

    def contribution_text(self) -> str:
        tokens = self.person_tokens if self.person else self.tokens_merged
        share = self.person_share if self.person else self.share
        text = f"{tokens:,} {self.unit} merged ({share:.1%} of all that was merged)"
        if self.machines > 1:
            text += f" from {self.machines:,} machines"
        if self.rank:
            who = f"{self.name} ({self.person})" if self.name else self.person
            text += f", rank {self.rank:,} of {self.people:,} as {who}"
        if self.tokens_waiting:
            text += f", and {self.tokens_waiting:,} more may still be merged"
        traffic = f"{size_text(self.bytes_up)} up and {size_text(self.bytes_down)} down since its start"
        return f"{text}; this machine: {self.tokens_trained:,} trained, at step {self.steps:,}, {traffic}"


def sockets_of(run: str = "") -> list[Path]:
    """List this user's sockets, optionally of one run. Some may belong to dead processes or other hosts."""
    return sorted((state_root() / "peers").glob(f"*-{run[:8] or '*'}-*-*"))


def send_request(path: Path, request: str, *, timeout_s: float | None = None) -> PeerState | None:
    """Return the peer's state after the request, or None if nothing listens. Raises SlowError or PermissionError."""
    try:
        with connect(path, request.encode(), timeout_s or REPLY_S) as connection, connection.makefile("rb") as reader:
            line = reader.readline(REPLY_BYTES_MAX)
    except (FileNotFoundError, ConnectionError):
        return None
    except (TimeoutError, BlockingIOError) as exc:
        pid = path.name.rpartition("-")[2]
        raise SlowError(f"the peer in process {pid} does not answer; if it is suspended, continue it first") from exc
    if not line.endswith(b"\n"):
        return None
    reply = json.loads(line)
    return PeerState(**{each.name: reply[each.name] for each in fields(PeerState) if each.name in reply})


class CommandServer:
    """Answers requests in its own thread, so it works while training or the event loop is busy."""

    def __init__(self, run: str, handle: Callable[[str], PeerState]) -> None:
        """Raises OSError, or ConfigError if this user has no state folder."""
        folder = state_root().absolute() / "peers"
        host = f"{zlib.crc32(os.fsencode(socket.gethostname())):08x}"  # a cluster's nodes share the home folder
        _remove_dead(folder.glob(f"{host}-*"))
        self.path = folder / f"{host}-{run[:8]}-{secrets.token_hex(3)}-{os.getpid()}"
        self._handle = handle
        self._listener = LocalListener(self.path)
        self._closing, self._closer = socket.socketpair()
        self._thread = threading.Thread(target=self._serve, name="geo_diloco commands", daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        listener = self._listener.socket
        with closing(self._listener), self._closing, selectors.DefaultSelector() as selector:
            for each in (listener, self._closing):
                selector.register(each, selectors.EVENT_READ)
            while all(key.fileobj is listener for key, _ in selector.select()):
                with suppress(OSError), listener.accept()[0] as connection:
                    connection.settimeout(REQUEST_S)
                    state = self._handle(self._listener.read_request(connection).decode(errors="replace"))
                    connection.sendall(json.dumps(asdict(state)).encode() + b"\n")

    def close(self) -> None:
        with suppress(OSError):
            system.remove(self.path)
        with self._closer, suppress(OSError):
            self._closer.send(b"\0")
        self._thread.join(REQUEST_S)


def _remove_dead(paths: Iterator[Path]) -> None:
    for path in paths:
        with suppress(OSError):
            try:
                with connect(path, b"", REPLY_S):
                    pass
            except ConnectionRefusedError:
                path.unlink()
