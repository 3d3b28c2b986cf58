"""Check the arithmetic that all peers must agree on against known digests.

Each check decodes a small update and applies it. Inputs are bit patterns from SHAKE-128, and digests cover values
instead of frames, so nothing depends on a random number generator, a math library or the version of zstd.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from typing import Final

import numpy as np
import torch
from torch import Tensor

from geo_diloco.errors import ArithmeticMismatch, FrameError
from geo_diloco.manifest import CodecSpec, Digest
from geo_diloco.manifest.codecs import SPARSE_BLOCK, CodecName
from geo_diloco.numerics import fused
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.codecs.quantize import Words
from geo_diloco.numerics.fragments import fragment_digest
from geo_diloco.numerics.outer import apply_update
from geo_diloco.numerics.parallel import with_subnormals

KNOWN_DIGESTS: Final[dict[CodecName, str]] = {
    "none": "ce880dfbcf627213f0469332cafdfa488dfb606c5f8c0f8a25a0fd9781c32b9c",
    "bf16": "d91c4e81208801512680c4694c1cd8867163019149f4f4192d1fd90130ff57f5",
    "int8": "7e5b9d279ddf979afb5eb5a166fdaef634c3eca7cbac6bb89c6f42bbc84493c6",
    "int4": "bd58a3d14774208fe88b1d0d5b02598290b1e6b425b31823487aa6c8850ede98",
    "sparse": "6a16ba8fd8797462560a2a42517a88fd250c16add0450c1e867c68d6ad68c28f",
}
"""For each codec, the digest of the decoded update, the new weights and the new momentum."""

_EXPONENTS: Final = np.repeat(np.array([0, 4, 8, 120], dtype=np.uint32), SPARSE_BLOCK)[:-3]
"""Each element's lowest biased exponent, from subnormal to ordinary. The odd length reaches the tails of SIMD loops."""
_SHAPE: Final = fused.FrameShape(len(_EXPONENTS), Digest("0" * 64), fragment=0)
_ETA: Final = 0.7
_MU: Final = 0.9

_Step = Callable[[bytes, Tensor, Tensor, Tensor], None]
"""Takes a frame, the weights and the momentum, and writes the three results to the rows of its last argument."""


def check_arithmetic() -> None:
    """Check that this machine decodes and applies updates to the same bits as other peers. numba is not loaded.

    Raises:
        ArithmeticMismatch: If it does not.
    """
    wrong = [name for name in KNOWN_DIGESTS if not _agrees(name, _plain_step)]
    if wrong:
        raise ArithmeticMismatch(
            f"this machine's arithmetic gives other bits than its peers' for test updates (codecs: {', '.join(wrong)}; "
            f"NumPy {np.__version__}, torch {torch.__version__}), so it cannot follow a run",
            remedy="install geo-diloco in a new environment with `-c constraints.txt`, and if that does not help, "
            "report this message with your processor and system",
        )


def check_kernels(specs: Iterable[CodecSpec], num_elements: int) -> bool:
    """Check the compiled kernels, if a run would decode with them. If they are wrong, this process uses NumPy instead.

    Args:
        specs: The run's codecs.
        num_elements: The size of its largest fragment.

    Returns:
        False if the kernels were turned off.
    """
    if num_elements < fused.ELEMENTS_MIN:
        return True
    names = {spec.name for spec in specs if spec.name in fused.CODEC_NAMES}
    if all(_agrees(name, _compiled_step) for name in names):
        return True
    fused.disable()
    return False


def _agrees(name: CodecName, step: _Step) -> bool:
    try:
        return _digest(name, step) == KNOWN_DIGESTS[name]
    except FrameError:
        return False


def _digest(name: CodecName, step: _Step) -> Digest:
    results = torch.from_numpy(np.zeros((3, _SHAPE.num_elements), dtype=np.float32))
    step(_frame(name), _vector(_bits(b"weights")), _vector(_bits(b"momentum")), results)
    return fragment_digest(results.view(-1))


def _plain_step(frame: bytes, theta: Tensor, momentum: Tensor, out: Tensor) -> None:
    codec.decode(frame, num_elements=_SHAPE.num_elements, layout_digest=_SHAPE.layout_digest, fragment=0, out=out[0])
    apply_update(theta, momentum, out[0], eta=_ETA, mu=_MU, theta_out=out[1], momentum_out=out[2])


def _compiled_step(frame: bytes, theta: Tensor, momentum: Tensor, out: Tensor) -> None:
    fused.decode(frame, _SHAPE, out[0])
    fused.apply(_SHAPE.open(frame), (theta, momentum), (out[1], out[2]), _SHAPE, eta=_ETA, mu=_MU)


@with_subnormals()
def _frame(name: CodecName) -> bytes:
    bits = _bits(b"update")
    if name == "sparse":
        bits &= 0xFF800000  # the encoder's sums of these powers of two are exact in any order
        bits[::199] += 3 << 23  # outliers, which get a block's second magnitude
    spec = CodecSpec(name=name, block=64, density=1 / 16)
    return codec.encode(_vector(bits), spec, layout_digest=_SHAPE.layout_digest, fragment=0)


def _bits(label: bytes) -> Words:
    """Return float32 bit patterns with arbitrary signs and mantissas, and four exponents from `_EXPONENTS` up."""
    noise = np.frombuffer(hashlib.shake_128(label).digest(_EXPONENTS.nbytes), dtype=np.uint32)
    bits = noise.copy()
    bits &= 0x81FFFFFF
    bits |= _EXPONENTS << 23
    return bits


def _vector(bits: Words) -> Tensor:
    return torch.from_numpy(bits.view(np.float32))
