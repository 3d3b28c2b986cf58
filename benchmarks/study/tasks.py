"""Run study tasks in worker processes within a time budget, appending each result as a line of JSON.

Workers are reused because starting one takes seconds. A task that fails or is killed is reported and does not affect
the others.
"""

from __future__ import annotations

import argparse
import errno
import fcntl
import json
import os
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing import connection, get_context, parent_process
from pathlib import Path
from typing import Any, BinaryIO

from geo_diloco.cli.options import answer
from geo_diloco.errors import GeoDilocoError

RESULTS = Path(__file__).parent / "results"
Row = dict[str, Any]
Rows = dict[str, Row]
"""Results by key."""


@dataclass(frozen=True, kw_only=True)
class Task:
    """A function call that produces one result in a worker process."""

    label: str
    tokens: int
    tokens_per_second: float
    """Estimated speed of one core, used until a task has finished."""
    call: Callable[..., Row]
    args: tuple[Any, ...]


def run_main(main: Callable[[], None]) -> None:
    """Run a script's `main`, and report errors and Ctrl-C without a traceback."""
    try:
        main()
    except GeoDilocoError as exc:
        sys.exit(str(exc))
    except KeyboardInterrupt:
        sys.exit(130)


def parse_options(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Add the options that control the workers, and parse the command line."""
    parser.add_argument("--list", action="store_true", help="list the runs and whether they are done")
    parser.add_argument("--jobs", type=int, default=1, help="number of worker processes")
    parser.add_argument("--minutes", type=float, default=9.0)
    parser.add_argument("--results", type=Path, default=RESULTS, metavar="DIR")
    given = parser.parse_args()
    if not 1 <= given.jobs <= 64:
        parser.error(f"--jobs {given.jobs}: wanted a number from 1 to 64")
    if not 0 < given.minutes < 1e6:
        parser.error(f"--minutes {given.minutes:g}: wanted a number above 0")
    return given


def read_rows(paths: Iterable[Path], needed: Sequence[str]) -> Rows:
    """Return the results in these files by key. Exit if a line is damaged or lacks a `needed` field."""
    rows: Rows = {}
    for path in paths:
        try:
            lines = path.read_bytes().splitlines()
        except OSError as exc:
            sys.exit(f"{path}: {exc.strerror}; it should be a file with a result in each line")
        for number, line in enumerate(lines, 1):
            try:
                row = json.loads(line)
                rows[row["key"]] = {name: row[name] for name in needed} | row
            except (ValueError, KeyError, TypeError):
                sys.exit(f"{path}, line {number}: no result; a run was cut off there: delete the line and run it again")
    return rows


@contextmanager
def locked_results(path: Path) -> Iterator[BinaryIO]:
    """Open a results file for appending, and lock it against other processes."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        opened = path.open("ab", buffering=0)  # with a buffer, a full disk would raise again on close
    except OSError as exc:
        sys.exit(f"--results {path.parent}: {exc.strerror}; give a folder that can be written to")
    with opened as lines:
        try:
            fcntl.flock(lines, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"{path}: another process is writing to it; wait for it, or run another part")
        yield lines


def run_tasks(tasks: Sequence[Task], lines: BinaryIO, *, num_jobs: int, minutes: float) -> int:
    """Run the tasks that fit into `minutes`, and return how many failed.

    The first task always runs. Later ones are estimated from the speed of the last finished task.
    """
    # Otherwise malloc gives pages back and takes them again in every inner step, which costs 4 % of the time.
    os.environ |= {"MALLOC_TRIM_THRESHOLD_": str(1 << 30), "MALLOC_MMAP_THRESHOLD_": str(1 << 30)}
    ends_at = time.monotonic() + 60 * minutes
    waiting, slowdown, num_failed = deque(tasks), 1.0, 0
    idle = [_Worker() for _ in range(num_jobs)]
    running: dict[_Worker, tuple[Task, float]] = {}
    num_begun = 0
    while True:
        while waiting and idle:
            seconds = slowdown * waiting[0].tokens / waiting[0].tokens_per_second
            if num_begun and time.monotonic() + seconds > ends_at:
                waiting.clear()
                break
            worker, task, num_begun = idle.pop(), waiting.popleft(), num_begun + 1
            worker.begin(task)
            running[worker] = (task, time.monotonic())
        if not running:
            break
        by_pipe = {worker.pipe: worker for worker in running}
        for worker in [by_pipe[pipe] for pipe in connection.wait(list(by_pipe))]:
            task, began_at = running.pop(worker)
            row, failure = worker.take()
            idle.append(worker if failure is None else worker.renewed())
            seconds = time.monotonic() - began_at
            if row is None:
                num_failed += 1
                answer(f"{task.label}: FAILED, the others go on: {failure}")
                continue
            slowdown = seconds * task.tokens_per_second / task.tokens
            _append(lines, row)
            answer(f"{task.label}: {loss_text(row)}, {task.tokens / seconds:,.0f} tokens/s")
    for worker in idle:
        worker.end()
    return num_failed


def loss_text(row: Row) -> str:
    return "not finite" if row["heldout"] is None else f"{row['heldout']:.4f}"


def _append(lines: BinaryIO, row: Row) -> None:
    line = json.dumps(row).encode() + b"\n"
    try:
        if lines.write(line) < len(line):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    except OSError as exc:
        hint = "free some space" if exc.errno == errno.ENOSPC else "check that folder"
        sys.exit(f"{lines.name}: {exc.strerror}; {hint}, delete a last line that is not whole, and start it again")


class _Worker:
    """A worker process and the pipe to it. The worker exits when its parent does, even if the parent is killed."""

    def __init__(self) -> None:
        context = get_context("spawn")
        self.pipe, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs,), daemon=True)
        self._process.start()
        theirs.close()

    def begin(self, task: Task) -> None:
        with suppress(OSError):  # `take` reports a dead worker
            self.pipe.send((task.call, task.args))

    def take(self) -> tuple[Row | None, str | None]:
        """Wait for the task, and return (result, None) or (None, error message)."""
        try:
            answer: tuple[Row | None, str | None] = self.pipe.recv()
            return answer
        except (EOFError, OSError):
            self._process.join()
            code = self._process.exitcode
            how = f"signal {-code}" if code is not None and code < 0 else f"exit status {code}"
            return None, f"its process was ended ({how})"

    def renewed(self) -> _Worker:
        """Replace the worker, since a failure may have left it in a bad state."""
        self.end()
        return _Worker()

    def end(self) -> None:
        self.pipe.close()
        self._process.join()


def _serve(pipe: Any) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C and stops its workers
    threading.Thread(target=_end_with_parent, daemon=True).start()
    while True:
        try:
            call, args = pipe.recv()
        except EOFError:
            return
        try:
            answer: tuple[Row | None, str | None] = (call(*args), None)
        except Exception as exc:  # no failure may stop the other tasks
            answer = (None, f"{type(exc).__name__}: {' '.join(str(exc).split())[:400]}")
        try:
            pipe.send(answer)
        except OSError:
            return  # the parent has exited


def _end_with_parent() -> None:
    """Exit when the parent exits. A killed parent cannot stop its workers."""
    parent = parent_process()
    assert parent is not None
    connection.wait([parent.sentinel])
    os._exit(1)
