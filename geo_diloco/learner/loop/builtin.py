"""The training loop of `geo-diloco join`.

It extends `examples/01_join_a_run.py` with the manifest's optimizer, clipping, mixed precision, gradient accumulation,
data parallelism and recovery from running out of memory.
"""

from __future__ import annotations

import inspect
import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Protocol, cast

import torch
from torch import Tensor, nn
from torch.amp import GradScaler

from geo_diloco.common.observability import one_line
from geo_diloco.data.chat.batch import Batch, MaskedBatch, StagedBatch, loss_weight, split_batch
from geo_diloco.devices.accelerators import accelerator_type
from geo_diloco.devices.memory import empty_caches, is_dtensor, is_out_of_memory
from geo_diloco.devices.streams import queued_work, upload
from geo_diloco.errors import ConfigError, ModelError, ResourceError
from geo_diloco.learner.distributed.learner import DistributedLearner
from geo_diloco.learner.evaluation.measuring import PassSettings
from geo_diloco.learner.evaluation.requested import offer_evaluation
from geo_diloco.learner.evaluation.site import EvaluatingPeer, EvaluationSettings, site_evaluation
from geo_diloco.learner.loop.balancing import ExpertBalancer
from geo_diloco.learner.loop.fast_path import COMPILING_DEVICES, FastPath, Passes
from geo_diloco.learner.loop.host_masters import (
    HostOptimizer,
    HostTrainingState,
    leave_masters_on_host,
    trained_parameters,
)
from geo_diloco.learner.loop.loss_scaling import LoopPrecision
from geo_diloco.learner.state.muon import MuonWithAdamW, hidden_matrices, make_muon
from geo_diloco.learner.step import Learner
from geo_diloco.learner.training_state import TrainingState
from geo_diloco.manifest import InnerSpec
from geo_diloco.models.frozen import Placement
from geo_diloco.models.interrupts import StepInterrupted, checks_between_layers
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.models.lora import quantize_base_
from geo_diloco.models.loss import SliceLoss, next_token_loss
from geo_diloco.models.streaming import BaseStreamer, is_streamed
from geo_diloco.numerics.fragments import Layout

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor

    from geo_diloco.learner.distributed.parallel import ParallelPasses
    from geo_diloco.learner.distributed.state import DistributedState


class LoopSettings(EvaluationSettings, Protocol):
    """The fields of `PeerConfig` that the loop reads."""

    @property
    def micro_batch(self) -> int: ...

    @property
    def activation_checkpointing(self) -> bool: ...

    @property
    def compile(self) -> bool: ...

    @property
    def model_fields_set(self) -> set[str]:
        """The settings that the user gave."""

    @property
    def parallel(self) -> str | None: ...


class TrainingPeer(EvaluatingPeer, Protocol):
    """What the loop needs of a peer. An underscore keeps a method out of the public API of `Peer`."""

    @property
    def config(self) -> LoopSettings: ...

    @property
    def dtype(self) -> torch.dtype:
        """The precision of the forward and backward pass. Trained parameters stay float32."""

    def build_model(
        self, *, initialize: bool = True, shard: Callable[[nn.Module], None] | None = None, on_device: bool = False
    ) -> nn.Module: ...

    def learner(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> Learner: ...

    def _learner_of(self, make_state: Callable[[Layout], TrainingState]) -> Learner:
        """Like `learner`, for a state of another kind."""

    def data(self) -> Iterable[Tensor]: ...

    def _planned_batches(self) -> Iterable[Batch]:
        """Like `data`, but also for a chat run, and in the size that the run plans."""

    def _refit(self) -> bool:
        """Change the settings to those for a 4-bit base, or else a streamed one. Return False if none is left."""

    @property
    def _placement(self) -> Placement: ...


@dataclass(frozen=True, kw_only=True)
class TrainingSummary:
    """What a training loop did."""

    num_steps: int
    num_tokens: int
    """The learner's total tokens. Like its steps, they include those before a restart."""
    seconds: float
    seconds_inside: float
    """The time spent in `Learner.step`."""
    finish_reason: str


def train(peer: TrainingPeer, on_start: Callable[[], None] = lambda: None) -> TrainingSummary:
    """Train until the run is done or the peer leaves. Raises ResourceError if training does not fit in memory."""
    try:
        return _train(peer, on_start)
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        cause = str(error).partition("\n")[0] or type(error).__name__
        if _is_parallel(peer):
            raise ResourceError(
                f"a rank on {peer.device} ran out of memory ({cause}). Restart with a smaller --micro-batch, "
                "--activation-checkpointing, or --parallel fsdp on more ranks; raise --max-memory if it is set"
            ) from error
        smaller = "--quantize-base or " if peer.manifest.model.lora and not peer.config.quantize_base else ""
        raise ResourceError(
            f"training on {peer.device} ran out of memory, and a smaller micro-batch cannot help ({cause}). Close "
            f"other programs, raise --max-memory if it is set, or try {smaller}another --device"
        ) from error


def _train(peer: TrainingPeer, on_start: Callable[[], None]) -> TrainingSummary:
    model = _build_fitting_model(peer)
    if peer.config.activation_checkpointing:
        enable_activation_checkpointing(model)
    learner = _make_learner(peer, model)
    optimizer = learner.optimizer
    has_host_masters = isinstance(optimizer, HostOptimizer)
    if peer.config.compile and is_streamed(model):
        learner.warn("compile", "--compile is ignored, because a streamed base's layers can't be compiled")
    precision = LoopPrecision(torch.device("cpu") if has_host_masters else peer.device, peer.dtype)
    if precision.scaler.is_enabled():
        learner.register_state("loss_scaler", precision.scaler)
    on_start()
    began = time.perf_counter()
    fast = _make_fast_path(peer, learner, precision)
    passes = _make_passes(peer, learner, fast, precision)
    learner._restart_step_clock()  # `on_start` may have waited for other learners

    def leave_float16() -> None:
        if has_host_masters:  # first, or its 16-bit matrices would pass for frozen ones
            cast("HostTrainingState", learner.state).use_float32()
        precision.use_float32(model)
        passes.micro_batch = (passes.micro_batch + 1) // 2
        learner.warn("precision", "the model overflows float16; continuing in float32, which is slower")

    settings = PassSettings(lambda: mixed_precision(peer.device, precision.dtype), leave_float16)
    site = site_evaluation(peer, learner, settings.precision)
    _offer_evaluation(peer, learner, settings)
    balancer = ExpertBalancer(model, peer.manifest, peer.device, learner.report_metrics, is_parallel=_is_parallel(peer))

    def train_on(batch: Batch) -> Tensor | None:
        """Repeat the batch until its step is not skipped. Return its loss, or None if training should end."""
        clip = peer.manifest.inner.gradient_clip
        wants_norm = clip > 0 or learner._reads_accelerator  # without clipping, the norm is extra work
        on_norm = learner._note_gradient_norm if wants_norm else None
        while (loss := passes.run(batch)) is not None:
            if optimizer_step(optimizer, gradient_clip=clip, scaler=precision.scaler, on_norm=on_norm):
                balancer.step()
                return loss
            overflows_forward = not _is_parallel(peer) and not loss.isfinite()  # ranks have different losses
            if overflows_forward or precision.overflows_unscaled:
                leave_float16()
        return None

    with checks_between_layers(model, passes.check), fast_kernels(model), _watching_steps(learner), closing(fast):
        for batch in _checking_fast_path(_device_batches(peer), peer, learner, fast, passes):
            if site is not None:
                with suppress(StepInterrupted, MemoryError):
                    site.measure_if_due(peer.manifest.evaluation.every_seconds)
            loss = train_on(batch)
            if loss is None or learner.step(tokens=batch.numel(), loss=loss):
                break
    learner.carry_out_orders()
    if site is not None and learner.control.leave_reason is None:
        site.measure()
    return TrainingSummary(
        num_steps=learner.num_steps,
        num_tokens=learner.num_tokens,
        seconds=time.perf_counter() - began,
        seconds_inside=learner.seconds_inside,
        finish_reason=learner.finish_reason,
    )


def _make_learner(peer: TrainingPeer, model: nn.Module) -> Learner:
    inner = peer.manifest.inner
    if not peer._placement.host_masters:
        return peer.learner(model, make_optimizer(model, inner))
    masters = leave_masters_on_host(model, peer.device, peer.dtype)
    optimizer = HostOptimizer(make_optimizer(model, inner), masters)
    return peer._learner_of(partial(HostTrainingState, model, optimizer))


def _watching_steps(learner: Learner) -> AbstractContextManager[None]:
    if not isinstance(learner, DistributedLearner):
        return nullcontext()
    return cast("DistributedState", learner.state).watching_steps(lambda: learner.num_steps)


def _offer_evaluation(peer: TrainingPeer, learner: Learner, settings: PassSettings) -> None:
    """Of several ranks, the first one measures."""
    if not isinstance(learner, DistributedLearner):
        offer_evaluation(peer, learner, settings)
        return
    state = cast("DistributedState", learner.state)
    assert settings.leave_float16 is not None
    shared = PassSettings(settings.precision, state.shared(settings.leave_float16))
    learner._call("the offer to measure", lambda inner, _: offer_evaluation(peer, inner, shared))


def _batches(peer: TrainingPeer) -> Iterable[Batch]:
    is_plain = not peer.manifest.data.has_masks and peer.manifest.adaptive is None
    return peer.data() if is_plain else peer._planned_batches()


def _device_batches(peer: TrainingPeer) -> Iterator[Batch]:
    """Let the host run one step ahead of the device, which then never idles. Any more would falsify the step times."""
    wait_for_earlier_step = queued_work(peer.device)
    for batch in _batches(peer):
        yield upload(batch, peer.device) if isinstance(batch, Tensor) else batch.to(peer.device)
        wait_for_earlier_step()
        wait_for_earlier_step = queued_work(peer.device)


def _checking_fast_path(
    batches: Iterable[Batch], peer: TrainingPeer, learner: Learner, fast: FastPath, passes: Passes
) -> Iterator[Batch]:
    is_checked = not _wants_to_compile(peer, learner.model)
    for batch in batches:
        if not is_checked:
            is_checked = fast.check(passes, batch, partial(_seconds_left, peer, learner), is_forced=peer.config.compile)
            learner._restart_step_clock()
        yield batch
        fast.stop_after_failure()


def _is_parallel(peer: TrainingPeer) -> bool:
    return peer.world_size > 1


def _wants_to_compile(peer: TrainingPeer, model: nn.Module) -> bool:
    """With masters in main memory, the copies take most of a step, and the card has no memory to spare."""
    if is_streamed(model):
        return False
    if "compile" in peer.config.model_fields_set:
        return peer.config.compile
    return peer.device.type in COMPILING_DEVICES and not peer._placement.host_masters


def _seconds_left(peer: TrainingPeer, learner: Learner, token_seconds: float) -> float:
    """Return how long the rest of the run would take this learner alone, if a rank needs so long for each token."""
    stop = peer.manifest.stop
    limits = (stop.tokens * token_seconds / peer.world_size, 60 * stop.minutes)
    return min(filter(None, limits), default=math.inf) * (1 - learner.progress)


def _build_fitting_model(peer: TrainingPeer) -> nn.Module:
    """Build the model, with a 4-bit or a streamed base if there is no room for a larger one."""
    while True:
        try:
            return _build_model(peer)
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error) or _is_parallel(peer):
                raise
            failure = error.with_traceback(None)  # the traceback keeps the weights alive
        empty_caches([peer.device])
        if not peer._refit():
            raise failure


def _build_model(peer: TrainingPeer) -> nn.Module:
    if peer._placement.host_masters:
        return peer.build_model(initialize=False)  # its weights become the masters
    options: dict[str, Any] = {"on_device": True} if peer.manifest.model.lora else {}
    if not _is_parallel(peer) or peer.config.parallel != "fsdp":
        return peer.build_model(initialize=False, **options).to(peer.device)
    from geo_diloco.learner.distributed.parallel import shard_model  # slow to import

    shard = partial(shard_model, device=peer.device, dtype=peer.dtype, replicas=peer._placement.replicas)
    return peer.build_model(initialize=False, shard=shard, **options)


def _make_fast_path(peer: TrainingPeer, learner: Learner, precision: LoopPrecision) -> FastPath:
    def loss(model: nn.Module, batch: Batch | StagedBatch, fused: SliceLoss | None) -> Tensor:
        with mixed_precision(peer.device, precision.dtype):
            return training_loss(model, batch, z_loss=peer.manifest.inner.z_loss, fused=fused)

    saves_memory = peer.config.activation_checkpointing or peer._placement.host_masters
    may_copy_weights = peer.dtype == torch.bfloat16 and not (saves_memory or _is_parallel(peer))
    return FastPath(learner, loss, peer.device, may_copy_weights=may_copy_weights)


def _make_passes(
    peer: TrainingPeer, learner: Learner, fast: FastPath, precision: LoopPrecision
) -> _GradientPasses | ParallelPasses:
    if not _is_parallel(peer):
        return _GradientPasses(learner, peer, fast, precision)
    from geo_diloco.learner.distributed.parallel import ParallelPasses

    return ParallelPasses(learner, fast.loss, peer.config.micro_batch, precision.scale)


class _GradientPasses:
    """Computes a batch's gradients, starting again after a pause or an allocation failure."""

    may_be_abandoned = True

    def __init__(self, learner: Learner, peer: TrainingPeer, fast: FastPath, precision: LoopPrecision) -> None:
        self._learner = learner
        self._fast = fast
        self._peer = peer
        self._precision = precision
        self.micro_batch = self._planned_micro_batch = peer.config.micro_batch
        self._recomputes = peer.config.activation_checkpointing

    def run(self, batch: Batch) -> Tensor | None:
        """Return the loss, or None if training should end."""
        model = self._learner.model
        while not self._learner.wait_if_paused():
            failure = None
            try:
                loss = accumulate_gradients(
                    model,
                    batch,
                    micro_batch=self.micro_batch,
                    dtype=self._precision.dtype,
                    should_stop=self._is_interrupted,
                    scaler=self._precision.scaler,
                    fast=self._fast,
                )
                if self._fast.copies_weights:
                    self._fast.end_passes()
                    self._check_memory()  # a graph calls no hooks
                if loss is not None:
                    return loss
            except StepInterrupted:
                pass
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error):
                    raise
                failure = error.with_traceback(None)  # the traceback keeps the activations alive
            model.zero_grad(set_to_none=True)
            self._learner.optimizer.zero_grad(set_to_none=True)  # it may hold them in main memory
            empty_caches([batch.device])
            if failure is not None and not self._use_less_memory(len(batch)):
                raise failure
        return None

    def holds_anywhere(self, condition: bool) -> bool:
        return condition

    def check(self) -> None:
        if self._is_interrupted():
            raise StepInterrupted
        self._check_memory()

    def _check_memory(self) -> None:
        if self._learner.control.over_memory():
            raise MemoryError("the process exceeds --max-memory")

    def _is_interrupted(self) -> bool:
        return self._learner.should_stop() or bool(self._learner.control.pause_reasons)

    def _use_less_memory(self, batch_size: int) -> bool:
        """Halve the micro-batch, recompute activations, or quantize or stream the base. Return False if none can."""
        if self._fast.use_less_memory():
            return True
        size = min(self.micro_batch or batch_size, batch_size)
        if size > 1:
            self.micro_batch = (size + 1) // 2
            remedy = f"--micro-batch {self.micro_batch}"
        elif self._start_recomputing():
            remedy = "--micro-batch 1 --activation-checkpointing"
        elif self._fast.close():
            remedy = "--micro-batch 1 --no-compile"
        elif self._peer._refit():
            remedy = self._shrink_base(self._peer._placement)
        else:
            return False
        self._learner.warn("memory", f"out of memory; retrying the batch with {remedy}")
        return True

    def _shrink_base(self, placement: Placement) -> str:
        model = self._learner.model
        if placement.streaming is None:
            quantize_base_(model, self._precision.dtype)
            return "--micro-batch 1 --quantize-base"
        BaseStreamer(model, placement).evict_all()
        empty_caches([placement.device])
        self.micro_batch = self._planned_micro_batch  # a larger one hides the copies better
        return "the base streamed from main memory or disk"

    def _start_recomputing(self) -> bool:
        if self._recomputes:
            return False
        try:
            enable_activation_checkpointing(self._learner.model)
        except ConfigError:
            return False
        self._recomputes = True
        return True


def accumulate_gradients(
    model: nn.Module,
    batch: Batch,
    *,
    micro_batch: int,
    dtype: torch.dtype,
    should_stop: Callable[[], bool],
    scaler: GradScaler | None = None,
    z_loss: float = 0.0,
    fast: FastPath | None = None,
) -> Tensor | None:
    """Backpropagate the batch's mean loss, `micro_batch` sequences at a time (0: all), and return that loss.

    If `should_stop` returns True before a micro-batch, the gradients are discarded and None is returned.
    With `fast`, that computes the losses, and has its own `z_loss`.
    """
    losses, total = [], loss_weight(batch)
    for part in split_batch(batch, micro_batch or len(batch)):
        if should_stop():
            model.zero_grad(set_to_none=True)
            return None
        share = loss_weight(part) / total
        if fast is not None and fast.copies_weights:
            losses.append(fast.backward(part, share))
            continue
        with mixed_precision(batch.device, dtype):
            loss = share * (training_loss(model, part, z_loss=z_loss) if fast is None else fast.loss(model, part))
        (loss if scaler is None else scaler.scale(loss)).backward()  # type: ignore[no-untyped-call]
        losses.append(loss.detach())
    return torch.stack(losses).sum()


def enable_activation_checkpointing(model: nn.Module) -> None:
    """Recompute each layer's activations in the backward pass. Raises ConfigError if the model cannot."""
    enable = getattr(model, "activation_checkpointing_enable", None)
    enable = enable or getattr(model, "gradient_checkpointing_enable", None)  # its name in earlier transformers
    if not callable(enable) or not getattr(model, "supports_gradient_checkpointing", True):
        raise ConfigError(
            f"--activation-checkpointing: {type(model).__name__} does not support it; leave it out and save memory "
            "with --micro-batch"
        )
    enable({"use_reentrant": False})  # the reentrant form detaches router logits


def inner_step(optimizer: torch.optim.Optimizer, loss: Tensor, *, gradient_clip: float) -> None:
    """Backpropagate, clip gradients by global norm (0 disables it), step the optimizer and clear the gradients."""
    loss.backward()  # type: ignore[no-untyped-call]
    optimizer_step(optimizer, gradient_clip=gradient_clip)


def optimizer_step(
    optimizer: torch.optim.Optimizer,
    *,
    gradient_clip: float,
    scaler: GradScaler | None = None,
    on_norm: Callable[[Tensor], None] | None = None,
) -> bool:
    """The part of `inner_step` after the backward pass. Returns False if a `scaler` skipped it after an overflow.

    `on_norm` gets the gradient's norm before clipping. Under FSDP, pass it on all ranks or on none.
    """
    parameters = trained_parameters(optimizer)
    scale = 1.0 if scaler is None else scaler.get_scale()
    if scaler is not None:
        scaler.unscale_(optimizer)
    if gradient_clip > 0 or on_norm is not None:
        norm = optimizer.gradient_norm() if isinstance(optimizer, HostOptimizer) else _gradient_norm(parameters)
        if gradient_clip > 0:
            torch.nn.utils.clip_grads_with_norm_(parameters, gradient_clip, norm)
        if on_norm is not None:
            on_norm(norm)
    if scaler is None:
        optimizer.step()
    else:
        scaler.step(optimizer)
        scaler.update()
    optimizer.zero_grad(set_to_none=True)
    return scaler is None or scaler.get_scale() >= scale


def _gradient_norm(parameters: list[Tensor]) -> Tensor:
    """Return the same norm on every rank. For a sharded model, `clip_grad_norm_` may return one rank's part of it."""
    norm = torch.nn.utils.get_total_norm([each.grad for each in parameters if each.grad is not None])
    return cast("DTensor", norm).full_tensor() if is_dtensor(norm) else norm


def make_optimizer(model: nn.Module, inner: InnerSpec) -> torch.optim.Optimizer:
    """Build the manifest's optimizer. Weight decay applies to matrices, not to norms and biases."""
    matrices = hidden_matrices(model) if inner.optimizer == "muon" else []
    taken = set(map(id, matrices))
    others = [p for p in model.parameters() if p.requires_grad and id(p) not in taken]
    if not matrices:
        return _make_adamw(model, others, inner)
    muon = make_muon(matrices, inner)
    return MuonWithAdamW(muon, _make_adamw(model, others, inner)) if others else muon


def _make_adamw(model: nn.Module, trained: list[nn.Parameter], inner: InnerSpec) -> torch.optim.AdamW:
    decayed = {id(p) for p in trained if p.dim() >= 2}
    if not inner.decay_embeddings:
        decayed -= {id(each.weight) for each in model.modules() if isinstance(each, nn.Embedding)}
    groups = [
        {"params": [p for p in trained if id(p) in decayed], "weight_decay": inner.weight_decay},
        {"params": [p for p in trained if id(p) not in decayed], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(
        [group for group in groups if group["params"]],
        lr=inner.learning_rate,
        betas=inner.betas,
        fused=trained[0].device.type in ("cpu", accelerator_type()),
    )


def training_loss(
    model: nn.Module, batch: Batch | StagedBatch, *, z_loss: float = 0.0, fused: SliceLoss | None = None
) -> Tensor:
    """A model's own `training_loss(batch)` if it has one, else the next-token loss of a causal language model."""
    own = getattr(model, "training_loss", None)
    if callable(own) and z_loss:
        raise ModelError("inner.z_loss can't be added to this model's own training_loss; start a run without that key")
    if callable(own):
        loss = own(batch.inputs() if isinstance(batch, MaskedBatch) else batch)
        said = "training_loss(batch)"
    else:
        loss = _hugging_face_loss(model, batch, z_loss, fused)
        said = "model(input_ids=..., labels=...).loss"
    if not isinstance(loss, Tensor) or loss.numel() != 1:
        raise ModelError(f"this model's {said} is no scalar tensor, so `geo-diloco join` can't train it")
    return loss


@lru_cache(maxsize=16)
def _takes_use_cache(forward: Callable[..., object]) -> bool:
    return "use_cache" in inspect.signature(forward).parameters


def _hugging_face_loss(model: nn.Module, batch: Batch | StagedBatch, z_loss: float, fused: SliceLoss | None) -> object:
    base = getattr(model, "get_base_model", lambda: model)()  # peft's wrapper hides the signature
    is_packed = not isinstance(batch, Tensor) and batch.is_packed
    options = {"use_cache": False} if is_packed or _takes_use_cache(type(base).forward) else {}
    try:
        return next_token_loss(model, batch, options, z_loss=z_loss, fused=fused)
    except TypeError as error:
        raise ModelError(
            "this model can't be trained by `geo-diloco join`: it takes no `input_ids` and `labels` and has no "
            f"`training_loss(batch)` ({one_line(error)}); train it from a script with geo_diloco.join"
        ) from error


def mixed_precision(device: torch.device, dtype: torch.dtype) -> AbstractContextManager[object]:
    """Autocast to `dtype`, or nothing for float32."""
    if dtype == torch.float32:
        return nullcontext()
    return torch.autocast(device.type, dtype, cache_enabled=False)  # the cache would keep a copy of every matrix
