"""Time `finetune` from its command to its saved model, and a member from that command to its first step.

    python -m benchmarks.finetune trl                      # beside TRL's SFTTrainer with the same rows and settings
    python -m benchmarks.finetune member --against FOLDER  # beside the package geo_diloco in that folder

All processes share this machine. The model is downloaded before any clock starts. A seed chooses the chats, and
TRL's order of them. Each line of output is one measurement, and the last has the ratios of the means.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import fmean

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.chat_tuning import command, score, trl_job, write_chats
from benchmarks.support import trl_alone
from geo_diloco.demo.processes import Children
from geo_diloco.node.addresses.settings import free_port
from geo_diloco.node.machine.hardware import pick_device, pick_dtype

POLL_S = 0.05
PROGRAM = (sys.executable, "-P", "-m", "geo_diloco")
"""With -P, a checkout in the working directory does not hide the package on PYTHONPATH."""


def seconds_of(words: list[object], to: Path) -> dict[str, float]:
    """Time a command to its saved model, and to its end. The tokenizer never precedes the weights."""
    began = time.perf_counter()
    with subprocess.Popen(list(map(str, words)), stdin=subprocess.DEVNULL, stdout=sys.stderr) as process:
        while process.poll() is None and not (to / "tokenizer.json").exists():
            time.sleep(POLL_S)
        saved_s = time.perf_counter() - began
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return {"saved_s": round(saved_s, 1), "exit_s": round(time.perf_counter() - began, 1)}


def beside_trl(options: argparse.Namespace, folder: Path, seed: int) -> dict[str, dict[str, float]]:
    folder.mkdir()
    os.environ["XDG_STATE_HOME"] = str(folder / "state")
    data = folder / "chats.jsonl"
    unseen = write_chats(data, options.chats, options.tested, seed)
    command("init", folder / "run.toml", "--model", options.model, "--lora", "--data", data, "--yes")
    job = trl_job(folder / "run.toml")
    is_half = pick_dtype("auto", pick_device("auto")) == torch.bfloat16
    ours = folder / "finetune"
    results = {"finetune": seconds_of([*PROGRAM, "finetune", options.model, data, "--to", ours], ours)}
    (run,) = json.loads(command("runs", "--json"))
    job["arguments"] |= {"bf16": is_half, "learning_rate": run["learning_rate"], "seed": seed}
    (folder / "job.json").write_text(json.dumps(job))
    theirs = folder / "trl"
    results["trl"] = seconds_of([sys.executable, "-m", trl_alone.__name__, folder / "job.json", theirs], theirs)
    for name, result in results.items():
        trained = AutoModelForCausalLM.from_pretrained(folder / name, dtype=torch.float32)
        result.update(score(trained, AutoTokenizer.from_pretrained(folder / name), *unseen))
    print(json.dumps({"seed": seed, "bf16": is_half, **results}), flush=True)
    return results


def member_start(model: str, folder: Path, runs: int, package: Path | None) -> list[dict[str, float]]:
    """Stop each run once the member trains. A first run, which compiles the code and its kernels, does not count."""
    folder.mkdir()
    code = {} if package is None else {"PYTHONPATH": str(package.resolve())}
    owners = os.environ | code | {"XDG_STATE_HOME": str(folder / "owner")}
    create = "group", "create", "lab", "--announce", "127.0.0.1", "--port", str(free_port("127.0.0.1")), "--json"
    invite = json.loads(subprocess.check_output([*PROGRAM, *create], env=owners))["invite"]
    results = []
    with Children(folder, program=PROGRAM) as children:
        member = children.start("member", "join", invite, environment=owners | {"XDG_STATE_HOME": str(folder / "m")})

        def wait_for(text: bytes, count: int) -> float:
            children.wait_until(lambda: member.output().count(text) >= count, str, limit_s=math.inf)
            return time.perf_counter()

        wait_for(b"is waiting for runs", 1)
        for number in range(1, runs + 2):
            epochs = str(1 + number / 100)  # the same command would resume
            flags = "--group", "lab", "--epochs", epochs, "--to", str(folder / "model")
            began = time.perf_counter()
            owner = children.start(f"owner-{number}", "finetune", model, "example", *flags, environment=owners)
            opened = wait_for(b": loading", number)
            training = wait_for(b": training", number)
            results.append({"open_s": round(opened - began, 1), "first_step_s": round(training - began, 1)})
            print(json.dumps({"package": folder.name, "counts": number > 1, **results[-1]}), flush=True)
            children.end([owner], signal.SIGTERM, limit_s=120)
            wait_for(b"stopped training", number)
        children.end([member], signal.SIGTERM, limit_s=60)
    return results[1:]


def print_ratios(ours: list[dict[str, float]], theirs: list[dict[str, float]], *keys: str) -> None:
    ratios = {key: fmean(each[key] for each in ours) / fmean(each[key] for each in theirs) for key in keys}
    print(json.dumps({"ratios": {key: round(ratio, 3) for key, ratio in ratios.items()}}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("case", choices=["trl", "member"])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--chats", type=int, default=300)
    parser.add_argument("--tested", type=int, default=150, help="unseen checkable questions")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--runs", type=int, default=2)
    parser.add_argument("--against", type=Path, help="a folder that holds another version's package")
    options = parser.parse_args()
    if options.against and not (options.against / "geo_diloco").is_dir():
        parser.error(f"{options.against} has no folder geo_diloco")
    AutoModelForCausalLM.from_pretrained(options.model)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        if options.case == "trl":
            pairs = [beside_trl(options, folder / str(seed), seed) for seed in options.seeds]
            ours = [each["finetune"] for each in pairs]
            print_ratios(ours, [each["trl"] for each in pairs], "saved_s", "exit_s", "loss")
            return
        ours = member_start(options.model, folder / "current", options.runs, None)
        if options.against:
            theirs = member_start(options.model, folder / "other", options.runs, options.against)
            print_ratios(ours, theirs, "open_s", "first_step_s")


if __name__ == "__main__":
    main()
