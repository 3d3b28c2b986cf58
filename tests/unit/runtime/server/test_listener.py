"""A server that stops leaves no connection open."""

import asyncio
import socket
from contextlib import suppress

import pytest
from yarl import URL

from tests.support.runtime.guarded_server import Site


@pytest.mark.parametrize("iterations", range(5))
def test_a_connection_that_arrives_just_before_the_stop_is_closed(tmp_path, iterations):
    site = Site(tmp_path)

    async def connect_and_stop():
        client.connect(("127.0.0.1", URL(site.url).port))
        for _ in range(iterations):
            await asyncio.sleep(0)
        await site.server.stop()

    with socket.socket() as client:
        client.settimeout(5)
        site.serve(connect_and_stop)
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""
