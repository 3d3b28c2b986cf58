"""What the servers' logger reports."""

import asyncio
import logging
import time

import pytest
from aiohttp import web

from geo_diloco.runtime.server.responses import server_logger

SHUTDOWN_S = 0.05


async def end_handler_at_the_shutdown_timeout(logger):
    has_started = asyncio.Event()
    is_shutting_down = asyncio.Event()

    async def handler(request):
        has_started.set()
        await is_shutting_down.wait()
        asyncio.get_running_loop().call_soon(time.sleep, 2 * SHUTDOWN_S)  # both timers expire in one iteration
        await asyncio.sleep(SHUTDOWN_S / 100)
        return web.Response()

    server = web.Server(handler, logger=logger, access_log=None)
    async with await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0) as listener:
        _, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await has_started.wait()
        is_shutting_down.set()
        await server.shutdown(SHUTDOWN_S)
        writer.close()
        await writer.wait_closed()


def test_a_handler_that_ends_as_the_shutdown_times_out_logs_no_error(caplog):
    asyncio.run(end_handler_at_the_shutdown_timeout(server_logger()))
    assert not [each for each in caplog.records if each.levelno >= logging.ERROR]


def test_an_invalid_state_in_other_code_is_logged(caplog):
    with pytest.raises(asyncio.InvalidStateError) as raised:
        raise asyncio.InvalidStateError
    server_logger().error("Unhandled exception", exc_info=raised.value)
    assert len(caplog.records) == 1
