"""Run a command of geo-diloco on an emulated host, with a device that takes a fixed time for each token."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
import traceback
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from benchmarks.fleet.jobs import RANK, Job
from benchmarks.support.namespaces import enter_namespace
from geo_diloco import system
from geo_diloco.__main__ import main
from geo_diloco.config import peer_config_from
from geo_diloco.learner.loop import builtin
from geo_diloco.manifest import RunManifest
from geo_diloco.node.processes import process
from geo_diloco.runtime.bootstrap.relay import server
from geo_diloco.serving import program
from geo_diloco.serving.run import ServedRun

PRELOADED = [
    "benchmarks.fleet.peer",
    "geo_diloco.cli.app",
    "geo_diloco.node.api.founder",
    "geo_diloco.node.api.peer",
    "geo_diloco.tools.admin.export",
    "geo_diloco.planning.recipes.recipe",
    "peft",
    "torch._dynamo",
    "transformers.models.gpt_neox.modeling_gpt_neox",
]
"""Peers are forked after these imports, which would take minutes for ten processes on two cores."""
SLACK_S = 0.3
"""A device may make up for this much lost time, or for one pass, since the real computation takes time too."""
SPARE_LEARNERS = 4
"""A member starts processes to describe its device, to train, to train after a long outage, and to stand by."""
POLL_S = 0.05


@dataclass
class Device:
    """Holds each training pass until it is due. Training waits for the file `go`, which has the time for a token."""

    home: Path
    name: str
    slowness: float = 1.0
    is_late: bool = False
    """Whether its learner is paused until the file `half` exists."""
    _is_warm: bool = False
    _seconds_per_token: float = 0.0
    _due: float = 0.0
    _tokens: int = 0

    def clock(self) -> float:
        """An unpaced device is the host's processor."""
        return self._tokens * self._seconds_per_token if self._seconds_per_token else time.thread_time()

    def wait(self, module: torch.nn.Module, inputs: tuple[Any, ...]) -> None:
        is_training_pass = module.training and torch.is_grad_enabled() and inputs and type(inputs[0]) is torch.Tensor
        if not (isinstance(module, torch.nn.Embedding) and is_training_pass):
            return
        if not self._is_warm:
            return
        self._tokens += inputs[0].numel()
        with (self.home / f"{self.name}.tokens").open("a") as passes:
            print(inputs[0].numel(), file=passes)
        seconds = inputs[0].numel() * self._seconds_per_token
        earliest = time.monotonic() - (max(SLACK_S, seconds) if self._due else 0)
        self._due = max(self._due, earliest) + seconds
        time.sleep(max(0.0, self._due - time.monotonic()))

    def run_learner(self) -> None:
        system.thread_seconds = self.clock  # the learner times its steps to find the smallest efficient one
        torch.nn.modules.module.register_module_forward_pre_hook(self.wait)
        own_copy = {"data_dir": self.home.with_name("train.jsonl")}  # the data does not shrink with the links
        program.peer_config_from = lambda settings: peer_config_from(settings | own_copy)
        make_passes = builtin._make_passes

        def when_all_are_ready(peer: Any, own: Any, *others: Any) -> Any:
            """Ten processes on two cores would take seconds for the imports of their first passes."""
            builtin.training_loss(own.model, torch.zeros(1, 8, dtype=torch.long)).backward()
            own.model.zero_grad(set_to_none=True)
            if self.is_late:
                peer.control.pause("late")
                threading.Thread(target=lambda: (self._wait_for("half"), peer.control.resume()), daemon=True).start()
            self._wait_for("go")
            self._seconds_per_token = self.slowness * float((self.home / "go").read_text())
            self._is_warm = True
            return make_passes(peer, own, *others)

        builtin._make_passes = when_all_are_ready
        program.main()

    def _wait_for(self, name: str) -> None:
        (self.home / f"{self.name}.ready").touch()
        while not (self.home / name).exists():
            time.sleep(POLL_S)


class SpareLearner:
    """Stands in for the `Popen` of a group's learner. It is forked before its parent has any thread."""

    def __init__(self, device: Device, earlier: list[SpareLearner]) -> None:
        orders, events, log = os.pipe(), os.pipe(), os.pipe()
        self.stdin = os.fdopen(orders[1], "wb")
        self.stdout = os.fdopen(events[0], "rb")
        self.stderr = os.fdopen(log[0], "rb")
        self._status: int | None = None
        self.pid = os.fork()
        for number, end in enumerate((orders[0], events[1], log[1])):
            if not self.pid:
                os.dup2(end, number)
            os.close(end)
        if not self.pid:
            for each in (*earlier, self):
                each.stdin.close()
            self._serve(device)

    @staticmethod
    def _serve(device: Device) -> None:
        try:
            if line := os.fdopen(0, "rb", buffering=0, closefd=False).readline():
                sys.argv = json.loads(line)
                device.run_learner()
        except Exception:
            traceback.print_exc()
            os._exit(1)
        finally:
            os._exit(0)

    def start(self, command: list[str]) -> SpareLearner:
        self.stdin.write(json.dumps(command[command.index(process.PROGRAM) :]).encode() + b"\n")
        return self

    def poll(self) -> int | None:
        if self._status is None and (ended := os.waitpid(self.pid, os.WNOHANG))[0]:
            self._status = os.waitstatus_to_exitcode(ended[1])
        return self._status

    def kill(self) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)


@dataclass(frozen=True)
class Variation:
    """What no flag of `finetune` sets."""

    job: Job
    seed: int
    rate: float

    def apply(self, manifest: RunManifest | Path) -> RunManifest | Path:
        if isinstance(manifest, Path):  # a run that resumes
            return manifest
        job = self.job
        lora = manifest.model.lora and replace(manifest.model.lora, rank=RANK)
        data = replace(manifest.data, seed=self.seed, batch_size=job.batch_size or manifest.data.batch_size)
        inner = replace(manifest.inner, learning_rate=self.rate * manifest.inner.learning_rate)
        tokens = job.steps * data.batch_size * data.sequence_length if job.steps else manifest.stop.tokens
        values = {"batch_size": data.batch_size, "learning_rate": inner.learning_rate, "tokens": tokens}
        adaptive = {name: value for name, value in values.items() if hasattr(manifest.adaptive, name)}
        if job.has_exact_budget:
            del adaptive["tokens"]
        return replace(
            manifest,
            model=replace(manifest.model, seed=self.seed, lora=lora),
            data=data,
            inner=inner,
            stop=replace(manifest.stop, tokens=tokens),
            adaptive=manifest.adaptive and replace(manifest.adaptive, **adaptive),
        )


def run_command(namespace: str, log: Path, words: list[str], device: Device | None, variation: Variation) -> None:
    enter_namespace(namespace)
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.environ["XDG_STATE_HOME"] = str(log.with_suffix(""))
    os.environ["GEO_DILOCO_THREADS"] = "1"
    torch.set_num_threads(1)
    if device is not None:
        spares: list[SpareLearner] = []
        for _ in range(SPARE_LEARNERS):
            spares.append(SpareLearner(device, spares))
        process.start_detached = lambda command, **_: spares.pop().start(command)
    server._is_same_site = lambda *_: False  # the emulated homes have neighbouring addresses
    serve = ServedRun.serve
    ServedRun.serve = lambda self, manifest, *more: serve(self, variation.apply(manifest), *more)
    sys.argv = ["geo-diloco", *words]
    main()
