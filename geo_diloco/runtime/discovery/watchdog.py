"""Run p2pd as a child process and stop it when the owning process is gone.

p2pd keeps running if it is stuck, was never connected to, or a fork of the owner (such as a data loader) holds its
connection. The watchdog watches a pipe from the owner and, because a fork may hold that too, the owner's process id. It
then stops p2pd and removes its socket folder. If the watchdog is killed, Linux kills p2pd.

It runs as `python -I -S watchdog.py OWNER FOLDER SECONDS COMMAND...` and imports only small standard modules, to start
fast. It has its own session, so Ctrl-C reaches only the owner, which needs p2pd to leave the DHT.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import time

assert sys.platform != "win32"

CHECK_S = 0.5
"""How often to check that the owning process is alive while its pipe stays open."""


def main(arguments: list[str]) -> int:
    owner, folder, term_s, command = int(arguments[0]), arguments[1], float(arguments[2]), arguments[3:]
    wakeup_read, wakeup_write = os.pipe()
    os.set_blocking(wakeup_write, False)
    signal.set_wakeup_fd(wakeup_write, warn_on_full_buffer=False)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    child = start(command)
    try:
        return watch(owner, child, wakeup_read, term_s)
    finally:
        remove_folder(folder)


def start(command: list[str]) -> int:
    """Run `command` in a forked process and return its process id."""
    watchdog = os.getpid()
    child = os.fork()
    if child:
        return child
    try:
        die_with_parent(watchdog)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.execv(command[0], command)
    except OSError as error:
        os.write(2, f"can't start {command[0]}: {error}\n".encode())
    finally:
        os._exit(127)


def die_with_parent(parent: int) -> None:
    """Have Linux kill this process when its parent dies. On other systems, the owner's next start cleans up."""
    if sys.platform != "linux":
        return
    with contextlib.suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG
    if os.getppid() != parent:
        os._exit(0)


def watch(owner: int, child: int, wakeup_read: int, term_s: float) -> int:
    """Wait for the child to exit and return its status, or stop it and return 0 if the owner exits or sends a signal.

    The child has `term_s` seconds to exit after SIGTERM before it is killed.
    """
    while True:
        ready, _, _ = select.select([0, wakeup_read], [], [], CHECK_S)
        done, status = os.waitpid(child, os.WNOHANG)
        if done:
            return os.waitstatus_to_exitcode(status) & 0xFF
        if 0 in ready and not os.read(0, 4096):
            break
        if wakeup_read in ready and any(n != signal.SIGCHLD for n in os.read(wakeup_read, 4096)):
            break
        if os.getppid() != owner:
            break
    os.kill(child, signal.SIGTERM)
    deadline = time.monotonic() + term_s
    while time.monotonic() < deadline:
        if os.waitpid(child, os.WNOHANG)[0]:
            return 0
        time.sleep(0.01)
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    return 0


def remove_folder(folder: str) -> None:
    with contextlib.suppress(OSError):
        for name in os.listdir(folder):
            os.unlink(os.path.join(folder, name))
        os.rmdir(folder)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
