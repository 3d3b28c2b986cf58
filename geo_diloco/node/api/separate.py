"""The `Peer` of a rank that joins without the other ranks of its job."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch import nn

from geo_diloco.config import PeerConfig
from geo_diloco.config.listen import offset_port
from geo_diloco.devices.accelerators import accelerator_type
from geo_diloco.errors import UserError
from geo_diloco.learner.integrations.hooks import unwrap_optimizers
from geo_diloco.learner.integrations.meter import TokenCount
from geo_diloco.learner.step import Learner
from geo_diloco.learner.training_state import Optimizers
from geo_diloco.node.api.fitting import RunCheck
from geo_diloco.node.api.peer import Peer
from geo_diloco.node.machine.gpus import usable_gpus
from geo_diloco.runtime.wire.invite import Invite

if TYPE_CHECKING:
    from geo_diloco.learner.integrations.trainer import LearnerCallback


class SeparatePeer(Peer):
    """Refuses a model that spans ranks, because the run's updates would reach only this rank's copy."""

    def __init__(self, invite: Invite, config: PeerConfig, reason: str, accept: RunCheck = lambda *_: None) -> None:
        self._reason, self._is_fallback = reason, config.parallel is None
        self._has_trainer = False
        rank = os.environ.get("LOCAL_RANK", "")
        metrics = offset_port(config.metrics, 2 * int(rank) if rank.isdecimal() else 0)  # odd offsets are for standbys
        changes = {"parallel": "off", "device": _device(config.device), "metrics": metrics}
        super().__init__(invite, config.model_copy(update=changes), accept)

    def _open(self) -> None:
        super()._open()
        if self._is_fallback:
            advice = 'pass parallel="off" to join if that is intended, or "ddp" or "fsdp" to make all ranks one peer'
            self._session.log.note(
                "ranks", f"this rank is a separate peer, because {self._reason}; {advice}", level="warning"
            )

    def learner(self, model: nn.Module, optimizer: Optimizers, *, sets_learning_rate: bool = True) -> Learner:
        if isinstance(model, nn.Module) and _spans_ranks(model):  # first, because no other remedy would help
            raise self._refusal()
        learner = super().learner(model, optimizer, sets_learning_rate=sets_learning_rate)
        check_once = cache(lambda: self._check_wrappers(model))
        for each in unwrap_optimizers(optimizer):
            each.register_step_pre_hook(lambda *_: check_once())
        return learner

    def trainer_callback(self, *, tokens: TokenCount = None) -> LearnerCallback:
        self._has_trainer = True
        return super().trainer_callback(tokens=tokens)

    def _check_wrappers(self, model: nn.Module) -> None:
        """Before the first optimizer step, look for wrappers that were added later or hidden, as Trainer does."""
        if self._session.is_closed or not dist.is_initialized():
            return
        if _spans_ranks(model):
            raise self._refusal()
        own = set(model.parameters())
        if all(own.isdisjoint(wrapper.parameters()) for wrapper in _ddp_wrappers(gc.get_objects())):
            return
        # A loop that joins on rank 0 alone may pass `ddp.module` and broadcast the weights itself.
        if self._has_trainer or (self._is_fallback and (dist.get_rank() != 0 or self._hooks is not None)):
            raise self._refusal()
        text = "the run updates only this rank's copy of a DDP model; broadcast its weights after every learner.step"
        self._session.log.note("ranks", text, level="warning")

    def _refusal(self) -> UserError:
        return UserError(
            f"the model is replicated or sharded across ranks, but this rank is a separate peer ({self._reason}), so "
            'their weights would diverge; call join on every rank with the same invite and parallel="ddp" or "fsdp"'
        )


def _device(wanted: str) -> str:
    """Return the device for a rank that joins as its own peer.

    Such ranks run no collectives, so they may share a GPU or use MPS.
    """
    kind = accelerator_type()
    if wanted not in ("auto", kind):
        return wanted
    gpus, rank = usable_gpus(), os.environ.get("LOCAL_RANK", "")
    if gpus and rank.isdecimal() and int(rank) not in gpus:
        return f"{kind}:{gpus[int(rank) % len(gpus)]}"
    return "mps" if kind == "mps" else wanted


def _spans_ranks(model: nn.Module) -> bool:
    # FSDP modules hold plain parameters between their forward and backward passes.
    return (
        bool(_ddp_wrappers(model.modules()))
        or any(hasattr(p, "device_mesh") and p.device_mesh.size() > 1 for p in model.parameters())
        or any(map(_is_under_fsdp, model.modules()))
    )


def _is_under_fsdp(module: nn.Module) -> bool:
    """The public classes identify a wrapper. Only torch's private mark also identifies a module inside one."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    is_wrapper = fsdp is not None and isinstance(module, (fsdp.FSDPModule, fsdp.FullyShardedDataParallel))
    return is_wrapper or bool(getattr(module, "_is_fsdp_managed_module", False))


def _ddp_wrappers(objects: Iterable[Any]) -> list[nn.Module]:
    """Return the `DistributedDataParallel` modules among `objects` that span several ranks.

    This avoids `isinstance`, which would run the code of proxy objects.
    """
    wrappers = [each for each in objects if issubclass(type(each), nn.parallel.DistributedDataParallel)]
    return [each for each in wrappers if hasattr(each, "process_group") and each.process_group.size() > 1]
