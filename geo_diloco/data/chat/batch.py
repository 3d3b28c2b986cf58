"""A batch of packed examples, and the operations that treat it and a plain batch of tokens alike."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from geo_diloco.data.chat.packing import PADDING, START, TOKEN, TRAINED
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec

IGNORED = -100
"""The label of a token that is not trained on."""
DEVICE_LENGTH_STEP = 64
"""On an accelerator, lengths are multiples of this, because some kernels build a plan for each new shape."""


@dataclass(frozen=True)
class MaskedBatch:
    """Packed sequences. They stay on the CPU, so counting their labels never waits for an accelerator."""

    rows: Tensor
    """int64 [batch, sequence], with the flags of `packing`."""
    is_packed: bool
    device: torch.device = torch.device("cpu")  # noqa: RUF009 - immutable
    length_step: int = 1
    """Trimming leaves a multiple of this many columns, or all of them."""
    num_tokens: int | None = None
    """What a part of a sequence counts for. By default, a batch counts with all its padding."""

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, rows: slice) -> MaskedBatch:
        return replace(self, rows=self.rows[rows])

    @property
    def shape(self) -> torch.Size:
        return self.rows.shape

    def numel(self) -> int:
        return self.num_tokens or self.rows.numel()

    def to(self, device: torch.device) -> MaskedBatch:
        step = 1 if torch.device(device).type == "cpu" else DEVICE_LENGTH_STEP
        return replace(self, device=device, length_step=max(step, self.length_step))

    def tensor_split(self, count: int) -> list[MaskedBatch]:
        return [replace(self, rows=rows) for rows in self.rows.tensor_split(count)]

    def inputs(self, *, trim: bool = True) -> dict[str, Tensor]:
        """Return a causal language model's arguments. `trim` drops the columns that hold only padding.

        transformers keeps packed examples apart only if it gets position ids, no attention mask and no cache.
        """
        rows = self.rows
        if trim:
            longest = int((rows & PADDING == 0).sum(dim=1).max())
            rows = rows[:, : math.ceil(longest / self.length_step) * self.length_step]
        inputs = {"input_ids": rows & TOKEN, "labels": torch.where(rows & TRAINED != 0, rows & TOKEN, IGNORED)}
        if self.is_packed:
            places = torch.arange(rows.shape[1]).expand_as(rows)
            inputs["position_ids"] = places - torch.where(rows & START != 0, places, 0).cummax(dim=1).values
        else:
            inputs["attention_mask"] = (rows & PADDING == 0).long()
        return {name: tensor.to(self.device) for name, tensor in inputs.items()}


Batch = Tensor | MaskedBatch


def as_batch(rows: Tensor, spec: DataSpec) -> Batch:
    """Interpret the sequences that a run's data source gave."""
    if spec.mask_documents:
        return _with_documents_apart(rows, spec.end_token)
    return rows if spec.chat is None else MaskedBatch(rows, bool(spec.chat.packing))


def _with_documents_apart(rows: Tensor, end_token: int | None) -> MaskedBatch:
    """A document's first token is not trained on, since nothing of that document precedes it."""
    if end_token is None:
        raise DataError("outside a real run, data.mask_documents needs data.end_token; set it to that token's id")
    is_start = torch.ones_like(rows, dtype=torch.bool)
    is_start[:, 1:] = rows[:, :-1] == end_token
    return MaskedBatch(rows | torch.where(is_start, START, TRAINED), is_packed=True)


def at_full_length(batch: Batch) -> Batch:
    """Return a batch that is never trimmed."""
    return replace(batch, length_step=batch.shape[1]) if isinstance(batch, MaskedBatch) else batch


def model_inputs(batch: Batch, *, trim: bool = True) -> dict[str, Tensor]:
    return batch.inputs(trim=trim) if isinstance(batch, MaskedBatch) else {"input_ids": batch, "labels": batch}


def row_inputs(row: NDArray[Any], spec: DataSpec) -> dict[str, Any]:
    """Return the model's arguments for one sequence, as lists."""
    inputs = model_inputs(as_batch(torch.from_numpy(row.astype("int64"))[None], spec), trim=False)
    return {name: each[0].tolist() for name, each in inputs.items()}


def loss_weight(batch: Batch) -> int:
    """Return the weight of the batch's mean loss: its label count, or its row count if all rows are fully labelled."""
    return int((batch.rows & TRAINED).count_nonzero()) if isinstance(batch, MaskedBatch) else len(batch)


def split_batch(batch: Batch, size: int) -> list[Batch]:
    return [batch[start : start + size] for start in range(0, len(batch), size)]
