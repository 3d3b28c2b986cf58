"""Keep lookups away from the default port, where a real run may be listening."""

import socket
from collections.abc import Iterator

import pytest

from geo_diloco.node.admin import locate


@pytest.fixture(autouse=True)
def closed_port(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setattr(locate, "DEFAULT_HTTP_PORT", closed.getsockname()[1])
        yield closed.getsockname()[1]
