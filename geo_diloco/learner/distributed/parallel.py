"""Data parallelism for the built-in loop: wrap the model in DDP or FSDP2, and compute gradients across the ranks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard, register_fsdp_forward_method
from torch.nn.parallel import DistributedDataParallel

from geo_diloco.data.chat.batch import Batch, loss_weight
from geo_diloco.errors import ConfigError, ModelError
from geo_diloco.learner.distributed.group import gather_rows, new_gloo_group
from geo_diloco.learner.state.fsdp import fsdp_modules
from geo_diloco.learner.step import Learner

LossFunction = Callable[[nn.Module, Batch], Tensor]


def shard_model(model: nn.Module, device: torch.device, dtype: torch.dtype = torch.float32, replicas: int = 1) -> None:
    """Apply FSDP2 in place. Blocks move to the device one at a time, so it never holds all of them.

    Parameters are gathered in `dtype`, and gradients are reduced in float32. With several `replicas`, that many groups
    of consecutive ranks each shard their own copy (HSDP).
    """
    check_fsdp_support()
    policy = MixedPrecisionPolicy() if dtype == torch.float32 else MixedPrecisionPolicy(dtype, torch.float32)
    _check_shardable(model)
    shards = dist.get_world_size() // replicas
    if replicas == 1:
        mesh = init_device_mesh(device.type, (shards,))
    else:
        mesh = init_device_mesh(device.type, (replicas, shards), mesh_dim_names=("replicate", "shard"))
    uses = _parameter_uses(model)
    for block in _blocks(model):
        own = _parameter_uses(block)
        if own and all(uses[key] == count for key, count in own.items()):  # weights tied across blocks go to the root
            fully_shard(block, mesh=mesh, mp_policy=policy)
    fully_shard(model, mesh=mesh, mp_policy=policy).set_reduce_scatter_unused_params(True)
    if callable(getattr(model, "training_loss", None)):
        register_fsdp_forward_method(model, "training_loss")


def check_fsdp_support() -> None:
    """Raise ConfigError if FSDP here would hang on parameters that only some ranks use."""
    if not hasattr(FSDPModule, "set_reduce_scatter_unused_params"):
        raise ConfigError(
            f"--parallel fsdp needs torch 2.13 or newer, and this is {torch.__version__}; upgrade torch, or use "
            "--parallel ddp"
        )


def _check_shardable(model: nn.Module) -> None:
    names: dict[int, str] = {}
    for name, parameter in model.named_parameters():
        if parameter.dim() == 0 or not parameter.is_contiguous():
            raise ModelError(f"FSDP cannot shard {name!r}, which is a scalar or not contiguous; use --parallel ddp")
        if parameter.numel() and (first := names.setdefault(parameter.data_ptr(), name)) != name:
            raise ModelError(f"FSDP would untie {name!r} and {first!r}, which share memory; use --parallel ddp")


def _parameter_uses(module: nn.Module) -> Counter[int]:
    return Counter(id(parameter) for _, parameter in module.named_parameters(remove_duplicate=False))


def _blocks(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the items of the outermost module lists, which all ranks must call in the same order."""
    for name, child in module.named_children():
        if "expert" in name or getattr(child, "layerdrop", False):  # each rank calls different ones
            continue
        if isinstance(module, nn.ModuleList | nn.Sequential) and type(child).forward is not nn.Module.forward:
            yield child
        else:
            yield from _blocks(child)


class _Loss(nn.Module):
    """Routes the loss through `forward`, the only method that DDP intercepts."""

    def __init__(self, model: nn.Module, function: LossFunction) -> None:
        super().__init__()
        self.model, self._function = model, function

    def forward(self, batch: Batch) -> Tensor:
        return self._function(self.model, batch)


class ParallelPasses:
    """Computes the gradient of the mean loss over all ranks' labels, with DDP unless the model is sharded.

    A rank that abandoned a pass would leave the others waiting in a collective. So the ranks agree on interruptions
    between micro-batches, and an allocation failure is not retried.
    """

    may_be_abandoned = False

    def __init__(
        self,
        learner: Learner,
        loss: LossFunction,
        micro_batch: int,
        scale: Callable[[Tensor], Tensor] = lambda loss: loss,
    ) -> None:
        """`scale` is applied to each loss before its backward pass."""
        self._learner, self.micro_batch, self._scale = learner, micro_batch, scale
        self._over_memory = False
        self._group = new_gloo_group()  # does not wait for the accelerator
        self._loss: nn.Module = _Loss(learner.model, loss)
        self._sharded = fsdp_modules(learner.model)
        self._used: dict[Tensor, bool] = {}
        """For each sharded parameter, whether this rank has computed a gradient for it in this batch."""
        if isinstance(learner.model, FSDPModule):
            self._track_gradients(learner.model)
        else:  # the learner has given all ranks the same weights already
            self._loss = DistributedDataParallel(
                self._loss, init_sync=False, find_unused_parameters=True, gradient_as_bucket_view=True
            )

    def run(self, batch: Batch) -> Tensor | None:
        """Return the mean loss of this rank's sequences, or None on all ranks if training should end."""
        while not self._learner.wait_if_paused():
            sizes, weights, over_memory = self._gather(len(batch), loss_weight(batch), self._over_memory)
            if any(over_memory):
                self._use_less_memory(max(sizes))
            self._used = dict.fromkeys(self._used, False)
            if (loss := self._accumulate(batch, sizes, sum(weights))) is not None:
                self._drop_unused_gradients()
                return loss
            self._learner.model.zero_grad(set_to_none=True)
        return None

    def holds_anywhere(self, condition: bool) -> bool:
        return any(self._gather(condition)[0])

    def check(self) -> None:
        """Record whether the process exceeds its memory limit. The ranks act on it at the next batch."""
        self._over_memory = self._over_memory or self._learner.control.over_memory()

    def _accumulate(self, batch: Batch, sizes: list[int], total_weight: int) -> Tensor | None:
        count = -(-max(sizes) // (self.micro_batch or max(sizes)))
        losses = []
        parts: Sequence[Batch] = batch.tensor_split(count)
        for index, part in enumerate(parts):
            if index and self._learner.should_stop():
                return None
            if index and any(self._gather(len(self._learner.control.pause_reasons))[0]):
                # Only a reduction clears DDP's record of the used parameters, and HSDP's partial sums.
                with self._reducing(is_last=True):
                    self._loss(batch[:1]).backward()
                return None
            with self._reducing(is_last=index == count - 1):
                # A rank that has run out of sequences takes part with a weight of zero.
                loss = self._loss(part if len(part) else batch[:1]) * loss_weight(part)
                # Both wrappers divide by the number of ranks.
                self._scale(loss * (len(sizes) / total_weight)).backward()  # type: ignore[no-untyped-call]
            losses.append(loss.detach())
        return torch.stack(losses).sum() / loss_weight(batch)

    def _reducing(self, *, is_last: bool) -> AbstractContextManager[object]:
        """Reduce between the copies of the model only in a step's last pass.

        Within a copy, FSDP reduces after every pass: deferring that would keep the full gradient on each rank.
        """
        if isinstance(self._loss, DistributedDataParallel) and not is_last:
            return self._loss.no_sync()
        for module in self._sharded:
            module.set_requires_all_reduce(is_last, recurse=False)
        return nullcontext()

    def _track_gradients(self, model: nn.Module) -> None:
        """Hook the gathered parameters, which FSDP creates once and uses in every pass."""
        for module in model.modules():
            if isinstance(module, FSDPModule):
                shards = list(module.parameters())
                module.unshard()
                for shard, gathered in zip(shards, module.parameters(), strict=True):
                    if gathered is not shard and shard.requires_grad:
                        self._used[shard] = False
                        gathered.register_post_accumulate_grad_hook(partial(self._mark_used, shard))  # type: ignore[no-untyped-call]
                module.reshard()

    def _mark_used(self, shard: Tensor, _: Tensor) -> None:
        self._used[shard] = True

    def _drop_unused_gradients(self) -> None:
        """FSDP gives a zero gradient to a parameter that no rank used, and AdamW would still move it."""
        if self._used:
            for shard, by_rank in zip(self._used, self._gather(*self._used.values()), strict=True):
                if not any(by_rank):
                    shard.grad = None
                elif shard.grad is None:
                    raise ModelError(
                        "FSDP did not reduce the gradients, because it can't find tensors in this model's output; "
                        "return a transformers ModelOutput, or use --parallel ddp"
                    )

    def _use_less_memory(self, batch_size: int) -> None:
        size = min(self.micro_batch or batch_size, batch_size)
        if size == 1:
            raise MemoryError("the process exceeds --max-memory")
        self.micro_batch, self._over_memory = (size + 1) // 2, False
        self._learner.warn("memory", f"over --max-memory; continuing with --micro-batch {self.micro_batch}")

    def _gather(self, *values: int) -> list[list[int]]:
        """Return, for each value, the list of what every rank passed."""
        own = torch.tensor(values, dtype=torch.int64, device="cpu")
        return gather_rows(own, self._group).T.tolist()
