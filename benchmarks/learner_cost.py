"""Measure what a learner costs its training loop, in time and host memory, on one rank and on two.

    python -m benchmarks.learner_cost [--size 135M] [--steps 160] [--parallel fsdp] [--keep FOLDER]

Each case is a real run on loopback, with default checkpoints. A step changes a few weights and sleeps, as if it waited
for an accelerator. Gradients and AdamW's moments are allocated throughout.

Time is the share of the loop spent in `Learner.step`, on the rank where that is largest.

    step_share        over whole intervals at the end of the loop, without the steps that took a checkpoint
    step_share_all    over all steps, with any checkpoints that fell among them
    checkpoint_s      the mean pause of those checkpoints and of one more, taken after the loop
    checkpoint_share  that pause over the interval that the learner chooses for it
    total_share       step_share plus checkpoint_share: the cost in a long run, which the target applies to

Memory is resident memory beyond what each rank held before it joined (imports, model, gradients, optimizer), summed
over the ranks. Its peak includes joining and checkpoints.
Exits with status 1 if a target is missed. Linux only.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import statistics
import sys
import time
from dataclasses import replace
from itertools import compress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from geo_diloco.bench.harness.folder import kept_folder
from geo_diloco.bench.harness.usage import reset_peak_memory
from geo_diloco.bench.memory.run import SIZES, MemoryPlan
from geo_diloco.demo.files import toml_from_manifest
from geo_diloco.demo.processes import Children
from geo_diloco.manifest import EvalSpec, RunManifest, StopSpec
from geo_diloco.node import join
from geo_diloco.node.machine.memory import resident_memory
from geo_diloco.runtime.discovery.dht import load_library
from geo_diloco.training.distributed.parallel import shard_model
from geo_diloco.training.learner.step import Learner, save_interval_s
from geo_diloco.training.lifecycle.heap import release_free_memory
from geo_diloco.training.loop.builtin import make_optimizer
from geo_diloco.training.models.builder import build_skeleton

STEP_SHARE_MAX = 0.02
MEMORY_GROWTH_MAX = 0.25
STARTUP_S = 300.0


def run_manifest(args: argparse.Namespace) -> RunManifest:
    base = MemoryPlan(
        size=args.size, commits=0, learners=1, sequence_length=128, simulated=True, all_roles=False, pace_ms=0
    ).manifest()
    return replace(
        base,
        data=replace(base.data, batch_size=2),
        sync=replace(base.sync, interval_steps=args.interval),
        stop=StopSpec(minutes=1440.0),
        evaluation=EvalSpec(every_seconds=0.0, sequences=1),
    )


def resident_bytes() -> int:
    return resident_memory(os.getpid())[0]


def prepare_rank(args: argparse.Namespace) -> tuple[nn.Module, torch.optim.Optimizer]:
    manifest = run_manifest(args)
    model = build_skeleton(manifest.model, allocate=True)
    if args.ranks > 1:
        os.environ.update(RANK=str(args.rank), LOCAL_RANK=str(args.rank), GLOO_SOCKET_IFNAME="lo")
        os.environ.update(WORLD_SIZE=str(args.ranks), LOCAL_WORLD_SIZE=str(args.ranks))
        dist.init_process_group("gloo", (args.folder / "store").as_uri(), rank=args.rank, world_size=args.ranks)
        if args.parallel == "fsdp":
            shard_model(model, torch.device("cpu"))
        else:
            model = nn.parallel.DistributedDataParallel(model)
    optimizer = make_optimizer(model, manifest.inner)
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, 0.01)
    optimizer.step()
    return model, optimizer


def time_checkpoint(learner: Learner) -> float:
    while learner.is_saving:
        time.sleep(0.1)
    if dist.is_initialized():
        dist.barrier()
    began = time.perf_counter()
    learner.save()
    return time.perf_counter() - began


def train_rank(args: argparse.Namespace) -> dict[str, Any]:
    for name in ("torch.distributed.checkpoint", "transformers.models.llama.modeling_llama"):
        importlib.import_module(name)
    load_library()
    imports = resident_bytes()
    model, optimizer = prepare_rank(args)
    with torch.no_grad():
        shards = [(p.to_local() if isinstance(p, DTensor) else p).detach().view(-1) for p in model.parameters()]
    torch.manual_seed(0)  # replicas stay equal
    release_free_memory()
    baseline = resident_bytes()
    if not reset_peak_memory():
        raise SystemExit("this benchmark needs Linux")
    inside, total, memory, saves = [], [], [], []
    with join(args.invite, run_dir=args.folder / "learner", device="cpu") as peer:
        learner = peer.learner(model, optimizer)
        for step, batch in zip(range(args.steps), peer.data(), strict=False):
            began = time.perf_counter()
            for shard in shards:  # every weight changes once in an interval
                part = shard.tensor_split(args.interval)[step % args.interval]
                part.add_(torch.randn_like(part), alpha=1e-3)
            memory.append(resident_bytes())
            time.sleep(max(0.0, began + args.step_seconds - time.perf_counter()))
            if args.ranks > 1:
                dist.barrier()  # stands for the reduction of gradients
            was_saving, entered = learner.is_saving, time.perf_counter()
            assert not learner.step(batch.numel()), "the run ended early"
            inside.append(time.perf_counter() - entered)
            total.append(time.perf_counter() - began)
            saves.append(learner.is_saving and not was_saving)
        if args.ranks > 1:
            dist.broadcast_object_list(saves)  # only rank 0 knows
        pause_s = statistics.mean([*compress(inside, saves), time_checkpoint(learner)])
        checkpoint_share = pause_s / max(peer.config.save_every_s, save_interval_s(pause_s))
        commits = peer.status()["commits"]
        assert commits and optimizer.state and all(p.grad is not None for p in model.parameters())
    last = args.steps // args.interval * args.interval
    steady = [step >= args.steps - last and not saved for step, saved in enumerate(saves)]
    step_share = sum(compress(inside, steady)) / sum(compress(total, steady))
    return {
        "commits": commits,
        "checkpoints": sum(saves),
        "checkpoint_s": pause_s,
        "checkpoint_share": checkpoint_share,
        "total_share": step_share + checkpoint_share,
        "step_share": step_share,
        "step_share_all": sum(inside) / sum(total),
        "median_ms": 1e3 * statistics.median(inside),
        "longest_ms": 1e3 * max(inside),
        "training_mb": (baseline - imports) / 1e6,
        "median_mb": (statistics.median(memory[-last:]) - baseline) / 1e6,
        "peak_mb": (resident_memory(os.getpid())[1] - baseline) / 1e6,
        "inside_ms": [round(1e3 * each) for each in inside],  # for the rank's log
    }


def measure(args: argparse.Namespace, ranks: int, folder: Path) -> dict[str, float]:
    folder.mkdir()
    (folder / "run.toml").write_text(toml_from_manifest(run_manifest(args)), "utf-8")
    with Children(folder, program=(sys.executable, "-m"), settings={"keep_history": "false"}) as children:
        start = ["start", str(folder / "run.toml"), f"--run-dir={folder / 'syncer'}", "--port=0", "--device=cpu"]
        syncer = children.start("syncer", "geo_diloco", *start, "--json")
        invite = children.wait_ready(syncer, "invite", limit_s=STARTUP_S)["invite"]
        options = [*sys.argv[1:], f"--invite={invite}", f"--folder={folder}", f"--ranks={ranks}"]
        workers = [
            children.start(f"rank{rank}", "benchmarks.learner_cost", *options, f"--rank={rank}", ends_by_itself=True)
            for rank in range(ranks)
        ]
        limit_s = STARTUP_S + 2 * args.steps * args.step_seconds
        reports = [children.wait_ready(worker, "step_share", limit_s=limit_s) for worker in workers]
    keys = [key for key in reports[0] if key != "inside_ms"]
    return {key: round((sum if key.endswith("_mb") else max)(each[key] for each in reports), 4) for key in keys}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", choices=SIZES, default="135M")
    parser.add_argument("--steps", type=int, default=160)
    parser.add_argument("--interval", type=int, default=100, help="H")
    parser.add_argument("--step-seconds", type=float, default=1.0)
    parser.add_argument("--parallel", choices=("fsdp", "ddp"), default="fsdp")
    parser.add_argument("--keep", type=Path, help="keep the runs and their logs in this folder")
    for name, kind in (("invite", str), ("folder", Path), ("rank", int), ("ranks", int)):
        parser.add_argument(f"--{name}", type=kind, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not 0 < args.interval <= args.steps:
        parser.error("--steps must cover at least one --interval")
    if args.invite:
        print(json.dumps(train_rank(args)))
        if dist.is_initialized():
            dist.destroy_process_group()
        return 0
    cases = []
    with kept_folder(args.keep, prefix="geo-diloco-cost-") as folder:
        for ranks in (1, 2):
            cases.append(measure(args, ranks, folder.resolve() / f"ranks-{ranks}"))
            print(json.dumps({"ranks": ranks} | cases[-1]), flush=True)
    share = max(case["total_share"] for case in cases)
    growth = max(cases[1][key] / cases[0][key] - 1 for key in ("median_mb", "peak_mb"))
    passed = share <= STEP_SHARE_MAX and growth <= MEMORY_GROWTH_MAX
    print(json.dumps({"total_share": share, "memory_growth": round(growth, 4), "passed": passed}))
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
