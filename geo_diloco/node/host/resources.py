"""Estimates of the memory and disk space that a role needs, and the check against this machine."""

from __future__ import annotations

import math
import os
import re
import shutil
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch

from geo_diloco.codecs import CODECS, typical_bits
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ResourceError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.host.hardware import pick_device
from geo_diloco.node.host.memory import available_memory, memory_remedy
from geo_diloco.numerics.fragments import Layout, TensorSpec
from geo_diloco.observability import compared_sizes, size_text
from geo_diloco.protocol.chain.retention import SPARE_VERSIONS
from geo_diloco.training.distributed.group import launched_ranks
from geo_diloco.training.models.builder import base_layout

__all__ = [
    "ResourceEstimate",
    "Role",
    "available_memory",
    "check_limits",
    "check_resources",
    "disk_space",
    "estimate",
    "fit_to_limits",
]

Role = Literal["learner", "follower", "syncer"]

LIBRARY_BYTES = 500_000_000
"""Python with torch, transformers and hivemind imported."""
_STATE_DISK_BYTES = {"learner": 3 * 16 + 4, "follower": 4 * 4, "syncer": 4 * 8 + 4}
"""Per parameter: two checkpoints or snapshots, one being written, the one joined with, and the evaluator's file."""


@dataclass(frozen=True)
class ResourceEstimate:
    """Estimated peak use of one process; under torchrun, of rank 0."""

    memory_bytes: int
    disk_bytes: int
    device_bytes: int = 0
    """The part of `memory_bytes` that moves to the accelerator, if one is used."""


def estimate(manifest: RunManifest, layout: Layout, role: Role, config: PeerConfig | None = None) -> ResourceEstimate:
    """Estimate a role's needs on the CPU. A founder and a standby have the role "syncer"."""
    count, largest, sync = sum(layout.num_elements), max(layout.num_elements), manifest.sync
    down = manifest.codec_down
    frames = int(count * max(CODECS[down.name].bits, typical_bits(down.name, down.density)) / 8)
    frozen = _frozen_bytes(manifest)
    host, device = 4 * count + 8 * largest, 0
    if role == "learner":
        device = _device_bytes(manifest, layout, config or PeerConfig())
        host += 12 * largest  # fragments being sampled and adopted
        host += 16 * manifest.data.batch_size * manifest.data.sequence_length  # token ids, whatever the micro-batch
    elif role == "syncer":  # momentum, residual, recent updates and the evaluator's working set
        recent = max(1, sync.staleness_max) if sync.late_form == "paper" else 1
        host += 8 * count + recent * frames + max(8 * largest, _evaluation_bytes(manifest, layout)) + frozen
    disk = _STATE_DISK_BYTES[role] * count + (sync.staleness_max + SPARE_VERSIONS) * frames
    if role == "syncer" and not (config and config.max_disk):  # under a limit, the archive takes only spare space
        disk += 2 * 4 * count  # the best snapshot, and its successor while that is written
    return ResourceEstimate(LIBRARY_BYTES + host + device, disk + sum(asset.size for asset in manifest.assets), device)


def _num_ranks(config: PeerConfig) -> int:
    return 1 if config.parallel == "off" else max(1, launched_ranks(any_launcher=config.parallel is not None))


def _num_local_ranks(config: PeerConfig) -> int:
    value = os.environ.get("LOCAL_WORLD_SIZE", "")
    return min(int(value) or 1, _num_ranks(config)) if value.isdecimal() else 1


def _num_shards(config: PeerConfig) -> int:
    """A script sets no `parallel` and may shard its model, so it gets the lower estimate."""
    return 1 if config.parallel == "ddp" else _num_ranks(config)


def _micro_batch(manifest: RunManifest, config: PeerConfig) -> int:
    share = -(-manifest.data.batch_size // _num_ranks(config))
    return min(config.micro_batch or share, share)


def _model_tensors(manifest: RunManifest, layout: Layout) -> list[TensorSpec]:
    return list((base_layout(manifest.model) if manifest.model.lora else layout).parameters.values())


def _frozen_bytes(manifest: RunManifest) -> int:
    base = 4 * sum(base_layout(manifest.model).num_elements) if manifest.model.lora else 0
    return base + sum(asset.size for asset in manifest.assets if asset.name.startswith("model/"))


def _device_bytes(manifest: RunManifest, layout: Layout, config: PeerConfig) -> int:
    """One rank's weights, gradients, two AdamW moments and activations."""
    shards = _num_shards(config)
    total = (16 * sum(layout.num_elements) + _frozen_bytes(manifest)) // shards
    if shards > 1:  # FSDP gathers the parameters outside the blocks and two blocks, each with its gradient
        sizes: Counter[str] = Counter()
        for spec in _model_tensors(manifest, layout):
            block = re.match(r"(.*?\.)??\d+\.", spec.name)
            sizes[block[0] if block else ""] += math.prod(spec.shape)
        total += 8 * (sizes.pop("", 0) + sum(size for _, size in sizes.most_common(2)))
    elif _num_ranks(config) > 1:  # DDP's gradient buckets
        total += 4 * sum(layout.num_elements)
    return total + _activation_bytes(manifest, layout, config)


def _evaluation_bytes(manifest: RunManifest, layout: Layout) -> int:
    """Three activations of the widest layer for one sequence. The evaluator slices the logits."""
    widths = [
        max(spec.shape) for spec in _model_tensors(manifest, layout) if not spec.embedding and len(spec.shape) >= 2
    ]
    return 0 if manifest.model.config is None else 12 * manifest.data.sequence_length * max(widths, default=0)


def _activation_bytes(manifest: RunManifest, layout: Layout, config: PeerConfig) -> int:
    """Activations and logits of one forward and backward pass. Unknown, and so 0, for a factory's model."""
    model = manifest.model.config
    embeddings = [spec.shape for spec in _model_tensors(manifest, layout) if spec.embedding and len(spec.shape) == 2]
    if model is None or not embeddings:
        return 0

    def setting(*keys: str) -> int:
        return next((value for key in keys if isinstance(value := model.get(key), int) and value > 0), 1)

    vocabulary, width = max(embeddings)
    # Per token, autograd saves about 1.2 times the inputs and outputs of each matrix that the token passes through.
    matrices = [spec.shape for spec in _model_tensors(manifest, layout) if not spec.embedding and len(spec.shape) >= 2]
    experts = setting("num_experts_per_tok")
    saved = 1.2 * sum(sum(shape[-2:]) * (experts if len(shape) == 3 else 1) for shape in matrices)
    if config.activation_checkpointing:
        layers = setting("num_hidden_layers", "n_layer", "n_layers", "num_layers")
        saved = saved / layers + layers * width
    logits = 12 * vocabulary  # log-probabilities and two gradients, in float32
    sequences = _micro_batch(manifest, config)
    return int(sequences * manifest.data.sequence_length * (saved * (4 if config.dtype == "float32" else 3) + logits))


def _main_memory_bytes(manifest: RunManifest, layout: Layout, role: Role, config: PeerConfig) -> int:
    needs = estimate(manifest, layout, role, config)
    if role == "learner" and pick_device(config.device).type == "cuda":
        offloaded = (12 * sum(layout.num_elements) + _frozen_bytes(manifest)) // _num_shards(config)  # during a pause
        return needs.memory_bytes - needs.device_bytes + offloaded
    return needs.memory_bytes


def fit_to_limits(manifest: RunManifest, layout: Layout, config: PeerConfig) -> dict[str, int]:
    """Return the learner's settings that must shrink to fit `max_memory` and `max_disk`, with their new values."""
    changes: dict[str, int] = {}
    size = _micro_batch(manifest, config)
    while config.max_memory and size > 1:
        if _main_memory_bytes(manifest, layout, "learner", config.model_copy(update=changes)) <= config.max_memory:
            break
        changes["micro_batch"] = size = (size + 1) // 2
    if config.max_disk:  # an eighth is for history; half of the rest stays free for updates
        spare = max(0, config.max_disk * 7 // 8 - estimate(manifest, layout, "learner", config).disk_bytes) // 2
        if spare < config.data_cache:
            changes["data_cache"] = spare
    return changes


def check_limits(manifest: RunManifest, layout: Layout, role: Role, config: PeerConfig) -> None:
    """Raise ResourceError if the role does not fit `max_memory` or `max_disk`."""
    for flag, limit, needed in (
        ("--max-memory", config.max_memory, _main_memory_bytes(manifest, layout, role, config)),
        ("--max-disk", config.max_disk, estimate(manifest, layout, role, config).disk_bytes),
    ):
        if config.resource_check and 0 < limit < needed:
            need, allowed = compared_sizes(needed, limit)
            raise ResourceError(
                f"a {role} of this run needs about {need}, and {flag} allows it {allowed}; "
                f"pass a higher {flag}, or try anyway with --no-resource-check"
            )


def check_resources(
    manifest: RunManifest, layout: Layout, role: Role, config: PeerConfig, folder: Path, *, allocated_bytes: int = 0
) -> None:
    """Raise ResourceError if the role does not fit this machine.

    `allocated_bytes` is the size of the weights that this process already holds; a learner's are on its device. Files
    in `folder` count towards the disk estimate, so a peer can resume on a disk that it has filled itself.
    """
    if not config.resource_check:
        return
    check_limits(manifest, layout, role, config)
    needs = estimate(manifest, layout, role, config)

    def require(needed: int, available: int, what: str, remedy: str, saving: int = 0) -> None:
        if needed <= available:
            return
        if needed - saving <= available:
            remedy = f"pass --micro-batch 1 --activation-checkpointing to save {size_text(saving)}"
        need, free = compared_sizes(needed, available)
        raise ResourceError(
            f"a {role} of this run ({sum(layout.num_elements):,} parameters) needs about {need} of {what}, and {free} "
            f"are available; {remedy}, or try anyway with --no-resource-check"
        )

    frugal = config.model_copy(update={"micro_batch": 1, "activation_checkpointing": True})
    saving = needs.memory_bytes - estimate(manifest, layout, role, frugal).memory_bytes
    ranks = _num_local_ranks(config) if role == "learner" else 1
    host = needs.memory_bytes - needs.device_bytes - LIBRARY_BYTES  # the libraries are loaded already
    host += (ranks - 1) * 4 * max(layout.num_elements) // _num_shards(config)
    what = f"additional memory for {ranks} ranks" if ranks > 1 else "additional memory"
    shard = "use --parallel fsdp, " if role == "learner" and _num_shards(config) < _num_ranks(config) else ""
    if role == "learner" and (device := pick_device(config.device)).type == "cuda":
        free = torch.cuda.mem_get_info(device)[0] + torch.cuda.memory_reserved(device)
        require(needs.device_bytes, free, f"memory on {device}", f"{shard}free some or use a larger device", saving)
        require(host, available_memory(), what, memory_remedy())
    else:
        needed = host + ranks * (needs.device_bytes - allocated_bytes)
        require(needed, available_memory(), what, shard + memory_remedy(), ranks * saving)
    require(needs.disk_bytes, disk_space(folder), f"disk space in {folder}", "free some or choose another --run-dir")


def disk_space(folder: Path) -> int:
    """Free bytes plus those that the folder occupies. The folder need not exist."""
    existing = next(path for path in (folder, *folder.absolute().parents) if path.exists())
    space = shutil.disk_usage(existing).free
    for path in folder.rglob("*"):
        with suppress(OSError):
            space += path.lstat().st_size
    return space
