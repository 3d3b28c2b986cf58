"""Compare the built-in learner, joined to a run, with `transformers.Trainer` alone on the CPU.

    python -m benchmarks.learner_speed --folder /tmp/speed [--lora]

Both train the same model in float32 with fused AdamW, on steps of the same size, each in a process of its own. The
first step is not timed. The founder runs on the same machine, so its merges count against the learner; it measures the
held-out loss before the learner starts. Each process's peak resident memory is printed beside our estimate.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import geo_diloco
from geo_diloco.bench.harness.runs import start_founder
from geo_diloco.demo.processes import Children
from geo_diloco.learner.loop.builtin import train
from geo_diloco.manifest import DataSpec, EvalSpec, LoraSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.node.machine.memory import resident_memory
from geo_diloco.node.resources.estimates import estimate


def run_learner(options: argparse.Namespace, ends: list[float]) -> dict[str, Any]:
    with geo_diloco.join(options.invite, run_dir=options.folder / f"learner-{os.getpid()}", device="cpu") as peer:
        peer.prepare(fit=True)
        with register_optimizer_step_post_hook(lambda *_: len(ends) > options.steps and peer.request_stop("measured")):
            train(peer)
        roles = {role: estimate(peer.manifest, peer.layout, role, peer.config) for role in ("learner", "syncer")}
        commits = sum(peer.status()["versions"])
    return {"commits": commits, **{f"{role}_estimate_gb": each.memory_bytes / 1e9 for role, each in roles.items()}}


def run_trainer(options: argparse.Namespace) -> dict[str, Any]:
    from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
    if options.lora:
        from peft import LoraConfig, get_peft_model

        lora = LoraSpec()
        model = get_peft_model(model, LoraConfig(r=lora.rank, lora_alpha=lora.alpha, target_modules="all-linear"))
    rows = torch.randint(model.config.vocab_size, ((options.steps + 1) * options.rows, options.length))
    arguments = TrainingArguments(
        str(options.folder / "trainer"),
        per_device_train_batch_size=options.rows,
        num_train_epochs=1,
        use_cpu=True,
        save_strategy="no",
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=[{"input_ids": row, "labels": row} for row in rows]).train()
    return {}


def measure(options: argparse.Namespace) -> dict[str, Any]:
    ends: list[float] = []

    def record_step(*_: object) -> None:
        """Begin after the founder's first measurement, which waits for a learner and would slow it down."""
        if ends or options.role == "trainer" or geo_diloco.fetch_status(options.invite)["heldout"]:
            ends.append(time.perf_counter())

    register_optimizer_step_post_hook(record_step)
    facts = run_learner(options, ends) if options.role == "learner" else run_trainer(options)
    speed = (len(ends) - 1) * options.rows * options.length / (ends[-1] - ends[0])
    return {"tokens_per_s": speed, "peak_gb": resident_memory(os.getpid())[1] / 1e9, **facts}


def show(name: str, figures: dict[str, Any]) -> None:
    print(json.dumps({"name": name} | {key: round(value, 3) for key, value in figures.items()}), flush=True)


def compare(options: argparse.Namespace) -> None:
    options.folder.mkdir(parents=True)
    manifest = RunManifest(
        model=ModelSpec(pretrained=options.model, lora=LoraSpec() if options.lora else None),
        data=DataSpec(sequence_length=options.length, batch_size=options.rows, tokenizer=options.model),
        sync=SyncSpec(interval_steps=options.interval),
        stop=StopSpec(minutes=600.0),
        evaluation=EvalSpec(every_seconds=3600.0, sequences=4),
    )
    manifest = replace(manifest, inner=replace(manifest.inner, learning_rate=5e-5))
    results = {}
    with Children(options.folder) as children:
        founder, info = start_founder(children, options.folder, manifest, limit_s=600)
        for role in ("learner",) if options.only_run else ("trainer", "learner"):
            line = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--role", role, "--invite", info["invite"]]
            output = subprocess.run(line, check=True, stdout=subprocess.PIPE).stdout
            results[role] = json.loads(output.splitlines()[-1])
            show(role, results[role])
        show("founder", {"peak_gb": resident_memory(founder.pid)[1] / 1e9})
    if not options.only_run:
        show("learner / trainer", {key: results["learner"][key] / value for key, value in results["trainer"].items()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
    parser.add_argument("--folder", type=Path, required=True, help="a new folder for the run")
    parser.add_argument("--lora", action="store_true")
    parser.add_argument("--rows", type=int, default=4)
    parser.add_argument("--length", type=int, default=1024)
    parser.add_argument("--steps", type=int, default=5, help="timed steps")
    parser.add_argument("--interval", type=int, default=24, help="steps between merges of a fragment")
    parser.add_argument("--only-run", action="store_true", help="skip Trainer")
    parser.add_argument("--role", help=argparse.SUPPRESS)
    parser.add_argument("--invite", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.role:
        print(json.dumps(measure(options)))
    else:
        compare(options)


if __name__ == "__main__":
    main()
