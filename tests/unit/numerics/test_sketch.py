"""Sketches estimate cosines in bounded memory."""

import pytest
import torch

from geo_diloco.numerics.codecs.frame import CHUNK_ELEMENTS
from geo_diloco.numerics.gate import cosine
from geo_diloco.numerics.sketch import PEERS_KEPT, RecentDirections, Sketch, sketch_cosine


@pytest.mark.parametrize("size", [1000, 600_001])
@pytest.mark.parametrize("mix", [-2.0, 0.0, 0.3])
def test_a_chunked_sketch_estimates_the_cosine(size: int, mix: float) -> None:
    first, noise = torch.randn(2, size, generator=torch.Generator().manual_seed(0))
    first += 1
    second, whole, chunked = mix * first + noise, Sketch(7), Sketch(7)
    whole.add(first)
    for chunk in second.split(CHUNK_ELEMENTS):
        chunked.add(chunk)
    assert sketch_cosine(whole.direction(), chunked.direction()) == pytest.approx(cosine(first, second), abs=0.03)


def test_only_recent_peers_are_kept_and_zero_has_no_direction() -> None:
    recent = RecentDirections()
    for number in range(100):
        cosines = recent.compare(str(number), Sketch(7).direction())
    assert cosines == tuple((str(number), 0.0) for number in range(99 - PEERS_KEPT, 99))
