"""Let rank 0 run the model by itself, while the other ranks wait for its orders."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import nn

from geo_diloco.training.checkpoint.contents import is_dtensor
from geo_diloco.training.distributed.calls import RankCalls
from geo_diloco.training.state.fsdp import fsdp_modules


class SoloPasses:
    """Created on every rank. With FSDP, the other ranks supply their shards of each module that rank 0 calls."""

    def __init__(self, model: nn.Module, calls: RankCalls) -> None:
        self._calls = calls
        self._sharded: list[Any] = fsdp_modules(model)
        calls.operations["gather_module"] = self._gather

    @contextmanager
    def running(self) -> Iterator[None]:
        """Use this on rank 0, between two steps, for forward passes without gradients."""
        with ExitStack() as stack:
            for index, module in enumerate(self._sharded):
                stack.enter_context(module.register_forward_pre_hook(partial(self._order, index), prepend=True))
            if self._sharded:
                root = self._sharded[0]
                stack.enter_context(root.get_input_embeddings().register_forward_pre_hook(self._order_root))
                # The next backward pass would otherwise prefetch the modules of these passes, on this rank only.
                stack.callback(root.reset_iter_state)
            yield

    def _order(self, index: int, *_: object) -> None:
        self._calls.order("gather_module", index)

    def _order_root(self, embeddings: nn.Module, *_: object) -> None:
        """peft's `generate` does not call the root, which holds the embeddings."""
        if any(map(is_dtensor, embeddings.parameters())):
            self._order(0)

    def _gather(self, index: int) -> None:
        module = self._sharded[index]
        module.reshard()  # a module that is still gathered would skip the collective
        module.unshard()
        if not self._calls.group.is_leader:
            module.reshard()
