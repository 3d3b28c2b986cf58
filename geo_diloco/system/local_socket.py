"""A socket that is named by a path, and that only its own user can talk to.

It is a Unix socket where possible. Python has none on Windows, and macOS allows only short paths. The path is then a
private file with a loopback port and a secret, such as `49731 9f86d0...`, which the listener keeps locked.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from geo_diloco.system import files

_PATH_BYTES_MAX = 103
_REQUEST_BYTES_MAX = 128
_LOOPBACK = "127.0.0.1"
_SOCKET_HOST = re.compile(r"([0-9a-f]{32})\.socket\.localhost")
SOCKET_PORT = 1
"""Completes the address of a server that has a `socket_host`. Nothing listens on it."""


def socket_host(name: str) -> str:
    """Return the host name that stands for a server without a port. `name` is 32 hexadecimal digits.

    On Windows, such a server takes a loopback port after all.
    """
    return _LOOPBACK if sys.platform == "win32" else f"{name}.socket.localhost"


def socket_name(host: str) -> str:
    """Invert `socket_host`. Return "" for any other host."""
    return match[1] if (match := _SOCKET_HOST.fullmatch(host)) else ""


def server_socket_address(name: str) -> str:
    """Return the Unix socket of a server without a port. As on loopback, it must authenticate its clients."""
    if sys.platform == "linux":
        return f"\0geo-diloco server {name}"
    return os.path.join(tempfile.gettempdir(), f"geo-diloco-{name}")


class LocalListener:
    """Listens at a path, in a folder that it makes private. Raises OSError."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        files.make_private(path.parent)
        draft = path.with_name(secrets.token_hex(8))  # a socket looks dead until it listens
        self._secret = b""
        with ExitStack() as stack:
            if _fits_unix_socket(path):
                self.socket = stack.enter_context(_unix_socket())
                with _unix_address(draft) as address:
                    self.socket.bind(address)
                self.socket.listen()
            else:
                self.socket = stack.enter_context(socket.create_server((_LOOPBACK, 0)))
                self._secret = secrets.token_hex(16).encode()
                handle = files.open_descriptor(draft, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
                stack.callback(os.close, handle)
                files.pwrite(handle, b"%d %s" % (self.socket.getsockname()[1], self._secret), 0)
                files.lock(handle)
            files.rename(draft, path)
            self.close = stack.pop_all().close

    def read_request(self, connection: socket.socket) -> bytes:
        """Read the short request of an accepted connection. Raises PermissionError if it lacks the secret."""
        received = connection.recv(_REQUEST_BYTES_MAX)
        if not secrets.compare_digest(received[: len(self._secret)], self._secret):
            raise PermissionError
        return received.removeprefix(self._secret)


@contextmanager
def connect(path: Path, request: bytes, timeout_s: float) -> Iterator[socket.socket]:
    """Send a short request, and yield the connection.

    Raises PermissionError for another user's listener, and ConnectionRefusedError for a dead one.
    """
    if sys.platform != "win32" and path.stat().st_uid != os.geteuid():
        raise PermissionError
    if path.is_socket():
        with _unix_socket() as connection, _unix_address(path) as address:
            connection.settimeout(timeout_s)
            connection.connect(address)
            connection.sendall(request)
            yield connection
    else:
        port, secret = _read_port_file(path)
        with socket.create_connection((_LOOPBACK, port), timeout_s) as connection:
            connection.sendall(secret + request)
            yield connection


def _read_port_file(path: Path) -> tuple[int, bytes]:
    if path.is_file():
        with files.open_file(path) as file:
            try:
                files.lock(file.fileno())
            except BlockingIOError:  # otherwise, the port may belong to another program by now
                with suppress(ValueError):
                    port, secret = file.read(_REQUEST_BYTES_MAX).split()
                    return int(port), secret
    raise ConnectionRefusedError


def _fits_unix_socket(path: Path) -> bool:
    if sys.platform == "win32":
        return False
    return sys.platform == "linux" or len(os.fsencode(path)) <= _PATH_BYTES_MAX


def _unix_socket() -> socket.socket:
    if sys.platform == "win32":
        raise ConnectionRefusedError
    return socket.socket(socket.AF_UNIX)


@contextmanager
def _unix_address(path: Path) -> Iterator[str]:
    """Yield a socket address for `path`. On Linux it leads through a file descriptor, so it is always short."""
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}" if sys.platform == "linux" else str(path)
    finally:
        os.close(folder)
