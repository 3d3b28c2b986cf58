"""Share the work on a large vector among the cores that this process may use.

The items of a job, usually chunks, do not depend on the number of threads, and their results come back in order. The
bits are therefore the same with any number. The calling thread takes part and never waits for a helper to become free,
so any thread may start a job, also from within another one.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from itertools import pairwise

import numpy as np
import torch

BATCH_ELEMENTS = 1 << 20
"""The least work that repays waking a thread. It also spans whole huge pages, which two threads would both clear."""
THREADS_MAX = 16
"""More threads would only wait for memory and for the interpreter lock."""


@contextmanager
def with_subnormals() -> Iterator[None]:
    """Stop this thread from flushing subnormal floats to zero, for the duration of the context.

    Momentum that gets no gradient decays into subnormal values. A peer that flushed them would compute other digests.
    """
    flushes = sys.float_info.min / 2 == 0.0  # torch has no getter
    if flushes:
        torch.set_flush_denormal(False)
    try:
        with np.errstate(all="ignore"):  # callers check their results for overflow
            yield
    finally:
        if flushes:
            torch.set_flush_denormal(True)


_helpers = ThreadPoolExecutor(THREADS_MAX - 1, thread_name_prefix="geo-diloco-helper")  # they start on first use
_lock = threading.Lock()
_limit = 1
_num_reserved = 0


def set_thread_limit(threads: int) -> None:
    """Let this process work on vectors with this many threads. Until then, it uses only the calling ones."""
    global _limit
    _limit = max(1, min(threads, THREADS_MAX))


@contextmanager
def reserve_threads(wanted: int) -> Iterator[int]:
    """Yield the number of threads that a job may use: the calling one, and others as far as cores are idle."""
    global _num_reserved
    with _lock:
        granted = max(1, min(wanted, _limit - _num_reserved))
        _num_reserved += granted
    try:
        yield granted
    finally:
        with _lock:
            _num_reserved -= granted


def num_batches(num_elements: int) -> int:
    """Return the number of threads that work on this many elements can keep busy."""
    return max(1, num_elements // BATCH_ELEMENTS)


@with_subnormals()
def spread[T, R](function: Callable[[T], R], items: Sequence[T], num_elements: int) -> list[R]:
    """Return the function's result for each item. Together, the calls work on `num_elements` elements.

    If calls fail, the error of the first such item is raised, once no thread works on the job any more.
    """
    count = min(len(items), num_batches(num_elements))
    if count <= 1:
        return [function(item) for item in items]
    edges = [len(items) * number // count for number in range(count + 1)]
    futures = [Future[list[R]]() for _ in range(count)]
    waiting = deque(zip(futures, pairwise(edges), strict=True))

    @with_subnormals()
    def work() -> None:
        while True:
            try:
                future, (first, stop) = waiting.popleft()
            except IndexError:
                return
            try:
                future.set_result([function(item) for item in items[first:stop]])
            except BaseException as error:
                future.set_exception(error)
                if not isinstance(error, Exception):  # Ctrl-C does not wait for the other batches
                    raise

    with reserve_threads(count) as threads:
        with suppress(RuntimeError):  # the system refuses another thread, or the interpreter is ending
            for _ in range(threads - 1):
                _helpers.submit(work)
        work()
        wait(futures)
    return [result for future in futures for result in future.result()]
