"""Find and reshard a model's FSDP2 modules, without the slow import of FSDP."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from torch import nn

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule


def fsdp_modules(model: nn.Module) -> list[FSDPModule]:
    """Return the modules to which `fully_shard` was applied."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return [] if fsdp is None else [module for module in model.modules() if isinstance(module, fsdp.FSDPModule)]


def reshard(model: nn.Module) -> None:
    """Free the gathered parameters that FSDP keeps after a forward pass without a backward pass.

    Until then the model lists those copies as its parameters, and its next forward pass ignores changes to the shards.
    """
    for module in fsdp_modules(model):
        module.reshard()
