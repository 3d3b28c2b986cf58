"""Time `finetune` from its command to its saved model, and a member from that command to its first step.

    python -m benchmarks.finetune trl      # beside TRL's SFTTrainer with the same rows and settings
    python -m benchmarks.finetune member   # beside a script that only loads the model

All processes share this machine. The model is downloaded before any clock starts.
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

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.chat_tuning import CLI, command, score, trl_job, write_chats
from benchmarks.support import trl_alone
from geo_diloco.demo.processes import Children
from geo_diloco.node.addresses.settings import free_port
from geo_diloco.node.machine.hardware import pick_device, pick_dtype

BARE_SCRIPT = "import sys, transformers; transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1])"


def seconds_of(*words: object) -> float:
    began = time.perf_counter()
    subprocess.run(list(map(str, words)), check=True, stdin=subprocess.DEVNULL, stdout=sys.stderr)
    return round(time.perf_counter() - began, 1)


def beside_trl(model: str, folder: Path, chats: int) -> dict[str, object]:
    data = folder / "chats.jsonl"
    unseen = write_chats(data, chats, 150)
    command("init", folder / "run.toml", "--model", model, "--lora", "--data", data)
    job = trl_job(folder / "run.toml")
    job["arguments"]["bf16"] = pick_dtype("auto", pick_device("auto")) == torch.bfloat16
    seconds = {"finetune": seconds_of(*CLI, "finetune", model, data, "--to", folder / "finetune")}
    (run,) = json.loads(command("runs", "--json"))
    job["arguments"]["learning_rate"] = run["learning_rate"]
    (folder / "job.json").write_text(json.dumps(job))
    seconds["trl"] = seconds_of(sys.executable, "-m", trl_alone.__name__, folder / "job.json", folder / "trl")
    scores = {}
    for name in seconds:
        trained = AutoModelForCausalLM.from_pretrained(folder / name, dtype=torch.float32)
        scores[name] = score(trained, AutoTokenizer.from_pretrained(folder / name), *unseen)
    return {
        "bf16": job["arguments"]["bf16"],
        "seconds": seconds,
        "scores": scores,
        "time_ratio": round(seconds["finetune"] / seconds["trl"], 3),
        "loss_ratio": round(scores["finetune"]["loss"] / scores["trl"]["loss"], 3),
    }


def member_start(model: str, folder: Path, runs: int) -> dict[str, object]:
    created = command("group", "create", "lab", "--announce", "127.0.0.1", "--port", free_port("127.0.0.1"), "--json")
    results: dict[str, list[float]] = {"bare_script": [], "from_command": [], "from_open_run": []}
    with Children(folder) as children:
        environment = os.environ | {"XDG_STATE_HOME": str(folder / "member")}
        member = children.start("member", "join", json.loads(created)["invite"], environment=environment)

        def wait_for(text: bytes, count: int) -> float:
            children.wait_until(lambda: member.output().count(text) >= count, str, limit_s=math.inf)
            return time.perf_counter()

        wait_for(b"is waiting for runs", 1)
        for number in range(1, runs + 1):
            results["bare_script"].append(seconds_of(sys.executable, "-c", BARE_SCRIPT, model))
            flags = "--group", "lab", "--epochs", "0.1", "--to", str(folder / f"model-{number}")
            began = time.perf_counter()
            arguments = "finetune", model, "example", *flags
            owner = children.start(f"owner-{number}", *arguments, environment=os.environ, ends_by_itself=True)
            opened = wait_for(b": loading", number)
            training = wait_for(b": training", number)
            results["from_command"].append(round(training - began, 1))
            results["from_open_run"].append(round(training - opened, 1))
            owner.process.wait()
        children.end([member], signal.SIGTERM, limit_s=60)
    return dict(results)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("case", choices=["trl", "member"])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--chats", type=int, default=300)
    parser.add_argument("--runs", type=int, default=2)
    options = parser.parse_args()
    AutoModelForCausalLM.from_pretrained(options.model)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        os.environ["XDG_STATE_HOME"] = str(folder / "state")
        if options.case == "trl":
            print(json.dumps(beside_trl(options.model, folder, options.chats)))
        else:
            print(json.dumps(member_start(options.model, folder, options.runs)))


if __name__ == "__main__":
    main()
