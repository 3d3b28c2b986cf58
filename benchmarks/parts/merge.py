"""`benchmarks.parts merge`: compare the time and memory of a merge and outer step with a plain sum.

The timed work is radial-directional averaging of M decoded deltas, plus the outer step. Its lower bound is M in-place
additions (axpy) of the same vectors, timed in alternation with it. Memory is the process's peak growth while it
decodes, merges, encodes and commits a fragment, as a multiple of the fragment's float32 size.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from geo_diloco.bench.harness.usage import check_memory, reset_peak_memory, timed
from geo_diloco.manifest import Digest, FragmentId, PeerId, RunManifest, Version
from geo_diloco.node.machine.memory import resident_memory
from geo_diloco.numerics.codecs import frame
from geo_diloco.numerics.fragments import Layout, TensorSpec
from geo_diloco.numerics.merge import StreamingMerge
from geo_diloco.numerics.outer import apply_update, outer_update
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.protocol.effects import Merge, MergeInput
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.outer_state import OuterState

WEIGHT = 1024.0
TENSOR_ELEMENTS = 1 << 20
"""Size of each tensor, as in a model with a few hundred million parameters."""
DISTINCT = 4
"""Number of distinct deltas. They are used in rotation, so that none is still in the CPU cache when it is reused."""
VECTORS = DISTINCT + 4
"""Minimum number of vectors in memory: the deltas, Theta, the momentum, the residual and the sum."""


def measure_merge(
    *, num_elements: int, num_contributions: int, num_rounds: int, say: Callable[[str], None]
) -> dict[str, Any]:
    """Time a merge against plain additions of the same vectors, and measure its peak memory.

    The result has `axpy_share` (the median ratio of addition time to merge time), `peak_fragments` (memory in fragment
    sizes, or None outside Linux) and `rows`, one per round. Raises ConfigError if the vectors do not fit in memory.
    """
    check_memory(f"--elements {num_elements}", 4.0 * VECTORS * num_elements)
    torch.set_num_threads(1)
    layout = _layout(num_elements)
    rows = _rounds(layout, num_contributions, num_rounds, say)
    return {
        "elements": num_elements,
        "contributions": num_contributions,
        "axpy_share": statistics.median(row["axpy_share"] for row in rows),
        "peak_fragments": _peak_fragments(layout, num_contributions),
        "rows": rows,
    }


def _rounds(
    layout: Layout, num_contributions: int, num_rounds: int, say: Callable[[str], None]
) -> list[dict[str, float]]:
    deltas = _deltas(layout)
    inputs = [deltas[i % DISTINCT] for i in range(num_contributions)]
    theta_N, momentum_N, residual_N = (torch.randn_like(deltas[0]) for _ in range(3))
    rows = []
    _plain_sum(inputs)
    for number in range(num_rounds):
        bound_s, _ = timed(lambda: _plain_sum(inputs))
        merge_s, _ = timed(lambda: _merge(layout, inputs, theta_N, momentum_N, residual_N))
        rows.append({"axpy_s": bound_s, "merge_s": merge_s, "axpy_share": bound_s / merge_s})
        say(f"round {number + 1}/{num_rounds}: axpy {bound_s:.3f} s, merge and outer step {merge_s:.3f} s")
    return rows


def _deltas(layout: Layout) -> list[Tensor]:
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(layout.num_elements[0], generator=generator).mul_(1e-3) for _ in range(DISTINCT)]


def _layout(num_elements: int) -> Layout:
    sizes = [TENSOR_ELEMENTS] * (num_elements // TENSOR_ELEMENTS)
    if num_elements % TENSOR_ELEMENTS:
        sizes.append(num_elements % TENSOR_ELEMENTS)
    offsets = [sum(sizes[:i]) for i in range(len(sizes))]
    return Layout(
        tuple(
            TensorSpec(
                name=f"tensor.{i}",
                shape=(size,),
                dtype="float32",
                fragment=0,
                offset=offset,
                num_elements=size,
                embedding=False,
            )
            for i, (size, offset) in enumerate(zip(sizes, offsets, strict=True))
        )
    )


def _plain_sum(inputs: list[Tensor]) -> None:
    sums = torch.zeros_like(inputs[0])
    for delta_N in inputs:
        sums.add_(delta_N, alpha=0.25)


def _merge(layout: Layout, inputs: list[Tensor], theta_N: Tensor, momentum_N: Tensor, residual_N: Tensor) -> None:
    """Merge and take an outer step, reusing buffers as a syncer does. Codecs are left to `benchmarks.parts codec`."""
    merge = StreamingMerge(layout, 0, "rda")
    for delta_N in inputs:
        merge.add_delta(delta_N, WEIGHT)
    gradient_N = merge.result().gradient
    update_N = outer_update(gradient_N, momentum_N, residual_N, eta=0.7, mu=0.5, out=gradient_N)
    apply_update(theta_N, momentum_N, update_N, eta=0.7, mu=0.5, theta_out=residual_N, momentum_out=momentum_N)


def _peak_fragments(layout: Layout, num_contributions: int) -> float | None:
    """Measure the peak growth in memory during a syncer's second outer step, when its buffers already exist."""
    run = demo_manifest()
    run = replace(run, sync=replace(run.sync, num_fragments=1, merge="rda"))
    frames = [frame.encode(each, run.codec_up, layout_digest=layout.digest, fragment=0) for each in _deltas(layout)]
    outer = OuterState(layout, with_momentum=True, with_residual=True)
    outer.start_fragment(FragmentId(0), torch.zeros(layout.num_elements[0]))
    _outer_step(outer, run, frames, num_contributions, Version(1))
    if not reset_peak_memory():
        return None
    before = resident_memory(os.getpid())[0]
    _outer_step(outer, run, frames, num_contributions, Version(2))
    return (resident_memory(os.getpid())[1] - before) / (4 * layout.num_elements[0])


def _outer_step(
    outer: OuterState, run: RunManifest, frames: list[bytes], num_contributions: int, version: Version
) -> None:
    effect = Merge(
        fragment=FragmentId(0),
        round=version,
        attempt=1,
        version=version,
        inputs=tuple(
            MergeInput(
                peer=PeerId(f"{i:064x}"),
                blob=BlobRef(Digest(f"{i % len(frames):064x}"), len(frames[i % len(frames)])),
                base_version=Version(version - 1),
                weight=WEIGHT,
                scale=1.0,
            )
            for i in range(num_contributions)
        ),
        eta=0.7,
        mu=0.5,
        codec=run.codec_down,
    )
    outer.merge(effect, lambda blob: frames[int(blob.digest, 16)], run)
    outer.commit(FragmentId(0), version)
