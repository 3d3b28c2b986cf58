"""Fuzz the parsers with atheris: `python -m tests.fuzz FOLDER [TARGET ...]`.

FOLDER keeps the corpus and the first input of each distinct failure. The exit status is 1 if there was a failure.
"""

from __future__ import annotations

import argparse
import os
import resource
import sys
import traceback
from collections import deque
from functools import partial
from pathlib import Path
from random import Random

import atheris
import psutil

from tests.fuzz.mutations import mutate_json

with atheris.instrument_imports(include=["geo_diloco"]):
    from tests.fuzz.targets import TARGETS


def mutate(valid: deque[bytes], data: bytes, size_max: int, seed: int) -> bytes:
    random = Random(seed)
    if random.random() < 0.6:  # libFuzzer's corpus is mostly malformed input, which stops at the first check
        data = random.choice(valid)
    mutated = mutate_json(data, random) if random.random() < 0.7 else None
    return atheris.Mutate(data, size_max) if mutated is None else mutated[:size_max]


def fuzz(name: str, options: argparse.Namespace) -> None:
    """Run one target and exit, because libFuzzer never returns."""
    target, corpus, failures = TARGETS[name], options.folder / name, set()
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds):
        (corpus / f"seed-{number}").write_bytes(seed)
    count = accepted = 0
    valid = deque(target.seeds, maxlen=512)

    def run(data: bytes) -> None:
        nonlocal count, accepted
        count += 1
        try:
            if target.accepts(data):
                accepted += 1
                valid.extend((data, target.seeds[accepted % len(target.seeds)]))
        except Exception as error:
            *_, (frame, line) = traceback.walk_tb(error.__traceback__)
            label = f"{name}-{type(error).__name__}-{Path(frame.f_code.co_filename).stem}-{line}"
            if label not in failures:
                failures.add(label)
                (options.folder / label).write_bytes(data)
                traceback.print_exc()
        if count == options.runs:
            print(f"{name}: {count:,} inputs, {accepted:,} accepted, failures: {sorted(failures)}", flush=True)
            os._exit(bool(failures))

    cap = psutil.Process().memory_info().vms + (options.memory_mib << 20)
    resource.setrlimit(resource.RLIMIT_AS, (cap, cap))
    flags = [f"-seed={options.seed}", "-max_len=16384", "-len_control=100", "-timeout=20", "-verbosity=0"]
    atheris.Setup(
        [sys.argv[0], str(corpus), f"-artifact_prefix={corpus}-", *flags], run, custom_mutator=partial(mutate, valid)
    )
    atheris.Fuzz()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("targets", nargs="*", help=", ".join(TARGETS))
    parser.add_argument("--runs", type=int, default=55_000, help="inputs for each target")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--memory-mib", type=int, default=1024, help="address space beyond the loaded libraries")
    options, failed = parser.parse_args(), False
    if unknown := set(options.targets) - set(TARGETS):
        parser.error(f"unknown target: {min(unknown)}")
    for name in options.targets or TARGETS:
        if (child := os.fork()) == 0:
            fuzz(name, options)
        failed |= os.waitpid(child, 0)[1] != 0
    return failed


if __name__ == "__main__":
    sys.exit(main())
