"""The outer step, written so that every peer derives identical state from the encoded updates.

The optimizer is Nesterov SGD, as in DiLoCo (arXiv 2311.08105). For the merged gradient G and momentum b, it has b' =
mu*b + G and u = eta*(G + mu*b'). The update u is then encoded, and all peers, including the syncer, apply its decoded
value u_hat:

    u      = eta*(G + mu*(mu*b + G)) + r        outer_update     syncer only
    r      = u - u_hat                          residual_after   syncer only
    Theta  = Theta - u_hat                      apply_update     all peers
    b      = (mu*b + u_hat*c1) * c2             apply_update     peers with momentum; c1 = 1/eta, c2 = 1/(1+mu)

The last line recovers mu*b + G exactly when encoding is exact. Its constants are computed in float64 and rounded once
to float32. Every operation is a separate pass with a single rounding, without fused multiply-add or `alpha=`. The
passes run chunk by chunk in cache-sized buffers, so a large fragment needs no large temporary.

`OUTER_OPTIMIZER` names the class that computes u, and is the one place to change for another optimizer.

The last `num_buffers` elements of an update are the new values of the fragment's buffers. Their momentum stays zero.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from geo_diloco.errors import LayoutError, LocalProtocolError
from geo_diloco.manifest import Digest
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.fragments import FragmentDigest, Layout
from geo_diloco.numerics.parallel import with_subnormals

_CHUNK_ELEMENTS: Final = 65_536
"""Elements that one NumPy call processes, chosen to fit the CPU cache.

Each call releases and reacquires the GIL, so smaller chunks would spend more time waiting for the GIL.
"""
_Floats = NDArray[np.float32]


@with_subnormals()
def outer_update(
    gradient: Tensor,
    momentum: Tensor | None,
    residual: Tensor | None,
    *,
    eta: float,
    mu: float,
    out: Tensor | None = None,
) -> Tensor:
    """Return the unencoded update to subtract from Theta. A `momentum` or `residual` of None counts as zero.

    The result is written to `out` if given, which may be `gradient`.
    """
    check_step(eta, mu, gradient, momentum, residual, out)
    update = torch.empty_like(gradient) if out is None else out
    work = _scratch(len(gradient))
    for chunk in _chunks(len(gradient)):
        g, u = _view(gradient, chunk), work[: chunk.stop - chunk.start]
        if momentum is None:
            np.multiply(g, np.float32(1.0 + mu), out=u)
        else:
            np.multiply(_view(momentum, chunk), np.float32(mu), out=u)
            u += g
            u *= np.float32(mu)
            u += g
        if residual is None:
            np.multiply(u, np.float32(eta), out=_view(update, chunk))
        else:
            u *= np.float32(eta)
            np.add(u, _view(residual, chunk), out=_view(update, chunk))
    return update


class Nesterov:
    """Computes a server's updates. A subclass may keep state of its own, which no other peer receives.

    Compiled kernels replace `update_` for large int4 fragments, but only for this class itself.
    """

    def __init__(self, layout: Layout) -> None:
        self.layout = layout

    def update_(
        self, fragment: int, gradient: Tensor, momentum: Tensor, residual: Tensor | None, *, eta: float, mu: float
    ) -> None:
        """Replace the merged `gradient` by the update to subtract from Theta, which must include the `residual`."""
        outer_update(gradient, momentum, residual, eta=eta, mu=mu, out=gradient)


OUTER_OPTIMIZER: type[Nesterov] = Nesterov


def residual_after(update: Tensor, update_hat: Tensor, *, out: Tensor | None = None) -> Tensor:
    """Return the encoding error, which the syncer adds to the fragment's next update. `out` may be `update`."""
    return torch.sub(update, update_hat, out=out)


@dataclass(frozen=True, slots=True)
class UpdatePreview:
    """The digests of a fragment's weights and momentum after an update, and whether all their values are finite."""

    state_digest: Digest
    momentum_digest: Digest
    is_finite: bool


@with_subnormals()
def preview_update(
    theta: Tensor, momentum: Tensor, update_hat: Tensor, *, eta: float, mu: float, num_buffers: int = 0
) -> UpdatePreview:
    """Return the digests that `apply_update` would produce, without allocating new weights or momentum."""
    check_step(eta, mu, theta, momentum, update_hat)
    theta_next, momentum_next, work = (_scratch(len(theta)) for _ in range(3))
    states, momenta, is_finite = FragmentDigest(), FragmentDigest(), True
    edge = len(theta) - num_buffers
    for chunk in _chunks(edge):
        count = chunk.stop - chunk.start
        t, b, u = theta_next[:count], momentum_next[:count], _view(update_hat, chunk)
        np.subtract(_view(theta, chunk), u, out=t)
        _next_momentum(_view(momentum, chunk), u, b, work[:count], eta=eta, mu=mu)
        is_finite = is_finite and bool(np.isfinite(t).all() and np.isfinite(b).all())
        states.add(torch.from_numpy(t))
        momenta.add(torch.from_numpy(b))
    if num_buffers:
        states.add(update_hat[edge:])
        momenta.add(zero_vector(num_buffers))
    return UpdatePreview(states.result(), momenta.result(), is_finite)


@with_subnormals()
def apply_update(
    theta: Tensor,
    momentum: Tensor | None,
    update_hat: Tensor,
    *,
    eta: float,
    mu: float,
    theta_out: Tensor | None = None,
    momentum_out: Tensor | None = None,
    num_buffers: int = 0,
) -> tuple[Tensor, Tensor | None]:
    """Apply a decoded update, and return the new weights and momentum. The bits are identical on every machine.

    `eta` and `mu` come from the commit. A `momentum` of None stays None. The results go to `theta_out` (which may be
    `update_hat`) and `momentum_out` (which may be `momentum`) if given; reusing memory takes half the time of
    allocating it.
    """
    check_step(eta, mu, theta, momentum, update_hat, theta_out, momentum_out)
    theta_next = zero_vector(len(theta)) if theta_out is None else theta_out
    momentum_next = zero_vector(len(momentum)) if momentum is not None and momentum_out is None else momentum_out
    parameters, buffers = slice(len(theta) - num_buffers), slice(len(theta) - num_buffers, None)
    np.copyto(_view(theta_next, buffers), _view(update_hat, buffers))
    if momentum is None or momentum_next is None:
        np.subtract(_view(theta, parameters), _view(update_hat, parameters), out=_view(theta_next, parameters))
        return theta_next, None
    _view(momentum_next, buffers).fill(0.0)
    work = _scratch(len(theta))
    for chunk in _chunks(parameters.stop):
        u = _view(update_hat, chunk)
        _next_momentum(_view(momentum, chunk), u, _view(momentum_next, chunk), work[: len(u)], eta=eta, mu=mu)
        np.subtract(_view(theta, chunk), u, out=_view(theta_next, chunk))
    return theta_next, momentum_next


def _next_momentum(
    momentum: _Floats, update_hat: _Floats, out: _Floats, work: _Floats, *, eta: float, mu: float
) -> None:
    """Write the new momentum, (mu*b + u_hat/eta) / (1 + mu), to `out`. `work` is scratch space."""
    np.multiply(momentum, np.float32(mu), out=out)
    np.multiply(update_hat, np.float32(1.0 / eta), out=work)
    out += work
    out *= np.float32(1.0 / (1.0 + mu))


def _chunks(size: int) -> Iterator[slice]:
    for start in range(0, size, _CHUNK_ELEMENTS):
        yield slice(start, min(start + _CHUNK_ELEMENTS, size))


def _scratch(size: int) -> _Floats:
    return np.empty(min(_CHUNK_ELEMENTS, size), dtype=np.float32)


def _view(vector: Tensor, chunk: slice = slice(None)) -> _Floats:
    """Return a NumPy view of the tensor.

    Unlike torch, NumPy computes only on the calling thread, the one thread on which `with_subnormals` has an effect.
    """
    return vector.detach().numpy()[chunk]


def check_step(eta: float, mu: float, first: Tensor, *others: Tensor | None) -> None:
    if not (math.isfinite(eta) and eta > 0.0 and 0.0 <= mu < 1.0):
        raise LocalProtocolError(f"eta = {eta}, mu = {mu}: expected eta > 0 and 0 <= mu < 1")
    for tensor in (first, *others):
        if tensor is None:
            continue
        if tensor.dtype != torch.float32 or tensor.dim() != 1 or tensor.shape != first.shape:
            raise LayoutError(
                f"expected flat torch.float32 vectors of equal length, found {tensor.dtype} of shape "
                f"{tuple(tensor.shape)} while the first has shape {tuple(first.shape)}"
            )
