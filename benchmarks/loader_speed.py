"""Compare what a learner's loader delivers with what the tokenizer alone does on the same cores.

    python -m benchmarks.loader_speed [--seconds 8] [--megabytes 128]

Needs root, for network namespaces. A learner joins a run and takes batches without training. It reaches the founder
only through a relay, with round trips of 150 ms. In the first run the founder serves text, and in the second the
learner has a copy of token shards. The text is random words, and the tokenizer a byte-level BPE that is trained on it.
To measure another checkout, run `PYTHONPATH=. python -P THIS_FILE` in it.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from tokenizers import ByteLevelBPETokenizer, Tokenizer

import geo_diloco
from benchmarks.relay import process_of, relay_process
from benchmarks.support.namespaces import Namespaces, why_no_namespaces

RELAY, FOUNDER, LEARNER = range(3)
ROUND_TRIP_MS = 150
VOCABULARY = 8192
DOCUMENT_WORDS = 700
WARM_S = 6.0
LIMIT_S = 300
RUN = """
[model.config]
model_type = "llama"
vocab_size = {vocabulary}
hidden_size = 16
intermediate_size = 16
num_hidden_layers = 2
num_attention_heads = 1
max_position_embeddings = 4096
[data]
source = "{source}"
tokenizer = "{tokenizer}"
serve = true
sequence_length = 4096
batch_size = 8
heldout_share = 0.01
[evaluation]
sequences = 1
"""


def write_corpora(root: Path, size: int) -> None:
    random = np.random.default_rng(0)
    letters = random.integers(ord("a"), ord("z") + 1, (100_000, 9), np.uint8)
    words = np.array([bytes(row[: 2 + n % 8]).decode() for n, row in enumerate(letters)], object)
    documents = []
    while size > 6 * DOCUMENT_WORDS * len(documents):
        ranks = (len(words) ** random.random(DOCUMENT_WORDS)).astype(int)  # Zipf's law
        documents.append(" ".join(words[ranks]))
    for name in ("text", "tokens", "tokenizer"):
        (root / name).mkdir()
    with (root / "text/train.jsonl").open("w") as file:
        file.writelines(json.dumps({"text": each}) + "\n" for each in documents)
    (root / "sample.json").write_text(json.dumps(documents[:4096]))
    for shard in range(4):
        np.save(root / f"tokens/train_{shard}.npy", random.integers(VOCABULARY, size=size // 8, dtype=np.uint16))
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(documents[:300], VOCABULARY, special_tokens=["<end>"], show_progress=False)
    tokenizer.save(str(root / "tokenizer/tokenizer.json"))
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<end>"}
    (root / "tokenizer/tokenizer_config.json").write_text(json.dumps(config))


def rate(take: Callable[[], int], seconds: float) -> float:
    began = time.monotonic()
    tokens = 0
    while time.monotonic() - began < seconds:
        tokens += take()
    return tokens / (time.monotonic() - began)


def tokenizer_rate(root: Path, seconds: float) -> float:
    """Measure the library's fastest call, with large batches on all cores."""
    tokenizer = Tokenizer.from_file(str(root / "tokenizer/tokenizer.json"))
    documents = np.array(json.loads((root / "sample.json").read_text()), object)
    random = np.random.default_rng(0)

    def take() -> int:
        return sum(len(each.ids) for each in tokenizer.encode_batch_fast(random.choice(documents, 512).tolist()))

    take()
    return rate(take, seconds)


def drain(root: Path, kind: str, seconds: float) -> None:
    # A second epoch must not come from the cache of tokens, but writing to it is part of the work.
    settings = {"run_dir": root / f"{kind}-learner", "data_cache": 4_000_000, "device": "cpu"}
    copy = root / kind if kind == "tokens" else None
    with geo_diloco.join(root / f"{kind}-founder/invite.txt", data_dir=copy, **settings) as peer:
        model = peer.build_model()
        peer.learner(model, torch.optim.AdamW(model.parameters()))
        batches = peer.data()
        next(batches)
        rate(lambda: next(batches).numel(), WARM_S)
        print(rate(lambda: next(batches).numel(), seconds), flush=True)


def measure(root: Path, seconds: float) -> None:
    def loader_rate(kind: str) -> float:
        run = root / f"{kind}.toml"
        run.write_text(RUN.format(vocabulary=VOCABULARY, source=root / kind, tokenizer=root / "tokenizer"))
        folder = root / f"{kind}-founder"
        start = "start", str(run), "--run-dir", str(folder), "--relay", relay, "--no-port-mapping"
        with network.inside(FOUNDER), process_of(sys.executable, "-m", "geo_diloco", *start) as founder:
            while not (folder / "invite.txt").exists():
                if founder.poll() is not None:
                    sys.exit("the founder has ended")
                time.sleep(0.2)
            command = [sys.executable, "-P", __file__, "--seconds", str(seconds), "--drain", str(root), kind]
            with network.inside(LEARNER):
                return float(subprocess.check_output(command, timeout=LIMIT_S + seconds))

    with Namespaces(3) as network, network.inside(RELAY):
        network.cut([FOUNDER], [LEARNER])
        for host in (FOUNDER, LEARNER):
            network.shape(host, delay_ms=ROUND_TRIP_MS / 4, mbit_per_s=1000)
        with relay_process(*network.flags(RELAY), "--http-port", "31331", "--max-up", "none") as (_, relay):
            before = tokenizer_rate(root, seconds / 2)
            text = loader_rate("text")
            after = tokenizer_rate(root, seconds / 2)
            tokens = loader_rate("tokens")
    alone = max(before, after)
    cores = len(os.sched_getaffinity(0))
    print(f"tokenizer alone on {cores} cores: {alone:,.0f} tokens/s ({before:,.0f} before, {after:,.0f} after)")
    print(f"text through the relay: {text:,.0f} tokens/s, {text / alone:.2f} of the tokenizer (target: 0.8)")
    print(f"local token shards: {tokens:,.0f} tokens/s, {tokens / alone:.1f} times the tokenizer (target: 10)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=8.0, help="length of each measurement")
    parser.add_argument("--megabytes", type=int, default=128, help="size of each corpus")
    parser.add_argument("--drain", nargs=2, help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.drain:
        drain(Path(asked.drain[0]), asked.drain[1], asked.seconds)
    elif reason := why_no_namespaces():
        sys.exit(reason)
    else:
        with tempfile.TemporaryDirectory() as root:
            os.environ["XDG_STATE_HOME"] = root
            os.environ["PYTHONPATH"] = str(Path(geo_diloco.__file__).resolve().parents[1])
            write_corpora(Path(root), asked.megabytes * 10**6)
            measure(Path(root), asked.seconds)


if __name__ == "__main__":
    main()
