"""Keep a stop signal's exception from getting lost, as it easily does among the imports of large libraries."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType

_CAUSES_MAX = 16


@contextmanager
def lasting_interrupts() -> Iterator[None]:
    """Let KeyboardInterrupt and SystemExit end the block, wherever in the main thread they are raised.

    Python only prints what a finalizer or a weak reference's callback raises. It wraps what `__set_name__` raises in a
    RuntimeError, and an extension module may wrap it in an ImportError.
    """
    report = sys.unraisablehook

    def raise_later(unraisable: sys.UnraisableHookArgs) -> None:
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_main_thread and isinstance(unraisable.exc_value, KeyboardInterrupt | SystemExit):
            sys.setprofile(partial(_raise_at_call, unraisable.exc_value))  # a new signal would arrive in this hook
        else:
            report(unraisable)

    sys.unraisablehook = raise_later
    try:
        yield
    except Exception as error:
        if (stop := _wrapped_stop(error)) is not None:
            raise stop from None
        raise
    finally:
        sys.unraisablehook = report


def _raise_at_call(stop: BaseException, frame: FrameType, event: str, argument: object) -> None:
    """Raise in the next function that is called. Python then removes this profiler."""
    if event == "call":
        raise stop


def _wrapped_stop(error: BaseException | None) -> BaseException | None:
    for _ in range(_CAUSES_MAX):
        if error is None or isinstance(error, KeyboardInterrupt | SystemExit):
            return error
        error = error.__cause__
    return None
