"""The table of codecs: names, frame identifiers and sizes.

Validation, codec choice, resource estimates and the simulators read it. docs/design/architecture.md lists the steps to
add a codec.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, Literal

CodecName = Literal["none", "bf16", "int8", "int4", "sparse"]
DenseCodecName = Literal["none", "bf16", "int8", "int4"]
DEFAULT_CODEC: Final = "int4"
SPARSE_BLOCK: Final = 4096
"""The size of the blocks in which the sparse codec selects the largest values."""
SPARSE_VALUE_BITS: Final = 1.1
"""The typical compressed bits per sparse value. Learners choose codecs by it, so changing it breaks replays."""
DENSITY_MIN: Final = 1 / 1024
DENSITY_MAX: Final = 1 / 2


@dataclass(frozen=True, kw_only=True)
class Codec:
    """A codec's frame format and sizes. The typical sizes were measured by `benchmarks.parts codec`."""

    frame_id: int
    """The codec's number in frame headers. Never reuse one."""
    parts: int
    """The number of separately compressed parts in each chunk."""
    bits: float
    """Bits per element, before compression and without scales."""
    typical_bits: float
    """Typical bits per element, after compression and with scales, for planning."""
    millibits: int
    """Thousandths of a bit per compressed element, without scales. Codec choice uses it, so a change breaks replays."""
    qmax: int = 0
    """Largest integer code; 0 for a codec without block scales."""


SCALE_MILLIBITS: Final = 34_000
"""The compressed size of one block's scale, in thousandths of a bit."""

CODECS: Final[dict[str, Codec]] = {
    "none": Codec(frame_id=0, parts=1, bits=32.0, typical_bits=32.0, millibits=28_800),
    "bf16": Codec(frame_id=1, parts=2, bits=16.0, typical_bits=11.0, millibits=11_100),
    "int8": Codec(frame_id=2, parts=3, bits=8.0, typical_bits=7.5, millibits=7_400, qmax=127),
    "int4": Codec(frame_id=3, parts=2, bits=4.0, typical_bits=3.7, millibits=3_200, qmax=7),
    "sparse": Codec(frame_id=4, parts=3, bits=0.625, typical_bits=0.41, millibits=410),
}
"""The codecs by name, least lossy first. The sizes of `sparse` are for a density of 1/16; see `typical_bits`."""

CODEC_NAMES_TEXT: Final = " or ".join(", ".join(CODECS).rsplit(", ", 1))


def kept_per_block(density: float) -> int:
    """How many of SPARSE_BLOCK values the sparse codec keeps."""
    return round(density * SPARSE_BLOCK)


def sparse_millibits(density: float) -> int:
    """Thousandths of a bit per element: the entropy of the positions, the values' codes, and the magnitudes."""
    share = kept_per_block(density) / SPARSE_BLOCK
    positions = -share * math.log2(share) - (1 - share) * math.log2(1 - share)
    return round(1000 * (positions + SPARSE_VALUE_BITS * share + 32 / SPARSE_BLOCK))


def typical_bits(name: str, density: float) -> float:
    """Compressed bits per element, for planning. Only `sparse` depends on the density."""
    return sparse_millibits(density) / 1000 if name == "sparse" else CODECS[name].typical_bits
