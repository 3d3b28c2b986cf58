"""Estimate how long a held-out measurement takes, which decides who makes it."""

from __future__ import annotations

from geo_diloco.manifest import RunManifest
from geo_diloco.models.builder import base_layout

CPU_FLOPS = 1e11
GPU_FLOPS = 3e13
SLOW_S = 60.0
"""A syncer that needs longer for a measurement leaves it to learners."""
LARGE_PARAMETERS = 100_000_000
"""From this size on, a syncer leaves the model to learners with accelerators even if it is not slow."""


def forward_seconds(parameters: int, tokens: int, *, on_gpu: bool) -> float:
    return 2 * parameters * tokens / (GPU_FLOPS if on_gpu else CPU_FLOPS)


def evaluation_seconds(manifest: RunManifest, trained: int, *, on_gpu: bool) -> float:
    """Estimate one measurement of a model with `trained` parameters besides any frozen base."""
    tokens = manifest.evaluation.sequences * manifest.data.sequence_length
    return forward_seconds(_parameters(manifest, trained), tokens, on_gpu=on_gpu)


def is_slow_on_cpu(manifest: RunManifest, trained: int) -> bool:
    return evaluation_seconds(manifest, trained, on_gpu=False) > SLOW_S


def is_large(manifest: RunManifest, trained: int) -> bool:
    return _parameters(manifest, trained) >= LARGE_PARAMETERS


def _parameters(manifest: RunManifest, trained: int) -> int:
    return trained + (sum(base_layout(manifest.model).num_elements) if manifest.model.lora else 0)
