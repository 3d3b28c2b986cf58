"""The built-in loop's fast passes. Each stage needs the one before it:

    compiled layers and loss    models/compiling.py     any model, on any number of ranks
    bfloat16 weights            half_weights.py         a transformers model in one process, with memory to spare
    CUDA graphs                 devices/graphs.py       short passes, on a card that has room for two

A stage is kept only if it gives the plain results on the first batch. The stages together must be no slower.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Protocol

import torch
from torch import Tensor, nn

from geo_diloco.common.observability import one_line
from geo_diloco.data.chat.batch import Batch, MaskedBatch, StagedBatch
from geo_diloco.devices.accelerators import device_module, free_memory
from geo_diloco.devices.graphs import GraphCache, has_graphs
from geo_diloco.devices.memory import empty_caches, is_out_of_memory
from geo_diloco.devices.streams import upload
from geo_diloco.errors import ConfigError
from geo_diloco.learner.loop.half_weights import HalfWeights
from geo_diloco.learner.loop.host_masters import trained_parameters
from geo_diloco.learner.loop.self_check import PassResult, Trial, difference, gradient_error, run_trial
from geo_diloco.learner.step import Learner
from geo_diloco.models.attention import known_examples, takes_stand_in_masks
from geo_diloco.models.compiling import CompiledModel, end_compile_workers, is_compiler_failure
from geo_diloco.models.interrupts import StepInterrupted
from geo_diloco.models.loss import SliceLoss

COMPILING_DEVICES = ("cuda", "xpu")
"""Where the loop compiles without being told to."""
JOB_SECONDS_MIN = 120.0
"""A job whose plain passes take less than this would not repay a compilation."""
GRAPH_SECONDS_MAX = 0.3
"""A longer pass hides its launches, and should stay open to interruptions."""
GRAPH_ROOM = 1.25
"""The memory of two compiled passes, over that of a plain one."""
SLOWDOWN_MAX = 1.05
"""A pass that takes longer by this factor is slower. A smaller difference may be chance."""
COMPILER_NEEDS = (
    "it needs Python's headers, and on a CPU a C++ compiler, or on a GPU a C compiler and Triton "
    "(on Windows, triton-windows)"
)

type LossFunction = Callable[[nn.Module, Batch | StagedBatch, SliceLoss | None], Tensor]


class Passes(Protocol):
    """Computes the gradients of whole batches, on one rank or on several."""

    micro_batch: int
    may_be_abandoned: bool

    def run(self, batch: Batch) -> Tensor | None: ...

    def holds_anywhere(self, condition: bool) -> bool: ...


class FastPath:
    """Computes losses and gradients: plainly at first, and after `check` in the fastest way that is right."""

    def __init__(self, learner: Learner, loss: LossFunction, device: torch.device, *, may_copy_weights: bool) -> None:
        self._learner = learner
        self._loss = loss
        self._device = device
        self._is_transformer = _is_transformer(learner.model)
        self._may_copy_weights = may_copy_weights and self._is_transformer
        self._compiled: CompiledModel | None = None
        self._takes_stand_ins = False
        self._uses_graphs = False
        self._weights: HalfWeights | None = None
        self._graphs: GraphCache | None = None
        learner.state.release_caches = self.release

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return self._staged_loss(model, self._staged(batch))

    @property
    def copies_weights(self) -> bool:
        """Whether passes must go through `backward`."""
        return self._compiled is not None and self._may_copy_weights

    def backward(self, batch: Batch, share: float) -> Tensor:
        """Add the gradients of `share` times the batch's loss, and return that product."""
        weights = self._weights = self._weights or HalfWeights(self._learner.model)
        is_first = not weights.has_gradients
        if is_first:
            weights.refresh()

        def one_pass(staged: Batch | StagedBatch, factor: Tensor) -> tuple[Tensor, list[Tensor]]:
            return weights.backward(lambda: self._staged_loss(self._learner.model, staged) * factor)

        arguments = self._staged(batch), torch.full((), share, device=self._device)
        loss, parameters = self._replay(one_pass, *arguments, is_first=is_first)
        weights.publish(parameters)
        return loss.clone()  # the next replay overwrites it

    def release(self) -> None:
        """Free the graphs and the copies of the weights. The next pass makes new ones."""
        self._graphs = None
        self._weights = None

    def end_passes(self) -> None:
        """Leave the optimizer as much memory as plain passes do. Only graphs need the copies to stay where they are."""
        if not self._uses_graphs:
            self.release()

    def use_less_memory(self) -> bool:
        """Give up the last stage that takes memory. Return False if none does."""
        if not self.copies_weights:
            return False
        stage = "CUDA graphs" if self._uses_graphs else "bfloat16 copies of the weights"
        self._learner._note("memory", f"out of memory; retrying the batch without {stage}")
        self._may_copy_weights = self._uses_graphs
        self._uses_graphs = False
        self.release()
        return True

    def close(self) -> bool:
        """Go back to plain passes. Return False if they were plain already."""
        compiled = self._compiled
        self._compiled = None
        self._uses_graphs = False
        self.release()
        if compiled is not None:
            compiled.remove()
        return compiled is not None

    def stop_after_failure(self) -> None:
        """Call it between steps. A new kind of call may fail to compile long after the check."""
        if self._compiled is not None and self._compiled.failure is not None:
            self._give_up(_failure_text(self._compiled.failure))

    def check(self, passes: Passes, batch: Batch, seconds_left: Callable[[float], float], *, is_forced: bool) -> bool:
        """Choose the stages by passes over the batch's first rows. Return False if that must wait for another batch.

        `seconds_left` gives the job's length from the time of a token.
        Raises ConfigError if compiling `is_forced` and the compiler fails.
        """
        rows = batch[: passes.micro_batch or len(batch)]
        try:
            plain = self._plain_trial(passes, rows, halves=is_forced)
            if passes.holds_anywhere(not plain.is_finite):  # the scale of float16's loss is still too high
                return False
            is_short = seconds_left(plain.seconds / math.prod(rows.shape)) < JOB_SECONDS_MIN
            if not is_forced and passes.holds_anywhere(is_short):
                self._learner._note("compile", "training without compiling, which this short job would not repay")
                return True
            self._learner._note("compile", "compiling the model; later starts reuse the result")
            began = time.perf_counter()
            trial = self._compiled_trial(passes, rows)
            if passes.holds_anywhere(isinstance(trial, Trial) and not trial.had_weights_of(plain)):
                self.close()
                return False
            self._choose(passes, rows, plain, trial, began, is_forced=is_forced)
        except StepInterrupted:
            self.close()
            return True
        is_plain = self._compiled is None
        if passes.holds_anywhere(is_plain) and not is_plain:  # only the first rank has a log
            self._learner.warn("compile", "another rank trains without compiling, so the others wait for it")
        return True

    def _choose(
        self, passes: Passes, rows: Batch, plain: Trial, trial: Trial | Exception, began: float, *, is_forced: bool
    ) -> None:
        if isinstance(trial, Exception):
            if is_forced and is_compiler_failure(trial):
                problem = f"--compile failed ({_cause_text(trial)}); {COMPILER_NEEDS}"
                raise ConfigError(problem, remedy="install what is missing, or leave out --compile") from trial
            return self._give_up(_failure_text(trial))
        if self._compiled is None:  # it ran out of memory
            return None
        if found := difference(trial, plain):
            return self._give_up(f"the compiled model gives {found}")
        trial = self._with_graphs(passes, rows, plain, trial)
        times = f"a pass takes {1000 * trial.seconds:.0f} ms instead of {1000 * plain.seconds:.0f} ms"
        if not is_forced and trial.seconds > SLOWDOWN_MAX * plain.seconds:
            return self._give_up(f"the compiled model is slower: {times}")
        took = f"compiled in {time.perf_counter() - began:.0f} s{', with CUDA graphs' * self._uses_graphs}"
        self._learner._note("compile", f"{took}: {times}, and gradients differ by {gradient_error(trial, plain):.1%}")

    def _plain_trial(self, passes: Passes, rows: Batch, *, halves: bool) -> Trial:
        """`halves` the passes, whose size may count on the memory that compiling saves."""
        if not halves:
            return self._trial(passes, rows)
        planned = passes.micro_batch
        passes.micro_batch = max(1, (planned or len(rows)) // 2)
        try:
            return self._trial(passes, rows)
        finally:
            passes.micro_batch = planned

    def _compiled_trial(self, passes: Passes, rows: Batch) -> Trial | Exception:
        empty_caches([self._device])
        model = self._learner.model
        self._takes_stand_ins = self._is_transformer and takes_stand_in_masks(model)
        try:
            compiled = self._compiled = CompiledModel(model, halves_states=self._is_transformer)
            compiled.varying_dimensions = (0, 1) if isinstance(rows, MaskedBatch) else (0,)
            trial = self._trial(passes, rows)
        except StepInterrupted:
            raise
        except Exception as error:  # a model's own code can raise anything
            if not passes.may_be_abandoned:
                raise
            self._clear_gradients()
            return error.with_traceback(None)  # the traceback keeps the activations alive
        finally:
            end_compile_workers()
        return compiled.failure or trial

    def _with_graphs(self, passes: Passes, rows: Batch, plain: Trial, compiled: Trial) -> Trial:
        """Return the trial with graphs if they are kept, and otherwise `compiled`.

        Their time does not decide. They launch the same kernels, and gain most later, when merges keep the host busy.
        """
        if not self.copies_weights or compiled.seconds > GRAPH_SECONDS_MAX or not self._has_room_for_graphs():
            return compiled
        self._uses_graphs = True
        trial = self._trial(passes, rows)
        if self._uses_graphs and not difference(trial, plain):
            return trial
        self._uses_graphs = False
        self.release()
        return compiled

    def _has_room_for_graphs(self) -> bool:
        """Graphs keep a pass's memory to themselves, so the optimizer and the evaluation need other memory."""
        if not has_graphs(self._device):
            return False
        module = device_module(self._device)
        plain_bytes = int(module.max_memory_allocated(self._device) - module.memory_allocated(self._device))
        needed = GRAPH_ROOM * plain_bytes + self._learner.state.pending_optimizer_bytes()
        return free_memory(self._device) > needed

    def _trial(self, passes: Passes, rows: Batch) -> Trial:
        def compute_loss() -> Tensor:
            if (loss := passes.run(rows)) is None:
                raise StepInterrupted
            return loss

        def take_result(loss: Tensor) -> PassResult:
            result = PassResult.of(loss, trained_parameters(self._learner.optimizer))
            self._clear_gradients()
            return result

        return run_trial(compute_loss, take_result)

    def _clear_gradients(self) -> None:
        self._learner.model.zero_grad(set_to_none=True)
        self._learner.optimizer.zero_grad(set_to_none=True)

    def _give_up(self, reason: str) -> None:
        self.close()
        self._learner.warn("compile", f"training without compiling, because {reason}")

    def _staged(self, batch: Batch) -> Batch | StagedBatch:
        if self._compiled is not None and self._is_transformer and isinstance(batch, MaskedBatch):
            return batch.staged(partial(upload, device=self._device))
        return batch

    def _staged_loss(self, model: nn.Module, batch: Batch | StagedBatch) -> Tensor:
        if self._compiled is None:
            return self._loss(model, batch, None)
        offsets = batch.offsets if isinstance(batch, StagedBatch) else None
        with known_examples(offsets) if self._takes_stand_ins else nullcontext():
            return self._loss(model, batch, self._compiled.slice_loss)

    def _replay[R](self, one_pass: Callable[..., R], *arguments: object, is_first: bool) -> R:
        if not self._uses_graphs:
            return one_pass(*arguments)
        self._graphs = self._graphs or GraphCache(self._device)
        try:
            return self._graphs.call(one_pass, *arguments, variant=is_first)
        except RuntimeError as error:
            if is_out_of_memory(error):
                raise
            self._uses_graphs = False
            self._graphs = None
            self._learner._note("graphs", f"this model's passes can't be CUDA graphs ({one_line(error)})")
        return one_pass(*arguments)


def _is_transformer(model: nn.Module) -> bool:
    """Whether transformers' code computes the loss, and does the same in every pass."""
    skips_layers = any(getattr(each, "layerdrop", 0) for each in model.modules())
    return hasattr(model, "get_output_embeddings") and not hasattr(model, "training_loss") and not skips_layers


def _failure_text(error: Exception) -> str:
    return f"compiling failed ({_cause_text(error)})" + f"; {COMPILER_NEEDS}" * is_compiler_failure(error)


def _cause_text(error: Exception) -> str:
    """Leave out the advice for debugging in which torch wraps the error of a compiler."""
    return one_line(getattr(error, "inner_exception", error))
