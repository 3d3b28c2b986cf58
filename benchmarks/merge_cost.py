"""Measure the processor time per parameter of each stage of a merge, and the gain from a second merge thread.

    python -m benchmarks.merge_cost [--baseline CHECKOUT] [--density 0.5]

With `--baseline`, the same stages also run with the package of another checkout, in alternating processes. Each figure
is the median over all rounds. The script also runs with the package of version 0.1.0.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch

from geo_diloco.manifest import CodecSpec, RunManifest
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.fragments import layout_from_module
from geo_diloco.protocol.effects import ApplyUpdate, CheckContribution, Merge, MergeInput
from geo_diloco.protocol.messages import BlobRef, ContributionId
from geo_diloco.runtime.outer_state import OuterState

try:
    from geo_diloco.learner.lifecycle.divergence import is_finite
    from geo_diloco.learner.replica import Replica
except ImportError:  # an older baseline
    from geo_diloco.training.learner.replica import Replica  # a released path
    from geo_diloco.training.lifecycle.divergence import is_finite  # a released path

try:
    from geo_diloco.numerics.codecs.fragment import decode_fragment, encode_fragment
except ImportError:  # an older baseline

    def encode_fragment(vector, spec, layout, fragment):
        return codec.encode(vector, spec, layout_digest=layout.digest, fragment=fragment)

    def decode_fragment(frame, layout, fragment):
        return codec.decode(frame, num_elements=ELEMENTS, layout_digest=layout.digest, fragment=fragment)


TENSOR, TENSORS, DELTAS = 1 << 20, 16, 8
ELEMENTS = TENSOR * TENSORS
INT4, PEER, BLOB = CodecSpec(), "a" * 64, BlobRef("b" * 64, 1)


class Fragment:
    """A syncer's, a standby's and a learner's copy of one fragment, and a delta to merge into it."""

    def __init__(self, spec: CodecSpec) -> None:
        model = torch.nn.ParameterList(torch.empty(TENSOR) for _ in range(TENSORS))
        layout = layout_from_module(model, num_fragments=1)
        theta, self.version, self.spec = torch.randn(ELEMENTS) * 0.02, 0, spec
        self.replica, self.weights = Replica(model, layout), theta + torch.randn(ELEMENTS) * 1e-3
        self.replica.reset(0, theta)
        self.sample()
        self.syncer, self.standby, self.learner = states = [
            OuterState(layout, with_momentum=serves, with_residual=serves) for serves in (True, True, False)
        ]
        for state in states:
            state.start_fragment(0, theta)

    def sample(self) -> None:
        """Compute, check and encode the delta, as a learner's background threads do."""
        if hasattr(Replica, "sample_copy"):
            delta = self.replica.sample_copy(0, self.weights)
        else:
            delta = self.replica.sample(0, copy=self.weights)
            assert is_finite(delta)
        self.frame = encode_fragment(delta, self.spec, self.replica.layout, 0)

    def adopt(self, copy: torch.Tensor) -> None:
        merges = [(decode_fragment(self.frame, self.replica.layout, 0), 1e9)]
        self.replica.adopt_versions(0, self.replica.anchor(0), merges, kappa=1.0, cap=2.0, copy=copy)
        assert is_finite(copy)

    def check(self) -> None:
        assert self.syncer.check(
            CheckContribution(ContributionId(PEER, 0, "c" * 64, 1), BLOB), self.frame, (self.spec,)
        ).ok

    def merge(self, deltas: int) -> Any:
        inputs = (MergeInput(PEER, BLOB, self.version, 1.0),) * deltas
        order = Merge(0, 1, 1, self.version + 1, inputs, eta=0.5, mu=0.5, codec=INT4)
        return self.syncer.merge(order, lambda _: self.frame, RunManifest())

    def round(self) -> dict[str, float]:
        """Merge and commit once, and return each stage's nanoseconds per parameter."""
        self.check()  # the first check of a version also measures Theta and the momentum
        check, one, (many, outcome) = cost(self.check)[0], cost(self.merge, 1)[0], cost(self.merge, 1 + DELTAS)
        self.version += 1
        commit, add = cost(self.syncer.commit, 0, self.version)[0], (many - one) / DELTAS
        update = ApplyUpdate(0, self.version, BLOB, outcome.state_digest, outcome.momentum_digest, 0.5, 0.5)
        return {
            "delta": check + add,
            "outer step": one - add + commit,
            "standby's apply": cost(self.standby.apply, update, outcome.frame)[0],
            "learner's apply": cost(self.learner.apply, update, outcome.frame)[0],
            "learner's sample": cost(self.sample)[0],
            "learner's adoption": cost(self.adopt, self.weights.clone())[0],
        }


def cost(function: Callable[..., Any], *arguments: Any) -> tuple[float, Any]:
    began = time.process_time()
    result = function(*arguments)
    return (time.process_time() - began) * 1e9 / ELEMENTS, result


def measure(rounds: int, spec: CodecSpec) -> list[dict[str, float]]:
    torch.set_num_threads(1)
    fragments, rows = [Fragment(spec), Fragment(spec)], []
    for fragment in fragments * 2:  # compiles the kernels, and gives the fragment a residual and a last update
        fragment.round()
    for _ in range(rounds):
        seconds = []
        for threads in (1, 2):
            with ThreadPoolExecutor(threads) as pool:
                began = time.perf_counter()
                list(pool.map(lambda each: each.merge(DELTAS), fragments))
                seconds.append(time.perf_counter() - began)
        rows.append(fragments[0].round() | {"speed-up of two threads": seconds[0] / seconds[1]})
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="a checkout of another version")
    parser.add_argument("--rounds", type=int, default=3, help="rounds in each of the two processes of a version")
    parser.add_argument("--density", type=float, help="use sparse deltas of this density instead of int4")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.child:
        print(
            json.dumps(measure(args.rounds, CodecSpec(name="sparse", density=args.density) if args.density else INT4))
        )
        return
    checkouts = {"this version": Path(__file__).parents[1], **({"baseline": args.baseline} if args.baseline else {})}
    rows: dict[str, list[dict[str, float]]] = {name: [] for name in checkouts}
    for name, checkout in [*checkouts.items()] * 2:
        command = [sys.executable, __file__, "--child", *sys.argv[1:]]
        rows[name] += json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(checkout)}))
    for name, each in rows.items():
        print(f"{name}: " + ", ".join(f"{key} {statistics.median(row[key] for row in each):.2f}" for key in each[0]))


if __name__ == "__main__":
    main()
