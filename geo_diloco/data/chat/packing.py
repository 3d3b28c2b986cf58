"""Pack whole examples into sequences of equal length.

A packed sequence is one uint32 array. Its high bits hold flags, so it passes through the token cache and the data
loader like any other sequence. Bits 0 to 28 are the token id. This row holds two conversations and padding:

    token     <user>  Hi  <asst>  Hello  <end>  <user>  Bye  <asst>  Bye  <end>  <pad>  <pad>
    START       1     .     .       .      .      1      .     .      .     .      1      .
    TRAINED     .     .     .       1      1      .      .     .      1     1      .      .
    PADDING     .     .     .       .      .      .      .     .      .     .      1      1
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

TRAINED = 1 << 31
"""The flag bit of a token that counts towards the loss."""
START = 1 << 30
"""The flag bit of a token that begins an example or the padding."""
PADDING = 1 << 29
TOKEN = PADDING - 1
"""Mask for the token id."""
CANDIDATES = 48
"""The number of extra examples, beyond those that fit, that are considered when filling a sequence."""


def plan_rows(lengths: Sequence[int], capacity: int) -> list[list[int]]:
    """Group examples, by index, into rows of at most `capacity` tokens.

    A row takes the longest remaining example, and the subset of the next ones that fills it best. Unlike best-fit
    decreasing, this mixes lengths within a row, and fills rows even if all examples are about equally long.
    """
    waiting, is_placed = deque(range(len(lengths))), [False] * len(lengths)
    rows = []
    for longest in sorted(waiting, key=lambda index: -lengths[index]):
        if is_placed[longest]:
            continue
        is_placed[longest], room = True, capacity - lengths[longest]
        candidates, total, extra = [], 0, 0
        while waiting and extra < CANDIDATES:
            if not is_placed[index := waiting.popleft()]:
                candidates.append(index)
                total += lengths[index]
                extra += total > room
        chosen = [candidates[place] for place in _best_subset([lengths[index] for index in candidates], room)]
        for index in chosen:
            is_placed[index] = True
        waiting.extend(index for index in candidates if not is_placed[index])
        rows.append([longest, *chosen])
    return rows


def _best_subset(lengths: list[int], room: int) -> list[int]:
    """Return the indices of the subset of `lengths` with the largest sum that does not exceed `room`.

    Each item of `sums` is a bit set, in which bit n means that some subset adds up to n.
    """
    sums, mask = [1], (2 << room) - 1
    for length in lengths:
        sums.append((sums[-1] | sums[-1] << length) & mask)
    left, chosen = sums[-1].bit_length() - 1, []
    for place in reversed(range(len(lengths))):
        if not sums[place] >> left & 1:
            chosen.append(place)
            left -= lengths[place]
    return chosen


def pack(examples: Sequence[NDArray[np.uint32]], length: int, *, pad: int, together: bool) -> NDArray[np.uint32]:
    """Return padded rows. Unless `together`, each holds one example."""
    plan = plan_rows(list(map(len, examples)), length) if together else [[index] for index in range(len(examples))]
    rows = np.full((len(plan), length), pad | PADDING, np.uint32)
    for row, indices in zip(rows, plan, strict=True):
        tokens = np.concatenate([examples[index] for index in indices])
        row[: len(tokens)] = tokens
        row[len(tokens) : len(tokens) + 1] |= START
    return rows


def split_examples(row: NDArray[np.uint32]) -> list[NDArray[np.uint32]]:
    """Return the examples of a packed row, without the padding."""
    row = row[row & PADDING == 0]
    return np.split(row, np.flatnonzero(row & START)[1:])
