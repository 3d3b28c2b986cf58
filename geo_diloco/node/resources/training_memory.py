"""Estimate the peak memory of the built-in training loop on its device, and of the syncer's evaluation."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import cached_property

from geo_diloco.learner.loop.host_masters import TRANSIT_BYTES_MAX
from geo_diloco.manifest import RunManifest
from geo_diloco.models import loss
from geo_diloco.models.activations import Activations, PassKind, count_activations
from geo_diloco.models.base_weights import LARGE_BASE_BYTES, base_assets
from geo_diloco.models.builder import base_layout
from geo_diloco.models.frozen import EXPANDED_MAX, QUANTIZED_BYTES, is_quantizable
from geo_diloco.numerics.fragments import Layout, TensorSpec

COUNTED_BYTES_MIN = 4 << 20
"""Activations are measured exactly, which takes a second or two, only if their rough estimate exceeds this."""
HEAP_OVERHEAD, LORA_HEAP_OVERHEAD = 1.4, 2.7
"""Resident size of activations and gradients over their true size, as measured by `benchmarks/learner_speed.py`.

glibc can't reuse a freed tensor's block for another aligned one of the same size, and adapters free many more.
"""
STREAMED_HEAP_OVERHEAD = 2.0
"""The same for a streamed base, whose learner returns free memory to the system after each layer."""


@dataclass(frozen=True, kw_only=True)
class Workload:
    """How one rank computes a step."""

    rows: int
    micro_batch: int
    is_half: bool = False
    checkpointing: bool = False
    quantized: bool = False
    streamed: bool = False
    host_masters: bool = False
    """Whether the master weights, the gradients and the optimizer's state are in main memory."""
    ranks: int = 1
    is_sharded: bool = False
    replicas: int = 1
    """How many groups of the ranks each shard a whole copy."""
    on_cpu: bool = True
    fused_attention: bool = True
    compiled: bool = False

    @property
    def shards(self) -> int:
        return self.ranks // self.replicas if self.is_sharded else 1


_ONE_ROW = Workload(rows=1, micro_batch=1)


class ModelMemory:
    """The sizes of one run's model. Activations of a factory's or a script's model are unknown, and count as 0."""

    def __init__(self, manifest: RunManifest, layout: Layout) -> None:
        self._manifest, self._spec, self._trained = manifest, manifest.model, list(layout.parameters.values())
        self._count = sum(layout.num_elements)
        self._tensors = list(base_layout(self._spec).parameters.values()) if self._spec.lora else self._trained
        self._matrices = [each for each in self._tensors if not each.embedding and len(each.shape) >= 2]
        tables = [each.shape for each in self._tensors if each.embedding and len(each.shape) == 2]
        knows_batches = self._spec.config is not None and manifest.script is None
        self._vocabulary, self._width = max(tables) if tables and knows_batches else (0, 0)
        self._is_tied = tables.count((self._vocabulary, self._width)) == 1

    def training_bytes(self, work: Workload) -> int:
        """Return one rank's peak: its state, and the most that a forward and backward pass add."""
        if work.host_masters:
            return self.state_bytes(work) + max(self._pass_bytes_without_gradients(work), self._step_bytes())
        gradients = 4 * self._count // work.shards
        total = self.state_bytes(work)
        if work.is_sharded:
            total += self._gathered_bytes(work)
        elif work.ranks > 1:  # DDP's gradient buckets
            total += gradients
        if not self._vocabulary:
            return total + gradients
        rows, each = min(work.micro_batch, work.rows), self._activations(work)
        head = 0 if self._spec.lora else 4 * self._vocabulary * self._width
        saved = rows * (each.checkpointed if work.checkpointing else each.saved)
        if work.is_half and not work.checkpointing and not work.is_sharded:  # autocast's copy of each trained matrix
            saved += 2 * sum(_size(spec) for spec in self._trained if not spec.embedding)
        in_layer = rows * (3 * each.largest + work.checkpointing * each.layer) + self._matrix_workspace(work)
        earlier = gradients if rows < work.rows else 0
        at_start = earlier + saved + head + max(self._loss_bytes(work, rows), in_layer)
        at_end = gradients + max(
            in_layer + head * bool(earlier) * self._is_tied, head * (self._is_tied + bool(earlier))
        )
        return total + int(self._heap_overhead(work) * max(at_start, at_end))

    def _pass_bytes_without_gradients(self, work: Workload) -> int:
        """Each gradient leaves the device at once, but that of a tied output layer waits for the embedding's."""
        rows, each = min(work.micro_batch, work.rows), self._activations(work)
        head = 4 * self._vocabulary * self._width
        saved = rows * (each.checkpointed if work.checkpointing else each.saved)
        in_layer = rows * (3 * each.largest + work.checkpointing * each.layer) + self._matrix_workspace(work)
        in_transit = min(TRANSIT_BYTES_MAX, 4 * max(map(_size, self._trained)))
        at_start = saved + head + max(self._loss_bytes(work, rows), in_layer + in_transit)
        return max(at_start, head * (1 + 2 * self._is_tied) + in_transit)

    def _step_bytes(self) -> int:
        """Return the most that one tensor's step takes: its master, gradient and state, and Muon's workspace."""
        return max((24 if self._has_one_moment(each) else 16) * _size(each) for each in self._trained)

    def _heap_overhead(self, work: Workload) -> float:
        if not work.on_cpu:
            return 1
        if work.streamed:
            return STREAMED_HEAP_OVERHEAD
        return LORA_HEAP_OVERHEAD if self._spec.lora else HEAP_OVERHEAD

    def state_bytes(self, work: Workload) -> int:
        """Return the size of one rank's weights and optimizer state, which a pause moves to main memory."""
        if work.host_masters:
            return 4 * self._count - 2 * work.is_half * self._hidden_count + self.frozen_bytes(work)
        return (self.trained_state_bytes + self.frozen_bytes(work)) // work.shards

    @property
    def trained_state_bytes(self) -> int:
        """The size of the trained weights in float32, and of the built-in optimizer's state."""
        return 12 * self._count - 4 * sum(_size(each) for each in self._trained if self._has_one_moment(each))

    def host_masters_bytes(self) -> int:
        """Return the main memory that `Workload.host_masters` adds: that state, and the gradients and their buffers."""
        return self.trained_state_bytes + self.gradient_bytes + min(TRANSIT_BYTES_MAX, self.gradient_bytes)

    @property
    def gradient_bytes(self) -> int:
        return 4 * self._count

    @property
    def _hidden_count(self) -> int:
        return sum(_size(each) for each in self._trained if _is_hidden_matrix(each))

    def _has_one_moment(self, tensor: TensorSpec) -> bool:
        return self._manifest.inner.optimizer == "muon" and _is_hidden_matrix(tensor)

    def frozen_bytes(self, work: Workload) -> int:
        """Return the size of a LoRA run's base, frozen towers and buffers."""
        fixed = sum(asset.size for asset in self._manifest.assets if asset.name.startswith("model/"))
        if self._spec.lora is None:
            return fixed
        blocks = self._block_bytes(work)
        if not work.streamed:
            return fixed + sum(blocks.values())
        outside = blocks.pop("", 0) - self._unheld_table_bytes(work)
        return fixed + outside + 2 * max(blocks.values(), default=0)

    @cached_property
    def has_large_base(self) -> bool:
        """Whether a founder or standby leaves the run's base in its files."""
        as_stored = sum(self._block_bytes(_ONE_ROW).values()) if self._spec.lora else 0
        return (
            as_stored > 0 and (sum(each.size for each in base_assets(self._manifest)) or as_stored) > LARGE_BASE_BYTES
        )

    def streamed_bytes(self, work: Workload) -> int:
        """Return the size of the layers that a streaming learner fetches in each pass."""
        return sum(size for block, size in self._block_bytes(work).items() if block)

    def scratch_bytes(self, work: Workload) -> int:
        """Return the most that a streaming learner writes to disk: the weights whose files it can't use as they are."""
        if not work.streamed:
            return 0
        if work.quantized or work.is_half:  # a half type may be another than the stored one
            return sum(self._block_bytes(work).values())
        return sum(self._tensor_bytes(each, work) for each in self._matrices if len(each.shape) > 2)

    @property
    def active_parameters(self) -> int:
        """The weights that each token is multiplied by."""
        experts = self._setting("num_experts_per_tok")
        stacks = sum(experts * math.prod(each.shape[1:]) for each in self._matrices if len(each.shape) == 3)
        return stacks + sum(_size(each) for each in self._matrices if len(each.shape) == 2)

    def server_bytes(self) -> int:
        """Return the frozen weights that a founder or standby holds."""
        if not self.has_large_base:
            return self.frozen_bytes(_ONE_ROW)
        streamed = replace(_ONE_ROW, streamed=True)
        return self.frozen_bytes(streamed) - 2 * self._largest_block(lambda each: self._tensor_bytes(each, streamed))

    def streamed_pass_bytes(self) -> int:
        """Return what a founder or standby needs besides `server_bytes` to compute on a large base.

        Experts are fused and expanded whole. Other 16-bit matrices pass through memory in slices.
        """
        stacks = self._largest_block(lambda each: 8 * _size(each) * (len(each.shape) > 2))
        matrices = 0 if self._is_stored_in_half else self._largest_block(lambda each: 4 * _size(each))
        return stacks + matrices + self.evaluation_bytes()

    def _largest_block(self, size: Callable[[TensorSpec], int]) -> int:
        return max((total for block, total in by_block(self._tensors, size).items() if block), default=0)

    def _block_bytes(self, work: Workload) -> Counter[str]:
        return by_block(self._tensors, lambda each: self._tensor_bytes(each, work))

    def _tensor_bytes(self, tensor: TensorSpec, work: Workload) -> int:
        is_half = work.is_half or (self._is_stored_in_half and not work.is_sharded)
        return frozen_tensor_bytes(tensor, 2 if is_half else 4, quantized=work.quantized)

    def _unheld_table_bytes(self, work: Workload) -> int:
        """An accelerator holds only the output layer. A CPU holds none of the tables that it can use from the files."""
        rows = self._setting("vocab_size")
        tables = [each for each in self._tensors if each.embedding and each.shape[0] == rows]
        sizes = sorted(self._tensor_bytes(each, work) for each in tables)
        if not work.on_cpu:
            return sum(sizes[1:])
        return sum(sizes) if self._expands_base(work) and self._spec.stored_vocab_size is None else 0

    def evaluation_bytes(self) -> int:
        """Return what a forward pass on the CPU adds to the weights."""
        if not self._vocabulary:
            return 0
        widest = max((max(each.shape) for each in self._matrices), default=0)
        return 12 * self._manifest.data.sequence_length * widest + self._loss_bytes(_ONE_ROW, 1)

    @cached_property
    def _is_stored_in_half(self) -> bool:
        if stored := sum(asset.size for asset in base_assets(self._manifest)):
            return stored < 3 * sum(map(_size, self._tensors))
        return (self._spec.config or {}).get("dtype") in ("float16", "bfloat16")

    def _expands_base(self, work: Workload) -> bool:
        return self._spec.lora is not None and not work.is_half and self._is_stored_in_half

    def _matrix_workspace(self, work: Workload) -> int:
        """Return the temporary bytes for the largest matrix: its new gradient, or its expanded copy if it is frozen."""
        largest = max(map(_size, self._matrices), default=0)
        may_compile = work.ranks > 1 and not work.on_cpu and self._spec.lora is None  # ranks can't retry a pass
        if (self._counts_as_compiled(work) or may_compile) and not work.is_sharded:  # a layer's gradients come at once
            largest = max(largest, self._largest_block(_size))
        if self._spec.lora is None:
            return (6 if work.is_half else 4) * largest
        if work.quantized:
            return (2 if work.is_half else 4) * largest
        stack = max((_size(each) for each in self._matrices if len(each.shape) > 2), default=0)
        return 4 * max(stack, min(largest, EXPANDED_MAX)) * self._expands_base(work)

    def _loss_bytes(self, work: Workload, rows: int) -> int:
        """Return the bytes for logits, log-probabilities, final hidden states and gradient, and cast output layer."""
        positions = tokens = rows * self._manifest.data.sequence_length
        if self._vocabulary < loss.VOCABULARY_MIN:
            return 12 * tokens * self._vocabulary
        positions = min(tokens, loss.slice_length(self._vocabulary, on_cpu=work.on_cpu))
        head = self._vocabulary * self._width
        trains_in_half = work.is_half and self._spec.lora is None
        cast = 2 * head if trains_in_half and not work.is_sharded else 0
        expanded = 4 * min(head, EXPANDED_MAX) if self._expands_base(work) else 0
        logits = (10 if work.is_half else 8) * positions * self._vocabulary
        if trains_in_half and not work.checkpointing:  # the logits' gradients are kept until the output layer's is made
            logits += max(0, 2 * tokens * self._vocabulary - 4 * head)
        return logits + 12 * tokens * self._width + cast + expanded

    def _gathered_bytes(self, work: Workload) -> int:
        """FSDP gathers the parameters outside the blocks and two blocks, each with its gradient.

        In 16 bits those take half, but a gradient is also copied to float32 to be reduced. The blocks then take as much
        as before, because their copies overlap. The other parameters are freed before theirs is made.
        """
        sizes = by_block(self._tensors, _size)
        outside = (6 if work.is_half else 8) * sizes.pop("", 0)
        return outside + 8 * sum(size for _, size in sizes.most_common(2))

    def _activations(self, work: Workload) -> Activations:
        data, guess = self._manifest.data, self._guess_activations(work)
        if guess.saved < COUNTED_BYTES_MIN:
            return guess
        has_mask = data.has_masks or 1 < self._setting("sliding_window") <= data.sequence_length
        kind = PassKind(data.sequence_length, work.is_half, has_mask, work.on_cpu, work.fused_attention)
        kind = replace(kind, has_half_weights=work.is_half and work.is_sharded)
        plain = count_activations(self._spec, kind) or guess
        if not self._counts_as_compiled(work):
            return plain
        compiled = count_activations(self._spec, replace(kind, is_compiled=True)) or plain
        return replace(compiled, largest=plain.largest)  # what is not saved still exists for a moment

    def _counts_as_compiled(self, work: Workload) -> bool:
        """Adapters, experts and convolutions may use kernels on the device that the count does not see.

        The check of a compiled model makes plain passes of half the size, which a single row does not have.
        """
        is_dense = all(len(each.shape) == 2 for each in self._matrices)
        return work.compiled and work.micro_batch > 1 and is_dense and self._spec.lora is None and not work.on_cpu

    def _guess_activations(self, work: Workload) -> Activations:
        """Per token, autograd saves about 1.2 times the inputs and outputs of each matrix that the token passes."""
        experts, length = self._setting("num_experts_per_tok"), self._manifest.data.sequence_length
        widths = [sum(each.shape[-2:]) * (experts if len(each.shape) == 3 else 1) for each in self._matrices]
        saved = int(1.2 * sum(widths) * length * (3 if work.is_half else 4))
        layers = self._setting("num_hidden_layers", "n_layer", "n_layers", "num_layers")
        scores = 0 if work.fused_attention else 4 * self._setting("num_attention_heads", "n_head") * length**2
        saved += layers * scores
        largest = max(scores, 4 * length * max(widths, default=0))
        return Activations(saved, 4 * length * layers * self._width, saved // layers, largest)

    def _setting(self, *keys: str) -> int:
        config = self._spec.config or {}
        config = text if isinstance(text := config.get("text_config"), dict) else config
        return next((value for key in keys if isinstance(value := config.get(key), int) and value > 0), 1)


def frozen_tensor_bytes(tensor: TensorSpec, itemsize: int, *, quantized: bool) -> int:
    """`itemsize` applies to the tensors that are not kept in 4 bits."""
    if quantized and not tensor.embedding and is_quantizable(tensor.name, tensor.shape):
        return int(QUANTIZED_BYTES * _size(tensor))
    return itemsize * _size(tensor)


def by_block(tensors: Iterable[TensorSpec], size: Callable[[TensorSpec], int]) -> Counter[str]:
    """Sum the sizes in each numbered layer, under its prefix. The tensors outside the layers are under ""."""
    sizes: Counter[str] = Counter()
    for spec in tensors:
        block = re.match(r"(.*?\.)??\d+\.", spec.name)
        sizes[block[0] if block else ""] += size(spec)
    return sizes


def _is_hidden_matrix(spec: TensorSpec) -> bool:
    return len(spec.shape) == 2 and not spec.embedding


def _size(spec: TensorSpec) -> int:
    return math.prod(spec.shape)
