"""`benchmarks.parts codec`: measure each codec's size, speed and end-to-end time to deliver a delta.

A machine's speed drifts, so speeds are relative to a large memcpy in the same run. Each is the median of several rounds
in which the codecs and the copy take turns. The delivery time (`to_peer`) is the sum of encoding, sending through a
relay and decoding. hivemind's codecs are measured too, called as its averager calls them.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from benchmarks.parts.connection import Wire, wire
from benchmarks.parts.deltas import TRAINING_BYTES, TrainedDeltas, pretrained_deltas, trained_deltas
from benchmarks.parts.hivemind_codecs import FLOAT16, QUANTILE_8BIT, UNIFORM_8BIT, HivemindCodec
from geo_diloco.bench.harness.usage import check_memory, timed
from geo_diloco.manifest import CodecSpec
from geo_diloco.manifest.codec_defaults import SPARSE_DOWN, SPARSE_UP
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.gate import cosine

CODECS = (
    CodecSpec(name="none", block=0),
    CodecSpec(name="bf16", block=0),
    CodecSpec(name="int8", block=256),
    CodecSpec(name="int4", block=64),
    CodecSpec(name="int4", block=256),
    SPARSE_DOWN,
    SPARSE_UP,
    CodecSpec(name="sparse", density=1 / 64),
)
HIVEMIND_CODECS = (FLOAT16, UNIFORM_8BIT, QUANTILE_8BIT)
COPY_BYTES = 256 << 20
NUM_LAYERS = 6


def measure_codecs(
    *,
    num_rounds: int,
    hidden_size: int,
    bytes_per_s: float,
    round_trip_s: float,
    say: Callable[[str], None],
    model: str | None = None,
) -> dict[str, Any]:
    """Return the memcpy speed, the link's settings, and `rows` with one entry per codec.

    Raises ConfigError if the model does not fit in memory.
    """
    torch.set_num_threads(1)  # a learner shares its machine with training
    if model is None:
        num_parameters = 10.0 * NUM_LAYERS * hidden_size**2  # per layer, 4 matrices for attention and 3 twice as large
        check_memory(f"--hidden-size {hidden_size}", TRAINING_BYTES * num_parameters)
        deltas = trained_deltas(hidden_size=hidden_size, num_layers=NUM_LAYERS, say=say)
    else:
        deltas = pretrained_deltas(model, say=say)
    codecs: dict[str, _TimedCodec] = {_name(spec): _FrameCodec(spec, deltas.layout.digest) for spec in CODECS}
    codecs |= {f"hivemind {name}": HivemindCodec(name) for name in HIVEMIND_CODECS}

    async def rounds() -> tuple[list[float], dict[str, CodecMeasurement]]:
        async with wire(bytes_per_s=bytes_per_s, round_trip_s=round_trip_s) as connection:
            return await _rounds(codecs, deltas.delta_N, connection, num_rounds, say)

    copy_s, timings = asyncio.run(rounds())
    copy_bytes_per_s = COPY_BYTES / statistics.median(copy_s)
    rows = [row_of(name, codecs[name], deltas, timings[name], copy_bytes_per_s) for name in codecs]
    return {
        "parameters": len(deltas.delta_N),
        "memcpy_gbytes_per_s": copy_bytes_per_s / 1e9,
        "link_mbit": bytes_per_s * 8 / 1e6,
        "link_rtt_ms": round_trip_s * 1000,
        "rows": with_shares(rows, of=f"hivemind {FLOAT16}"),
    }


@dataclass
class CodecMeasurement:
    """The seconds that each stage took, by repetition."""

    encode: list[float] = field(default_factory=list)
    send: list[float] = field(default_factory=list)
    decode: list[float] = field(default_factory=list)

    @property
    def to_peer_s(self) -> float:
        """The median time to encode, send and decode."""
        return statistics.median(map(sum, zip(self.encode, self.send, self.decode, strict=True)))


async def _rounds(
    codecs: dict[str, _TimedCodec], delta_N: Tensor, connection: Wire, num_rounds: int, say: Callable[[str], None]
) -> tuple[list[float], dict[str, CodecMeasurement]]:
    """Time a memcpy and then each codec's encoding, sending and decoding, `num_rounds` times. Nothing runs
    concurrently.
    """
    copy_s: list[float] = []
    timings = {name: CodecMeasurement() for name in codecs}
    source, target = memoryview(bytearray(COPY_BYTES)), memoryview(bytearray(COPY_BYTES))
    _copy(source, target)
    for number in range(num_rounds):
        copy_s.append(timed(partial(_copy, source, target))[0])
        for name, timed_codec in codecs.items():
            seconds, frame = timed(partial(timed_codec.encode, delta_N))
            timings[name].encode.append(seconds)
            began = time.perf_counter()
            arrived = await connection.send(frame)
            timings[name].send.append(time.perf_counter() - began)
            timings[name].decode.append(timed(partial(timed_codec.decode, arrived))[0])
        say(f"round {number + 1}/{num_rounds}: memcpy {COPY_BYTES / copy_s[-1] / 1e9:.1f} GB/s")
    return copy_s, timings


class _TimedCodec(Protocol):
    def encode(self, vector_N: Tensor) -> bytes:
        """Return the bytes to send."""

    def decode(self, data: bytes) -> Tensor:
        """Return the decoded vector."""


class _FrameCodec:
    def __init__(self, spec: CodecSpec, layout_digest: Any) -> None:
        self._spec, self._digest = spec, layout_digest
        self._out_N: Tensor | None = None
        """The output buffer, which is reused as in a merge."""

    def encode(self, vector_N: Tensor) -> bytes:
        if self._out_N is None or len(self._out_N) != len(vector_N):
            self._out_N = torch.zeros_like(vector_N)
        return codec.encode(vector_N, self._spec, layout_digest=self._digest, fragment=0)

    def decode(self, data: bytes) -> Tensor:
        assert self._out_N is not None
        return codec.decode(
            data, num_elements=len(self._out_N), layout_digest=self._digest, fragment=0, out=self._out_N
        )


def row_of(
    name: str, timed_codec: _TimedCodec, deltas: TrainedDeltas, timings: CodecMeasurement, copy: float
) -> dict[str, Any]:
    """Compute one codec's results. `copy` is the speed of memcpy in bytes per second."""
    delta_N = deltas.delta_N
    frame = timed_codec.encode(delta_N)
    raw, millions = 4 * len(delta_N), len(delta_N) / 1e6
    encode, decode = statistics.median(timings.encode), statistics.median(timings.decode)
    return {
        "codec": name,
        "bytes_per_param": len(frame) / len(delta_N),
        "bytes_per_param_down": len(timed_codec.encode(deltas.update_N)) / len(delta_N),
        "one_minus_cosine": 1.0 - (cosine(timed_codec.decode(frame), delta_N) or 0.0),
        "encode_share_of_memcpy": raw / encode / copy,
        "decode_share_of_memcpy": raw / decode / copy,
        "encode_ms": 1e3 * encode,
        "send_ms": 1e3 * statistics.median(timings.send),
        "decode_ms": 1e3 * decode,
        "ms_to_peer": 1e3 * timings.to_peer_s,
        "ms_to_peer_per_million": 1e3 * timings.to_peer_s / millions,
    }


def with_shares(rows: Sequence[dict[str, Any]], *, of: str) -> list[dict[str, Any]]:
    """Return the rows with one more column: each codec's delivery time divided by that of the codec named `of`."""
    reference_ms = next(row["ms_to_peer"] for row in rows if row["codec"] == of)
    return [row | {"to_peer_share_of_float16": row["ms_to_peer"] / reference_ms} for row in rows]


def _name(spec: CodecSpec) -> str:
    if spec.name == "sparse":
        return f"sparse/{1 / spec.density:g}"
    return f"{spec.name}/{spec.block}" if spec.block else spec.name


def _copy(source: memoryview, target: memoryview) -> None:
    target[:] = source
