"""Measure how long a founder takes to open a served corpus, and how much it writes.

    python benchmarks/corpus_opening.py [--megabytes 400] [--cold]

Set PYTHONPATH to another checkout to measure that one. The files are in the page cache, unless --cold evicts them.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from pathlib import Path

import numpy as np
from blake3 import blake3

from geo_diloco.common.observability import EventLog
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest
from geo_diloco.node.startup.corpus import prepare_corpus
from geo_diloco.runtime.storage.assets import AssetStore

VOCABULARY = 50257
TEXT_BYTES = 150_000_000


def write_shards(folder: Path, count: int, size: int) -> Path:
    folder.mkdir()
    for number in range(count):
        ids = VOCABULARY ** np.random.default_rng(number).random(size // 2, np.float32) - 1  # Zipf's law
        ids.astype("<u2").tofile(folder / f"shard-{number}.bin")
    return folder


def write_text(folder: Path) -> Path:
    folder.mkdir()
    rows = [" ".join(map(hex, row)) for row in np.random.default_rng(0).zipf(1.2, (5000, 150)).tolist()]
    with (folder / "rows.jsonl").open("w") as file:
        for number in range(TEXT_BYTES * len(rows) // sum(map(len, rows))):
            print(json.dumps({"text": f"{number} {rows[number % len(rows)]}"}), file=file)
    return folder


def settle(folder: Path, *, cold: bool) -> None:
    for path in folder.iterdir():
        with path.open("rb") as file:
            os.fsync(file.fileno())
            if cold:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def digest_seconds(folder: Path, *, cold: bool) -> float:
    settle(folder, cold=cold)
    began = time.perf_counter()
    for path in folder.iterdir():
        digest = blake3()
        with path.open("rb") as file:
            while data := file.read(1 << 20):
                digest.update(data)
    return time.perf_counter() - began


def open_corpus(folder: Path, *, cold: bool) -> tuple[float, int]:
    """Return the seconds taken and the bytes written."""
    manifest = RunManifest(
        model=ModelSpec(config={"model_type": "llama", "vocab_size": VOCABULARY}),
        data=DataSpec(source=str(folder), sequence_length=1024, serve=True),
    )
    settle(folder, cold=cold)
    with tempfile.TemporaryDirectory() as assets:
        began = time.perf_counter()
        store = AssetStore(Path(assets))
        prepare_corpus(manifest, store, None, EventLog())
        store.register()
        return time.perf_counter() - began, sum(path.stat().st_size for path in Path(assets, ".blobs").iterdir())


def fastest_opening(folder: Path, *, cold: bool) -> tuple[float, int]:
    """Take the best of three, or of fewer if they are slow."""
    tries = [open_corpus(folder, cold=cold)]
    while len(tries) < 3 and tries[0][0] < 4:
        tries.append(open_corpus(folder, cold=cold))
    return min(tries)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=400, help="the size of the ten shards together")
    parser.add_argument("--cold", action="store_true")
    options = parser.parse_args()
    size = options.megabytes * 1_000_000
    with tempfile.TemporaryDirectory() as root:
        open_corpus(write_shards(Path(root, "warm-up"), 1, 100_000), cold=False)
        one, _ = fastest_opening(write_shards(Path(root, "one"), 1, size // 10), cold=options.cold)
        shards = write_shards(Path(root, "ten"), 10, size // 10)
        ten, written = fastest_opening(shards, cold=options.cold)
        reading = min(digest_seconds(shards, cold=options.cold) for _ in range(3))
        print(f"ten shards / one shard:         {ten / one:.2f} (goal: at most 10)")
        print(f"opening / reading for a digest: {ten / reading:.2f} (goal: at most 1; {size / ten / 1e6:.0f} MB/s)")
        print(f"bytes written / bytes of shards: {written / size:.4f}")
        text = write_text(Path(root, "text"))
        cores = os.sched_getaffinity(0)
        parallel, _ = open_corpus(text, cold=options.cold)
        os.sched_setaffinity(0, {min(cores)})
        serial, _ = open_corpus(text, cold=options.cold)
        print(f"text, {len(cores)} cores / one core: {serial / parallel:.2f} ({TEXT_BYTES / parallel / 1e6:.0f} MB/s)")


if __name__ == "__main__":
    main()
