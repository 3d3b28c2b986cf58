"""Measure how much of its time a site trains.

    python benchmarks/site_speed.py clock plain
    PYTHONPATH=CHECKOUT python benchmarks/site_speed.py clock      # another version of the package

`clock`: two torchrun agents of two ranks each train a model of 100M parameters as one learner. The passes and the
optimizer are emulated, and exchanges, measurements, checkpoints and the loader are real. As with 1.2B parameters on
eight H100s, a step takes 1.5 s for 524,288 tokens, and a fragment of 50M parameters is merged every four steps. The
model has 2 such fragments instead of 24, so measurements are requested twelve times as often.

`plain`: two ranks really train a small model, as a learner and in a plain FSDP2 loop, by turns.

The syncer runs on the same machine, at the lowest priority.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psutil

VOCABULARY = 2048
LLAMA = {"model_type": "llama", "vocab_size": VOCABULARY, "num_attention_heads": 4, "tie_word_embeddings": True}
LARGE = LLAMA | {"hidden_size": 768, "intermediate_size": 2560, "num_hidden_layers": 12}
SMALL = LLAMA | {"hidden_size": 256, "intermediate_size": 768, "num_hidden_layers": 4}
STEP_S = 1.5
LAYER_S_PER_TOKEN = 5e-8
"""A layer's forward pass in a measurement. One H100 takes twelve times as long for a twelfth of the real model."""
CLOCK_SETTINGS = """
inner = { optimizer = "muon" }
sync = { interval_steps = 8, num_fragments = 2, quorum = 1 }
evaluation = { every_seconds = 5.0, sequences = 16 }
"""
PLAIN_SETTINGS = """
sync = { interval_steps = 24, num_fragments = 4, quorum = 1 }
evaluation = { every_seconds = 0.0 }
"""
"""The syncer measures so small a model by itself, and would take a core from the ranks for that."""
CLOCK_BATCH = (512, 1024)
PLAIN_BATCH = (16, 128)
CHANGED_EVERY = 4
"""An emulated step changes one in this many tensors, so that every delta is dense."""
WARM_STEPS = 8
LIMIT_S = 600.0


# ---- in the ranks and the syncer


def note_step() -> None:
    if os.environ["RANK"] == "0":
        with Path("steps").open("a") as steps:
            print(time.monotonic(), file=steps)


def emulate_device() -> None:
    import torch
    from transformers.models.llama.modeling_llama import LlamaDecoderLayer

    from geo_diloco.devices.memory import local_part
    from geo_diloco.learner.distributed.parallel import ParallelPasses
    from geo_diloco.learner.evaluation import requested
    from geo_diloco.learner.loop import builtin
    from geo_diloco.learner.state import muon
    from geo_diloco.protocol.events import EvaluationOffered

    noise = 1e-4 * torch.randn(1 << 22)
    steps = 0

    def layer(self: Any, states: torch.Tensor, *_: object, **__: object) -> torch.Tensor:
        time.sleep(states.shape[:2].numel() * LAYER_S_PER_TOKEN)
        return states

    def optimizer_step(optimizer: torch.optim.Optimizer, **_: object) -> bool:
        nonlocal steps
        due = time.monotonic() + STEP_S
        parameters = builtin.trained_parameters(optimizer)
        if not steps:  # checkpoints must hold the optimizer's state
            for each in parameters:
                each.grad = torch.ones_like(each)
            optimizer.step()
            optimizer.zero_grad()
        for weight in map(local_part, parameters[steps % CHANGED_EVERY :: CHANGED_EVERY]):
            weight.add_(noise[steps : steps + weight.numel()].view_as(weight))
        steps += 1
        time.sleep(max(0.0, due - time.monotonic()))
        return True

    LlamaDecoderLayer.forward = layer
    ParallelPasses._accumulate = lambda *_: torch.ones(())
    muon._orthogonalize = lambda matrix, group: matrix
    builtin.optimizer_step = optimizer_step
    requested.EvaluationOffered = lambda offer, **more: EvaluationOffered(offer, **more | {"is_accelerated": True})


def run_command() -> None:
    from geo_diloco.__main__ import main as command
    from geo_diloco.learner.loop import builtin

    step = builtin.optimizer_step
    builtin.optimizer_step = lambda *arguments, **options: note_step() or step(*arguments, **options)
    command()


def run_emulated() -> None:
    emulate_device()
    run_command()


def run_plain_loop() -> None:
    import torch
    from torch.distributed.fsdp import fully_shard
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.distributed.init_process_group("gloo")
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**SMALL))
    for module in (*model.model.layers, model):
        fully_shard(module)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    while True:
        batch = torch.randint(VOCABULARY, PLAIN_BATCH).chunk(2)[0]
        model(input_ids=batch, labels=batch, use_cache=False).loss.backward()
        note_step()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()


ROLES = {"as-command": run_command, "as-emulated": run_emulated, "as-plain-loop": run_plain_loop}


# ---- in the benchmark's own process


class Processes(ExitStack):
    """Runs programs in a new folder, and kills them at the end."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self._started: list[psutil.Popen] = []
        folder.mkdir()

    def start(self, name: str, *words: object) -> psutil.Popen:
        own = {"XDG_STATE_HOME": str(self.folder), "GLOO_SOCKET_IFNAME": "lo", "GEO_DILOCO_DHT_HOST": "none"}
        own |= {"OMP_NUM_THREADS": "1", "GEO_DILOCO_THREADS": "1"}
        command = [sys.executable, *map(str, words)]
        with (self.folder / f"{name}.log").open("w") as log:
            process = psutil.Popen(command, cwd=self.folder, env=os.environ | own, stdout=log, stderr=subprocess.STDOUT)
        self._started.append(process)
        self.callback(_kill, process)
        return process

    def start_agents(self, nodes: int, *words: object) -> None:
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
        options = f"--nnodes={nodes}", "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={port}"
        for node in range(nodes):
            self.start(f"node{node}", "-m", "torch.distributed.run", *options, f"--node-rank={node}", __file__, *words)

    def start_run(self, role: str, nodes: int, model: dict[str, Any], batch: tuple[int, int], settings: str) -> None:
        corpus = self.folder.with_name("corpus")
        config = ", ".join(f"{name} = {json.dumps(value)}" for name, value in model.items())
        data = f'source = "{corpus}", batch_size = {batch[0]}, sequence_length = {batch[1]}, heldout_share = 0.01'
        (self.folder / "run.toml").write_text(f"model.config = {{ {config} }}\ndata = {{ {data} }}\n{settings}")
        self.start("syncer", __file__, role, "start", "run.toml", "--run-dir", "syncer").nice(19)
        self.wait_until((self.folder / "syncer/invite.txt").exists)
        flags = "--parallel", "fsdp", "--run-dir", "site", "--data-dir", corpus
        self.start_agents(nodes, role, "join", "syncer/invite.txt", *flags)

    def wait_until(self, condition: Callable[[], object], seconds: float = 0.0) -> None:
        deadline = time.monotonic() + seconds + LIMIT_S
        while not condition():
            if time.monotonic() > deadline or any(each.poll() is not None for each in self._started):
                raise RuntimeError("\n".join(each.read_text()[-2000:] for each in self.folder.glob("*.log")))
            time.sleep(0.5)

    def step_times(self, seconds: float) -> list[float]:
        """Return the time from each step to the next, with every pause, after the first few."""
        path = self.folder / "steps"

        def durations() -> list[float]:
            return [late - early for early, late in pairwise(map(float, path.read_text().split()[WARM_STEPS:]))]

        self.wait_until(lambda: path.exists() and sum(durations()) >= seconds, seconds)
        return durations()


def _kill(process: psutil.Popen) -> None:
    with suppress(psutil.NoSuchProcess):
        for each in (process, *process.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                each.kill()
    process.wait()


def measure_clock(root: Path, seconds: float) -> dict[str, Any]:
    from geo_diloco.protocol.messages import Commit, Record
    from geo_diloco.runtime.storage.chain import read_entries

    with Processes(root / "clock") as processes:
        processes.start_run("as-emulated", 2, LARGE, CLOCK_BATCH, CLOCK_SETTINGS)
        times = processes.step_times(seconds)
    entries = list(read_entries(root / "clock/syncer/chain.jsonl"))
    return {
        "share_in_steps": round(len(times) * STEP_S / sum(times), 3),
        "median_pause_s": round(median(times) - STEP_S, 3),
        "longest_pauses_s": [round(each - STEP_S, 2) for each in sorted(times)[:-9:-1]],
        "merges": sum(isinstance(each, Commit) for each in entries),
        "records": sum(isinstance(each, Record) for each in entries),
        "last_checkpoint": max(each.name for each in root.glob("clock/site/checkpoint/save-*")),
    }


def measure_plain(root: Path, seconds: float, turns: int = 2) -> dict[str, Any]:
    ratios = []
    for turn in range(turns):
        with Processes(root / f"plain{turn}") as processes:
            processes.start_agents(1, "as-plain-loop")
            plain = processes.step_times(seconds / (2 * turns))
        with Processes(root / f"learner{turn}") as processes:
            processes.start_run("as-command", 1, SMALL, PLAIN_BATCH, PLAIN_SETTINGS)
            ours = processes.step_times(seconds / (2 * turns))
        ratios.append(round(float(np.mean(plain) / np.mean(ours)), 3))
    return {"share_of_plain_speed": ratios, "plain_step_s": round(median(plain), 3)}


PARTS = {"clock": measure_clock, "plain": measure_plain}


@contextmanager
def folder_with_corpus(keep: Path | None) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as scratch:
        root = (keep or Path(scratch)).absolute()
        (root / "corpus").mkdir(parents=True)
        for number in range(4):
            tokens = np.random.default_rng(number).integers(VOCABULARY, size=20_000_000, dtype=np.uint16)
            np.save(root / f"corpus/{number}.npy", tokens)
        yield root


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", choices=PARTS, nargs="+")
    parser.add_argument("--seconds", type=float, default=120.0, help="how long each part is timed")
    parser.add_argument("--keep", type=Path, help="keep the runs in this new folder")
    options = parser.parse_args()
    with folder_with_corpus(options.keep) as root:
        for part in options.parts:
            print(json.dumps({"part": part, **PARTS[part](root, options.seconds)}), flush=True)


if __name__ == "__main__":
    if len(sys.argv) > 1 and sys.argv[1] in ROLES:
        ROLES[sys.argv.pop(1)]()
    else:
        main()
