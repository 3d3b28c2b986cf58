"""List the signals that stop a process, keep it writing after its terminal is closed, and hold back typed text."""

from __future__ import annotations

import errno
import io
import os
import signal
import stat
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Any

if sys.platform == "win32":
    import msvcrt

    from geo_diloco.system.windows import console

    HANGUP = signal.SIGBREAK
else:
    import select
    import termios
    import tty

    HANGUP = signal.SIGHUP

PASTE_GAP_S = 0.1
"""Text that arrives with shorter pauses than this is taken for one paste."""

_ignores_broken_pipes = False


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return SIGINT, SIGTERM and the signal of a closed terminal, unless that is ignored, as under `nohup`."""
    hangup = () if signal.getsignal(HANGUP) is signal.SIG_IGN else (HANGUP,)
    return signal.SIGINT, signal.SIGTERM, *hangup


def raise_on_signals() -> None:
    """Make SIGINT raise KeyboardInterrupt, unless it is ignored, and the other stop signals SystemExit."""
    for number in set(stop_signals()) - {signal.SIGINT}:
        signal.signal(number, _exit_by_signal)
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if sys.platform == "win32":
        console.watch()


def _exit_by_signal(number: int, frame: FrameType | None) -> None:
    if number == HANGUP:
        signal.signal(number, signal.SIG_IGN)  # it often arrives twice, and must not interrupt the cleanup
        outlive_terminal(hung_up=True)
    raise SystemExit(128 + number)


def forward_signals(pipe: int) -> bool:
    """Have each signal's number written to a pipe on arrival, even during native code. Return whether that works."""
    if sys.platform == "win32":  # where other processes cannot send SIGTERM anyway
        return False
    os.set_blocking(pipe, False)
    if threading.current_thread() is not threading.main_thread():
        return False
    previous = signal.set_wakeup_fd(pipe, warn_on_full_buffer=False)
    if previous != -1:  # the script's event loop needs it
        signal.set_wakeup_fd(previous)
    return previous == -1


def is_console_closing() -> bool:
    """Return whether Windows will end this process within about five seconds, because its console was closed."""
    if sys.platform == "win32":
        return console.closing.is_set()
    return False


def use_utf8_output() -> None:
    """Write UTF-8 to files and pipes on Windows, whose default code page lacks most characters."""
    if sys.platform == "win32" and "PYTHONIOENCODING" not in os.environ:
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors="backslashreplace")


@contextmanager
def own_keyboard() -> Iterator[None]:
    """Keep what is typed for this process, and discard what it has not read in the end, or the shell would run it.

    The standard input must be a terminal. Ctrl-C still interrupts.
    """
    with _without_line_editing():
        try:
            yield
        finally:
            time.sleep(PASTE_GAP_S)
            while _discard_typed():  # a terminal sends a long paste only as fast as it is read
                time.sleep(PASTE_GAP_S)


@contextmanager
def _without_line_editing() -> Iterator[None]:
    """Switch off the terminal's own editing, which cuts long lines and turns CRLF into two line breaks."""
    if sys.platform == "win32":
        yield
    else:
        before = termios.tcgetattr(sys.stdin)
        tty.setcbreak(sys.stdin, termios.TCSANOW)
        input_flags, *others = termios.tcgetattr(sys.stdin)
        termios.tcsetattr(sys.stdin, termios.TCSANOW, [input_flags & ~termios.ICRNL, *others])
        try:
            yield
        finally:
            with suppress(termios.error):  # the terminal may be closed
                termios.tcflush(sys.stdin, termios.TCIFLUSH)
                termios.tcsetattr(sys.stdin, termios.TCSANOW, before)


def _discard_typed() -> bool:
    """Return whether there was anything to discard."""
    has_read = False
    if sys.platform == "win32":
        while msvcrt.kbhit():
            msvcrt.getwch()
            has_read = True
    else:
        with suppress(OSError):
            while select.select([sys.stdin], [], [], 0)[0] and os.read(sys.stdin.fileno(), 1 << 16):
                has_read = True
    return has_read


def outlive_terminal(*, hung_up: bool = False) -> None:
    """Ignore failed writes to stdout and stderr after the terminal is closed, for the rest of the process.

    Writes start to fail before SIGHUP arrives, so a `print` in a training loop would otherwise raise before the
    checkpoint is saved. Call this again with `hung_up=True` on SIGHUP to ignore broken pipes as well, because the
    signal also kills a reader such as `tee`.
    """
    global _ignores_broken_pipes
    _ignores_broken_pipes |= hung_up
    if sys.platform == "win32":
        console.watch()
    for stream in (sys.__stdout__, sys.__stderr__):
        buffer = getattr(stream, "buffer", None)
        # The lowest layer also serves loggers that hold the stream, and the interpreter's last flush.
        if isinstance(file := getattr(buffer, "raw", buffer), io.RawIOBase):
            file.write = partial(_write, file)  # type: ignore[method-assign]


def _write(file: io.RawIOBase, data: Any) -> int | None:
    try:
        return type(file).write(file, data)  # uses no global, because the interpreter clears those when it exits
    except OSError as error:
        is_closed_terminal = error.errno == errno.EIO and stat.S_ISCHR(os.fstat(file.fileno()).st_mode)
        has_lost_reader = error.errno == errno.EPIPE and _ignores_broken_pipes
        if is_closed_terminal or has_lost_reader or is_console_closing():
            return memoryview(data).nbytes
        raise
