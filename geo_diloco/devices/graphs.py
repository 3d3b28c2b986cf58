"""Record a function's kernels in CUDA graphs, so that one launch repeats them all."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, NamedTuple

import torch
from torch import Tensor

from geo_diloco.devices.memory import tensors_in
from geo_diloco.devices.streams import side_stream

GRAPHS_MAX = 32
"""Further shapes run as usual, since replacing graphs all the time would cost more than they save."""
MISSES_MAX = 100
"""After this many calls in a row without a graph, the old shapes count as gone, and the cache begins anew."""


class _Recording(NamedTuple):
    replay: Callable[[], None]
    inputs: list[Tensor]
    result: Any


def has_graphs(device: torch.device) -> bool:
    return device.type == "cuda"


def is_recording() -> bool:
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]


class GraphCache:
    """Calls a function as usual for new shapes, records its second call with them, and replays all later ones.

    The function must depend on nothing but its variant, the tensors in its arguments, and tensors that never move.
    All graphs share their memory, so a result is valid only until the next call.
    """

    def __init__(self, device: torch.device) -> None:
        self._record = graph_recorder(device)
        self._recordings: dict[Hashable, _Recording] = {}
        self._missed: deque[Hashable] = deque(maxlen=MISSES_MAX)
        self._misses_in_a_row = 0

    def call[R](self, function: Callable[..., R], *arguments: Any, variant: Hashable) -> R:
        inputs = list(tensors_in(arguments))
        key = (variant, *(each.shape for each in inputs))
        self._misses_in_a_row = 0 if key in self._recordings else self._misses_in_a_row + 1
        if self._misses_in_a_row > MISSES_MAX:
            self._recordings.clear()
        if (recording := self._recordings.get(key)) is None:
            is_new = key not in self._missed  # such a call may compile, or choose kernels by timing them
            if is_new or len(self._recordings) >= GRAPHS_MAX:
                self._missed.append(key)
                return function(*arguments)
            self._misses_in_a_row = 0
            fixed = deepcopy(arguments)
            replay, recorded = self._record(lambda: function(*fixed))
            recording = self._recordings[key] = _Recording(replay, list(tensors_in(fixed)), recorded)
        for target, source in zip(recording.inputs, inputs, strict=True):
            target.copy_(source)
        recording.replay()
        result: R = recording.result
        return result


def graph_recorder(device: torch.device) -> Callable[[Callable[[], Any]], tuple[Callable[[], None], Any]]:
    """Return a function that records a call without executing its kernels, and returns its replay and its result."""
    stream = side_stream(device, "graphs")
    latest: list[torch.cuda.CUDAGraph] = []  # a pool lives only as long as one of its graphs

    def record(function: Callable[[], Any]) -> tuple[Callable[[], None], Any]:
        graph = torch.cuda.CUDAGraph()
        torch.cuda.empty_cache()  # during a recording, the allocator can't
        stream.wait_stream(torch.cuda.current_stream(device))
        with torch.cuda.stream(stream), _refusing_to_wait():
            # Another thread may wait for a copy of a fragment meanwhile.
            graph.capture_begin(pool=latest[0].pool() if latest else None, capture_error_mode="thread_local")
            try:
                result = function()
            finally:
                graph.capture_end()
        torch.cuda.current_stream(device).wait_stream(stream)
        latest[:] = [graph]
        return graph.replay, result

    return record


@contextmanager
def _refusing_to_wait() -> Iterator[None]:
    """Make torch raise an error before a call that waits for the device. The call itself would break the recording."""
    before = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(action="ignore"):  # torch calls the mode a prototype
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(before)
