"""A peer's share of the corpus as a PyTorch dataset, for Accelerate and `transformers.Trainer`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from multiprocessing.context import get_spawning_popen
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import IterableDataset, get_worker_info

from geo_diloco.data.chat.batch import Batch, MaskedBatch, model_inputs
from geo_diloco.data.chat.packing import START, TRAINED
from geo_diloco.errors import UserError
from geo_diloco.learner.integrations.hooks import TrainingFinished
from geo_diloco.manifest import ChatSpec

_NO_WORKERS = (
    "peer.dataset() cannot be read in a worker process, because the peer tracks the position in the data; set "
    "num_workers=0 (dataloader_num_workers=0 for Trainer). The peer already reads ahead in the background"
)


class PeerDataset(IterableDataset[dict[str, Tensor]]):
    """Yields single sequences. A new iterator continues where the previous one stopped.

    Accelerate reads an iterable dataset on rank 0 and dispatches its batches, so `batches` is None on other ranks.
    """

    def __init__(self, batches: Callable[[], Iterator[Batch]] | None, *, chat: ChatSpec | None = None) -> None:
        self._batches, self._chat = batches, chat
        self._rows: Iterator[dict[str, Tensor]] = iter(())
        self._last: dict[str, Tensor] | None = None

    def __getstate__(self) -> object:
        if get_spawning_popen() is not None:  # a worker that is not forked gets its dataset as a pickle
            raise UserError(_NO_WORKERS)
        return super().__getstate__()

    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        if get_worker_info() is not None:
            raise UserError(_NO_WORKERS)
        if self._batches is None:
            raise UserError(
                "only rank 0 can read peer.dataset(); let Accelerate dispatch its batches (dispatch_batches=True, "
                "the default), or iterate over peer.batches() on every rank"
            )
        is_empty = True
        for row in self._read_rows(self._batches()):
            is_empty, self._last = False, row
            yield dict(row)
        if is_empty:  # the peer is leaving, and Accelerate fails on an epoch without data
            if not dist.is_initialized() or dist.get_world_size() == 1:
                raise TrainingFinished
            while self._last is not None:  # rank 0 cannot raise alone; all ranks stop within one step
                yield dict(self._last)

    def check_collator(self, collate: Callable[[list[dict[str, Tensor]]], Any]) -> None:
        """Raise UserError if a collator would lose a chat run's masks, or let packed examples attend to each other."""
        if self._chat is None:
            return
        inputs = MaskedBatch(torch.tensor([[START | 5, TRAINED | 6] * 2]), bool(self._chat.packing)).inputs()
        collated = collate([{name: each[0].clone() for name, each in inputs.items()}])
        is_kept = all(name in collated and torch.equal(collated[name], each) for name, each in inputs.items())
        if not is_kept or (self._chat.packing and collated.get("attention_mask") is not None):
            raise UserError(
                "this trainer's collator changes the labels, position ids or attention mask of peer.dataset(); pass "
                "data_collator=transformers.default_data_collator, and set remove_unused_columns=False"
            )

    def _read_rows(self, batches: Iterator[Batch]) -> Iterator[dict[str, Tensor]]:
        yield from self._rows
        for batch in batches:
            inputs = model_inputs(batch, trim=False)
            self._rows = iter([{name: each[row] for name, each in inputs.items()} for row in range(len(batch))])
            yield from self._rows

    def __reduce__(self) -> NoReturn:
        raise UserError(_NO_WORKERS)
