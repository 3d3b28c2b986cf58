"""The script that kills its owner some seconds after a stop signal. It imports only the standard library.

Each byte of input is a signal's number or `CANCEL`. The script echoes the signal that starts the timer.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
import time
from contextlib import suppress

CANCEL = 0


def _kill(owner: int, number: int) -> None:
    os.kill(owner, number)
    os.write(2, b"leave: killed at the --leave-within deadline; the last complete save is kept\n")


if sys.platform == "win32":

    def _run(owner: int, kill_s: float) -> None:
        timer = threading.Timer(kill_s, _kill, (owner, signal.SIGTERM))  # which no process can catch
        while (received := os.read(0, 4096)) and CANCEL not in received:
            if timer.ident is None:
                timer.start()
                os.write(1, received[:1])
        timer.cancel()

else:
    _STARTS = (signal.SIGTERM, signal.SIGHUP)

    def _run(owner: int, kill_s: float) -> None:
        for number in _STARTS:
            signal.signal(number, signal.SIG_IGN)  # schedulers signal every process of a job
        kill_at: float | None = None
        while os.getppid() == owner:
            left_s = 1.0 if kill_at is None else kill_at - time.monotonic()
            if left_s <= 0:
                _kill(owner, signal.SIGKILL)
                return
            if select.select([0], [], [], min(1.0, left_s))[0]:
                received = os.read(0, 4096)
                if not received or CANCEL in received:
                    return
                if kill_at is None and (starts := [byte for byte in received if byte in _STARTS]):
                    kill_at = time.monotonic() + kill_s
                    os.write(1, bytes(starts[:1]))


if __name__ == "__main__":
    with suppress(OSError):
        _run(int(sys.argv[1]), float(sys.argv[2]))
