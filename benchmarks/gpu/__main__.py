"""Measure training on one GPU, through `join` with default flags and merges running.

    python -m benchmarks.gpu FOLDER [PART ...] [--before CHECKOUT]

FOLDER gets the inputs, each job's logs and figures.json. The parts need a card of 140 GB, 16 cores and, for TRL's
figures, trl and liger-kernel. `rehearsal` runs every kind of job on a CPU.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks.gpu import turns
from benchmarks.gpu.inputs import make_base, make_inputs
from benchmarks.gpu.product import end_tree

ROOT = Path(__file__).resolve().parents[2]
Wave = dict[str, str]
"""The jobs whose memory fits the card together, in the order of their turns. Each has a module and its arguments.

A learner that waits for its turn falls behind with its merges, so the main jobs each have a wave to themselves.
"""


class Part(NamedTuple):
    waves: list[Wave]
    megabytes: int = 30
    """The size of the corpus."""
    is_timed: bool = True
    """Otherwise the jobs of a wave all run at once."""


SMALL = "product 135M --init='--tokens 2700M'"
LARGE = "product 1.2B --init='--tokens 25B' --join=--no-resource-check"
LORA = "product --lora --init='--epochs 30'"
BRIEF = "product 135M --init='--tokens 2457600' --rows 8 --card-gb 24"
FLEET = "product 7M --init='--tokens 96M --learners 8' --learners 8 --card-gb 12 --join='--threads 2'"
AT_HOME = "--volunteer --no-when-idle --max-disk 30GB"
OTHER = "--card-gb 45 --seconds 12"
PARTS = {
    "135M": Part([{
        "join-135M": f"{SMALL} --seconds 60",
    }, {
        "lora-135M": f"{LORA} 135M --seconds 30 --warm-steps 40",
    }, {
        "plain-135M": "baselines 135M --rows 32",
        "trl-135M": "trl_lora 135M",
        "trl-liger-135M": "trl_lora 135M --liger",
        "trl-compile-135M": "trl_lora 135M --compile",
        "before-lora-135M": f"{LORA} 135M --seconds 5 --warm-steps 0",
        "before-135M": f"{SMALL} --seconds 10 --warm-steps 0",
    }]),
    "1.2B": Part([{
        "join-1.2B": f"{LARGE} --seconds 60",
    }, {
        "lora-1.2B": f"{LORA} 1.2B --seconds 20 --warm-steps 30",
    }, {
        "plain-1.2B": "baselines 1.2B --rows 64 --passes 4",
        "trl-1.2B": "trl_lora 1.2B",
        "trl-liger-1.2B": "trl_lora 1.2B --liger",
        "trl-compile-1.2B": "trl_lora 1.2B --compile",
        "before-lora-1.2B": f"{LORA} 1.2B --seconds 5 --warm-steps 0",
    }, {
        "before-1.2B": f"{LARGE} --seconds 15 --warm-steps 0",
    }]),
    "others": Part([{
        "gemma": f"product gemma --init='--tokens 2700M' {OTHER}",
        "experts": f"product experts --init='--tokens 2700M' {OTHER}",
        "long-rows": f"product 135M --init='--tokens 2700M --sequence-length 8192' {OTHER}",
    }]),
    "setups": Part([{
        "fsdp": f"{SMALL} --torchrun --join='--parallel fsdp' {OTHER}",
        "small-card": f"product 1.2B --init='--tokens 25B' --join='{AT_HOME}' --card-gb 8 --warm-steps 1 --seconds 20",
    }]),
    "long": Part([{"long-lora": "product --lora --init='--epochs 100' 135M --generate --seconds 300"}]),
    "warm": Part([{"warm-135M": f"{SMALL} --seconds 3"}]),
    "loss": Part([{
        "300-steps": f"{BRIEF} --join=--compile",
        "300-plain-steps": f"{BRIEF} --join=--no-compile",
    }], is_timed=False),
    "fleet": Part([{
        "eight-learners": FLEET,
    }, {
        "eight-slow-learners": f"{FLEET} --step-s 0.1",
    }], megabytes=450, is_timed=False),
    "plans": Part([{"plans": "baselines 7M --length 512 --tokens 96e6"}], megabytes=450, is_timed=False),
    "rehearsal": Part([{
        "plain-tiny": "baselines tiny --length 64 --seconds 1",
        "plans-tiny": "baselines tiny --length 64 --tokens 2e4",
        "trl-tiny": "trl_lora tiny --rows 2 --length 64",
        "join-tiny": "product tiny --init='--tokens 100M' --rows 4 --seconds 2",
        "loss-tiny": "product tiny --init='--tokens 8192' --rows 4 --step-s 0.1 --generate",
    }], megabytes=2),
}  # fmt: skip


class Job:
    def __init__(self, name: str, words: str, inputs: Path, options: argparse.Namespace) -> None:
        self.name = name
        self._path = str(options.folder / "jobs" / name)
        for old in (options.folder / "jobs").glob(f"{name}.*"):
            shutil.rmtree(old) if old.is_dir() else old.unlink()
        checkout = [options.before] if name.startswith("before") else []
        environment = os.environ | {
            turns.VARIABLE: self._path,
            "PYTHONPATH": os.pathsep.join(map(str, [*checkout, ROOT, os.environ.get("PYTHONPATH", ROOT)])),
            "TORCHINDUCTOR_CACHE_DIR": str(options.folder / "kernels"),
        }
        module, *arguments = shlex.split(words)
        command = [sys.executable, "-m", f"benchmarks.gpu.{module}", *arguments, "--device", options.device]
        with self._file("log").open("a") as log:
            self.process = subprocess.Popen(command, cwd=inputs, env=environment, stdout=log, stderr=log)

    def allow(self, signal: str) -> None:
        self._file(signal).touch()

    def wait_until_ready(self, deadline: float) -> None:
        while not self._file("ready").exists() and self.process.poll() is None and time.time() < deadline:
            time.sleep(0.1)

    def finish(self, deadline: float) -> dict[str, object]:
        while self.process.poll() is None and time.time() < deadline:
            time.sleep(0.1)
        end_tree(self.process)
        figures = json.loads(self._file("json").read_text()) if self._file("json").exists() else {}
        return figures | ({"failed": f"see jobs/{self.name}.log"} if self.process.returncode else {})

    def _file(self, suffix: str) -> Path:
        return turns.signal_path(suffix, self._path)


def prepare(part: Part, options: argparse.Namespace) -> Path:
    inputs = options.folder / f"inputs-{part.megabytes}MB"
    if not (inputs / "models").exists():
        make_inputs(inputs, part.megabytes)
    for words in (words.split() for wave in part.waves for words in wave.values()):
        for model in {"tiny", "135M", "1.2B"}.intersection(words) if {"--lora", "trl_lora"} & set(words) else ():
            if not (inputs / "models" / f"{model}-base").exists():
                make_base(inputs, model, options.device)
    return inputs


def measure(options: argparse.Namespace) -> Iterator[tuple[str, dict[str, object]]]:
    """Launch each wave while the one before it warms up, since starting a run needs no GPU."""
    parts = [PARTS[name] for name in options.parts]
    folders = [prepare(part, options) for part in parts]
    waves = [
        (part, inputs, chosen)
        for part, inputs in zip(parts, folders, strict=True)
        for wave in part.waves
        if (chosen := {name: words for name, words in wave.items() if _is_chosen(name, options)})
    ]
    with ExitStack() as cleanup:

        def launch(index: int) -> list[Job]:
            jobs = [
                Job(*each, inputs, options) for _, inputs, wave in waves[index : index + 1] for each in wave.items()
            ]
            for job in jobs:
                cleanup.callback(end_tree, job.process)
            return jobs

        following = launch(0)
        for index, (part, _, _) in enumerate(waves):
            jobs = following
            for job in jobs:
                job.allow("start")
            following = launch(index + 1)
            deadline = time.time() + options.patience
            for job in jobs:
                job.wait_until_ready(deadline) if part.is_timed else job.allow("go")
            for job in jobs:
                job.allow("go")
                yield job.name, job.finish(time.time() + options.patience)


def _is_chosen(name: str, options: argparse.Namespace) -> bool:
    is_possible = options.before is not None or not name.startswith("before")
    return is_possible and (not options.only or name in options.only)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=lambda text: Path(text).resolve())
    parser.add_argument("parts", nargs="*", choices=PARTS, help="by default, all but the rehearsal")
    parser.add_argument("--before", type=lambda text: Path(text).resolve(), help="another checkout to measure")
    parser.add_argument("--only", nargs="+", metavar="JOB", help="run only these jobs of the parts")
    parser.add_argument("--patience", type=float, default=600, help="the seconds that a warm-up or a turn may take")
    options = parser.parse_args()
    options.parts = options.parts or [name for name in PARTS if name != "rehearsal"]
    options.device = "cpu" if options.parts == ["rehearsal"] else "cuda"
    (options.folder / "jobs").mkdir(parents=True, exist_ok=True)
    path = options.folder / "figures.json"
    figures = json.loads(path.read_text()) if path.exists() else {}
    has_failed = False
    for name, result in measure(options):
        print(name, json.dumps(result), flush=True)
        figures[name] = result
        has_failed |= "failed" in result
        path.write_text(json.dumps(figures, indent=1))
    sys.exit(int(has_failed))


if __name__ == "__main__":
    main()
