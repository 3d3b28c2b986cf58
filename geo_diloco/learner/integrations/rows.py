"""Divide the rows of a script's own data set among the learners, through the run's shares.

Only row numbers are leased. The script's loader still reads, collates and prefetches the rows, in any worker process.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import chain, repeat
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import BatchSampler, RandomSampler, Sampler, SequentialSampler, SubsetRandomSampler

from geo_diloco.manifest import DataSpec

TakeRows = Callable[[int, int], list[int]]
"""Given the size of the data set and a count, returns that many of this learner's next row numbers."""
_UNSEEN = -1


class RowSource:
    """Deals each epoch's shuffled rows into shares, as sequences of one number each."""

    def __init__(self, num_rows: int, spec: DataSpec) -> None:
        self.num_rows = num_rows
        self._spec = spec
        self._epoch = -1
        self._order: NDArray[Any] = np.arange(0)

    def sequences(self, share: int, epoch: int, cursor: int) -> Generator[tuple[NDArray[Any], int]]:
        if epoch != self._epoch:
            # Unlike NumPy's newer generators, this one gives the same order in every release.
            self._order = np.random.RandomState([self._spec.seed % 2**32, epoch]).permutation(self.num_rows)
            self._epoch = epoch
        rows = self._order[share :: self._spec.leased_shares]
        for position in range(cursor, len(rows)):
            yield rows[position : position + 1], position + 1


class LeasedSampler(Sampler[int]):
    """Replaces each distinct index of another sampler with the next leased row, and so keeps its length and repeats.

    GRPO's sampler     7 7 2 2  7 7 2 2  5 5 0 0
    leased rows        4   9             1   3
    this sampler       4 4 9 9  4 4 9 9  1 1 3 3
    """

    def __init__(self, pattern: Any, take: TakeRows, rows_at_once: int = 1) -> None:
        self._pattern = pattern
        is_subset = isinstance(pattern, SubsetRandomSampler)
        self.indices = pattern.indices if is_subset else range(len(pattern.data_source))
        self._is_subset = is_subset
        self._rows = chain.from_iterable(take(len(self.indices), count) for count in repeat(rows_at_once))

    def __len__(self) -> int:
        return len(self._pattern)

    def __iter__(self) -> Iterator[int]:
        replacements = np.full(len(self.indices), _UNSEEN)
        for index in range(len(self)) if self._is_subset else self._pattern:
            if replacements[index] == _UNSEEN:
                replacements[index] = next(self._rows)
            yield int(self.indices[int(replacements[index])])


def divide_loader(loader: Any, take: TakeRows) -> Sequence[int] | None:
    """Make a loader read leased rows, and return the indices of an epoch's rows.

    Return None for a stream, and for a sampler that chooses rows by their content, such as their class or length.
    """
    batches: Any = getattr(loader, "batch_sampler", None)
    while hasattr(batches, "batch_sampler"):  # Accelerate's wrappers
        batches = batches.batch_sampler
    if getattr(type(batches), "__iter__", None) is not BatchSampler.__iter__:
        return None
    sampler = batches.sampler
    is_uniform = isinstance(sampler, RandomSampler | SequentialSampler | SubsetRandomSampler)
    repeats = getattr(sampler, "mini_repeat_count", None)  # TRL samples each prompt several times
    if is_uniform or repeats:
        sampler = batches.sampler = LeasedSampler(sampler, take, max(1, batches.batch_size // (repeats or 1)))
    return sampler.indices if isinstance(sampler, LeasedSampler) else None
