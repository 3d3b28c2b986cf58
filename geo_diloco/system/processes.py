"""Start helper processes, lower priorities and measure this process's memory."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import psutil

NICE = 19
IO_LEVEL = 7
"""The I/O priority: the lowest best-effort level, because the idle class could starve the last checkpoint."""
_PR_SET_PDEATHSIG = 1
_prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else None  # a forked child must not load a library
_QOS_CLASS_UTILITY = 0x11
_CURRENT_THREAD = ctypes.c_void_p(-2)
_THREAD_PRIORITY_BELOW_NORMAL = -1


def start_detached(
    command: Sequence[str], *, writes_to_terminal: bool = False, **options: Any
) -> subprocess.Popen[bytes]:
    """Start a child that neither Ctrl-C nor the closing of the terminal reaches. The options are those of `Popen`.

    On Windows, one that `writes_to_terminal` must share the console, and so ends when that is closed.
    """
    if sys.platform == "win32":
        flags = subprocess.CREATE_NEW_PROCESS_GROUP | (0 if writes_to_terminal else subprocess.CREATE_NO_WINDOW)
        return subprocess.Popen(command, creationflags=flags, **options)
    return subprocess.Popen(command, start_new_session=True, **options)


def pass_signal(child: subprocess.Popen[bytes], number: int) -> None:
    """Pass a stop signal on to a child on this terminal. Those of Windows come from the console, and reach both."""
    if sys.platform != "win32":
        child.send_signal(number)


def end_with_parent(number: int = signal.SIGTERM) -> None:
    """Have Linux send this process a signal when its parent dies. Elsewhere, do nothing."""
    if _prctl is not None:
        _prctl(_PR_SET_PDEATHSIG, int(number), 0, 0, 0)


def is_suspended(pid: int) -> bool:
    with suppress(psutil.Error):
        return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    return False


def after_fork(function: Callable[[], object]) -> None:
    """Call `function` in each forked child. Windows does not fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)


def lower_priority() -> bool:
    """Lower the CPU and I/O priority of this process tree. Later threads and children inherit it."""
    own = psutil.Process()
    succeeded = True
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            # Linux keeps both priorities per thread.
            for task in [each.id for each in process.threads()] if sys.platform == "linux" else [process.pid]:
                try:
                    _lower_task(task)
                except (ProcessLookupError, psutil.NoSuchProcess):
                    continue
                except (OSError, psutil.Error):
                    succeeded = False
    return succeeded


def _lower_task(task: int) -> None:
    if sys.platform == "win32":
        psutil.Process(task).nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
        psutil.Process(task).ionice(psutil.IOPRIO_LOW)
    else:
        os.setpriority(os.PRIO_PROCESS, task, NICE)
    if sys.platform == "linux":
        psutil.Process(task).ionice(psutil.IOPRIO_CLASS_BE, IO_LEVEL)


def lower_thread_priority(niceness: int) -> None:
    """Lower the calling thread's priority. Only Linux takes a `niceness`."""
    with suppress(OSError):
        if sys.platform == "linux":
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), niceness)
        elif sys.platform == "darwin":
            ctypes.CDLL(None).pthread_set_qos_class_self_np(_QOS_CLASS_UTILITY, 0)
        elif sys.platform == "win32":
            ctypes.WinDLL("kernel32").SetThreadPriority(_CURRENT_THREAD, _THREAD_PRIORITY_BELOW_NORMAL)


def mapped_bytes(memory_info: Any) -> int:
    """Return the part of psutil's `rss` that is known to be mapped files, which the system can reclaim."""
    if sys.platform == "win32":
        return max(0, int(memory_info.rss - memory_info.private))
    return int(getattr(memory_info, "shared", 0))
