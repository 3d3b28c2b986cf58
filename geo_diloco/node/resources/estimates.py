"""Estimates of the memory and disk space that a role needs, and the check against this machine."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from torch import nn

from geo_diloco.common.observability import compared_sizes
from geo_diloco.config import PeerConfig
from geo_diloco.config.peer import other_disk_remedy
from geo_diloco.devices.accelerators import accelerator_type, free_memory, uses_main_memory
from geo_diloco.devices.memory import local_part
from geo_diloco.errors import DiskShortageError, ResourceError
from geo_diloco.learner.checkpoint.store import CHECKPOINTS_MAX, SPARING_SWEEPS
from geo_diloco.learner.distributed.group import launched_ranks
from geo_diloco.learner.schedule import MERGES_MIN, STEPS_MIN
from geo_diloco.manifest import CodecSpec, RunManifest
from geo_diloco.manifest.codecs import CODECS, typical_bits
from geo_diloco.models.bounds import MemoryShortageError
from geo_diloco.node.machine.memory import available_memory, is_on_ram_disk, memory_remedy
from geo_diloco.node.resources.disk import keeps_history
from geo_diloco.node.resources.training_memory import ModelMemory, Workload
from geo_diloco.numerics import fused
from geo_diloco.numerics.fragments import Layout
from geo_diloco.protocol.chain.plausibility import CREDIT_FACTOR
from geo_diloco.protocol.chain.retention import SPARE_VERSIONS
from geo_diloco.runtime.cgroups import num_processors
from geo_diloco.runtime.storage.disk import disk_space
from geo_diloco.runtime.storage.store import DISK_RESERVE_BYTES

__all__ = [
    "DiskShortageError",
    "ResourceEstimate",
    "Role",
    "available_memory",
    "check_limits",
    "check_resources",
    "disk_space",
    "estimate",
]

Role = Literal["learner", "follower", "syncer"]

LIBRARY_BYTES = 700_000_000
"""Python with torch, transformers and hivemind imported, and a tokenizer."""
COMPILER_BYTES = 150_000_000
"""numba and the compiled int4 kernels, which only a run with large fragments loads."""
_TOKEN_BYTES = 16
"""The copies of one token's id in a step, whatever the micro-batch."""
_INDEX_GROWTH = 14
"""The memory of a parsed index of a served corpus, over the size of its file."""
_STATE_DISK_BYTES = {"learner": 3 * 16 + 4, "follower": 4 * 4, "syncer": 4 * 8 + 4}
"""The disk bytes per model parameter that each role needs.

This covers two checkpoints or snapshots, a third being written, the snapshot that the peer joined with, and the weights
file for evaluation.
"""


@dataclass(frozen=True)
class ResourceEstimate:
    """Estimated peak use of one process; under torchrun, of rank 0."""

    memory_bytes: int
    disk_bytes: int
    device_bytes: int = 0
    """The part of `memory_bytes` that moves to the accelerator, if one is used."""


def estimate(manifest: RunManifest, layout: Layout, role: Role, config: PeerConfig | None = None) -> ResourceEstimate:
    """Estimate a role's needs on the CPU. A founder and a standby have the role "syncer"."""
    config = config or PeerConfig()
    device = ModelMemory(manifest, layout).training_bytes(workload(manifest, config)) if role == "learner" else 0
    memory = LIBRARY_BYTES + host_bytes(manifest, layout, role, config) + device
    return ResourceEstimate(memory, disk_bytes(manifest, layout, role, config), device)


def merge_threads(layout: Layout) -> int:
    """Return how many fragments a founder or standby merges or applies at once.

    Small fragments gain nothing from threads. Each thread needs up to two fragments of memory, so there is at most one
    for every two fragments.
    """
    is_large = max(layout.num_elements) >= fused.ELEMENTS_MIN
    return max(1, min(num_processors(), layout.num_fragments // 2)) if is_large else 1


def host_bytes(manifest: RunManifest, layout: Layout, role: Role, config: PeerConfig) -> int:
    """Return the main memory that a role needs, apart from libraries and a learner's training."""
    count, largest = sum(layout.num_elements), max(layout.num_elements)
    total = _working_bytes(manifest, layout) + (_state_bytes(manifest, count) if role == "syncer" else 4 * count)
    if role == "learner":
        total += 3 * _buffer_bytes(4 * largest, config)  # fragments being sampled and adopted
        total += _TOKEN_BYTES * manifest.data.batch_size * manifest.data.sequence_length
        total += _ranks_bytes(count, largest, config)
        total += _INDEX_GROWTH * sum(asset.size for asset in manifest.assets if asset.name.startswith("data/index"))
    elif role == "syncer":
        model = ModelMemory(manifest, layout)
        total += max(8 * largest * merge_threads(layout), _required_evaluation_bytes(model))
        total += model.server_bytes()
    return total


def _ranks_bytes(count: int, largest: int, config: PeerConfig) -> int:
    """Return what the ranks of the first node need for transfers and measurements.

    During a measurement, a rank's own weights take the place of its gradients, except under DDP, which keeps those.
    A checkpoint is copied only into memory that is spare at that time (`UsageLimits.has_room`).
    """
    if _num_ranks(config) == 1:
        return 0
    local_ranks = num_local_ranks(config)
    if config.parallel == "ddp":
        return (local_ranks - 1) * 2 * 4 * largest + 4 * count
    anchors = 4 * count * (local_ranks - 1) // local_ranks  # the other ranks' shards of the run's weights
    return 4 * 4 * largest + anchors  # with two buffers for each direction


def _required_evaluation_bytes(model: ModelMemory) -> int:
    """A large base needs no room for that, since learners can measure it; see `can_run_model`."""
    return 0 if model.has_large_base else model.evaluation_bytes()


def can_run_model(manifest: RunManifest, layout: Layout, config: PeerConfig) -> bool:
    """Return whether a founder or standby has the memory for a forward pass, beside its state."""
    model = ModelMemory(manifest, layout)
    if not (config.resource_check and model.has_large_base):
        return True
    budget = memory_budget(config)
    held, _ = role_needs(manifest, layout, "syncer", config, mapped_threads(manifest, layout, "syncer", budget))
    return held + model.streamed_pass_bytes() <= budget


def _buffer_bytes(size: int, config: PeerConfig) -> int:
    """Return the memory of a buffer for transfers with the device. torch rounds a pinned one up to a power of two."""
    is_pinned = config.device != "cpu" and accelerator_type() in ("cuda", "xpu")
    return 1 << (size - 1).bit_length() if is_pinned else size


def _working_bytes(manifest: RunManifest, layout: Layout) -> int:
    largest = max(layout.num_elements)
    compiles = largest >= fused.ELEMENTS_MIN and "int4" in (manifest.codec_up.name, manifest.codec_down.name)
    return 8 * largest + COMPILER_BYTES * compiles


def _state_bytes(manifest: RunManifest, count: int) -> int:
    """Return the size of a syncer's weights, momentum, residual and recent updates."""
    recent = max(1, manifest.sync.staleness_max) if manifest.sync.late_form == "paper" else 1
    return 12 * count + recent * _frame_bytes(manifest, count)


def mapped_bytes(manifest: RunManifest, layout: Layout, threads: int = 1) -> int:
    """Return the main memory that a syncer needs, apart from libraries, if it keeps its state in files.

    Each merge thread holds two fragments, and reads a third through the page cache.
    """
    model = ModelMemory(manifest, layout)
    total = _working_bytes(manifest, layout) + 12 * max(layout.num_elements) * threads
    total += _required_evaluation_bytes(model)
    if manifest.model.factory is not None or model.has_large_base:  # these are built in memory, before any merge
        total += 4 * sum(layout.num_elements)
    return total + model.server_bytes()


def memory_budget(config: PeerConfig, allocated_bytes: int = 0) -> int:
    """Return the memory that a role may use apart from libraries, of which this process holds `allocated_bytes`."""
    free = available_memory() + allocated_bytes
    return min(free, config.max_memory - LIBRARY_BYTES) if config.max_memory else free


def mapped_threads(manifest: RunManifest, layout: Layout, role: Role, budget: int, folder: Path | None = None) -> int:
    """Return 0 if the role keeps its state in memory, and otherwise how many fragments it merges at once.

    A syncer uses files in `folder` if it needs more than `budget` bytes and files would help.
    """
    if role != "syncer":
        return 0
    model = ModelMemory(manifest, layout)
    if model.has_large_base and mapped_bytes(manifest, layout) + model.streamed_pass_bytes() <= budget:
        budget -= model.streamed_pass_bytes()  # audits are worth keeping the state in files
    if (needed := host_bytes(manifest, layout, role, PeerConfig())) <= budget:
        return 0
    if mapped_bytes(manifest, layout) >= needed or (folder is not None and is_on_ram_disk(folder)):
        return 0
    counts = range(merge_threads(layout), 1, -1)
    return next((count for count in counts if mapped_bytes(manifest, layout, count) <= budget), 1)


def role_needs(
    manifest: RunManifest,
    layout: Layout,
    role: Role,
    config: PeerConfig,
    threads: int,
    checkpoints: int = CHECKPOINTS_MAX,
) -> tuple[int, int]:
    """Return `host_bytes` and `disk_bytes`, adjusted for the result of `mapped_threads`."""
    disk, count = disk_bytes(manifest, layout, role, config, checkpoints), sum(layout.num_elements)
    if not threads:
        return host_bytes(manifest, layout, role, config), disk
    # Old weights and momentum stay on disk until a snapshot that is being written has read them.
    return mapped_bytes(manifest, layout, threads), disk + _state_bytes(manifest, count) + 8 * count


def sweep_bytes(manifest: RunManifest, count: int) -> int:
    """Return what a learner sends and receives while each fragment is merged once."""
    return _encoded_bytes(manifest.codec_up, count) + _frame_bytes(manifest, count)


def _frame_bytes(manifest: RunManifest, count: int) -> int:
    return _encoded_bytes(manifest.codec_down, count)


def _encoded_bytes(codec: CodecSpec, count: int) -> int:
    return int(count * max(CODECS[codec.name].bits, typical_bits(codec.name, codec.density)) / 8)


def disk_bytes(
    manifest: RunManifest, layout: Layout, role: Role, config: PeerConfig, checkpoints: int = CHECKPOINTS_MAX
) -> int:
    """`checkpoints` is the most that a learner has on disk at once; see `fit_checkpoints`."""
    if role == "learner" and checkpoints < CHECKPOINTS_MAX:
        return _sparing_disk_bytes(manifest, layout, checkpoints)
    count = sum(layout.num_elements)
    disk = _STATE_DISK_BYTES[role] * count
    disk += (manifest.sync.staleness_max + SPARE_VERSIONS) * _frame_bytes(manifest, count)
    if role == "syncer" and not config.max_disk:  # under a limit, the archive takes only spare space
        disk += 2 * 4 * count  # the best snapshot, and its successor while that is written
    return disk + sum(asset.size for asset in manifest.assets)


def _sparing_disk_bytes(manifest: RunManifest, layout: Layout, checkpoints: int) -> int:
    """The checkpoints lie beside the updates and deltas since the newest one, or beside a download of the weights.

    A learner that returns downloads its missed updates only as far as they are smaller than the weights.
    """
    count = sum(layout.num_elements)
    checkpoint = ModelMemory(manifest, layout).trained_state_bytes + 4 * count
    sweep = _frame_bytes(manifest, count) + _encoded_bytes(manifest.codec_up, count)
    training = (SPARING_SWEEPS + 2) * sweep
    arriving = 4 * count + 4 * max(layout.num_elements) + sweep
    return checkpoints * checkpoint + max(training, arriving) + sum(asset.size for asset in manifest.assets)


def fit_checkpoints(manifest: RunManifest, layout: Layout, config: PeerConfig, folder: Path) -> int:
    """Return the most checkpoints that the built-in learner has room for at once, or else the fewest that it can have.

    With fewer than `CHECKPOINTS_MAX`, it also deletes whatever the newest one has made unnecessary.
    """
    if not (config.resource_check and can_spare_disk(manifest)) or keeps_history(config):
        return CHECKPOINTS_MAX
    space = _disk_budget(config, folder)
    needs = {each: disk_bytes(manifest, layout, "learner", config, each) for each in range(CHECKPOINTS_MAX, 0, -1)}
    return next((each for each, size in needs.items() if size <= space), min(needs, key=needs.__getitem__))


def can_spare_disk(manifest: RunManifest) -> bool:
    """A script's optimizer is unknown, adapters are small, and a learner in lockstep can't skip updates."""
    return manifest.script is None and manifest.model.lora is None and not manifest.sync.lockstep


def _disk_budget(config: PeerConfig, folder: Path) -> int:
    space = disk_space(folder) - DISK_RESERVE_BYTES
    return min(space, config.max_disk) if config.max_disk else space


def _num_ranks(config: PeerConfig) -> int:
    return 1 if config.parallel == "off" else max(1, launched_ranks(any_launcher=config.parallel is not None))


def num_local_ranks(config: PeerConfig) -> int:
    value = os.environ.get("LOCAL_WORLD_SIZE", "")
    return min(int(value) or 1, _num_ranks(config)) if value.isdecimal() else 1


def batches_per_step(manifest: RunManifest, ranks: int, *, scaled: bool) -> int:
    """Return how many of the manifest's batches a learner with this many ranks trains on in one step.

    The count gives every rank at least one sequence. With `scaled` it rises towards one batch per rank, as long as the
    run still has enough steps.
    """
    count = 1
    if scaled and not manifest.sync.lockstep:
        shortest = max(STEPS_MIN, MERGES_MIN * manifest.sync.interval_steps) * manifest.rules().tokens_per_step
        count = min(ranks, CREDIT_FACTOR, manifest.stop.tokens // shortest if manifest.stop.tokens else ranks)
    return max(count, -(-ranks // manifest.data.batch_size))


def step_bytes_per_row(manifest: RunManifest, config: PeerConfig) -> int:
    """Return the most memory that a sequence of the run's batch takes in a rank, which holds a whole step's ids."""
    batches = batches_per_step(manifest, _num_ranks(config), scaled=True)
    return _TOKEN_BYTES * manifest.data.sequence_length * batches


def workload(manifest: RunManifest, config: PeerConfig, *, on_cpu: bool = True) -> Workload:
    """Return how one rank computes a step with these settings, for memory estimates.

    Several ranks are assumed to shard the model unless `parallel` is "ddp", so scripts get the lower estimate.
    """
    ranks = _num_ranks(config)
    rows = -(-batches_per_step(manifest, ranks, scaled=not on_cpu) * manifest.data.batch_size // ranks)
    return Workload(
        rows=rows,
        micro_batch=min(config.micro_batch or rows, rows),
        is_half=config.dtype in ("bfloat16", "float16") or (config.dtype == "auto" and not on_cpu),
        checkpointing=config.activation_checkpointing,
        quantized=config.quantize_base,
        ranks=ranks,
        is_sharded=ranks > 1 and config.parallel != "ddp",
        on_cpu=on_cpu,
    )


def fit_data_cache(manifest: RunManifest, layout: Layout, config: PeerConfig) -> int:
    """Return the size of a learner's data cache, reduced to fit `max_disk`."""
    if not config.max_disk:
        return config.data_cache
    # An eighth is for history; half of the rest stays free for updates.
    spare = max(0, config.max_disk * 7 // 8 - disk_bytes(manifest, layout, "learner", config)) // 2
    return min(spare, config.data_cache)


def sparing_data_cache(
    manifest: RunManifest, layout: Layout, config: PeerConfig, folder: Path, checkpoints: int
) -> int:
    """Like `fit_data_cache`, for a learner that has fewer checkpoints than usual, under a limit or on a small disk."""
    spare = _disk_budget(config, folder) - disk_bytes(manifest, layout, "learner", config, checkpoints)
    return min(max(0, spare) // 4, config.data_cache)


def check_limits(
    manifest: RunManifest, layout: Layout, role: Role, config: PeerConfig, *, training_bytes: int = 0
) -> None:
    """Raise ResourceError if the role, with `training_bytes` in main memory, exceeds `max_memory` or `max_disk`."""
    threads = mapped_threads(manifest, layout, role, config.max_memory - LIBRARY_BYTES) if config.max_memory else 0
    memory, disk = role_needs(manifest, layout, role, config, threads)
    _require_limits(role, config, memory + training_bytes, disk)


def _require_limits(role: Role, config: PeerConfig, memory: int, disk: int) -> None:
    for error, flag, limit, needed in (
        (MemoryShortageError, "--max-memory", config.max_memory, LIBRARY_BYTES + memory),
        (DiskShortageError, "--max-disk", config.max_disk, disk),
    ):
        if config.resource_check and 0 < limit < needed:
            need, allowed = compared_sizes(needed, limit)
            raise error(
                f"a {role} of this run needs about {need}, and {flag} allows it {allowed}",
                remedy=f"pass a higher {flag}, or try anyway with --no-resource-check",
            )


def check_resources(
    manifest: RunManifest,
    layout: Layout,
    role: Role,
    config: PeerConfig,
    folder: Path,
    *,
    allocated_bytes: int = 0,
    scratch_bytes: int = 0,
    checkpoints: int = CHECKPOINTS_MAX,
) -> None:
    """Raise ResourceError if the role does not fit this machine. A learner's training is checked apart from this.

    `allocated_bytes` is the part of the role's memory that this process already holds. Files in `folder` count towards
    the disk estimate, so a peer can resume on a disk that it has filled itself. `scratch_bytes` is the disk
    space for a streamed base, and `checkpoints` the result of `fit_checkpoints`.
    """
    if not config.resource_check:
        return
    budget = memory_budget(config, allocated_bytes)
    threads = mapped_threads(manifest, layout, role, budget, folder)
    memory, disk = role_needs(manifest, layout, role, config, threads, checkpoints)
    disk += scratch_bytes
    _require_limits(role, config, memory, disk)
    what, remedy = "additional memory", memory_remedy()
    if threads:
        what += " even with its state in files"
    elif mapped_threads(manifest, layout, role, budget) and mapped_bytes(manifest, layout) <= budget:
        remedy = f"leave the RAM disk ({other_disk_remedy(folder)}), or {remedy}"
    _require(MemoryShortageError, layout, role, (memory - allocated_bytes, available_memory()), what, remedy)
    what = f"disk space in {folder}" + " (including the state that does not fit in memory)" * bool(threads)
    sizes = disk + DISK_RESERVE_BYTES, disk_space(folder)
    _require(DiskShortageError, layout, role, sizes, what, f"free some, {other_disk_remedy(folder)}")


def check_script(manifest: RunManifest, layout: Layout, config: PeerConfig, model: nn.Module) -> str | None:
    """Raise ResourceError if a script's model lacks room for its gradients and master weights.

    Its optimizer and activations can only be guessed, so a shortage there is returned as a warning.
    """
    if not config.resource_check:
        return None
    device = next(model.parameters()).device
    parts = [(local_part(each), each.requires_grad) for each in model.parameters()]
    held = sum(part.nbytes for part, _ in parts if part.device == device)
    needed = sum(part.nbytes + 4 * part.numel() * (part.element_size() < 4) for part, trains in parts if trains)
    on_cpu = device.type == "cpu"
    if uses_main_memory(device):
        check_limits(manifest, layout, "learner", config, training_bytes=held + needed)
        free = (available_memory() - host_bytes(manifest, layout, "learner", config)) // num_local_ranks(config)
        if not on_cpu:
            free = min(free, free_memory(device))
        remedy = memory_remedy()
    else:
        free = free_memory(device)
        remedy = "use a larger device"
    where = "additional memory" if on_cpu else f"memory on {device}"
    _require(MemoryShortageError, layout, "learner", (needed, max(0, free)), f"{where} for its gradients", remedy)
    guess = ModelMemory(manifest, layout).training_bytes(workload(manifest, config, on_cpu=on_cpu)) - held
    if guess <= free:
        return None
    need, available = compared_sizes(guess, free)
    return (
        f"AdamW with the manifest's batch would need about {need} of {where}, and {available} are available; if the "
        "script runs out of memory, use smaller micro-batches, mixed precision or activation checkpointing"
    )


def pause_warning(manifest: RunManifest, layout: Layout, config: PeerConfig, work: Workload) -> str | None:
    """Warn if `max_memory` has no room for the state that a pause moves off the accelerator."""
    needed = LIBRARY_BYTES + host_bytes(manifest, layout, "learner", config)
    needed += ModelMemory(manifest, layout).state_bytes(work)
    if work.on_cpu or work.host_masters or not 0 < config.max_memory < needed:
        return None
    need, allowed = compared_sizes(needed, config.max_memory)
    return f"a pause will not free the accelerator: that takes about {need} of memory, and --max-memory is {allowed}"


def _require(
    error: type[ResourceError], layout: Layout, role: Role, sizes: tuple[int, int], what: str, remedy: str
) -> None:
    if sizes[0] > sizes[1]:
        need, free = compared_sizes(*sizes)
        raise error(
            f"a {role} of this run ({sum(layout.num_elements):,} parameters) needs about {need} of {what}, and {free} "
            "are available",
            remedy=f"{remedy}, or try anyway with --no-resource-check",
        )
