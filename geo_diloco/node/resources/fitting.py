"""Fit a model to its device: the precision and the form of its base, and for training the size of each pass."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch

from geo_diloco.common.observability import compared_sizes, size_text
from geo_diloco.config import PeerConfig
from geo_diloco.devices.accelerators import free_memory, has_fused_attention, uses_main_memory
from geo_diloco.errors import ConfigError, ResourceError
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.models.base_weights import stored_precision
from geo_diloco.models.builder import base_layout
from geo_diloco.models.frozen import Placement, Streaming, has_quantizer
from geo_diloco.node.machine.hardware import pick_device, pick_dtype
from geo_diloco.node.machine.memory import memory_remedy
from geo_diloco.node.resources import estimates as resources
from geo_diloco.node.resources.streaming import HostMastersCost, StreamCost, host_masters_cost, stream_cost
from geo_diloco.node.resources.training_memory import ModelMemory, Workload, by_block, frozen_tensor_bytes
from geo_diloco.numerics.fragments import Layout

USABLE_SHARE = 0.9
"""The fraction of free memory that a plan may use, if any fits. The rest is for fragmentation and kernel workspaces."""
UNKNOWN_MODEL_SHARE = 0.5
"""The fraction within which a factory's model, whose activations are unknown, must fit to be sharded by node."""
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
    stream: StreamCost | None = None
    host_masters: HostMastersCost | None = None

    @property
    def scratch_bytes(self) -> int:
        return 0 if self.stream is None else self.stream.scratch_bytes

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
        if self.work.replicas > 1:
            parts.append(f"{self.work.replicas} copies of the model, each on {self.work.shards} rank(s)")
        text = f"{', '.join(parts)}; needs about {size_text(self.needed_bytes)} of {size_text(max(0, self.free_bytes))}"
        cost = self.stream or self.host_masters
        return text if cost is None else f"{text}; {cost}"


@dataclass(frozen=True, kw_only=True)
class GenerationPlan:
    """How a finished model is loaded to answer."""

    placement: Placement
    is_compact: bool
    """Whether its tensors go to the device one by one, as a learner's base does, and not through main memory whole."""
    needed_bytes: int
    free_bytes: int
    streamed_bytes: int = 0

    @property
    def fits(self) -> bool:
        return self.needed_bytes <= self.free_bytes

    def __str__(self) -> str:
        if self.streamed_bytes:
            return f"the model does not fit, so each token reads its layers ({size_text(self.streamed_bytes)}) again"
        return str(self.placement.dtype).removeprefix("torch.") + ", 4-bit weights" * self.placement.quantize


def _first_that_fits[Plan: (TrainingPlan, GenerationPlan)](plans: Iterable[Plan]) -> Plan:
    """Return the smallest if none fits. 4 bits change the result and streaming costs time, so those come last."""
    tried = []
    for plan in plans:
        if plan.fits:
            return plan
        tried.append(plan)
    return min(tried, key=lambda plan: plan.needed_bytes)


def fit_generation(spec: ModelSpec, device: torch.device) -> GenerationPlan:
    """Raises ResourceError if the model does not fit even when it is streamed."""
    plan = _first_that_fits(_generation_plans(spec, device))
    if plan.fits:
        return plan
    need, available = compared_sizes(plan.needed_bytes, max(0, plan.free_bytes))
    raise ResourceError(
        f"this model needs about {need} of memory on {device}, and {available} are available",
        remedy="pass another --device, or use a larger machine",
    )


def _generation_plans(spec: ModelSpec, device: torch.device) -> Iterator[GenerationPlan]:
    dtype = pick_dtype("auto", device, spec)
    tensors = list(base_layout(spec).parameters.values())
    main_memory = resources.available_memory()
    free = _device_budget(device, main_memory) - RESERVE_BYTES * (device.type == "cpu")
    plan = partial(GenerationPlan, is_compact=True, free_bytes=round(USABLE_SHARE * free))
    whole = sum(frozen_tensor_bytes(each, dtype.itemsize, quantized=False) for each in tensors)
    size = partial(frozen_tensor_bytes, itemsize=min(dtype.itemsize, stored_precision(spec).itemsize))
    blocks = by_block(tensors, partial(size, quantized=False))
    if device.type == "cpu" or whole + blocks.total() <= main_memory:
        yield plan(placement=Placement(device, dtype), needed_bytes=whole, is_compact=False)
    yield plan(placement=Placement(device, dtype), needed_bytes=blocks.total())
    plan = partial(plan, free_bytes=free)  # as in training, memory is not kept spare at the price of streaming
    if has_quantizer():
        expanded = max((size(each, quantized=False) for each in tensors if not each.embedding), default=0)
        needed = sum(size(each, quantized=True) for each in tensors) + expanded
        yield plan(placement=Placement(device, dtype, quantize=True), needed_bytes=needed)
    else:
        yield plan(placement=Placement(device, dtype), needed_bytes=blocks.total())
    outside = blocks.pop("", 0) * (device.type != "cpu")
    if blocks:
        streamed = Placement(device, dtype, streaming=Streaming())
        yield plan(placement=streamed, needed_bytes=outside + 2 * max(blocks.values()), streamed_bytes=blocks.total())


def fit_learner(manifest: RunManifest, layout: Layout, config: PeerConfig, *, is_built_in: bool = True) -> TrainingPlan:
    """Fill in the choices that `config` leaves open. Raises ResourceError if none fits, or ConfigError.

    Only the built-in loop can keep its master weights in main memory, since a script has its own optimizer.
    """
    device = pick_device(config.device)
    free = _budget(manifest, layout, config, device)
    plan = choose_plan(manifest, layout, config, device, free)
    if plan.fits:
        return plan
    remedies = []
    if is_built_in and (last := host_masters_plan(manifest, layout, config, device, free)):
        shortage = _host_masters_shortage(last, config)
        if shortage is None or (last.fits and not config.resource_check):
            return last
        remedies.append(shortage)
    if not config.resource_check:
        return plan
    remedies.append(_remedy(manifest, layout, config, device, plan))
    need, available = compared_sizes(plan.needed_bytes, max(0, free))
    where = "additional memory" if device.type == "cpu" else f"memory on {device}"
    raise ResourceError(
        f"a learner of this run ({sum(layout.num_elements):,} parameters) needs about {need} of {where} with "
        f"{plan.flags()}{' and a streamed base' * plan.work.streamed}, and {available} are available",
        remedy=f"{'; or '.join(remedies)}, or try anyway with --no-resource-check",
    )


def host_masters_plan(
    manifest: RunManifest, layout: Layout, config: PeerConfig, device: torch.device, free_bytes: int
) -> TrainingPlan | None:
    """Return the fastest plan with the masters in main memory, or else the smallest. None if that can't help."""
    dtype, base = _base_workload(manifest, config, device)
    if not can_keep_masters_on_host(manifest) or base.ranks > 1 or uses_main_memory(device):
        return None
    memory, length = ModelMemory(manifest, layout), manifest.data.sequence_length
    other_bytes = resources.LIBRARY_BYTES + resources.host_bytes(manifest, layout, "learner", config)
    cost = partial(host_masters_cost, memory, length, other_bytes)
    works = _workloads(replace(base, host_masters=True), config, length)
    plans = [TrainingPlan(dtype, work, memory.training_bytes(work), free_bytes) for work in works]
    roomy = [plan for plan in plans if plan.needed_bytes <= USABLE_SHARE * free_bytes]
    smallest = min(plans, key=lambda plan: plan.needed_bytes)
    chosen = min(roomy, key=lambda plan: cost(plan.work).step_seconds, default=smallest)
    return replace(chosen, host_masters=cost(chosen.work))


def can_keep_masters_on_host(manifest: RunManifest) -> bool:
    """Adapters are small, and a factory's model may change its own weights."""
    return manifest.model.config is not None and manifest.model.lora is None and manifest.script is None


def _host_masters_shortage(plan: TrainingPlan, config: PeerConfig) -> str | None:
    """Return the remedy that would make such a plan fit, or None if it does."""
    assert plan.host_masters is not None
    needed = plan.host_masters.memory_bytes
    purpose = "to train with the master weights in main memory"
    if not plan.fits:
        sizes = size_text(plan.needed_bytes + RESERVE_BYTES), size_text(needed)
        return "{}, have {} free on the device and {} of main memory".format(purpose, *sizes)
    if needed > (available := resources.available_memory() + resources.LIBRARY_BYTES):
        return "{}, have {} of it free instead of {}".format(purpose, *compared_sizes(needed, available))
    if 0 < config.max_memory < needed:
        return f"{purpose}, pass a --max-memory above {size_text(needed)}"
    return None


def smaller_plan(manifest: RunManifest, layout: Layout, config: PeerConfig, failed: Workload) -> TrainingPlan | None:
    """Return the plan with the next form of the base after that of `failed`, or None if `config` or the run has none.

    The plan need not fit, because the base that it replaces may still be on the device.
    """
    device = pick_device(config.device)
    dtype, base = _base_workload(manifest, config, device)
    forms = _base_forms(manifest, config, base)
    later = [each for each in forms if (each.streamed, each.quantized) > (failed.streamed, failed.quantized)]
    if failed.streamed or not later:
        return None
    form = replace(later[0], quantized=later[0].quantized or failed.quantized)  # 4 bits can't be undone
    return _plan_of(manifest, layout, config, dtype, form, _budget(manifest, layout, config, device))


def choose_plan(
    manifest: RunManifest, layout: Layout, config: PeerConfig, device: torch.device, free_bytes: int
) -> TrainingPlan:
    """Return the fastest plan that fits `free_bytes`, or else the smallest. Settings that were given stay."""
    dtype, base = _base_workload(manifest, config, device)
    forms = _base_forms(manifest, config, base)
    share = UNKNOWN_MODEL_SHARE if manifest.model.config is None else USABLE_SHARE
    for replicas in _replica_counts(base, config):
        plan = _plan_of(manifest, layout, config, dtype, replace(base, replicas=replicas), free_bytes)
        if plan.needed_bytes <= share * free_bytes:
            return plan
    return _first_that_fits(_plan_of(manifest, layout, config, dtype, form, free_bytes) for form in forms)


def _replica_counts(base: Workload, config: PeerConfig) -> list[int]:
    """Return the ways to divide the nodes among several copies, the most first. Only gradients pass between copies."""
    nodes, uneven = divmod(base.ranks, resources.num_local_ranks(config))
    if uneven or not base.is_sharded:
        return []
    return [count for count in range(nodes, 1, -1) if nodes % count == 0]


def _base_workload(manifest: RunManifest, config: PeerConfig, device: torch.device) -> tuple[str, Workload]:
    dtype = pick_dtype(config.dtype if "dtype" in config.model_fields_set else "auto", device, manifest.model)
    name = str(dtype).removeprefix("torch.")
    base = resources.workload(manifest, config.model_copy(update={"dtype": name}), on_cpu=device.type == "cpu")
    return name, replace(base, fused_attention=has_fused_attention(device, dtype), compiled=config.compile)


def _base_forms(manifest: RunManifest, config: PeerConfig, base: Workload) -> list[Workload]:
    """Return the allowed forms of the base in the order of preference: as stored, in 4 bits, and streamed."""
    given = config.model_fields_set
    can_quantize = manifest.model.lora is not None and not base.is_sharded
    if config.quantize_base and not can_quantize:
        why = "`join --parallel fsdp` shards the base instead" if manifest.model.lora else "this run trains all weights"
        raise ConfigError(f"--quantize-base: {why}", remedy="leave it out")
    forms = [base]
    if can_quantize and "quantize_base" not in given and has_quantizer():
        forms.append(replace(base, quantized=True))
    may_recompute = base.checkpointing or "activation_checkpointing" not in given
    if manifest.model.lora is not None and manifest.script is None and base.ranks == 1 and may_recompute:
        # A CPU reads faster than it computes, so it keeps the exact weights. An accelerator's copies must be small.
        forms.append(replace(base if base.on_cpu else forms[-1], streamed=True, checkpointing=True))
    return forms


def _plan_of(
    manifest: RunManifest, layout: Layout, config: PeerConfig, dtype: str, form: Workload, free_bytes: int
) -> TrainingPlan:
    """Return the fastest plan with this form of the base that leaves some memory spare, or else the smallest."""
    memory = ModelMemory(manifest, layout)
    works = _workloads(form, config, manifest.data.sequence_length)
    plans = [TrainingPlan(dtype, work, memory.training_bytes(work), free_bytes) for work in works]
    smallest = min(plans, key=lambda plan: plan.needed_bytes)
    chosen = next((plan for plan in plans if plan.needed_bytes <= USABLE_SHARE * free_bytes), smallest)
    if not form.streamed:
        return chosen
    cache_bytes = resources.available_memory() - resources.host_bytes(manifest, layout, "learner", config)
    cost = partial(stream_cost, memory, manifest.data.sequence_length, cache_bytes - chosen.needed_bytes * form.on_cpu)
    hiding_rows = cost(chosen.work).hiding_rows
    for plan in reversed(plans):  # hiding the copies is worth the spare memory
        if plan.fits and chosen.work.micro_batch < min(hiding_rows, plan.work.micro_batch):
            chosen = plan
    return replace(chosen, stream=cost(chosen.work))


def cpu_micro_batch(sequence_length: int) -> int:
    return max(1, CPU_TOKENS_MAX // sequence_length)


def _workloads(base: Workload, config: PeerConfig, sequence_length: int) -> Iterator[Workload]:
    """Yield the allowed workloads, fastest first. Micro-batches divide the rows as evenly as they can."""
    given, sizes = config.model_fields_set, [base.micro_batch]
    if "micro_batch" not in given:
        largest = cpu_micro_batch(sequence_length) if base.on_cpu else base.rows
        passes = (*range(1, 65), *(1 << power for power in range(7, 32)))
        sizes = sorted({size for count in passes if (size := -(-base.rows // count)) <= largest}, reverse=True)
    is_fixed = base.streamed or "activation_checkpointing" in given
    for checkpointing in (base.checkpointing,) if is_fixed else (False, True):
        yield from (replace(base, micro_batch=size, checkpointing=checkpointing) for size in sizes)


def _budget(manifest: RunManifest, layout: Layout, config: PeerConfig, device: torch.device) -> int:
    """Return the memory that one rank's training may take on the device."""
    return _device_budget(device, _host_budget(manifest, layout, config))


def _device_budget(device: torch.device, host_bytes: int) -> int:
    """Return what a model may take on the device, if this much main memory is left for it."""
    if device.type == "cpu":
        return host_bytes
    free = free_memory(device)
    return (min(host_bytes, free) if uses_main_memory(device) else free) - RESERVE_BYTES


def _host_budget(manifest: RunManifest, layout: Layout, config: PeerConfig) -> int:
    """Return the main memory that is left for one rank's training."""
    node = resources.host_bytes(manifest, layout, "learner", config)
    free = (resources.available_memory() - node) // resources.num_local_ranks(config)
    return min(free, config.max_memory - resources.LIBRARY_BYTES - node) if config.max_memory else free


def _remedy(manifest: RunManifest, layout: Layout, config: PeerConfig, device: torch.device, plan: TrainingPlan) -> str:
    open_config = PeerConfig.model_construct(**config.model_dump(exclude_unset=True, exclude=set(CHOICES)))
    if (unrestricted := choose_plan(manifest, layout, open_config, device, plan.free_bytes)).fits:
        return f"it fits with {unrestricted.flags()}"
    if manifest.model.lora and plan.work.ranks > 1 and not unrestricted.work.is_sharded:
        alone = replace(unrestricted.work, ranks=1, streamed=True, checkpointing=True)
        if manifest.script is None and ModelMemory(manifest, layout).training_bytes(alone) <= plan.free_bytes:
            return "run a separate `join` for each device, which can then stream the base"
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
        if (
            memory.training_bytes(replace(work, ranks=count, is_sharded=True, quantized=False, streamed=False))
            <= plan.free_bytes
        ):
            remedies.append(f"use --parallel fsdp on {count} ranks of `join`")
            break
    if manifest.model.lora and not work.is_sharded and not has_quantizer():
        four_bits = open_config.model_copy(update={"quantize_base": True})
        if choose_plan(manifest, layout, four_bits, device, plan.free_bytes).fits:
            remedies.append("run `pip install bitsandbytes` for a 4-bit base")
    if manifest.model.pretrained and not (manifest.model.lora or manifest.model.from_scratch):
        remedies.append("ask the owner for a run with --lora")
    return ", ".join(remedies)
