"""An event loop whose servers outlive a client that gives up before it is accepted.

asyncio takes that client's error for the listener's, and closes the port for good
(https://github.com/python/cpython/issues/93821).
"""

from __future__ import annotations

import asyncio
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

assert sys.platform == "win32"

_ERROR_NETNAME_DELETED = 64
_ERROR_SEM_TIMEOUT = 121
_ERROR_CONNECTION_ABORTED = 1236
_WSAECONNABORTED = 10053
_WSAECONNRESET = 10054
_WSAENOTCONN = 10057
_LOST_CONNECTION = (
    *(_ERROR_NETNAME_DELETED, _ERROR_SEM_TIMEOUT, _ERROR_CONNECTION_ABORTED),
    *(_WSAECONNABORTED, _WSAECONNRESET, _WSAENOTCONN),
)


class _RetryingProactor(asyncio.IocpProactor):
    def accept(self, listener: socket.socket) -> asyncio.Future[Any]:
        return asyncio.create_task(self._accept_next(listener))

    async def _accept_next(self, listener: socket.socket) -> Any:
        while True:
            try:
                return await super().accept(listener)
            except OSError as error:
                if not _is_lost_connection(error):
                    raise


def serving_loop() -> asyncio.AbstractEventLoop:
    # A loop that the main thread creates takes over the signal wakeup socket. A signal then prints a traceback if that
    # socket is full or closed, and no longer wakes the script's own loop.
    with ThreadPoolExecutor(1) as pool:
        loop = pool.submit(asyncio.ProactorEventLoop, _RetryingProactor()).result()
    loop.set_exception_handler(_report)
    return loop


def _report(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Leave out the tracebacks that asyncio prints when it accepts or closes a connection that is already lost."""
    if not _is_lost_connection(context.get("exception")):
        loop.default_exception_handler(context)


def _is_lost_connection(error: BaseException | None) -> bool:
    return isinstance(error, OSError) and error.winerror in _LOST_CONNECTION
