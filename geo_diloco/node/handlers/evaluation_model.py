"""The one copy of the model on which a founder or standby measures, audits and generates."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from functools import partial

import torch
from torch import Tensor, nn

from geo_diloco.data.chat.batch import Batch
from geo_diloco.devices.accelerators import free_memory, select_device
from geo_diloco.devices.heap import release_free_memory
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.evaluation.measuring import PassSettings, measure_loss
from geo_diloco.learner.evaluation.samples import ReportSampler
from geo_diloco.learner.loop.builtin import mixed_precision
from geo_diloco.manifest import FragmentId
from geo_diloco.models.attention import use_fast_attention
from geo_diloco.models.buffers import unsynchronised_statistics
from geo_diloco.models.builder import base_layout, build_model, server_placement
from geo_diloco.models.frozen import Placement
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.models.streaming import release_layers
from geo_diloco.node.context import NodeContext
from geo_diloco.node.machine.hardware import pick_device, pick_dtype
from geo_diloco.node.resources.estimates import can_run_model
from geo_diloco.node.resources.weights import MappedWeights
from geo_diloco.numerics.fragments import gather, scatter_
from geo_diloco.runtime.driver import Driver
from geo_diloco.system.processes import lower_thread_priority

NICENESS = 10
MAPPED_BYTES_MIN = 64 << 20
"""From this size on, a model on the CPU reads its weights from a file, and the end of the run never waits for it."""
Weights = tuple[int, list[Tensor]]
"""A commit count, and the fragments of Theta at that count."""


class ForwardInterrupted(Exception):
    """Raised inside a forward pass to abandon it."""


class EvaluationModel:
    """Holds the model, its threads and the held-out data. Methods that use the model block."""

    module: nn.Module

    def __init__(self, ctx: NodeContext, heldout: Callable[[int], Sequence[Batch]]) -> None:
        """`heldout` reads the given number of held-out sequences. It blocks, and may raise DataError."""
        self._ctx = ctx
        self._sequences = ctx.manifest.evaluation.sequences
        self.evaluator = Evaluator(ctx.manifest, batches=lambda: heldout(self._sequences))
        self.sampler = ReportSampler(ctx.manifest, ctx.run_dir.assets, self.evaluator)
        self.foreground = ThreadPoolExecutor(1, thread_name_prefix="evaluator")
        self.background = ThreadPoolExecutor(
            1, thread_name_prefix="evaluator", initializer=lower_thread_priority, initargs=(NICENESS,)
        )
        self.lock = asyncio.Lock()
        self.interrupt = threading.Event()
        self.interrupt_audit = threading.Event()
        self.pause = threading.Lock()
        """While another thread holds this, a large model's forward passes wait."""
        self.deadline = math.inf
        """Forward passes are abandoned once the monotonic clock has passed this."""
        self.is_large = False
        """Whether the model is on the CPU, and so large that a learner's accelerator should run it instead."""
        self.is_left_to_learners = False
        """Whether learners run the model now. Forward passes are abandoned meanwhile."""
        self.device = torch.device("cpu")
        self.dtype = torch.float32
        self.can_run = True
        """Whether this machine has the memory for a forward pass."""
        self._mapped: MappedWeights | None = None

    @property
    def can_measure(self) -> bool:
        return self.can_run and self._ctx.manifest.script is None and self.evaluator.can_measure(self.module)

    @property
    def is_mapped(self) -> bool:
        return self._mapped is not None

    @property
    def amended_sequences(self) -> int:
        """The number of held-out sequences if an amendment has changed it, and otherwise 0."""
        return 0 if self._sequences == self._ctx.manifest.evaluation.sequences else self._sequences

    def follow_amendments(self, driver: Driver) -> None:
        if (sequences := driver.core.rules.evaluation.sequences) != self._sequences:
            self._sequences = sequences
            self.evaluator.read_again()

    async def run[T](self, function: Callable[..., T], *arguments: object, urgent: bool = True) -> T:
        """Call a function on one of the model's threads. Unless it is `urgent`, that has a low priority."""
        pool = self.foreground if urgent else self.background
        return await asyncio.get_running_loop().run_in_executor(pool, function, *arguments)

    def build(self) -> None:
        """Raises ModelError or ConfigError."""
        ctx = self._ctx
        size = 4 * sum(ctx.layout.num_elements)
        frozen = 4 * sum(base_layout(ctx.manifest.model).num_elements) if ctx.manifest.model.lora else 0
        device = pick_device("cpu" if ctx.config.device == "auto" else ctx.config.device)  # a GPU is for learners
        self.device = device
        select_device(device)
        if ctx.manifest.model.factory is None:  # a factory's own measures may not expect autocast
            self.dtype = pick_dtype("auto", device, ctx.manifest.model)
        release_free_memory()
        self.can_run = device.type != "cpu" or can_run_model(ctx.manifest, ctx.layout, ctx.config)
        if not self.can_run:
            text = "this machine lacks the memory to run the model, so learners measure it, and only GPUs audit work"
            ctx.log.note("evaluation", text, level="warning")
        self.module = build_model(ctx.manifest.model, assets=ctx.run_dir.assets, placement=self._placement(frozen)).to(
            device
        )
        if warning := unsynchronised_statistics(self.module, ctx.manifest):
            ctx.log.note("buffers", warning, level="warning")
        modules = [each for each in self.module.modules() if not isinstance(each, torch.jit.ScriptModule)]
        if device.type == "cpu" and size + frozen >= MAPPED_BYTES_MIN:
            self._mapped = mapped = MappedWeights(self.module, ctx.layout, ctx.run_dir.root)
            for module in modules:
                module.register_forward_hook(lambda *_: mapped.release())
        for module in modules:
            module.register_forward_pre_hook(self._check_pass)
        release_free_memory()

    def _placement(self, float32_bytes: int) -> Placement:
        """An accelerator that was asked for holds the base, if that leaves it room to compute."""
        has_room = self.device.type != "cpu" and float32_bytes < free_memory(self.device)
        return Placement(self.device) if has_room else server_placement(self._ctx.run_dir.assets, self.device)

    def _check_pass(self, *_: object) -> None:
        if self.is_left_to_learners:
            raise ForwardInterrupted
        with self.pause if self.is_large else nullcontext():
            self.check_interrupt()

    def check_interrupt(self, *_: object) -> None:
        if self.interrupt.is_set() or self.interrupt_audit.is_set() or time.monotonic() > self.deadline:
            raise ForwardInterrupted

    def thetas(self) -> Weights:
        """Call this on the node's worker."""
        outer = self._ctx.outer
        fragments = [FragmentId(p) for p in range(self._ctx.layout.num_fragments)]
        return sum(map(outer.version, fragments)), [outer.theta(p) for p in fragments]

    def load(self, thetas: list[Tensor]) -> None:
        """Load Theta into the model. Empties `thetas`, so that no old version stays in memory while measuring."""
        for fragment in range(len(thetas) if self.can_measure or self._ctx.manifest.evaluation.prompts else 0):
            self.check_interrupt()
            self.load_fragment(fragment, thetas.pop(0))

    def load_fragment(self, fragment: int, vector: Tensor) -> None:
        if self._mapped is None:
            select_device(self.device)  # each thread begins on the first card
            scatter_(vector, self._ctx.layout.tensors_of(self.module), self._ctx.layout, fragment)
        else:
            self._mapped.load(fragment, vector)

    def fragment(self, number: int) -> Tensor:
        return gather(self._ctx.layout.tensors_of(self.module), self._ctx.layout, number)

    def fragments(self) -> Iterator[Tensor]:
        """Read the measured weights back from the model, because Theta has moved on."""
        for number in range(self._ctx.layout.num_fragments):
            self.check_interrupt()
            yield self.fragment(number)
            if self._mapped is not None:
                self._mapped.release()

    def loss(self, measure: Callable[[nn.Module], float | None]) -> float | None:
        if not self.can_run:
            return None
        try:
            if self.device.type == "cpu":
                return self._measure(measure, PassSettings(nullcontext))
            return self._loss_on_gpu(measure)
        finally:
            release_layers(self.module)
            if self._mapped is not None:
                self._mapped.release()

    def _loss_on_gpu(self, measure: Callable[[nn.Module], float | None]) -> float | None:
        select_device(self.device)
        with ExitStack() as half_precision:

            def use_float32() -> None:
                half_precision.close()
                use_fast_attention(self.module)

            if self.dtype == torch.float32:
                use_float32()
            else:
                half_precision.enter_context(fast_kernels(self.module))
                half_precision.enter_context(mixed_precision(self.device, self.dtype))
            return self._measure(measure, PassSettings(nullcontext, use_float32))

    def _measure(self, measure: Callable[[nn.Module], float | None], passes: PassSettings) -> float | None:
        return measure_loss(partial(measure, self.module), self.evaluator, self.device, passes)

    def close(self) -> None:
        """Abandon a running measurement at its next module. The process can't end before its threads have."""
        self.interrupt.set()
        self.evaluator.stop()
        if self._mapped is not None:
            self._mapped.close()
        for pool in (self.foreground, self.background):
            pool.shutdown(wait=False, cancel_futures=True)
