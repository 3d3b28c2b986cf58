"""The leave deadline, in real processes."""

import signal
import subprocess
import sys

import pytest

from tests.support.waiting import LIMIT_S

PRELUDE = """
import ctypes, os, signal, threading, time
from geo_diloco.node.control.deadline import LeaveDeadline
signal.signal(signal.SIGTERM, lambda *_: None)
signal.signal(signal.SIGHUP, lambda *_: None)
"""


def run(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", PRELUDE + code], capture_output=True, text=True, timeout=LIMIT_S)


@pytest.mark.parametrize("name", ["TERM", "HUP"])
def test_a_process_that_hangs_in_native_code_with_the_gil_is_killed(name: str) -> None:
    ran = run(f"""
LeaveDeadline(0.1, print)
ctypes.PyDLL(None).system(b"kill -{name} $PPID; while kill -0 $PPID && [ -e /proc/$PPID/cwd ]; do sleep 0.05; done")
""")
    assert ran.returncode == -signal.SIGKILL
    assert "--leave-within deadline" in ran.stderr


def test_a_signal_to_a_forked_worker_or_after_close_starts_nothing() -> None:
    ran = run("""
deadline = LeaveDeadline(0.01, print)
if not (worker := os.fork()):
    signal.raise_signal(signal.SIGTERM)
    deadline.start()
    os._exit(0)
os.waitpid(worker, 0)
time.sleep(0.3)
deadline.close()
signal.raise_signal(signal.SIGTERM)
while threading.active_count() > 1:
    time.sleep(0.01)
""")
    assert (ran.returncode, ran.stdout) == (0, "")
