"""Train a hub model on the CPU with a streamed and with a resident base, and report speed and peak memory.

    python -m benchmarks.streaming HuggingFaceTB/SmolLM2-1.7B-Instruct

The streaming learner's --max-memory is half of the base's files plus the libraries. Peaks are of resident memory, and
include the mapped pages of files. It needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

STEPS_VARIABLE = "BENCHMARK_STEPS"
"""Makes this module the command line of geo-diloco, which writes the time and tokens of each step to the named file."""


def run_command_line(steps: Path) -> None:
    from geo_diloco.__main__ import main

    if sys.argv[1] == "join":
        from geo_diloco.common.machine_settings import UNSUPERVISED_VARIABLE
        from geo_diloco.learner.step import Learner

        step = Learner.step

        def recorded_step(learner: Learner, tokens: int, loss: Any = None) -> bool:
            with steps.open("a") as file:
                print(time.monotonic(), tokens, file=file)
            return step(learner, tokens, loss)

        os.environ[UNSUPERVISED_VARIABLE] = "1"
        Learner.step = recorded_step  # type: ignore[method-assign, assignment]
    main()


class Command:
    def __init__(self, folder: Path, name: str, *arguments: object) -> None:
        self._log = folder / f"{name}.log"
        self._steps = folder / f"{name}.steps"
        self._steps.touch()
        environment = os.environ | {STEPS_VARIABLE: str(self._steps), "XDG_STATE_HOME": str(folder / "state")}
        command = [sys.executable, "-m", "benchmarks.streaming", *map(str, arguments)]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
        self.peak_gb = 0.0

    def poll(self) -> bool:
        """Update the peak, and return whether the process still runs."""
        time.sleep(0.1)
        if found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text()):
            self.peak_gb = int(found[1]) * 1024 / 1e9
        if self.process.poll():
            raise SystemExit(self._log.read_text())
        return self.process.returncode is None

    def wait_for(self, pattern: str) -> str:
        while not (found := re.search(pattern, self._log.read_text())):
            self.poll()
        return found[0]

    def tokens_per_second(self, count: int) -> list[float]:
        """Return the speeds of this many steps after the current one."""
        num_done = len(self._steps.read_text().splitlines())
        while len(lines := self._steps.read_text().splitlines()[num_done:]) <= count:
            self.poll()
        self.poll()
        rows = [list(map(float, line.split())) for line in lines]
        return [tokens / (ended - began) for (began, _), (ended, tokens) in pairwise(rows)]

    def finish(self) -> None:
        while self.poll():
            pass


@contextmanager
def running(command: Command) -> Iterator[Command]:
    try:
        yield command
    finally:
        command.process.send_signal(signal.SIGINT)
        command.process.wait()


def write_manifest(folder: Path, model: str, tokens: int) -> Path:
    """Take `init`'s settings, but with a step and an evaluation of one sequence, which a CPU finishes in time."""
    path = folder / "run.toml"
    text_file = folder / "source.txt"  # unlike chats, text fills every sequence
    text_file.write_text(Path(argparse.__file__).read_text() + Path(subprocess.__file__).read_text())
    flags = "--model", model, "--lora", "--data", text_file, "--device", "cpu", "--sequence-length", tokens
    Command(folder, "init", "init", path, *flags).finish()
    text = re.sub(r"(?m)^(batch_size|sequences) = .*", r"\1 = 1", path.read_text())
    path.write_text(re.sub(r"(?m)^every_seconds = .*", "every_seconds = 0", text))
    return path


def measure(folder: Path, model: str, tokens: int, steps: int) -> None:
    from geo_diloco.node import folder_status
    from geo_diloco.node.resources.estimates import LIBRARY_BYTES

    home = folder / "founder"
    start = "start", write_manifest(folder, model, tokens), "--run-dir", home, "--host", "127.0.0.1", "--json"
    with running(Command(folder, "founder", *start)) as founder:
        invite = json.loads(founder.wait_for(r'\{.*"learner_invite".*\}'))["learner_invite"]
        files = sum(each.stat().st_size for each in (home / "assets" / "base").iterdir())
        limit = files // 2 + LIBRARY_BYTES
        print(f"files {files / 1e9:.2f} GB, --max-memory {limit / 1e9:.2f} GB, steps of {tokens} tokens", flush=True)
        arms = {
            "streamed": ("--max-memory", f"{limit // 10**6}MB"),
            "recomputing": ("--activation-checkpointing",),
            "resident": (),
        }
        for name, flags in arms.items():
            join = "join", invite, "--run-dir", folder / name, "--device", "cpu", *flags
            with running(Command(folder, name, *join)) as learner:
                while not folder_status(home)["heldout"]:  # the first loss is measured once a learner has joined
                    learner.poll()
                speeds = learner.tokens_per_second(steps)
                print(f"{name}: {learner.wait_for(r'on cpu: .*')}")
                spread = f"{min(speeds):.1f} to {max(speeds):.1f}"
                speed = statistics.mean(speeds)
                print(f"  {speed:.1f} tokens/s ({spread}), peak {learner.peak_gb:.2f} GB", flush=True)
        founder.poll()
        print(f"founder: peak {founder.peak_gb:.2f} GB after {folder_status(home)['commits']} commits")
    export = Command(folder, "export", "export", home, "--merge", "--dtype", "bfloat16", "--to", folder / "model")
    export.finish()
    print(f"export --merge: peak {export.peak_gb:.2f} GB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("--tokens", type=int, default=256, help="of one step")
    parser.add_argument("--steps", type=int, default=2, help="timed in each arm, after one to warm up")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        measure(Path(folder), options.model, options.tokens, options.steps)


if __name__ == "__main__":
    if STEPS_VARIABLE in os.environ:
        run_command_line(Path(os.environ.pop(STEPS_VARIABLE)))
    else:
        main()
