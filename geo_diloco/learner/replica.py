"""A learner's copy of the model, with the operations that sample its deltas and adopt new versions.

A fragment's *anchor* is Theta at the version last adopted, and its *delta* is the current weights minus the anchor.
Both are float32 on the CPU, whatever the model's device and dtype. A sampled delta is *undecided* until the syncer
merges or refuses it. The formulas are in docs/design/numerics.md.

For the buffers at the end of a fragment, a delta holds their values instead (`numerics/model_buffers.py`).

Anchors are replaced but never modified, so they may be shared with the node. There are no locks: `OrderExecutor` lets
one thread at a time use a replica.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import partial

from torch import Tensor, nn

from geo_diloco.errors import LayoutError
from geo_diloco.learner.state.buffers import ModelBuffers, WeightsWithBuffers
from geo_diloco.learner.state.masters import MasterWeights
from geo_diloco.learner.state.weights import Weights, local_weights
from geo_diloco.numerics.adopt import carry_scale_ppm, correct_, scale_, subtract
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.fragments import Layout
from geo_diloco.numerics.merge import quick_norm
from geo_diloco.numerics.model_buffers import adopt_buffers

SCALE_ONE = 1_000_000
"""A scale of one, in parts per million."""
Merge = tuple[Tensor | None, float]
"""The inputs for adopting one version: this learner's merged delta, if any, and the merged deltas' mean norm."""


class Replica:
    """A module's trainable parameters by fragment. `theta` and `delta` vectors are float32, 1-D, on the CPU."""

    def __init__(self, model: nn.Module, layout: Layout, weights: Weights | None = None) -> None:
        """Raises LayoutError, naming the first difference, if the model does not match the layout."""
        self.layout = layout
        self.tensors = layout.bind(model)
        if weights is None:
            parameters = local_weights(MasterWeights(self.tensors), layout.without_buffers())
            weights = WeightsWithBuffers(parameters, ModelBuffers(model, layout), layout)
        self.weights = weights
        self._anchors: list[Tensor | None] = [None] * layout.num_fragments
        usual_size = 2 * sum(layout.num_elements) // layout.num_fragments
        self.buffer_size = max(size for size in layout.num_elements if size <= usual_size)
        self._scratch = zero_vector(self.buffer_size)
        """Scratch space for adoptions. A much larger fragment, such as an embedding, gets a temporary vector instead.
        """
        self.undecided_scale: list[float] = [1.0] * layout.num_fragments
        """For each fragment, the product of the carry scales of all adoptions since its undecided delta was sampled."""

    def anchor(self, fragment: int) -> Tensor:
        """Return the fragment's weights at the version last adopted. Do not modify them."""
        anchor = self._anchors[fragment]
        if anchor is None:
            raise LayoutError(f"fragment {fragment} has no anchor yet: the run's weights have not been loaded")
        return anchor

    def anchors(self) -> list[Tensor]:
        return [self.anchor(fragment) for fragment in range(self.layout.num_fragments)]

    def reset(self, fragment: int, theta: Tensor) -> None:
        """Overwrite the fragment with `theta`, discarding its unmerged work."""
        self.weights.write(fragment, theta)
        self._anchors[fragment] = theta
        self.undecided_scale[fragment] = 1.0

    def discard_work(self, only: int | None = None) -> None:
        """Reset one fragment, or all, to the anchor. A later merge of a pending delta then subtracts nothing."""
        for fragment in range(self.layout.num_fragments) if only is None else (only,):
            self.reset(fragment, self.anchor(fragment))
            self.undecided_scale[fragment] = 0.0

    def restore(self, anchors: Sequence[Tensor], undecided_scale: Sequence[float]) -> None:
        """Load the anchors of a checkpoint. The model's weights are restored separately."""
        self._anchors = list(anchors)
        self.undecided_scale = list(undecided_scale)

    def sample(self, fragment: int) -> Tensor:
        """Return the delta of the weights. It is undecided until merged or refused."""
        self.undecided_scale[fragment] = 1.0
        return self._delta(fragment, None, zero_vector(self.layout.num_elements[fragment]))[0]

    def sample_copy(self, fragment: int, copy: Tensor) -> Tensor | None:
        """Like `sample`, for a copy of the weights. Return None if the delta is not finite."""
        self.undecided_scale[fragment] = 1.0
        delta, norm = self._delta(fragment, copy, zero_vector(len(copy)))
        buffers = self.layout.split(fragment, delta)[1]
        return delta if norm is not None and math.isfinite(norm) and buffers.isfinite().all() else None

    def adopt(
        self, fragment: int, theta: Tensor, d_hat: Tensor | None, *, kappa: float, rbar: float, cap: float = 2.0
    ) -> int:
        """Load a new version and keep the unmerged work (the carry). Return the carry's scale in parts per million.

        `d_hat` is this learner's decoded delta, if the version includes it. A scale below 1 also shrinks the undecided
        delta, which is part of the carry; otherwise its late merge would move the learner backwards.
        """
        return self.adopt_versions(fragment, theta, [(d_hat, rbar)], kappa=kappa, cap=cap)[0]

    def adopt_versions(
        self,
        fragment: int,
        theta: Tensor,
        merges: Iterable[Merge | None],
        *,
        kappa: float,
        cap: float,
        copy: Tensor | None = None,
    ) -> list[int]:
        """Adopt consecutive versions, given the last one's weights, and return the carry's scale for each.

        None in `merges` is a reset. The carry does not depend on Theta, so this equals one `adopt` per version, up to
        rounding. A version without a delta of this learner only scales the carry and needs no pass over it.

        Given a `copy` of the weights, this leaves the model alone and turns `copy` into the correction to add to it.
        """
        size, split = self.layout.num_elements[fragment], partial(self.layout.split, fragment)
        scratch = self._scratch[:size] if size <= len(self._scratch) else zero_vector(size)
        vector, norm = self._delta(fragment, copy, scratch)
        carry, buffers = split(vector)
        known = split(self.anchor(fragment))[1]  # the values of the buffers that the run has seen
        factor = 1.0  # the carry so far is `factor * carry`
        undecided = self.undecided_scale[fragment]
        scales = []
        for merge in merges:
            if merge is None:
                scale_ppm, factor, undecided, known = 0, 0.0, 1.0, buffers
            elif merge[0] is None:
                norm = quick_norm(carry) if norm is None else norm
                scale_ppm = carry_scale_ppm(norm * factor if factor else 0.0, kappa=kappa, rbar=merge[1], cap=cap)
                factor *= scale_ppm / SCALE_ONE
                undecided *= scale_ppm / SCALE_ONE
            else:
                d_hat, sent = split(merge[0])
                known = known if known is buffers else sent.clone()
                norm = subtract(carry, d_hat, carry, (factor, undecided))
                scale_ppm = carry_scale_ppm(norm, kappa=kappa, rbar=merge[1], cap=cap)
                factor, undecided = scale_ppm / SCALE_ONE, 1.0
            scales.append(scale_ppm)
        parameters, merged = split(theta)
        if len(buffers):
            buffers.copy_(adopt_buffers(buffers, known, merged))
        if copy is not None:
            correction, targets = split(copy)
            correct_(correction, carry, factor, parameters)
            targets.copy_(buffers)
        elif factor == 0.0 and not len(buffers):
            self.weights.write(fragment, theta)
        else:
            scale_(carry, factor)
            self.weights.write(fragment, vector, plus=theta)
        self._anchors[fragment] = theta
        self.undecided_scale[fragment] = undecided
        return scales

    def _delta(self, fragment: int, copy: Tensor | None, out: Tensor) -> tuple[Tensor, float | None]:
        """Return the delta and, if it is that of a copy, the norm of its parameters."""
        if copy is None:
            return self.weights.read(fragment, minus=self.anchor(fragment), out=out), None
        split = partial(self.layout.split, fragment)
        (parameters, values), (delta, buffers) = split(copy), split(out)
        buffers.copy_(values)
        return out, subtract(parameters, split(self.anchor(fragment))[0], delta)
