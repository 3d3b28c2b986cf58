"""Let rank 0 run the model by itself, while the other ranks wait for its orders."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn

from geo_diloco.devices.memory import is_dtensor
from geo_diloco.devices.shards import is_later_replica
from geo_diloco.learner.distributed.calls import RankCalls
from geo_diloco.learner.state.fsdp import fsdp_modules, reshard
from geo_diloco.numerics.fragments import TensorSpec
from geo_diloco.numerics.parameters import plain_modules, plain_name


class _Override(NamedTuple):
    module: nn.Module
    name: str
    spec: TensorSpec
    values: Tensor

    @property
    def parameter(self) -> Tensor:
        return self.module.get_parameter(self.name)

    def apply_if_whole(self) -> None:
        if not is_dtensor(self.parameter):
            self.spec.select(self.parameter.data).copy_(self.values)


class SoloPasses:
    """Created on every rank. With FSDP, the other ranks supply their shards of each module that rank 0 calls."""

    def __init__(self, model: nn.Module, calls: RankCalls) -> None:
        self._model = model
        self._calls = calls
        self._overrides: list[_Override] = []
        self._sharded: list[Any] = fsdp_modules(model)
        self._is_in_other_copy = any(map(is_later_replica, model.parameters()))
        calls.operations["gather_module"] = self._gather

    @contextmanager
    def running(self) -> Iterator[None]:
        """Use this on rank 0, between two steps, for forward passes without gradients."""
        with ExitStack() as stack:
            stack.callback(self._overrides.clear)
            for index, module in enumerate(self._sharded):
                stack.enter_context(module.register_forward_pre_hook(partial(self._order, index), prepend=True))
            if self._sharded:
                root = self._sharded[0]
                stack.enter_context(root.get_input_embeddings().register_forward_pre_hook(self._order_root))
                # The next backward pass would otherwise prefetch the modules of these passes, on this rank only.
                stack.callback(root.reset_iter_state)
            yield

    def override(self, specs: Sequence[TensorSpec], vector: Tensor) -> None:
        """Give the next passes other values for a fragment, without sending them to the ranks.

        They replace rank 0's gathered copies. Parameters that are not sharded change, and the caller restores those.
        """
        reshard(self._model)
        modules = dict(plain_modules(self._model))
        self._overrides.clear()
        for spec in specs:
            owner, _, name = plain_name(spec.name).rpartition(".")
            self._overrides.append(_Override(modules[owner], name, spec, spec.view(vector)))
        for each in self._overrides:
            each.apply_if_whole()

    def _order(self, index: int, *_: object) -> None:
        self._sharded[index].reshard()
        waiting = [each for each in self._overrides if is_dtensor(each.parameter)]
        self._calls.order("gather_module", index)
        for each in waiting:
            each.apply_if_whole()

    def _order_root(self, embeddings: nn.Module, *_: object) -> None:
        """peft's `generate` does not call the root, which holds the embeddings."""
        if any(map(is_dtensor, embeddings.parameters())):
            self._order(0)

    def _gather(self, index: int) -> None:
        if self._is_in_other_copy:
            return
        module = self._sharded[index]
        module.reshard()  # a module that is still gathered would skip the collective
        module.unshard()
        if not self._calls.group.is_leader:
            module.reshard()
