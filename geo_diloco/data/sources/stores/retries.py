"""Repeat requests that failed, and wait for a server that limits its rate."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime

from geo_diloco.common.observability import EventLog, stderr_log
from geo_diloco.common.retry import Backoff

RETRY_DELAYS_S = (0.2, 1.0)
"""The waits before each retry after a failed connection or a server error."""
WAIT_MIN_S, WAIT_MAX_S = 1.0, 300.0
"""The shortest and longest wait after a rate limit. The Hugging Face Hub's limits reset within five minutes."""
TOTAL_WAIT_MAX_S = 600.0
_POLL_S = 0.1
_THREADS = 16


class RateLimited(ConnectionError):
    """The server asks the client to wait for `wait_s` seconds, or for an unknown time if that is 0."""

    def __init__(self, message: str, wait_s: float = 0.0) -> None:
        super().__init__(message)
        self.wait_s = wait_s


def check_transient(status: int, reason: str | None, headers: Mapping[str, str]) -> None:
    """Raise RateLimited or ConnectionError if a later request may succeed. `headers` must ignore case."""
    message = f"HTTP {status} {reason}"
    wait_s = _requested_wait_s(headers) if status in (429, 503) else None
    if status == 429 or wait_s is not None:
        raise RateLimited(message, wait_s or 0.0)
    if status == 408 or status >= 500:
        raise ConnectionError(message)


def _requested_wait_s(headers: Mapping[str, str]) -> float | None:
    """Read `Retry-After` as seconds or a date, or else the hub's `RateLimit` once no request remains."""
    value = headers.get("Retry-After", "").strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", value):
        return float(value)
    if (until := _timestamp(value)) is not None:
        return max(0.0, until - (_timestamp(headers.get("Date", "")) or time.time()))
    found = re.search(r";\s*r=0\s*;\s*t=([0-9]+)", headers.get("RateLimit", ""))
    return float(found[1]) if found else None


def _timestamp(http_date: str) -> float | None:
    with suppress(ValueError, OverflowError):
        date = parsedate_to_datetime(http_date)
        return date.replace(tzinfo=date.tzinfo or UTC).timestamp()
    return None


class Retries:
    """The retry policy of one source. Thread-safe."""

    def __init__(self, log: EventLog | None = None, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        """Waits for a rate limit are reported to `log`, or else on stderr, and end early once `is_cancelled`."""
        self._log = log or stderr_log(None, level="warning")
        self._is_cancelled = is_cancelled
        self._is_unwinding = False

    def call[T](self, function: Callable[[], T]) -> T:
        """Call `function` until it raises no ConnectionError, or raise the last one."""
        delays, backoff, left_s = iter(RETRY_DELAYS_S), Backoff(WAIT_MIN_S, WAIT_MAX_S, jitter=0), TOTAL_WAIT_MAX_S
        while True:
            try:
                return function()
            except RateLimited as error:
                wait_s = min(max(error.wait_s, backoff.next_s()), WAIT_MAX_S, left_s)
                if wait_s <= 0:
                    raise RateLimited(f"{error}, also after waiting {TOTAL_WAIT_MAX_S / 60:g} minutes") from error
                text = f"the corpus server is limiting requests ({error}); retrying in {wait_s:.0f} s"
                self._log.note("data", text, level="warning")
                if not self._wait(wait_s):
                    raise
                left_s -= wait_s
            except ConnectionError:
                if (delay_s := next(delays, None)) is None or not self._wait(delay_s):
                    raise

    def map[S, T](self, function: Callable[[S], T], items: Iterable[S]) -> list[T]:
        """Apply `function` on several threads. An error or a signal ends the waits of the other threads."""
        try:
            with ThreadPoolExecutor(_THREADS) as pool:
                try:
                    return list(pool.map(function, items))
                except BaseException:
                    self._is_unwinding = True
                    raise
        finally:
            self._is_unwinding = False

    def _wait(self, seconds: float) -> bool:
        """Return False if the wait was cancelled."""
        deadline = time.monotonic() + seconds
        while not (self._is_unwinding or self._is_cancelled()):
            if (left_s := deadline - time.monotonic()) <= 0:
                return True
            time.sleep(min(left_s, _POLL_S))
        return False
