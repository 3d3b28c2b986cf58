"""Checking, sketching and merging sparse frames gives the results of the expanded vectors."""

import tracemalloc

import numpy as np
import pytest
import torch
from torch import nn

from geo_diloco.errors import FrameError
from geo_diloco.manifest import CodecSpec, MergeRule
from geo_diloco.numerics.codecs.frame import decode, encode, inspect
from geo_diloco.numerics.fragments import layout_from_module
from geo_diloco.numerics.gate import check_contribution, cosine, cosine_with_frame
from geo_diloco.numerics.merge import StreamingMerge, l2_norm
from geo_diloco.numerics.sketch import Sketch

LAYOUT = layout_from_module(
    nn.Sequential(nn.Linear(3, 1), nn.Embedding(301, 67), nn.Linear(1001, 523), nn.LayerNorm(67)), num_fragments=1
)
SIZE = LAYOUT.num_elements[0]
WHERE = {"layout_digest": LAYOUT.digest, "fragment": 0}
SPARSE, THIN = CodecSpec(name="sparse"), CodecSpec(name="sparse", density=1 / 512)


def drawn(seed: int, spec: CodecSpec = SPARSE, size: float = 1.0) -> tuple[bytes, torch.Tensor]:
    frame = encode(size * torch.randn(SIZE, generator=torch.Generator().manual_seed(seed)), spec, **WHERE)
    return frame, decode(frame, num_elements=SIZE, **WHERE)


@pytest.mark.parametrize("size", [1e-34, 1.0, 1e25])
@pytest.mark.parametrize("rule", ["rda", "rda-fragment", "mean"])
def test_merging_frames_equals_merging_vectors(rule: MergeRule, size: float) -> None:
    frames, vectors = StreamingMerge(LAYOUT, 0, rule), StreamingMerge(LAYOUT, 0, rule)
    inputs = [(SPARSE, 0.0, 1.0), (SPARSE, 3.0, 1.0), (THIN, 1.0, 0.3), (CodecSpec(), 2.0, 0.5), (SPARSE, 1.0, 0.0)]
    for seed, (spec, weight, scale) in enumerate(inputs):
        frame, vector = drawn(seed, spec, size)
        norm = vectors.add_delta(vector * scale, weight)
        assert frames.add_frame(frame, weight, scale=scale) == pytest.approx(norm, rel=1e-6, abs=0)
    actual, expected = frames.result(portion=0.5), vectors.result(portion=0.5)
    assert actual.num_degenerate == expected.num_degenerate
    assert torch.allclose(actual.gradient, expected.gradient, rtol=1e-5, atol=1e-6 * size)


def test_a_frame_with_a_bad_last_chunk_adds_nothing() -> None:
    frame, vector = drawn(0)
    bad = bytearray(frame)
    bad[-inspect(frame).part_bytes[-1] + 7] |= 6  # zstd's reserved block type
    merge = StreamingMerge(LAYOUT, 0, "mean")
    with pytest.raises(FrameError, match="not valid zstd"):
        merge.add_frame(bad, 1.0)
    merge.add_frame(frame, 1.0)
    assert torch.equal(merge.result().gradient, -vector)


def test_a_sparse_frame_is_not_expanded() -> None:
    frame, _ = drawn(0, THIN)
    merge, room, sketch = StreamingMerge(LAYOUT, 0, "rda"), torch.ones(SIZE), Sketch(1)
    tracemalloc.start()
    try:
        assert check_contribution(frame, num_elements=SIZE, sketch=sketch, **WHERE).ok
        merge.add_frame(frame, 1.0, room=room)
        assert tracemalloc.get_traced_memory()[1] < SIZE
    finally:
        tracemalloc.stop()
    assert (room == 1).all()


@pytest.mark.parametrize("size", [0.0, 1.0, 1e25])
@pytest.mark.parametrize("spec", [SPARSE, THIN, CodecSpec()])
def test_norm_sketch_and_cosine_equal_those_of_the_vector(spec: CodecSpec, size: float) -> None:
    frame, vector = drawn(0, spec, size)
    actual, expected = Sketch(7), Sketch(7)
    expected.add(vector)
    result = check_contribution(frame, num_elements=SIZE, sketch=actual, **WHERE)
    assert result.ok and result.norm == pytest.approx(l2_norm(vector))
    assert np.array_equal(actual.direction(), expected.direction())
    other = drawn(0)[1] + drawn(1)[1]
    assert cosine_with_frame(other, frame, **WHERE) == pytest.approx(cosine(other, vector))


def test_the_check_enforces_density_and_length() -> None:
    frame, vector = drawn(0)
    assert check_contribution(frame, num_elements=SIZE, specs=[THIN, SPARSE], **WHERE).ok
    refused = check_contribution(frame, num_elements=SIZE, specs=[THIN, CodecSpec(block=256)], **WHERE)
    assert not refused.ok and "sparse with density 0.0625" in refused.reason
    assert not check_contribution(frame, num_elements=SIZE, length_max=0.99 * l2_norm(vector), **WHERE).ok
