"""Choose the built-in learner's precision, micro-batch, activation checkpointing and base format for its device."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch

from geo_diloco.common.observability import compared_sizes, size_text
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError, ResourceError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.machine.hardware import pick_device, pick_dtype
from geo_diloco.node.machine.memory import memory_remedy
from geo_diloco.node.resources import estimates as resources
from geo_diloco.node.resources.training_memory import ModelMemory, Workload
from geo_diloco.numerics.fragments import Layout
from geo_diloco.training.devices import free_memory, has_fused_attention, uses_main_memory
from geo_diloco.training.models.frozen import has_quantizer

USABLE_SHARE = 0.9
"""The fraction of free memory that a plan may use, if any fits. The rest is for fragmentation and kernel workspaces."""
RESERVE_BYTES = 500_000_000
"""What no plan may take of a GPU: the driver loads kernels and workspaces only after free memory has been read."""
CPU_TOKENS_MAX = 1024
"""The most tokens per pass on a CPU. Larger passes are no faster, and take memory from other programs."""
CHOICES = ("dtype", "micro_batch", "activation_checkpointing", "quantize_base")


@dataclass(frozen=True)
class TrainingPlan:
    """The settings that were chosen, and the memory that they need on the device."""

    dtype: str
    work: Workload
    needed_bytes: int
    free_bytes: int

    @property
    def fits(self) -> bool:
        return self.needed_bytes <= self.free_bytes

    def settings(self) -> dict[str, Any]:
        """Return the fields of `PeerConfig` that select this plan."""
        work = self.work
        return dict(zip(CHOICES, (self.dtype, work.micro_batch, work.checkpointing, work.quantized), strict=True))

    def flags(self) -> str:
        work = self.work
        optional = " --activation-checkpointing" * work.checkpointing + " --quantize-base" * work.quantized
        return f"--dtype {self.dtype} --micro-batch {work.micro_batch}{optional}"

    def __str__(self) -> str:
        parts = [
            self.dtype + " with loss scaling" * (self.dtype == "float16"),
            f"micro-batch {self.work.micro_batch} of {self.work.rows}",
            "activation checkpointing" if self.work.checkpointing else "no activation checkpointing",
            *(["base model in 4 bits"] if self.work.quantized else []),
        ]
        return f"{', '.join(parts)}; needs about {size_text(self.needed_bytes)} of {size_text(max(0, self.free_bytes))}"


def fit_learner(manifest: RunManifest, layout: Layout, config: PeerConfig) -> TrainingPlan:
    """Fill in the choices that `config` leaves open. Raises ResourceError if none fits, or ConfigError."""
    device = pick_device(config.device)
    free = _budget(manifest, layout, config, device)
    plan = choose_plan(manifest, layout, config, device, free)
    if plan.fits or not config.resource_check:
        return plan
    need, available = compared_sizes(plan.needed_bytes, max(0, free))
    where = "additional memory" if device.type == "cpu" else f"memory on {device}"
    raise ResourceError(
        f"a learner of this run ({sum(layout.num_elements):,} parameters) needs about {need} of {where} with "
        f"{plan.flags()}, and {available} are available",
        remedy=f"{_remedy(manifest, layout, config, device, plan)}, or try anyway with --no-resource-check",
    )


def quantized_plan(manifest: RunManifest, layout: Layout, config: PeerConfig) -> TrainingPlan | None:
    """Return the plan to try after an allocation failure, or None if the user's `config` or the run rules out 4 bits.

    The plan need not fit, because the base that it replaces may still be on the device.
    """
    is_open = manifest.model.lora is not None and "quantize_base" not in config.model_fields_set
    if not is_open or not has_quantizer() or resources.workload(manifest, config).is_sharded:
        return None
    device = pick_device(config.device)
    free = _budget(manifest, layout, config, device)
    return choose_plan(manifest, layout, config.model_copy(update={"quantize_base": True}), device, free)


def choose_plan(
    manifest: RunManifest, layout: Layout, config: PeerConfig, device: torch.device, free_bytes: int
) -> TrainingPlan:
    """Return the fastest plan that fits `free_bytes`, or else the smallest. Settings that were given stay."""
    given, memory = config.model_fields_set, ModelMemory(manifest, layout)
    dtype = pick_dtype(config.dtype if "dtype" in given else "auto", device, manifest.model)
    name = str(dtype).removeprefix("torch.")
    base = resources.workload(manifest, config.model_copy(update={"dtype": name}), on_cpu=device.type == "cpu")
    base = replace(base, fused_attention=has_fused_attention(device, dtype))
    can_quantize = manifest.model.lora is not None and not base.is_sharded
    if config.quantize_base and not can_quantize:
        why = "--parallel fsdp shards the base instead" if manifest.model.lora else "this run trains all weights"
        raise ConfigError(f"--quantize-base: {why}", remedy="leave it out")
    is_open = can_quantize and "quantize_base" not in given and has_quantizer()
    for quantized in (False, True) if is_open else (config.quantize_base,):
        works = _workloads(replace(base, quantized=quantized), config, manifest.data.sequence_length)
        plans = [TrainingPlan(name, work, memory.training_bytes(work), free_bytes) for work in works]
        smallest = min(plans, key=lambda plan: plan.needed_bytes)
        if smallest.fits:  # 4 bits change the result, so a tight fit without them comes first
            return next((plan for plan in plans if plan.needed_bytes <= USABLE_SHARE * free_bytes), smallest)
    return smallest


def cpu_micro_batch(sequence_length: int) -> int:
    return max(1, CPU_TOKENS_MAX // sequence_length)


def _workloads(base: Workload, config: PeerConfig, sequence_length: int) -> Iterator[Workload]:
    """Yield the allowed workloads, fastest first. Micro-batches divide the rows as evenly as they can."""
    given, sizes = config.model_fields_set, [base.micro_batch]
    if "micro_batch" not in given:
        largest = cpu_micro_batch(sequence_length) if base.on_cpu else base.rows
        passes = (*range(1, 65), *(1 << power for power in range(7, 32)))
        sizes = sorted({size for count in passes if (size := -(-base.rows // count)) <= largest}, reverse=True)
    for checkpointing in (base.checkpointing,) if "activation_checkpointing" in given else (False, True):
        yield from (replace(base, micro_batch=size, checkpointing=checkpointing) for size in sizes)


def _budget(manifest: RunManifest, layout: Layout, config: PeerConfig, device: torch.device) -> int:
    """Return the memory that one rank's training may take on the device."""
    if not uses_main_memory(device):
        return free_memory(device) - RESERVE_BYTES
    host = _host_budget(manifest, layout, config)
    return host if device.type == "cpu" else min(host, free_memory(device)) - RESERVE_BYTES


def _host_budget(manifest: RunManifest, layout: Layout, config: PeerConfig) -> int:
    """Return the main memory that is left for one rank's training."""
    node = resources.host_bytes(manifest, layout, "learner", config)
    free = (resources.available_memory() - node) // resources.num_local_ranks(config)
    return min(free, config.max_memory - resources.LIBRARY_BYTES - node) if config.max_memory else free


def _remedy(manifest: RunManifest, layout: Layout, config: PeerConfig, device: torch.device, plan: TrainingPlan) -> str:
    open_config = PeerConfig.model_construct(**config.model_dump(exclude_unset=True, exclude=set(CHOICES)))
    if (unrestricted := choose_plan(manifest, layout, open_config, device, plan.free_bytes)).fits:
        return f"it fits with {unrestricted.flags()}"
    memory, work = ModelMemory(manifest, layout), unrestricted.work
    if uses_main_memory(device) and (device.type == "cpu" or plan.needed_bytes + RESERVE_BYTES <= free_memory(device)):
        unlimited = _budget(manifest, layout, config.model_copy(update={"max_memory": 0}), device)
        total = plan.needed_bytes + config.max_memory - plan.free_bytes
        remedies = [
            f"pass a --max-memory above {size_text(total)}" if plan.needed_bytes <= unlimited else memory_remedy()
        ]
        counts = [work.ranks] if work.ranks > 1 else []
    else:
        remedies = [f"use a device with over {size_text(unrestricted.needed_bytes + RESERVE_BYTES)} free"]
        counts = [count for count in (2, 4, 8, 16, 32, 64) if count >= work.ranks]
    if device.type == "mps":  # it has no collectives
        counts = []
    for count in counts:
        if memory.training_bytes(replace(work, ranks=count, is_sharded=True, quantized=False)) <= plan.free_bytes:
            remedies.append(f"use --parallel fsdp on {count} ranks")
            break
    if manifest.model.lora and not work.is_sharded and not has_quantizer():
        four_bits = open_config.model_copy(update={"quantize_base": True})
        if choose_plan(manifest, layout, four_bits, device, plan.free_bytes).fits:
            remedies.append("run `pip install bitsandbytes` for a 4-bit base")
    if manifest.model.pretrained and not (manifest.model.lora or manifest.model.from_scratch):
        remedies.append("ask the owner for a run with --lora")
    return ", ".join(remedies)
