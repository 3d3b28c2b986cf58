"""Pretrain with the README's commands and default flags, and score the export and the time. Needs root.

    python -m benchmarks.fleet.pretrain 6:0.75 1:0.5 1:0.625 3:0.5:0.2

An arm is a number of learners and the `--epochs`. With a third number, the run has a constant rate and no end, and
`finish --cooldown` takes that share of the same tokens. A relay, the members and `start --group` are real processes,
20 ms apart. A device takes a fixed time for each token, and one machine is charged only that time.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import sysconfig
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

from benchmarks.fleet.jobs import JOBS
from benchmarks.fleet.peer import PRELOADED, Device
from benchmarks.fleet.run import DELAY_MS, FORKS, OWNER, RELAY, Arm, Peers, entries_of, gather_group
from benchmarks.study.worth import MODELS, pieces_of, score
from benchmarks.support.namespaces import Namespaces
from geo_diloco.config import load_manifest
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.protocol.messages import Commit, PlanChange
from geo_diloco.version import __version__

JOB = replace(JOBS["topics"], has_exact_budget=True)
"""This module writes the data and sets the pace itself."""
PIECES = 2100
STEP_S = 1.25
"""The time of a full step. Two cores cannot emulate six faster devices and their rounds."""


def write_job(root: Path) -> list[str]:
    """Write a model whose tokens are bytes, and a corpus of Python's library. Return pieces of other files."""
    library = Path(sysconfig.get_path("stdlib"))
    files = sorted(path for path in library.rglob("*.py") if not {"site-packages", "encodings"} & set(path.parts))
    random.Random(0).shuffle(files)
    rows = (json.dumps({"text": piece}) + "\n" for piece in pieces_of(files[len(files) // 10 :])[:PIECES])
    (root / "train.jsonl").write_text("".join(rows))
    splitter = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    vocabulary = {splitter.pre_tokenize_str(chr(byte))[0][0]: byte for byte in range(128)} | {"<end>": 128}
    backend = Tokenizer(models.BPE(vocabulary, []))
    backend.pre_tokenizer = splitter
    backend.decoder = decoders.ByteLevel()
    PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<end>").save_pretrained(root / "model")
    AutoConfig.for_model(**MODELS["small"] | {"tie_word_embeddings": False}).save_pretrained(root / "model")
    return pieces_of(files[: len(files) // 10])


def run_to_end(peers: Peers, *words: object) -> None:
    process = peers.start(OWNER, "owner", *words)
    peers.wait_until(lambda: process.exitcode == 0)


def merged_tokens(folder: RunDir) -> int:
    counts = re.findall(rb'tokens_total\\":(\d+)', folder.chain.read_bytes())
    return int(counts[-1]) if counts else 0


def train(peers: Peers, learners: int, epochs: str, cooldown: float, root: Path) -> dict[str, Any]:
    home = peers.home
    gather_group(peers, Arm(learners + 1))  # the owner only serves
    job = "--model", root / "model", "--from-scratch", "--data", root / "train.jsonl", "--device", "cpu"
    manifest = home / "run.toml"
    run_to_end(peers, "init", manifest, *job, "--epochs", epochs)
    budget = load_manifest(manifest).stop.tokens
    if cooldown:
        manifest = home / "endless.toml"
        run_to_end(peers, "init", manifest, *job, "--schedule", "constant")
    owner = peers.start(OWNER, "owner", "start", manifest, "--group", "lab", device=Device(home, "owner"))
    peers.wait_until(lambda: len(list(home.glob("*.ready"))) == learners)
    folder = RunDir(next((home / "owner").glob("geo_diloco/runs/*/key.pem")).parent)
    seconds_per_token = STEP_S / read_manifest(folder).rules().tokens_per_step
    for host in range(RELAY, OWNER + learners + 1):
        peers.network.shape(host, delay_ms=DELAY_MS)
    (home / "pace").write_text(str(0.0 if learners == 1 else seconds_per_token))
    (home / "pace").rename(home / "go")
    began_at = time.monotonic()
    if cooldown:
        peers.wait_until(lambda: merged_tokens(folder) >= (1 - cooldown) * budget)
        run_to_end(peers, "finish", folder.root, "--cooldown", budget - merged_tokens(folder))
    peers.wait_until(lambda: rb"\"kind\":\"finished\"" in folder.chain.read_bytes())
    seconds = peers.trained() * seconds_per_token if learners == 1 else time.monotonic() - began_at
    peers.wait_until(lambda: owner.exitcode == 0)
    run_to_end(peers, "export", folder.root, "--to", home / "export")
    entries = entries_of(folder)
    return {
        "seconds": round(seconds, 1),
        "tokens": peers.trained(),
        "commits": sum(isinstance(each, Commit) for each in entries),
        "plans": sum(isinstance(each, PlanChange) for each in entries),
    }


def measure(arm: str, seed: int, root: Path, unseen: list[str]) -> dict[str, Any]:
    count, epochs, *cooldown = arm.split(":")
    learners = int(count)
    home = root / arm.replace(":", "-")
    home.mkdir()
    with ExitStack() as stack:
        network = stack.enter_context(Namespaces(OWNER + learners + 1))
        peers = Peers(home, network, JOB, Arm(learners, seed=seed))
        stack.callback(peers.stop)
        figures = train(peers, learners, epochs, float(cooldown[0]) if cooldown else 0.0, root)
    loss = score(AutoModelForCausalLM.from_pretrained(home / "export", dtype="float32"), unseen)
    return {"version": __version__, "arm": arm, "seed": seed, "loss": loss, **figures}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arms", nargs="+")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--keep", type=Path, help="keep the runs in this new folder")
    options = parser.parse_args()
    FORKS.set_forkserver_preload([*PRELOADED, "transformers.models.llama.modeling_llama"])
    with tempfile.TemporaryDirectory() as scratch:
        root = (options.keep or Path(scratch) / "runs").absolute()
        root.mkdir()
        unseen = write_job(root)
        for arm in options.arms:
            print(json.dumps(measure(arm, options.seed, root, unseen)), flush=True)


if __name__ == "__main__":
    main()
