"""Take steps that are smaller than a packed sequence, out of its whole examples.

An example counts for its own tokens and its share of its sequence's padding, so an epoch has as many tokens as in whole
sequences. A step cannot have exactly the wanted size. It counts for that size all the same, and the next steps make up
the difference, so that the syncer sees an even pace.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from geo_diloco.data.chat.batch import MaskedBatch
from geo_diloco.data.chat.packing import PADDING, TOKEN, pack, split_examples


class _Example(NamedTuple):
    tokens: NDArray[np.uint32]
    size: float
    """Its length, with its share of the padding."""


class StepSplitter:
    """`read` returns the next packed sequence, as a tensor of shape [1, length]."""

    def __init__(self, read: Callable[[], Tensor], length: int) -> None:
        self._read = read
        self._length = length
        self._waiting: deque[_Example] = deque()
        self._pad = 0
        self._uncounted = 0.0
        """The tokens that steps have held beyond those that they counted for. Negative if they held fewer."""

    def take(self, wanted: int) -> tuple[MaskedBatch, float]:
        """Return a step of about `wanted` tokens with at least one example, and the tokens that it really holds."""
        room = wanted - self._uncounted
        taken = [self._next()]
        held = self._waiting.popleft().size
        while held + self._next().size / 2 <= room:
            taken.append(self._next())
            held += self._waiting.popleft().size
        uncounted = self._uncounted + held - wanted
        excess = max(0, round(uncounted) - wanted)  # the examples are longer than the step
        self._uncounted = uncounted - excess
        rows = pack([each.tokens for each in taken], self._length, pad=self._pad, together=True)
        return MaskedBatch(torch.from_numpy(rows.astype(np.int64)), True, num_tokens=wanted + excess), held

    def _next(self) -> _Example:
        if not self._waiting:
            row = self._read()[0].numpy().astype(np.uint32)
            if row[-1] & PADDING:
                self._pad = int(row[-1] & TOKEN)
            examples = split_examples(row)
            scale = len(row) / sum(map(len, examples))
            self._waiting += (_Example(each, scale * len(each)) for each in examples)
        return self._waiting[0]
