"""The way in, for `python -m geo_diloco` and for the `geo-diloco` command alike.

It stands before every slow import, because importing takes seconds and a Ctrl-C in them is as
good as any other: what takes part in a run leaves with status 0 at every moment, the first included. Once a peer
exists it takes the signals over (`node`).
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
from types import FrameType

from geo_diloco.system import outlive_terminal, raise_on_signals, stop_signals
from geo_diloco.system.interrupts import lasting_interrupts

TAKES_PART = frozenset({"bootstrap", "relay", "start", "join", "supervised"})
"""Commands that run until told to leave. Of the others, who is interrupted has not done what was asked."""
INTERRUPTED = 128 + signal.SIGINT
EXIT_S = 2.0
"""How long an interrupted process waits for its threads. One of them may be in the middle of a long merge."""


def main() -> None:
    begin_to_listen(sys.argv[1] if len(sys.argv) > 1 else "")
    try:
        with lasting_interrupts():
            _run_command()
    except KeyboardInterrupt:
        _limit_exit()
        raise SystemExit(INTERRUPTED) from None
    except SystemExit as exc:
        if exc.code == INTERRUPTED:
            _limit_exit()
        raise


def _run_command() -> None:
    from geo_diloco.cli import app

    _avoid_resource_tracker()
    if TAKES_PART.intersection(sys.argv[1:2]):
        from geo_diloco.node.control.deadline import LeaveDeadline

        LeaveDeadline.covers_exit = True
    if sys.argv[1:2] in (["join"], ["finetune"]):
        from geo_diloco.common.imports import own_collector

        own_collector()
    if sys.argv[1:2] == ["finetune"]:
        from geo_diloco.devices.spinning import spin_settings

        os.environ.update(spin_settings())
    if "--gguf" in sys.argv:
        from geo_diloco.cli.gguf import with_gguf_type

        sys.argv = with_gguf_type(sys.argv)
    if sys.argv[1:] == ["supervised"]:  # no command, but the process that `join` starts for its peer
        from geo_diloco.cli.join import take_part
        from geo_diloco.serving import program

        program.main(app.path_errors()(take_part))
    else:
        app.main()


def _avoid_resource_tracker() -> None:
    """With the default start method, even a progress bar's lock starts a process, which warns after a sudden exit."""
    import multiprocessing

    if sys.platform == "linux":
        multiprocessing.set_start_method("fork", force=True)


def _limit_exit() -> None:
    if TAKES_PART.intersection(sys.argv[1:2]):
        timer = threading.Timer(EXIT_S, os._exit, [INTERRUPTED])
        timer.daemon = True
        timer.start()


def begin_to_listen(command: str) -> None:
    """What SIGINT, SIGTERM and SIGHUP do until the command takes them over."""
    if command in TAKES_PART:
        outlive_terminal()
        for number in stop_signals():
            signal.signal(number, _leave_at_once)
        atexit.register(_stop_listening)
    else:
        raise_on_signals()


def _leave_at_once(number: int, frame: FrameType | None) -> None:
    """There is nothing to leave yet, or nothing any more: no thread, no child, no lock that matters."""
    # torchrun stops the other ranks only after a failure; otherwise they would wait for this one.
    os._exit(128 + number if "TORCHELASTIC_RUN_ID" in os.environ else 0)


def _stop_listening() -> None:
    """The interpreter's own end would put the system's defaults back: killed by a signal, after all was done."""
    for number in stop_signals():
        signal.signal(number, signal.SIG_IGN)


if __name__ == "__main__":
    main()
