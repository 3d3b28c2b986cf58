"""Measure the processor time that one round costs a learner.

    python -m benchmarks.round_cost [--baseline CHECKOUT] [--rounds 120] [--keep FOLDER]

A learner trains the demo's model in a run with a real founder, and takes part in a round every six steps. The cost is
all processor time of its threads and child processes, except that of the training itself. With `--baseline`, the peers
of another checkout do the same at the same time, so that both see the same machine.
Exits with status 1 if this version needs more than 0.6 of the baseline's time.
"""

from __future__ import annotations

import argparse
import json
import sys
from contextlib import ExitStack
from pathlib import Path

from geo_diloco.bench.harness.folder import kept_folder
from geo_diloco.demo.processes import Child, Children

RATIO_MAX = 0.6
LIMIT_S = 900.0

# The manifest and the learner's script are text, because they must suit the baseline too.
MANIFEST = """
name = "round-cost"
data = {source = "stdlib", sequence_length = 128, batch_size = 8}
inner = {learning_rate = 0.002}
sync = {interval_steps = 24, num_fragments = 4}
evaluation = {every_seconds = 0.0}
stop = {minutes = 600.0}
[model.config]
model_type = "llama"
vocab_size = 256
hidden_size = 96
intermediate_size = 192
num_hidden_layers = 2
num_attention_heads = 4
tie_word_embeddings = true
use_cache = false
"""
LEARNER = """
import json, sys, time
from pathlib import Path
import psutil, torch
import geo_diloco

invite, folder, start, rounds = sys.argv[1:]
with geo_diloco.join(invite, run_dir=folder, threads=1, device="cpu") as peer:
    model = peer.build_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.002, fused=True)
    learner = peer.learner(model, optimizer)
    batches = iter(peer.data())

    def train(steps):
        work_s = 0.0
        for _ in range(steps):
            began_s = time.thread_time()
            batch = next(batches)
            loss = model(input_ids=batch, labels=batch).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            work_s += time.thread_time() - began_s
            learner.step(tokens=batch.numel(), loss=loss)
        return work_s

    def usage():
        children_s = sum(sum(each.cpu_times()[:2]) for each in children)
        return peer.status()["commits"], time.process_time() + children_s, time.thread_time()

    train(48)
    print(json.dumps({"ready": True}), flush=True)
    while not Path(start).exists():
        train(6)
    children = psutil.Process().children(recursive=True)
    before = usage()
    work_s = train(6 * int(rounds))
    commits, total_s, thread_s = (after - earlier for after, earlier in zip(usage(), before))
    ms = round(1000 * (total_s - work_s) / commits, 1)
    training_thread_ms = round(1000 * (thread_s - work_s) / commits, 1)
    print(json.dumps({"rounds": commits, "ms": ms, "training_thread_ms": training_thread_ms}), flush=True)
    train(1 << 30)  # the other version keeps its neighbour
"""


def start_run(stack: ExitStack, checkout: Path, folder: Path, rounds: int) -> tuple[Children, Child]:
    """Start a founder and a learner, which measures once the file `start` exists beside `folder`."""
    folder.mkdir()
    manifest = folder / "run.toml"
    manifest.write_text(MANIFEST, "utf-8")
    program = ("env", f"PYTHONPATH={checkout.resolve()}", sys.executable, "-P")
    settings = {"port_mapping": "false", "keep_history": "false"}
    children = stack.enter_context(Children(folder, program=program, settings=settings))
    start = ["start", str(manifest), f"--run-dir={folder / 'founder'}", "--port=0", "--device=cpu", "--json"]
    founder = children.start("founder", "-m", "geo_diloco", *start)
    invite = children.wait_ready(founder, "invite", limit_s=LIMIT_S)["invite"]
    arguments = (invite, str(folder / "learner"), str(folder.with_name("start")), str(rounds))
    return children, children.start("learner", "-c", LEARNER, *arguments)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="a checkout of another version")
    parser.add_argument("--rounds", type=int, default=120)
    parser.add_argument("--keep", type=Path, help="keep the runs and their logs in this folder")
    args = parser.parse_args()
    checkouts = {"current": Path(__file__).parents[1], **({"baseline": args.baseline} if args.baseline else {})}
    with kept_folder(args.keep, prefix="geo-diloco-cost-") as folder, ExitStack() as stack:
        runs = {name: start_run(stack, path, folder.resolve() / name, args.rounds) for name, path in checkouts.items()}
        for children, learner in runs.values():
            children.wait_ready(learner, "ready", limit_s=LIMIT_S)
        (folder / "start").touch()
        costs = {}
        for name, (children, learner) in runs.items():
            costs[name] = children.wait_ready(learner, "ms", limit_s=LIMIT_S)
            print(json.dumps({"version": name} | costs[name]), flush=True)
    if not args.baseline:
        return 0
    ratio = costs["current"]["ms"] / costs["baseline"]["ms"]
    print(json.dumps({"ratio": round(ratio, 2), "passed": ratio <= RATIO_MAX}))
    return 0 if ratio <= RATIO_MAX else 1


if __name__ == "__main__":
    sys.exit(main())
