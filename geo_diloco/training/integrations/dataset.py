"""A peer's share of the corpus as a PyTorch dataset, for Accelerate and `transformers.Trainer`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NoReturn

from torch import Tensor
from torch.utils.data import IterableDataset, get_worker_info

from geo_diloco.errors import UserError

_NO_WORKERS = (
    "peer.dataset() cannot be read in a worker process, because the peer tracks the position in the data; set "
    "num_workers=0 (dataloader_num_workers=0 for Trainer). The peer already reads ahead in the background"
)


class PeerDataset(IterableDataset[dict[str, Tensor]]):
    """Yields single sequences. A new iterator continues where the previous one stopped.

    Accelerate reads an iterable dataset on rank 0 and dispatches its batches, so `batches` is None on other ranks.
    """

    def __init__(self, batches: Callable[[], Iterator[Tensor]] | None) -> None:
        self._batches = batches
        self._rows: Iterator[Tensor] = iter(())

    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        if get_worker_info() is not None:
            raise UserError(_NO_WORKERS)
        if self._batches is None:
            raise UserError(
                "only rank 0 can read peer.dataset(); let Accelerate dispatch its batches (dispatch_batches=True, "
                "the default), or iterate over peer.data() on every rank"
            )
        batches = self._batches()
        while True:
            for row in self._rows:
                yield {"input_ids": row, "labels": row}
            if (batch := next(batches, None)) is None:
                return
            self._rows = iter(batch)

    def __reduce__(self) -> NoReturn:
        raise UserError(_NO_WORKERS)
