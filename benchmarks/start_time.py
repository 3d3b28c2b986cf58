"""Measure the time from the start of `geo-diloco join` to the end of its first step, beside that of a bare script.

    python -m benchmarks.start_time DATA [--baseline CHECKOUT] [--model NAME] [--repeats 3] [--keep FOLDER]

A real founder serves the run of `init --lora --data DATA` on loopback. Each learner joins with default flags and an
empty folder. The bare script loads the same model with transformers, adds the same adapters with peft, and takes one
step of the same size on random tokens. Both find the model in the hub's cache, where `init` leaves it, and use one
thread for arithmetic. With `--baseline`, another checkout founds and joins a run of its own. The contenders take turns.
Exits with status 1 if the median of this version is over 1.3 times that of the bare script.
"""

from __future__ import annotations

import argparse
import compileall
import json
import signal
import statistics
import sys
import time
from pathlib import Path

from geo_diloco.bench.harness.folder import kept_folder
from geo_diloco.demo.processes import Children

RATIO_MAX = 1.3
LIMIT_S = 600.0

# Precedes every timed program. It imports nothing of theirs, so that the order of their imports stays as it is.
STOPWATCH = """
import sys, time

class Stopwatch:
    def find_spec(self, name, path, target=None):
        if name == "torch.optim.adamw":
            sys.meta_path.remove(self)
            sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(self.report)

    def report(self, *_):
        print('{"stepped_at": %f, "cpu_s": %f}' % (time.monotonic(), time.process_time()), flush=True)

sys.meta_path.insert(0, Stopwatch())
"""
JOIN = """
from geo_diloco.__main__ import main

main()
"""
BARE = """
import tomllib

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

with open(sys.argv[1], "rb") as file:
    run = tomllib.load(file)
spec = run["model"]
model = AutoModelForCausalLM.from_pretrained(spec["pretrained"], revision=spec.get("revision"), dtype=torch.float32)
adapters = LoraConfig(r=spec["lora"]["rank"], lora_alpha=spec["lora"]["alpha"], target_modules="all-linear")
model = get_peft_model(model, adapters).train()
optimizer = torch.optim.AdamW(each for each in model.parameters() if each.requires_grad)
tokens = torch.randint(model.config.vocab_size, (run["data"]["batch_size"], run["data"]["sequence_length"]))
model(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
optimizer.step()
"""


def python(checkout: Path, home: Path, *variables: str) -> list[str]:
    """Return the arguments of `env` for a checkout's Python, on a machine whose run folders are under `home`."""
    return [f"PYTHONPATH={checkout}", f"XDG_STATE_HOME={home}", *variables, sys.executable, "-P"]


def found_runs(
    children: Children, args: argparse.Namespace, checkouts: dict[str, Path], folder: Path
) -> dict[str, str]:
    """Start a founder from each checkout, and return their invites."""
    programs = {name: [*python(checkout, folder / name), "-m", "geo_diloco"] for name, checkout in checkouts.items()}
    options = [f"--model={args.model}", "--lora", f"--data={args.data.resolve()}", "--device=cpu"]
    inits = [
        children.start(f"{name}-init", *program, "init", f"{folder / name}.toml", *options, ends_by_itself=True)
        for name, program in programs.items()
    ]
    children.wait_until(lambda: all(each.status == 0 for each in inits), lambda: "init is not done", limit_s=LIMIT_S)
    founders = {
        name: children.start(f"{name}-founder", *program, "start", f"{folder / name}.toml", "--port=0", "--json")
        for name, program in programs.items()
    }
    return {name: children.wait_ready(each, "invite", limit_s=LIMIT_S)["invite"] for name, each in founders.items()}


def time_first_step(children: Children, name: str, command: list[str]) -> dict[str, float]:
    began = time.monotonic()
    child = children.start(name, *command, ends_by_itself=True)
    step = children.wait_ready(child, "stepped_at", limit_s=LIMIT_S)
    children.end([child], signal.SIGTERM, limit_s=LIMIT_S)
    return {"seconds": round(step["stepped_at"] - began, 2), "cpu_s": round(step["cpu_s"], 2)}


def measure(args: argparse.Namespace, checkouts: dict[str, Path], folder: Path) -> dict[str, float]:
    """Return the median seconds of each contender."""
    seconds: dict[str, list[float]] = {name: [] for name in ("bare", *checkouts)}
    with Children(folder, program=["env"], settings={"port_mapping": "false", "keep_history": ""}) as children:
        invites = found_runs(children, args, checkouts, folder)
        for repeat in range(args.repeats):
            for name, times in seconds.items():
                home = folder / f"{name}-{repeat}"
                program = python(checkouts.get(name, home), home, "HF_HUB_OFFLINE=1")
                if name == "bare":
                    program += ["-c", STOPWATCH + BARE, str(folder / "current.toml")]
                else:
                    program += ["-c", STOPWATCH + JOIN, "join", invites[name]]
                result = time_first_step(children, home.name, program)
                print(json.dumps({"contender": name} | result), flush=True)
                times.append(result["seconds"])
    return {name: statistics.median(times) for name, times in seconds.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="conversations or text for `init --data`")
    parser.add_argument("--baseline", type=Path, help="a checkout of another version")
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--keep", type=Path, help="keep the runs and their logs in this folder")
    args = parser.parse_args()
    checkouts = {"current": Path(__file__).resolve().parents[1]}
    if args.baseline:
        checkouts["baseline"] = args.baseline.resolve()
    for checkout in checkouts.values():
        compileall.compile_dir(checkout / "geo_diloco", quiet=1)  # as pip does
    with kept_folder(args.keep, prefix="geo-diloco-start-") as folder:
        medians = measure(args, checkouts, folder.resolve())
    ratios = {name: medians[name] / medians["bare"] for name in checkouts}
    passed = ratios["current"] <= RATIO_MAX
    shown = {name: round(ratio, 2) for name, ratio in ratios.items()}
    print(json.dumps({"median_s": medians, "ratio_to_bare": shown, "passed": passed}))
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
