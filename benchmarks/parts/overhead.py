"""`benchmarks.parts overhead`: measure what being in a run costs a training loop.

Two processes run the same loop, one alone and one as a learner. They take turns of half a second on one core, because
a machine's speed drifts, and the founder runs on the other cores. Between its turns the learner reports steps without
computing them, so that the run keeps its rhythm. In every second turn, only its training thread is on that core, as on
a machine with a core to spare.

The learner's own cost is a ratio of times within the same turn, which drift does not affect.
"""

from __future__ import annotations

import json
import os
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import psutil

from benchmarks.parts.launch import PROGRAM
from geo_diloco.bench.harness.runs import long_demo, start_founder
from geo_diloco.bench.harness.usage import cpu_s
from geo_diloco.demo.processes import READY_S, Children, child_environment
from geo_diloco.errors import GeoDilocoError

WARM_UP_STEPS = 30
TURN_S = 0.5
"""Shorter than a sync interval, so that every delta contains real work."""


@dataclass
class TurnUsage:
    """What a training process did in one or more turns."""

    steps: int = 0
    commits: int = 0
    wall_s: float = 0.0
    work_s: float = 0.0
    """Processor time of the forward and backward passes and the optimizer."""
    thread_s: float = 0.0
    """All processor time of the training thread."""
    queued_s: float = 0.0
    """Time in which the training thread waited for a processor. 0 if the system does not say."""
    inside_s: float = 0.0
    process_s: float = 0.0
    children_s: float = 0.0
    threads_s: dict[str, float] = field(default_factory=dict)
    """Processor time of the other threads, by name. 0 if the system does not say."""

    def __add__(self, other: TurnUsage) -> TurnUsage:
        sums = {name: value + getattr(other, name) for name, value in vars(self).items() if name != "threads_s"}
        mine, theirs = self.threads_s, other.threads_s
        return TurnUsage(**sums, threads_s={name: mine.get(name, 0) + theirs.get(name, 0) for name in mine | theirs})

    @property
    def steps_per_s(self) -> float:
        return self.steps / self.wall_s

    @property
    def tree_s(self) -> float:
        return self.process_s + self.children_s

    @property
    def blocked_s(self) -> float:
        """Time in which the training thread slept: it waited for the interpreter lock or, rarely, the disk."""
        return self.wall_s - self.thread_s - self.queued_s


def compare(alone: TurnUsage, joined: TurnUsage, spare: TurnUsage) -> dict[str, float]:
    """Return the fractions of training speed that a learner loses on one core (`joined`) and with a `spare` one.

    `lost` is the whole loss on one core. It includes `inside` (time in `Learner.step`), `slower` (more processor time
    for the same step) and `waiting`, which is about `waiting_interpreter` plus `waiting_processor`.

    `own` is the share of the learner's processor time, with all threads and children, that is not training. `spare_own`
    is the share of the training thread's time that goes to the learner's calls and to waiting for the interpreter.
    Neither counts `slower` or the time that other programs take.
    """

    def loss(figure: Callable[[TurnUsage], float], usage: TurnUsage = joined) -> float:
        return 1 - figure(usage) / figure(alone)

    return {
        "lost": loss(lambda each: each.steps_per_s),
        "waiting": loss(lambda each: each.thread_s / each.wall_s),
        "waiting_interpreter": joined.blocked_s / joined.wall_s - alone.blocked_s / alone.wall_s,
        "waiting_processor": joined.queued_s / joined.wall_s - alone.queued_s / alone.wall_s,
        "inside": joined.inside_s / joined.wall_s,
        "slower": loss(lambda each: each.steps / each.work_s),
        "own": loss(lambda each: each.work_s / each.tree_s),
        "spare_lost": loss(lambda each: each.steps_per_s, spare),
        "spare_own": loss(lambda each: each.work_s / (each.thread_s + each.blocked_s), spare),
    }


def measure_overhead(*, num_pairs: int, seconds: float, say: Callable[[str], None]) -> dict[str, Any]:
    """Compare training in a run and alone. Raises GeoDilocoError if a measuring process fails.

    The result has `rows`, one for each `seconds` of training in both ways, and the median of each figure of `compare`.
    `syncer` is the share of a core that the founder uses, and `own_by_thread` divides up the learner's processor time
    outside the training thread. Unless `pinned` is true, all processes share all cores.
    """
    rows, total = [], TurnUsage()
    with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-") as name, ExitStack() as stack:
        folder, cores = Path(name), _CorePlan()
        children = stack.enter_context(Children(folder))
        reference = stack.enter_context(_trainer(TURN_S))
        founder, info = start_founder(children, folder, long_demo())
        learner = stack.enter_context(_trainer(TURN_S, "--invite", info["invite"], "--run-dir", str(folder / "peer")))
        reference.wait_ready()
        learner.wait_ready()
        syncer = _process_tree(founder.pid)
        cores.pin(syncer, trains=False)
        cores.pin(reference.tree, trains=True)
        for pair in range(num_pairs):
            began, syncer_began_s = time.monotonic(), _tree_cpu_s(syncer)
            alone, joined, spare = _take_turns(reference, learner, cores, seconds)
            total += joined
            row = {"alone_steps_per_s": alone.steps_per_s, "joined_steps_per_s": joined.steps_per_s}
            row |= compare(alone, joined, spare)
            row |= {"syncer": (_tree_cpu_s(syncer) - syncer_began_s) / (time.monotonic() - began)}
            rows.append(row | {"adoptions": float(learner.commits)})
            say(f"pair {pair + 1}/{num_pairs}: {_describe(row)}")
        learner.leave()
        children.end([founder], signal.SIGTERM, limit_s=10.0)
    medians = {key: statistics.median(each[key] for each in rows) for key in row}
    say(f"median: {_describe(medians)}")
    others = total.threads_s | {"child processes": total.children_s}
    return {
        "pairs": num_pairs,
        "pinned": cores.is_possible,
        **{f"{key}_median": value for key, value in medians.items()},
        "steps_per_commit": total.steps / max(1, total.commits),
        "own_by_thread": {name: round(used_s / total.tree_s, 4) for name, used_s in sorted(others.items())},
        "rows": rows,
    }


def _describe(row: dict[str, float]) -> str:
    return (
        f"alone {row['alone_steps_per_s']:.2f}, joined {row['joined_steps_per_s']:.2f} steps/s, "
        f"lost {row['lost']:.1%}, own cost {row['own']:.1%}; with a spare core, lost {row['spare_lost']:.1%}, "
        f"own cost {row['spare_own']:.1%}; the syncer uses {row['syncer']:.0%} of a core"
    )


def _take_turns(
    reference: _TrainerProcess, learner: _TrainerProcess, cores: _CorePlan, seconds: float
) -> tuple[TurnUsage, TurnUsage, TurnUsage]:
    """Train alone for `seconds`, and in the run for half of that on one core and half with a spare core."""
    alone, joined, spare = TurnUsage(), TurnUsage(), TurnUsage()
    while alone.wall_s < seconds:
        cores.pin(learner.tree, trains=False)
        alone += reference.take_turn()
        cores.pin(learner.tree, trains=True)
        joined += learner.take_turn()
        cores.pin(learner.tree, trains=False)
        alone += reference.take_turn()
        cores.pin_thread(learner.tree[0].pid, trains=True)  # the main thread has the id of its process
        spare += learner.take_turn()
    return alone, joined, spare


class _CorePlan:
    """Reserves one core for training, if the system has several and lets processes choose."""

    def __init__(self) -> None:
        self._all = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set()
        self._training = set(sorted(self._all)[-1:])
        self.is_possible = len(self._all) > 1

    def pin(self, processes: Sequence[psutil.Process], *, trains: bool) -> None:
        """Move all threads of these processes to the training core, or off it."""
        for process in processes if self.is_possible else ():
            with suppress(FileNotFoundError):
                for thread in os.listdir(f"/proc/{process.pid}/task"):
                    self.pin_thread(int(thread), trains=trains)

    def pin_thread(self, thread: int, *, trains: bool) -> None:
        if sys.platform == "linux" and self.is_possible:
            with suppress(ProcessLookupError):
                os.sched_setaffinity(thread, self._training if trains else self._all - self._training)


def _process_tree(pid: int) -> list[psutil.Process]:
    process = psutil.Process(pid)
    return [process, *process.children(recursive=True)]


def _tree_cpu_s(processes: Sequence[psutil.Process]) -> float:
    return sum(cpu_s(each.pid) for each in processes)


class _TrainerProcess:
    """The parent's handle on a process that runs `measure_window`."""

    def __init__(self, process: subprocess.Popen[bytes], errors: Callable[[], str], limit_s: float) -> None:
        self._process, self._errors, self._limit_s = process, errors, limit_s
        self.tree: list[psutil.Process] = []
        self.commits = 0
        """The commits that a learner had seen at the end of its last turn."""

    def wait_ready(self) -> None:
        self._read()
        self.tree = _process_tree(self._process.pid)

    def take_turn(self) -> TurnUsage:
        assert self._process.stdin is not None
        children_began_s = _tree_cpu_s(self.tree[1:])
        with suppress(BrokenPipeError):  # `_read` says why
            self._process.stdin.write(b"\n")
        result = self._read()
        self.commits = result.pop("commits_total")
        result["children_s"] = max(0.0, _tree_cpu_s(self.tree[1:]) - children_began_s)
        return TurnUsage(**result)

    def leave(self) -> None:
        with suppress(subprocess.TimeoutExpired):
            self._process.communicate(timeout=10.0)

    def _read(self) -> dict[str, Any]:
        output = self._process.stdout
        assert output is not None
        if not select.select([output], [], [], self._limit_s)[0]:
            raise GeoDilocoError(f"a benchmark process did not answer within {self._limit_s:.0f} s: {self._errors()}")
        if not (line := output.readline()):
            raise GeoDilocoError(f"a benchmark process failed: {self._errors()}")
        return dict(json.loads(line))


@contextmanager
def _trainer(seconds: float, *flags: str) -> Iterator[_TrainerProcess]:
    command, pipe = [*PROGRAM, "overhead-window", str(seconds), *flags], subprocess.PIPE
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen(command, 0, stdin=pipe, stdout=pipe, stderr=log, env=child_environment(os.environ)) as process,
    ):

        def errors() -> str:
            log.seek(0)
            return log.read().decode("utf-8", "replace").strip()[-500:]

        try:
            yield _TrainerProcess(process, errors, READY_S + seconds)
        finally:
            process.kill()


def window_alone(seconds: float) -> dict[str, float]:
    """Measure training without a run, in a new process."""
    with _trainer(seconds) as trainer:
        trainer.wait_ready()
        return {"steps_per_s": trainer.take_turn().steps_per_s}


# ---- the training processes


def measure_window(*, seconds: float, invite: str, run_dir: Path | None) -> dict[str, float]:
    """Train in the run of `invite` or, if that is empty, alone, and return the number of turns.

    Prints a line after a warm-up. Then each line of input starts a turn of `seconds`, whose `TurnUsage` is printed.
    """
    import torch

    import geo_diloco
    from geo_diloco.data.tokens import TokenStream
    from geo_diloco.models.builder import build_model
    from geo_diloco.planning.recipes.presets import demo_manifest

    torch.set_num_threads(1)
    if not invite:
        manifest = demo_manifest()
        loop = _TimedLoop(build_model(manifest.model), manifest.inner)
        return loop.serve(iter(TokenStream(manifest.data, share=0)), seconds)
    with geo_diloco.join(invite, run_dir=run_dir, threads=1, device="cpu") as peer:
        loop = _TimedLoop(peer.build_model(), peer.manifest.inner)
        loop.learner, loop.commits = peer.learner(loop.model, loop.optimizer), lambda: peer.status()["commits"]
        return loop.serve(iter(peer.data()), seconds)


class _TimedLoop:
    """A training loop that runs in turns."""

    def __init__(self, model: Any, inner: Any) -> None:
        from geo_diloco.learner.loop.builtin import make_optimizer

        self.model, self.optimizer, self._clip = model, make_optimizer(model, inner), inner.gradient_clip
        self.learner: Any = None
        self.commits: Callable[[], int] = lambda: 0
        self._tokens = 0

    def serve(self, batches: Iterator[Any], seconds: float) -> dict[str, float]:
        usage, num_turns = self._train(batches, lambda so_far: so_far.steps >= WARM_UP_STEPS), 0
        print("{}", flush=True)
        while self._wait_for_turn(1 / usage.steps_per_s):
            before, threads_before = self.commits(), _other_threads_s()
            usage = self._train(batches, lambda so_far: so_far.wall_s >= seconds)
            usage.threads_s = {
                name: max(0.0, used_s - threads_before.get(name, 0.0)) for name, used_s in _other_threads_s().items()
            }
            usage.commits = self.commits() - before
            print(json.dumps(asdict(usage) | {"commits_total": before + usage.commits}), flush=True)
            num_turns += 1
        return {"turns": num_turns}

    def _wait_for_turn(self, step_s: float) -> bool:
        """Return False at the end of the input. A learner meanwhile reports a step every `step_s`."""
        if self.learner is not None:
            is_called = False
            while not is_called:
                time.sleep(step_s)
                self.learner.step(tokens=self._tokens)
                is_called = bool(select.select([sys.stdin], [], [], 0)[0])
        return bool(sys.stdin.readline())

    def _train(self, batches: Iterator[Any], is_over: Callable[[TurnUsage], bool]) -> TurnUsage:
        from geo_diloco.learner.loop.builtin import inner_step, training_loss

        usage, queued_s = TurnUsage(), _scheduler_times(threading.get_native_id())[1]
        began, thread_s, process_s = time.perf_counter(), time.thread_time(), time.process_time()
        while not is_over(usage):
            batch = next(batches)
            work_began_s = time.thread_time()
            loss = training_loss(self.model, batch)
            inner_step(self.optimizer, loss, gradient_clip=self._clip)
            usage.work_s += time.thread_time() - work_began_s
            if self.learner is not None:
                self._tokens, entered = batch.numel(), time.perf_counter()
                self.learner.step(tokens=self._tokens, loss=loss)
                usage.inside_s += time.perf_counter() - entered
            usage.steps, usage.wall_s = usage.steps + 1, time.perf_counter() - began
        usage.thread_s, usage.process_s = time.thread_time() - thread_s, time.process_time() - process_s
        usage.queued_s = _scheduler_times(threading.get_native_id())[1] - queued_s
        return usage


def _scheduler_times(thread: int | None) -> tuple[float, float]:
    """Return the seconds that a thread of this process has run and has waited for a processor; zeros outside Linux."""
    try:
        running, queued, _ = Path(f"/proc/self/task/{thread}/schedstat").read_text("ascii").split()
    except OSError:
        return 0.0, 0.0
    return int(running) / 1e9, int(queued) / 1e9


def _other_threads_s() -> dict[str, float]:
    """Return the processor time of the other threads. The threads of a pool are counted together."""
    used: dict[str, float] = defaultdict(float)
    for thread in threading.enumerate():
        if thread is not threading.current_thread():
            used[thread.name.rstrip("_-0123456789")] += _scheduler_times(thread.native_id)[0]
    return used
