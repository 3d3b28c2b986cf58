"""The script with which a `LimitedProcess` starts. It sets the limits, then loads the worker and calls its `main`.

It runs outside the package, so it imports only the standard library.
"""

from __future__ import annotations

import os
import runpy
import signal
import sys
import threading
from contextlib import suppress

OUT_OF_MEMORY = 3
"""The exit status after a MemoryError."""


def _limit_self(memory_bytes: int) -> None:
    if sys.platform != "win32":
        import resource

        limits = {resource.RLIMIT_AS: memory_bytes, resource.RLIMIT_FSIZE: 0, resource.RLIMIT_CORE: 0}
        for limit, value in limits.items():
            with suppress(ValueError, OSError):  # already lower, or left to the parent
                resource.setrlimit(limit, (value, value))
        signal.signal(signal.SIGPROF, signal.SIG_DFL)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a supervisor signals every process; this ends with its input


def _run(worker: str, memory_bytes: int, task_s: float) -> None:
    def begin_task() -> None:
        if sys.platform == "win32":
            print(flush=True)  # the parent keeps the time
        else:
            signal.setitimer(signal.ITIMER_PROF, task_s)  # the signal ends the process, even inside C code

    main = runpy.run_path(worker)["main"]
    _limit_self(memory_bytes)
    print(os.getpid(), threading.get_native_id(), flush=True)
    try:
        main(begin_task)
    except MemoryError:
        os._exit(OUT_OF_MEMORY)


if __name__ == "__main__":
    _run(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
