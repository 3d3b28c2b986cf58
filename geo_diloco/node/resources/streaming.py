"""Estimate what a streamed base, or master weights in main memory, cost a learner.

The rates are those of ordinary hardware.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from geo_diloco.common.observability import size_text
from geo_diloco.learner.evaluation.cost import forward_seconds
from geo_diloco.node.resources.training_memory import ModelMemory, Workload

MEMORY_BYTES_PER_S = 8e9
"""From the system's file cache, through a pinned buffer and PCIe 3.0."""
DISK_BYTES_PER_S = 2e9
"""An NVMe disk."""
HOST_BYTES_PER_S = 20e9
"""What a processor reads and writes in two channels of DDR4."""
_FETCHES = 2
_PASSES = 3
"""A micro-batch fetches each layer twice. With the recomputation, it computes as much as three forward passes."""


@dataclass(frozen=True, kw_only=True)
class StreamCost:
    streamed_bytes: int
    scratch_bytes: int
    from_disk: bool
    hiding_rows: int
    """The smallest micro-batch whose computation takes as long as its copies."""
    slowdown: float
    """The time of a step over that with hidden copies."""

    def __str__(self) -> str:
        source = "disk, since main memory is too small" if self.from_disk else "main memory"
        cost = "little time" if self.slowdown < 1.1 else f"a factor of {self.slowdown:.1f} in speed"
        return (
            f"the base's layers ({size_text(self.streamed_bytes)}) are streamed from {source}, which should cost {cost}"
        )


def stream_cost(memory: ModelMemory, sequence_length: int, cache_bytes: int, work: Workload) -> StreamCost:
    """`cache_bytes` is the main memory that is left for the system's file cache."""
    size = memory.streamed_bytes(work)
    from_disk = size > cache_bytes
    copy_s = _FETCHES * size / (DISK_BYTES_PER_S if from_disk else MEMORY_BYTES_PER_S)
    row_s = _PASSES * forward_seconds(max(1, memory.active_parameters), sequence_length, on_gpu=not work.on_cpu)
    return StreamCost(
        streamed_bytes=size,
        scratch_bytes=memory.scratch_bytes(work),
        from_disk=from_disk,
        hiding_rows=max(1, math.ceil(copy_s / row_s)),
        slowdown=max(1.0, copy_s / (row_s * work.micro_batch)),
    )


@dataclass(frozen=True, kw_only=True)
class HostMastersCost:
    memory_bytes: int
    """All the main memory that the learner then needs."""
    step_seconds: float
    slowdown: float
    """The time of a step over that on an equally fast device with room for everything."""

    def __str__(self) -> str:
        return (
            "the master weights and the optimizer's state do not fit there, so they stay in main memory, of which the "
            f"learner needs {size_text(self.memory_bytes)}; that should cost a factor of {self.slowdown:.1f} in speed"
        )


def host_masters_cost(memory: ModelMemory, sequence_length: int, other_bytes: int, work: Workload) -> HostMastersCost:
    """`other_bytes` is the main memory that the learner needs anyway."""
    forward_s = forward_seconds(max(1, memory.active_parameters), work.rows * sequence_length, on_gpu=True)
    gradients = memory.gradient_bytes
    sum_s = max(gradients / MEMORY_BYTES_PER_S, 3 * gradients / HOST_BYTES_PER_S)  # the copy and the addition overlap
    passes_s = max((3 + work.checkpointing) * forward_s, math.ceil(work.rows / work.micro_batch) * sum_s)
    clip_s = 3 * gradients / HOST_BYTES_PER_S
    optimizer_s = (2 * memory.trained_state_bytes + gradients) / MEMORY_BYTES_PER_S
    step_s = passes_s + clip_s + optimizer_s
    needed = other_bytes + memory.host_masters_bytes()
    return HostMastersCost(memory_bytes=needed, step_seconds=step_s, slowdown=step_s / (3 * forward_s))
