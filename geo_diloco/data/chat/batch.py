"""A batch of packed examples, and the operations that treat it and a plain batch of tokens alike."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import pad

from geo_diloco.data.chat.packing import PADDING, START, TOKEN, TRAINED
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec

IGNORED = -100
"""The label of a token that is not trained on."""
DEVICE_LENGTH_STEP = 64
"""On an accelerator, lengths are multiples of this, because some kernels build a plan for each new shape."""
LABEL_STEPS = 16
"""A staged batch's labels are padded to a multiple of this fraction of its tokens."""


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

    def staged(self, upload: Callable[[Tensor], Tensor]) -> StagedBatch:
        """Prepare a pass on the host. `upload` takes each tensor to the device."""
        inputs = replace(self, device=torch.device("cpu")).inputs()
        size = inputs["labels"].numel()
        places = label_places(inputs["labels"])
        step = math.ceil(size / LABEL_STEPS)
        places = pad(places, (0, max(1, math.ceil(len(places) / step)) * step - len(places)))
        offsets = None
        if self.is_packed:
            starts = (inputs["position_ids"].flatten() == 0).nonzero().flatten()
            capacity = 1 << len(starts).bit_length()
            offsets = upload(pad(starts, (0, capacity - len(starts)), value=size).int())
        return StagedBatch({name: upload(each) for name, each in inputs.items()}, upload(places), offsets)


class StagedBatch(NamedTuple):
    """A `MaskedBatch` on its device, padded to one of few shapes. A pass over it needs nothing else from the host.

    labels   -  7  8  -  4  -        places   1 2 4 0
    START    1  .  .  1  .  1        offsets  0 3 5 6
    """

    inputs: dict[str, Tensor]
    places: Tensor
    """The result of `label_places`, and then zeros."""
    offsets: Tensor | None
    """Where the examples begin if the rows are packed, and then the number of tokens."""

    @property
    def is_packed(self) -> bool:
        return self.offsets is not None


Batch = Tensor | MaskedBatch


def label_places(labels: Tensor) -> Tensor:
    """Return the places of the labels that an earlier token predicts, in rows that are laid end to end."""
    is_label = labels != IGNORED
    is_label[:, 0] = False
    return is_label.flatten().nonzero().flatten()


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


def model_inputs(batch: Batch | StagedBatch, *, trim: bool = True) -> dict[str, Tensor]:
    if isinstance(batch, StagedBatch):
        return dict(batch.inputs)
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
