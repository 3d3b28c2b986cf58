"""Runs the node's event loop in a background thread, so that the script keeps its own training loop.

Callers wait in short slices to stay responsive to Ctrl-C.

While a node thread runs, the process uses a shorter GIL switch interval. Python's default of 5 ms is a fifth of a small
model's inner step, and training would lose it whenever the node thread wakes up.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from geo_diloco.errors import SlowError, UserError
from geo_diloco.system.network import new_event_loop

POLL_S = 0.1

SWITCH_S = 0.0005
"""The GIL switch interval while a node thread runs. `python -m benchmarks.parts overhead` measures its effect."""


class NodeThread:
    """A running event loop in a daemon thread."""

    def __init__(self, name: str) -> None:
        self.loop = new_event_loop()
        self._background: list[asyncio.Task[None]] = []
        self._switch_before = sys.getswitchinterval()
        sys.setswitchinterval(min(SWITCH_S, self._switch_before))
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()
        pending = asyncio.all_tasks(self.loop)
        for task in pending:
            task.cancel()
        if pending:
            self.loop.run_until_complete(asyncio.gather(*pending, return_exceptions=True))
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.loop.close()

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Schedule a coroutine on the loop. Raises UserError if the script has already closed the peer."""
        if self.loop.is_closed():
            coroutine.close()
            raise UserError(
                "this peer has left the run; call geo_diloco.join() or geo_diloco.found() again to get a new peer"
            )
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a task until `stop` cancels it."""
        self._background.append(self.call(lambda: asyncio.create_task(coroutine)))

    def wait[T](
        self,
        coroutine: Coroutine[Any, Any, T],
        *,
        check: Callable[[], None] = lambda: None,
        timeout_s: float | None = None,
        doing: str = "answer",
    ) -> T:
        """Run a coroutine on the loop and block until it returns.

        `check` is polled meanwhile; if it raises, the coroutine is cancelled. A timeout raises SlowError, whose message
        names the action `doing`. It counts polls, so the time for which the process is suspended is left out.
        """
        future = self.submit(coroutine)
        waited_s = 0.0
        try:
            while True:
                try:
                    return future.result(POLL_S)
                except concurrent.futures.TimeoutError:
                    if future.done():  # it has just finished, or raised TimeoutError itself
                        return future.result()
                check()
                waited_s += POLL_S
                if timeout_s is not None and waited_s > timeout_s:
                    raise SlowError(
                        f"this peer did not {doing} within {timeout_s:g} s: this machine, or the disk with its folder, "
                        "is very busy"
                    )
        except BaseException:
            future.cancel()
            raise

    def call[T](self, function: Callable[[], T], *, timeout_s: float | None = None) -> T:
        """Call a plain function on the loop and return its result."""

        async def run() -> T:
            return function()

        return self.wait(run(), timeout_s=timeout_s)

    def stop(self, timeout_s: float = 2.0) -> None:
        """Stop the loop and its thread. Later calls do nothing."""
        if self._thread.is_alive():
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join(timeout_s)
            sys.setswitchinterval(self._switch_before)
