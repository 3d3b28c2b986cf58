"""The `TrainingState` of a learner with several ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from torch import Tensor, nn

from geo_diloco.devices.memory import is_out_of_memory
from geo_diloco.devices.streams import Wait
from geo_diloco.errors import RunDirError
from geo_diloco.learner.checkpoint.store import LearnerCheckpoint, WaitForShards, open_checkpoint
from geo_diloco.learner.distributed.calls import RankCalls, mark_shared
from geo_diloco.learner.distributed.files import RankFiles
from geo_diloco.learner.distributed.readers import checkpoint_readers
from geo_diloco.learner.distributed.solo import SoloPasses
from geo_diloco.learner.distributed.stalls import watching_steps
from geo_diloco.learner.distributed.weights import DistributedWeights
from geo_diloco.learner.state.fsdp import reshard
from geo_diloco.learner.state.masters import MasterWeights
from geo_diloco.learner.training_state import LoadFragment, Optimizers, TrainingState
from geo_diloco.numerics.fragments import Layout


class ShardsBegun(NamedTuple):
    wait: WaitForShards
    not_saved: list[str]
    is_staged: bool
    """Whether every rank had the memory to write in the background."""


class DistributedState(TrainingState):
    """Created on every rank. Rank 0's `Learner` calls it, and each call acts on all ranks."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Optimizers,
        layout: Layout,
        calls: RankCalls,
        files: RankFiles,
        has_room: Callable[[int, int], bool] = lambda num_bytes, ranks: True,
    ) -> None:
        """`has_room` says whether main memory can take some bytes more for each of a number of ranks."""

        def weights(masters: MasterWeights, layout: Layout) -> _OrderedWeights:
            self._shards = DistributedWeights(model, calls.group, masters, layout)
            return _OrderedWeights(calls, self._shards)

        super().__init__(model, optimizers, layout, weights=weights)
        self._has_room = has_room
        self._shared_anchors: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        import_module("geo_diloco.learner.checkpoint.shard_storage")  # slow; must not count as a checkpoint's pause
        self._calls, self._files = calls, files
        self.solo = SoloPasses(model, calls)
        self.saved.set_rank(calls.group.rank, calls.group.size)
        self.write_shards = partial(calls.order, "write_shards")
        calls.operations.update(
            local=self._run_local,
            set_rate_factor=super().set_rate_factor,
            replace_beta1=super().replace_beta1,
            replace_weight_decay=super().replace_weight_decay,
            write_buffers=super().write_buffers,
            write_shards=self._write_shards,
            restore=self._restore,
            share_anchor=self._shards.share_anchor,
            load_anchors=self._load_anchors,
        )

    def watching_steps(self, steps: Callable[[], int]) -> AbstractContextManager[None]:
        """Exit the process if a step in the block hangs. Use it on every rank, with the count of finished steps."""
        return watching_steps(self._calls, self.model, self._shards.device, steps)

    def share_anchors(self, anchors: Sequence[Tensor]) -> None:
        for fragment, anchor in enumerate(anchors):
            if self._shards.is_sharded and self._shared_anchors.get(fragment) is not anchor:
                self._shared_anchors[fragment] = anchor
                with self._calls.ordering("share_anchor", fragment):
                    self._shards.share_anchor(fragment, self.layout.split(fragment, anchor)[0])

    @contextmanager
    def measuring(self, anchors: Sequence[Tensor]) -> Iterator[LoadFragment]:
        """Each rank of the first copy of the model loads its own shards of the anchors, and rank 0 runs the model."""
        self.share_anchors(anchors)
        try:
            with self._calls.ordering("load_anchors"):
                has_loaded = self._load_anchors(anchors)
            if not has_loaded:
                raise MemoryError("a rank has no room for a copy of its weights")
            with self.solo.running():
                yield self._load_trial
        finally:
            self._on_all_ranks("_put_back")

    def _load_anchors(self, anchors: Sequence[Tensor] = ()) -> bool:
        """Return whether all ranks had the memory. Only rank 0 passes the anchors."""
        has_room = True
        reshard(self.model)
        if self._shards.is_in_first_copy:
            try:
                self._put_aside()
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error):
                    raise
                has_room = False
            else:
                self._shards.load_anchors([self._load_buffers(*each) for each in enumerate(anchors)])
        return all(self._calls.group.all_gather(has_room))

    def _load_trial(self, fragment: int, vector: Tensor) -> None:
        parameters = self._load_buffers(fragment, vector)
        self.solo.override(self.layout.without_buffers().of(fragment), parameters)

    def write_buffers(self, fragment: int, values: Tensor) -> None:
        """Write the buffers on every rank. As in DDP, rank 0's values replace those of the other ranks."""
        self._calls.order("write_buffers", fragment, values.clone())  # a view would be sent with its whole fragment

    def find_nonfinite(self) -> str | None:
        return next(filter(None, self._on_all_ranks("find_nonfinite")), None)

    def reset(self) -> None:
        self._on_all_ranks("reset")

    def start_schedule(self, factor: float) -> None:
        self._on_all_ranks("start_schedule", factor)

    def set_rate_factor(self, factor: float) -> None:
        self._calls.defer("set_rate_factor", factor)

    def replace_beta1(self, old: float, new: float) -> None:
        self._calls.defer("replace_beta1", old, new)

    def replace_weight_decay(self, old: float, new: float) -> None:
        self._calls.defer("replace_weight_decay", old, new)

    def offload_bytes(self) -> int:
        """Return the host memory that offloading needs, for all ranks on rank 0's machine."""
        return sum(self._on_all_ranks("offload_bytes")[: self._calls.group.local_size])

    def offload(self) -> bool:
        return all(self._on_all_ranks("offload"))

    def reload(self) -> bool:
        return all(self._on_all_ranks("reload"))

    def restore(self, checkpoint: LearnerCheckpoint) -> None:
        self._calls.order("restore", checkpoint.path)

    def shared(self, function: Callable[[], None]) -> Callable[[], None]:
        """Register a function on every rank. Return the call with which rank 0 runs it on all of them."""
        name = function.__name__
        self._calls.operations[name] = partial(self._calls.gather, name, function)
        return partial(self._calls.order, name)

    def _on_all_ranks(self, method: str, *arguments: object) -> list[Any]:
        return list(self._calls.order("local", method, *arguments))

    def _run_local(self, method: str, *arguments: object) -> list[Any]:
        reshard(self.model)
        return self._calls.gather(method, partial(getattr(TrainingState, method), self, *arguments))

    def _write_shards(self, draft: Path) -> ShardsBegun:
        """Training waits only for a copy in main memory. A rank that has no room for one writes its file first."""
        from geo_diloco.learner.checkpoint.shard_storage import divide_shards

        group = self._calls.group
        self.masters.refresh()
        tensors, extra = self.saved.capture_rank()
        try:
            shards = divide_shards(tensors, extra, group.process_group)
        except RunDirError as error:
            mark_shared(error)
            raise
        is_staged = False
        if self._has_room(shards.num_bytes, group.local_size):
            with suppress(OSError, MemoryError):  # the system refused the memory after all
                shards.stage()
                is_staged = True
        wait = self._files.collect(draft, shards.write, at_once=not is_staged)
        return ShardsBegun(wait, list(extra["not_saved"]), all(group.all_gather(is_staged)))

    def _restore(self, path: Path) -> None:
        readers = partial(checkpoint_readers, path, self.masters.parameters, self._shards.regions_by_rank)
        own = self._files.distribute(path, "checkpoint", readers)
        self._calls.gather("restore", lambda: TrainingState.restore(self, open_checkpoint(own)))
        self._files.remove_copy("checkpoint")


class _OrderedWeights:
    """`Weights` for rank 0. The other ranks join each call without vectors."""

    def __init__(self, calls: RankCalls, weights: DistributedWeights) -> None:
        self._calls = calls
        self._weights = weights
        self.device = weights.device
        calls.operations.update(read=weights.read, start_read=weights.start_read, write=weights.write)
        calls.operations.update(prepare_add=weights.prepare_add, add=weights.add)

    def read(self, fragment: int, *, minus: Tensor | None = None, out: Tensor | None = None) -> Tensor:
        with self._calls.ordering("read", fragment):
            return self._weights.read(fragment, minus=minus, out=out)

    def start_read(self, fragment: int, out: Tensor) -> Wait:
        with self._calls.ordering("start_read", fragment):
            return self._weights.start_read(fragment, out)

    def write(self, fragment: int, vector: Tensor, *, plus: Tensor | None = None) -> None:
        with self._calls.ordering("write", fragment):
            self._weights.write(fragment, vector, plus=plus)

    def prepare_add(self, fragment: int, vector: Tensor, computed: Future[Any]) -> Future[Any]:
        with self._calls.ordering("prepare_add", fragment):
            return self._weights.prepare_add(fragment, vector, computed)

    def add(self, fragment: int, vector: Tensor) -> Wait:
        with self._calls.ordering("add", fragment):
            return self._weights.add(fragment, vector)
