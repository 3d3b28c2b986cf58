"""Run `init`, `start` and `join` as a user would, and report the speed with merges running, or the export's loss."""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path

import psutil

from benchmarks.gpu import turns

COMMAND = (sys.executable, "-m", "geo_diloco")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=1")
PROMPTS = ("import", "def forward(self, states):")
SETTLING_STEPS = 3
"""The steps at the beginning of a turn that are not timed."""
Step = dict[str, float]


def end_tree(process: subprocess.Popen[bytes]) -> None:
    with suppress(psutil.NoSuchProcess):
        for each in psutil.Process(process.pid).children(recursive=True) if process.poll() is None else ():
            with suppress(psutil.NoSuchProcess):
                each.kill()
    process.kill()
    process.wait()


class Run:
    def __init__(self, options: argparse.Namespace, cleanup: ExitStack) -> None:
        self._options = options
        self._cleanup = cleanup
        self._folder = turns.signal_path("run")
        self._folder.mkdir()
        cleanup.callback(shutil.rmtree, self._folder)
        self._founder = self._folder / "founder"
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        options = self._options
        manifest = turns.signal_path("toml")
        data = ["--from-scratch", "--data", "corpus", "--token-dtype", "uint16"]
        data = ["--lora", "--data", "chats.jsonl"] if options.lora else data
        model = f"models/{options.model}{'-base' * options.lora}"
        self._finish("init", manifest, "--model", model, "--device", "cuda", *data, *shlex.split(options.init))
        manifest.write_text(self._edited(manifest.read_text()))
        place = ["--run-dir", self._founder, "--port", "0", "--no-resource-check"]
        self._processes.append(self._launch("log", *COMMAND, "start", manifest, *place))
        invite = self._founder / "invite-learner.txt"
        self._wait_until(invite.exists)
        self._joined_at = time.time()
        python = TORCHRUN if options.torchrun else [sys.executable]
        for index in range(options.learners):
            watched = [*python, "-m", "benchmarks.gpu.watched", turns.signal_path(f"{index}.steps")]
            flags = ["--run-dir", self._folder / str(index), "--name", f"learner{index}", *shlex.split(options.join)]
            words = [*watched, options.card_gb, options.warm_steps, options.step_s, "join", invite, *flags]
            self._processes.append(self._launch(f"{index}.log", *words))

    def _edited(self, manifest: str) -> str:
        if self._options.rows:
            manifest = re.sub(r"(?m)^batch_size = \d+", f"batch_size = {self._options.rows}", manifest)
        if self._options.generate:
            manifest = re.sub(r"(?m)^# prompts = .*", f"prompts = {json.dumps(PROMPTS)}", manifest)
            manifest = re.sub(r"(?m)^every_seconds = \S+", "every_seconds = 5.0", manifest)
        return manifest

    def measure_speed(self) -> dict[str, object]:
        first = self._options.warm_steps + SETTLING_STEPS
        self._wait_until(lambda: len(self._steps()) > first)
        time.sleep(self._options.seconds)
        steps = self._steps()[first:]
        turns.signal_path("profile").touch()
        figures = self._figures(steps)
        self._wait_until(turns.signal_path("kernels").exists)
        return figures

    def measure_loss(self) -> dict[str, object]:
        learners = self._processes[1:]
        self._wait_until(lambda: all(each.poll() is not None for each in learners), may_end=True)
        figures = self._figures(self._steps()[self._options.warm_steps :])
        self._finish("export", self._founder, "--to", self._folder / "model")
        return figures | {"loss": round(_score(self._folder / "model", self._options.device), 4)}

    def _figures(self, steps: list[Step]) -> dict[str, object]:
        """`share_lost` is the time by which the steps exceed the median one, as merges and checkpoints make them."""
        first = self._steps()[0]
        gaps = [after["at"] - before["at"] for before, after in pairwise(steps)]
        later = steps[len(steps) // 2 :]
        devices = [each for each in steps if "device_bytes" in each] or [{"device_bytes": 0, "peak_bytes": 0}]
        status = subprocess.run([*COMMAND, "status", self._founder, "--json"], capture_output=True, check=False)
        turns.signal_path("status").write_bytes(status.stdout)
        return {
            "tokens_per_s": round(sum(each["tokens"] for each in steps[1:]) / sum(gaps)),
            "steps": len(gaps),
            "step_tokens": steps[-1]["tokens"],
            "median_step_ms": round(1000 * statistics.median(gaps), 1),
            "share_lost": round(1 - statistics.median(gaps) / statistics.mean(gaps), 3),
            "commits": json.loads(status.stdout or "{}").get("commits"),
            "first_step_s": round(first["at"] - self._joined_at - first["waited_s"], 1),
            "peak_gb": round(devices[-1]["peak_bytes"] / 1e9, 1),
            "late_host_growth_mb": round((later[-1]["host_bytes"] - later[0]["host_bytes"]) / 1e6),
            "late_device_growth_mb": round(
                (devices[-1]["device_bytes"] - devices[len(devices) // 2]["device_bytes"]) / 1e6
            ),
            "said": re.findall(
                r"compiled in .*|training without .*|needs about .*|out of memory.*|can't be CUDA.*",
                turns.signal_path("0.log").read_text(),
            ),
        }

    def _steps(self) -> list[Step]:
        path = turns.signal_path("0.steps")
        return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []

    def _launch(self, log: str, *words: object) -> subprocess.Popen[bytes]:
        environment = os.environ | {"UNSUPERVISED_GEO_DILOCO": "1", "GEO_DILOCO_PORT_MAPPING": "false"}
        with turns.signal_path(log).open("a") as file:
            process = subprocess.Popen(
                list(map(str, words)), env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        self._cleanup.callback(end_tree, process)
        return process

    def _finish(self, *words: object) -> None:
        if self._launch("log", *COMMAND, *words).wait():
            raise RuntimeError(f"{words[0]} failed")

    def _wait_until(self, holds: Callable[[], bool], *, may_end: bool = False) -> None:
        while not holds():
            if any(each.poll() not in (None, 0 if may_end else None) for each in self._processes):
                raise RuntimeError("a process of the run has ended")
            time.sleep(0.2)


def _score(folder: Path, device: str) -> float:
    import torch
    from transformers import AutoModelForCausalLM

    from benchmarks.gpu.inputs import unseen_rows

    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).to(device)
    rows = unseen_rows(min(512, model.config.max_position_embeddings), device)
    with torch.no_grad(), torch.autocast(device, torch.bfloat16, enabled=device != "cpu"):
        return statistics.mean(model(input_ids=part, labels=part).loss.item() for part in rows.split(32))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--lora", action="store_true")
    parser.add_argument("--init", default="", help="further flags of init")
    parser.add_argument("--join", default="", help="further flags of join")
    parser.add_argument("--rows", type=int, help="the sequences of a step, instead of those that init chooses")
    parser.add_argument("--generate", action="store_true", help="answer prompts, as often as the run allows")
    parser.add_argument("--torchrun", action="store_true", help="start each learner through torchrun, with one rank")
    parser.add_argument("--learners", type=int, default=1)
    parser.add_argument("--card-gb", type=float, default=1000)
    parser.add_argument("--step-s", type=float, default=0, help="the least time of a step, as on a slower card")
    parser.add_argument("--warm-steps", type=int, default=3, help="the steps before its turn")
    parser.add_argument("--seconds", type=float, help="how long the speed is measured; otherwise the run is finished")
    options = parser.parse_args()
    with ExitStack() as cleanup:
        run = Run(options, cleanup)
        run.start()
        turns.report(run.measure_speed() if options.seconds else run.measure_loss())


if __name__ == "__main__":
    main()
