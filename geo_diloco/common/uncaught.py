"""End a user's script with the same message as a command, if it does not catch one of our errors."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from functools import partial
from types import TracebackType

from geo_diloco.errors import GeoDilocoError, error_text


def _show_uncaught(
    earlier_hook: Callable[..., object], kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    """End a script with the error's text. For a refusal, the script's line takes the place of the traceback.

    The exit status stays Python's. torch.distributed wraps this hook, and would lose its output if it exited.
    """
    if not isinstance(error, GeoDilocoError):
        earlier_hook(kind, error, trace)
        return
    may_be_bug = error.exit_status == GeoDilocoError.exit_status
    hides_another = error.__context__ is not None and not error.__suppress_context__
    has_own_hook = earlier_hook is not sys.__excepthook__
    if may_be_bug or hides_another or has_own_hook or sys.flags.dev_mode:
        earlier_hook(kind, error, trace)
    elif place := _place_in_script(trace):
        print(f"{place} (`python -X dev` shows the traceback):", file=sys.stderr)
    print(error_text(error), file=sys.stderr)


def _place_in_script(trace: TracebackType | None) -> str:
    place = ""
    for frame, line in traceback.walk_tb(trace):
        if frame.f_globals.get("__name__") == "__main__":
            place = f"{frame.f_code.co_filename}, line {line}"
    return place


def extend_excepthook() -> None:
    sys.excepthook = partial(_show_uncaught, sys.excepthook)
