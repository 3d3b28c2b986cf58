"""Measure how a learner's peak memory and time to first step depend on the size of the corpus.

    python benchmarks/corpus_scale.py --megabytes 200 2000
    python benchmarks/corpus_scale.py --conversations 100000 1000000

Each corpus is one JSON Lines file. A real founder serves it, and new learner processes join one after another.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import resource
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
from pathlib import Path

CLI = [sys.executable, "-m", "geo_diloco"]


def write_corpus(path: Path, megabytes: int) -> None:
    text = "".join(each.read_text("utf-8") for each in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    with path.open("wb") as file:
        for number in itertools.count():
            if file.tell() >= megabytes * 1_000_000:
                return
            start = number * 7919 % (len(text) - 3000)
            file.write(json.dumps({"text": f"{number} {text[start : start + 3000]}"}).encode() + b"\n")


def write_chats(path: Path, count: int) -> None:
    text = "".join(each.read_text("utf-8") for each in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    with path.open("w") as file:
        for number in range(count):
            start, size = number * 7919 % (len(text) - 500), 50 + number % 300
            turns = {"user": f"{number} {text[start : start + 80]}", "assistant": text[start + 80 : start + 80 + size]}
            file.write(json.dumps({"messages": [{"role": role, "content": turns[role]} for role in turns]}) + "\n")


def learn(invite: str, folder: str, steps: int) -> None:
    began = time.perf_counter()
    import geo_diloco
    from geo_diloco.training.loop.builtin import inner_step, make_optimizer

    with geo_diloco.join(invite, run_dir=folder, elector=False, log_level="error") as peer:
        model = peer.build_model()
        optimizer = make_optimizer(model, peer.manifest.inner)
        learner = peer.learner(model, optimizer)
        times = []
        for batch in itertools.islice(peer.batches(), steps):
            inner_step(model, optimizer, model(**batch, use_cache=False).loss, gradient_clip=1.0)
            learner.step(tokens=batch["input_ids"].numel())
            times.append(time.perf_counter() - began)
    print(
        json.dumps({"first_step_s": times[0], "peak_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 976.56})
    )


def measure(size: int, folder: Path, args: argparse.Namespace) -> dict[str, float]:
    os.environ["XDG_STATE_HOME"] = str(folder)
    corpus, manifest = folder / "train.jsonl", folder / "run.toml"
    (write_chats if args.conversations else write_corpus)(corpus, size)
    subprocess.run([*CLI, "init", manifest, "--model", args.model, "--data", corpus], check=True, stdout=sys.stderr)
    began = time.perf_counter()
    with subprocess.Popen(
        [*CLI, "start", manifest, "--port", "0", "--json", "--hide-invite"], stdout=subprocess.PIPE
    ) as founder:
        try:
            assert founder.stdout is not None
            invite = json.loads(founder.stdout.readline())["invite"]
            founding_s = time.perf_counter() - began
            founder_mb = int(Path(f"/proc/{founder.pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 976.56
            corpus.unlink()
            command = [sys.executable, __file__, "--steps", str(args.steps), "--learn", invite]
            runs = [json.loads(subprocess.check_output([*command, folder / str(i)])) for i in range(args.repeats)]
        finally:
            founder.terminate()
    medians = {key: round(statistics.median(run[key] for run in runs), 2) for key in runs[0]}
    return {
        "conversations" if args.conversations else "corpus_mb": size,
        "founding_s": round(founding_s, 1),
        "founder_mb": round(founder_mb),
        **medians,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[200, 2000])
    parser.add_argument("--conversations", type=int, nargs="+", help="use chats instead of text")
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--learn", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.learn:
        learn(args.learn[0], args.learn[1], args.steps)
        return
    rows = []
    for size in args.conversations or args.megabytes:
        with tempfile.TemporaryDirectory() as folder:
            rows.append(measure(size, Path(folder), args))
    ratios = {
        key: round(rows[-1][key] / rows[0][key], 3) for key in ("first_step_s", "peak_mb", "founding_s", "founder_mb")
    }
    print(json.dumps({"medians": rows, "ratios": ratios}))


if __name__ == "__main__":
    main()
