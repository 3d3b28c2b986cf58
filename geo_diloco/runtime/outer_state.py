"""Hold the outer state (Theta and momentum), merge contributions into it and apply committed updates.

Only the driver's worker thread may use the state, except for the read-only `check`. The result of a merge is *staged*,
that is, kept apart from Theta, until its commit is signed and on disk. A crash therefore loses nothing that another
peer has seen. A Theta tensor that was returned to a caller is never modified in place.

Each fragment holds Theta, the momentum, the residual and its last update as an encoded frame. A merge needs two more
vectors: the running sum and one decoded contribution. A staged step keeps one vector, the new residual; the new Theta
reuses the old residual's memory. The formulas are in docs/design/numerics.md.

With `scratch`, all of that is kept in files, which are mapped only while they are read and are never changed. New
vectors are computed in memory and then written to new files.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from geo_diloco.errors import BlobError, DigestMismatch, FrameError, LocalProtocolError, NonFiniteFrame
from geo_diloco.manifest import CodecSpec, Digest, FragmentId, LateForm, PeerId, RunManifest, Version
from geo_diloco.manifest.codecs import SPARSE_BLOCK
from geo_diloco.numerics import fused, outer
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.codecs.fragment import (
    decode_fragment,
    encode_fragment,
    frame_shape,
    join_encoded,
    split_encoded,
)
from geo_diloco.numerics.fragments import Layout, bytes_from_vector, fragment_digest, vector_from_bytes
from geo_diloco.numerics.gate import check_contribution, cosine_from_products, cosine_with_frame, length_max
from geo_diloco.numerics.merge import StreamingMerge, outer_gradient, quick_norm
from geo_diloco.numerics.model_buffers import BufferMerge, check_buffers
from geo_diloco.numerics.outer import UpdatePreview, apply_update, preview_update, residual_after
from geo_diloco.numerics.sketch import RecentDirections, Sketch, sketch_cosine
from geo_diloco.protocol.chain.plausibility import PREFIX_LENGTH
from geo_diloco.protocol.effects import ApplyUpdate, Audit, CheckContribution, Merge, MergeInput
from geo_diloco.protocol.events import ContributionChecked, Merged
from geo_diloco.protocol.messages import RESTORE_ETA, BlobRef
from geo_diloco.runtime.storage.scratch import ScratchFile, ScratchSpace

ReadBlob = Callable[[BlobRef], bytes]
_KeptVector = Tensor | ScratchFile
_KeptFrame = bytes | ScratchFile


class MergeError(Exception):
    """A merge failed. `culprit` is the peer whose contribution caused the failure, if any."""

    def __init__(self, reason: str, culprit: PeerId | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.culprit = culprit


@dataclass(frozen=True, kw_only=True)
class MergeOutcome:
    """The result of an outer step that is not yet committed. `frame` is the encoded update to send to other peers."""

    frame: bytes
    state_digest: Digest
    momentum_digest: Digest
    rbar: float
    """The unweighted mean L2 norm of the participants' deltas."""
    rho: float | None
    """The cosine between this update and the fragment's previous one, or None if that is unknown."""

    def answer(self, order: Merge, update: BlobRef) -> Merged:
        """Return the `Merged` event for the core. `update` refers to the stored frame."""
        return Merged(
            fragment=order.fragment,
            round=order.round,
            attempt=order.attempt,
            update=update,
            state_digest=self.state_digest,
            momentum_digest=self.momentum_digest,
            rbar=self.rbar,
            rho=self.rho,
        )


@dataclass
class _Fragment:
    version: Version
    theta: _KeptVector
    momentum: _KeptVector | None
    residual: _KeptVector | None = None
    last_frame: _KeptFrame | None = None
    recent: deque[tuple[int, _KeptFrame]] | None = None
    """The version and frame of each recent update.

    Kept only if merging a late contribution needs the change in Theta since that contribution's base.
    """
    length_max: float | None = None
    """The largest delta norm that is plausible for this Theta. Computed at the first check, or earlier."""
    momentum_sketch: NDArray[np.float32] | None = None
    """A count sketch of the negated momentum, to compare deltas with. Computed when `length_max` is."""
    is_shared: bool = False
    """Whether a snapshot is reading the momentum, so that the next commit must not overwrite it."""

    @property
    def theta_N(self) -> Tensor:
        return _vector(self.theta)

    @theta_N.setter
    def theta_N(self, vector_N: Tensor) -> None:
        self.theta = vector_N

    @property
    def momentum_N(self) -> Tensor | None:
        return None if self.momentum is None else _vector(self.momentum)

    @momentum_N.setter
    def momentum_N(self, vector_N: Tensor | None) -> None:
        self.momentum = vector_N

    @property
    def residual_N(self) -> Tensor | None:
        return None if self.residual is None else _vector(self.residual)


@dataclass(frozen=True)
class _Step:
    """An encoded update, the digests that it leads to, and its cosine with the previous update."""

    frame: bytes
    preview: UpdatePreview
    rho: float | None
    read: fused.ReadChunk | None = None


@dataclass
class _Staged:
    version: Version
    residual: _KeptVector
    frame: _KeptFrame
    read: fused.ReadChunk | None
    eta: float
    mu: float
    preview: UpdatePreview
    reserved: tuple[ScratchFile, ScratchFile] | None = None
    """Files for the new Theta and momentum, because a commit must not fail on a full disk."""


class OuterState:
    """Holds Theta, and optionally momentum, for each fragment. Not thread-safe."""

    def __init__(self, layout: Layout, *, with_momentum: bool, with_residual: bool, updates_kept: int = 0) -> None:
        self.layout = layout
        self.with_momentum = with_momentum
        self.with_residual = with_residual
        self.scratch: ScratchSpace | None = None
        """Where to keep fragments instead of in memory. Set it before any is loaded.

        Loading, `apply` and `merge` may then raise DiskError, and change nothing in that case.
        """
        self._optimizer = outer.OUTER_OPTIMIZER(layout)
        self._updates_kept = updates_kept
        self._digest = layout.digest
        self._fragments: dict[FragmentId, _Fragment] = {}
        self._staged: dict[FragmentId, _Staged | _Fragment] = {}
        """The result of a merge, or the state after a collector's update."""
        self.sketch_seed = secrets.randbits(64)
        """The random seed of the count sketches by which screening compares deltas.

        It is secret, so that a learner cannot craft a change to its delta that leaves the sketch the same.
        """
        self._directions = [RecentDirections() for _ in layout.num_elements]

    def theta(self, fragment: FragmentId) -> Tensor:
        """Return a fragment's committed float32 Theta. The tensor is shared, so do not modify it."""
        return self._fragment(fragment).theta_N

    def momentum(self, fragment: FragmentId) -> Tensor:
        """Return a fragment's outer momentum. The next commit may overwrite the tensor."""
        momentum = self._fragment(fragment).momentum_N
        if momentum is None:
            raise LocalProtocolError(f"momentum of fragment {fragment} is not kept by this peer")
        return momentum

    def version(self, fragment: FragmentId) -> Version:
        return self._fragment(fragment).version

    def _fragment(self, fragment: FragmentId) -> _Fragment:
        state = self._fragments.get(fragment)
        if state is None:
            raise LocalProtocolError(f"fragment {fragment} is not loaded")
        return state

    # ---- loading

    def start_fragment(self, fragment: FragmentId, theta_N: Tensor) -> None:
        """Initialize a fragment at version 0, with these weights and zero momentum."""
        momentum_N = zero_vector(len(theta_N)) if self.with_momentum else None
        state = _Fragment(Version(0), theta_N, momentum_N)
        if self.scratch is not None:
            state.momentum_sketch = -Sketch(self.sketch_seed).direction()
            self._prepare_checks(fragment, state)
        self._put(fragment, state)

    def _prepare_checks(self, fragment: FragmentId, state: _Fragment) -> None:
        """Compute what `check` needs of the vectors before they move to files, from which it would read them back."""
        state.length_max = length_max(self._parameters(fragment, state.theta_N))
        self._momentum_sketch(state)

    def load_fragment(
        self,
        fragment: FragmentId,
        version: Version,
        *,
        theta: bytes,
        momentum: bytes | None,
        state_digest: Digest,
        momentum_digest: Digest,
    ) -> Tensor:
        """Load a fragment from a snapshot's bytes. Raises BlobError for a wrong length, or DigestMismatch."""
        num_elements = self.layout.num_elements[fragment]
        theta_N = vector_from_bytes(theta, num_elements=num_elements)
        _check_digest(theta_N, state_digest, f"Theta of fragment {fragment} at version {version}")
        momentum_N = None
        if self.with_momentum:
            if momentum is None:
                raise BlobError(f"the snapshot has no momentum for fragment {fragment}")
            momentum_N = vector_from_bytes(momentum, num_elements=num_elements)
            _check_digest(momentum_N, momentum_digest, f"momentum of fragment {fragment} at version {version}")
        self._put(fragment, _Fragment(version, theta_N, momentum_N))
        return theta_N

    def copy_fragment_from(self, fragment: FragmentId, other: OuterState) -> None:
        """Copy a fragment from another state, without its residual.

        Theta is shared. The momentum is cloned, because a commit changes it in place.
        """
        state = other._fragment(fragment)
        momentum_N = None if state.momentum_N is None else state.momentum_N.clone()
        self._put(fragment, _Fragment(state.version, state.theta_N, momentum_N))
        recent = self._fragment(fragment).recent
        if recent is not None:
            recent.extend(state.recent or ())

    def _put(self, fragment: FragmentId, state: _Fragment) -> None:
        if self._updates_kept:
            state.recent = deque(maxlen=self._updates_kept)
        self._fragments[fragment] = self._spilled(state)
        self._staged.pop(fragment, None)

    def _spilled(self, state: _Fragment) -> _Fragment:
        """Return the fragment with its vectors and last update in scratch files, if those are used."""
        if (scratch := self.scratch) is None:
            return state
        theta, momentum, residual, frame = (
            scratch.put(_raw(each)) if isinstance(each, Tensor | bytes) else each
            for each in (state.theta, state.momentum, state.residual, state.last_frame)
        )
        assert theta is not None
        return replace(state, theta=theta, momentum=momentum, residual=residual, last_frame=frame)

    def fragment_bytes(self, fragment: FragmentId) -> tuple[bytes, bytes]:
        """Return a fragment's Theta and momentum in snapshot format. The momentum is empty if it is not kept."""
        state = self._fragment(fragment)
        momentum = b"" if state.momentum_N is None else bytes_from_vector(state.momentum_N)
        return bytes_from_vector(state.theta_N), momentum

    def share(self, fragment: FragmentId) -> tuple[Tensor, Tensor | None]:
        """Return a fragment's Theta and momentum without copying them.

        Later commits do not modify the returned tensors, so any thread may read them.
        """
        state = self._fragment(fragment)
        state.is_shared = True
        return state.theta_N, state.momentum_N

    # ---- following

    def apply(self, update: ApplyUpdate, frame: bytes) -> Tensor:
        """Apply a commit's update and return the fragment's new Theta. Nothing changes unless the digests match.

        A collector keeps the residual of an update that it merged itself. Raises FrameError for an invalid frame,
        DigestMismatch for a wrong result, and LocalProtocolError if the update skips a version.
        """
        state = self._fragment(update.fragment)
        if update.version == state.version:
            _check_digest(state.theta_N, update.state_digest, f"fragment {update.fragment} version {update.version}")
            return state.theta_N
        if self._is_own(update):
            self.commit(update.fragment, update.version)
            return self.theta(update.fragment)
        new = self._after(update, frame)
        if update.eta == RESTORE_ETA:
            self._put(update.fragment, new)
        else:
            self._advance(update.fragment, self._spilled(new))
        self._directions[update.fragment] = RecentDirections()
        return new.theta_N

    def _is_own(self, update: ApplyUpdate) -> bool:
        staged = self._staged.get(update.fragment)
        if not isinstance(staged, _Staged) or staged.version != update.version:
            return False
        expected = update.state_digest, update.momentum_digest
        return (staged.preview.state_digest, staged.preview.momentum_digest) == expected

    def _after(self, update: ApplyUpdate, frame: bytes) -> _Fragment:
        """Return a fragment's verified state after an update, without a residual. Raises as `apply` does."""
        state = self._fragment(update.fragment)
        if update.version != state.version + 1:
            raise LocalProtocolError(
                f"fragment {update.fragment} is at version {state.version}, so the update to version {update.version} "
                "cannot be applied"
            )
        restores = update.eta == RESTORE_ETA
        if restores:
            theta_N = self._decode(frame, update.fragment)
            momentum_N = zero_vector(len(theta_N)) if self.with_momentum else None
        else:
            theta_N, momentum_N = self._next_state(update.fragment, frame, update.eta, update.mu)
        _check_digest(theta_N, update.state_digest, f"fragment {update.fragment} after version {update.version}")
        if momentum_N is not None:
            _check_digest(momentum_N, update.momentum_digest, f"momentum of {update.fragment} after {update.version}")
        last_frame = frame if (self.with_residual or self._updates_kept) and not restores else None
        return _Fragment(update.version, theta_N, momentum_N, None, last_frame, None if restores else state.recent)

    def stage(self, order: Merge, result: Merged, frame: bytes) -> None:
        """Verify a collector's update and stage it for `commit`. Raises MergeError or DiskError."""
        digests = result.state_digest, result.momentum_digest
        update = ApplyUpdate(order.fragment, order.version, result.update, *digests, order.eta, order.mu)
        try:
            self._staged[order.fragment] = self._spilled(self._after(update, frame))
        except (FrameError, DigestMismatch, LocalProtocolError) as exc:
            raise MergeError(f"its update is invalid: {exc}") from exc
        self._directions[order.fragment] = RecentDirections()

    def _next_state(
        self,
        fragment: FragmentId,
        frame: codec.Bytes,
        eta: float,
        mu: float,
        theta_out: Tensor | None = None,
        momentum_out: Tensor | None = None,
        read: fused.ReadChunk | None = None,
    ) -> tuple[Tensor, Tensor | None]:
        """Return Theta and the momentum after an encoded update, in the given vectors or in new ones.

        `read` returns the frame's contents, if they are at hand.
        """
        state, layout, shape = self._fragment(fragment), self.layout, frame_shape(self.layout, fragment)
        update, buffers = split_encoded(frame, layout, fragment)
        if not fused.handles(update, shape.num_elements):
            update_N = self._decode(frame, fragment, out=theta_out)
            return apply_update(
                state.theta_N,
                state.momentum_N,
                update_N,
                eta=eta,
                mu=mu,
                theta_out=update_N,
                momentum_out=momentum_out,
                num_buffers=len(buffers),
            )
        parameters, size = slice(shape.num_elements), len(state.theta_N)
        theta_N = zero_vector(size) if theta_out is None else theta_out
        theta_N[parameters.stop :] = buffers
        momentum_N = old_momentum = new_momentum = None
        if state.momentum_N is not None:
            momentum_N = zero_vector(size) if momentum_out is None else momentum_out
            momentum_N[parameters.stop :] = 0
            old_momentum, new_momentum = state.momentum_N[parameters], momentum_N[parameters]
        old, new = (state.theta_N[parameters], old_momentum), (theta_N[parameters], new_momentum)
        fused.apply(read or shape.open(update), old, new, shape, eta=eta, mu=mu)
        return theta_N, momentum_N

    def _decode(self, frame: codec.Bytes, fragment: FragmentId, *, out: Tensor | None = None) -> Tensor:
        return decode_fragment(frame, self.layout, fragment, out=out)

    def _parameters(self, fragment: FragmentId, vector_N: Tensor) -> Tensor:
        return self.layout.split(fragment, vector_N)[0]

    def _advance(self, fragment: FragmentId, new: _Fragment) -> None:
        if new.recent is not None and new.last_frame is not None:
            new.recent.append((new.version, new.last_frame))
        self._fragments[fragment] = new
        self._staged.pop(fragment, None)

    # ---- merging

    def check(self, effect: CheckContribution, frame: bytes, codecs: tuple[CodecSpec, ...]) -> ContributionChecked:
        """Check whether a contribution's frame uses one of `codecs` and can be merged into the current Theta.

        Thread-safe. The frame is decoded one chunk at a time.
        """
        fragment = effect.id.fragment
        state = self._fragment(fragment)
        longest, parameters_N = state.length_max, self._parameters(fragment, state.theta_N)
        if longest is None:  # concurrent threads compute the same value
            longest = state.length_max = length_max(parameters_N)
        try:  # norms and directions are those of the parameters alone
            delta, buffers = split_encoded(frame, self.layout, fragment)
            check_buffers(buffers, self.layout, fragment)
        except FrameError as exc:
            return ContributionChecked(effect.id, False, f"{exc.code} {exc}", 0.0)
        sketch = Sketch(self.sketch_seed)
        result = check_contribution(
            delta,
            num_elements=len(parameters_N),
            layout_digest=self._digest,
            fragment=fragment,
            specs=codecs,
            length_max=longest,
            sketch=sketch,
        )
        if not result.ok:
            return ContributionChecked(
                effect.id, False, result.reason, 0.0, cause="implausible" if result.is_implausible else ""
            )
        direction = sketch.direction()
        cosines = self._directions[fragment].compare(effect.id.peer[:PREFIX_LENGTH], direction)
        momentum_cosine = sketch_cosine(direction, self._momentum_sketch(state))
        header = codec.inspect(delta)
        density = header.block / SPARSE_BLOCK if header.codec == "sparse" else 1.0
        return ContributionChecked(
            effect.id,
            True,
            result.reason,
            result.norm,
            cosines=cosines,
            momentum_cosine=momentum_cosine,
            density=density,
        )

    def _momentum_sketch(self, state: _Fragment) -> NDArray[np.float32]:
        """Return a count sketch of the negated momentum.

        It is approximate, because a commit on another thread may change the momentum while it is being read.
        """
        if state.momentum_sketch is None:
            sketch = Sketch(self.sketch_seed)
            if state.momentum_N is not None:
                fused.add_to_sketch(state.momentum_N, sketch)
            state.momentum_sketch = -sketch.direction()
        return state.momentum_sketch

    def merge(self, order: Merge, read: ReadBlob, manifest: RunManifest) -> MergeOutcome:
        """Merge the contributions, take an outer step, and stage the encoded update.

        Raises MergeError or DiskError, and changes nothing on failure. Memory is O(fragment): contributions are decoded
        one at a time, in the order given.
        """
        state = self._fragment(order.fragment)
        if order.version != state.version + 1:
            raise MergeError(f"fragment {order.fragment} is at version {state.version}, not {order.version - 1}")
        fragment, layout, sync = order.fragment, self.layout, manifest.sync
        update_N, scratch_N = zero_vector(len(state.theta_N)), zero_vector(len(state.theta_N))
        gradient_N, new_buffers = layout.split(fragment, update_N)
        rule = order.rule or sync.merge
        merging = StreamingMerge(layout, fragment, rule, embeddings=sync.merge_embeddings, out=gradient_N)
        buffers = BufferMerge(layout, fragment)
        norms = [self._add(merging, buffers, order, each, read, sync.late_form, scratch_N) for each in order.inputs]
        longest = max(zip(norms, order.inputs, strict=True), key=lambda pair: pair[0])[1].peer if norms else None
        merging.result(portion=order.portion)
        new_buffers.copy_(buffers.result(layout.split(fragment, state.theta_N)[1], portion=order.portion))
        try:
            has_kernel = order.codec.name == "int4" and type(self._optimizer) is outer.Nesterov
            if has_kernel and len(gradient_N) >= fused.ELEMENTS_MIN:
                step = self._fused_step(order, update_N, scratch_N)
            else:
                step = self._step(order, update_N, scratch_N)
        except NonFiniteFrame as exc:
            raise MergeError("the outer step is not finite", longest) from exc
        self._stage(order, update_N, step)
        return MergeOutcome(
            frame=step.frame,
            state_digest=step.preview.state_digest,
            momentum_digest=step.preview.momentum_digest,
            rbar=sum(norms) / len(norms) if norms else 0.0,
            rho=step.rho,
        )

    def _stage(self, order: Merge, residual_N: Tensor, step: _Step) -> None:
        if (scratch := self.scratch) is None:
            staged = _Staged(order.version, residual_N, step.frame, step.read, order.eta, order.mu, step.preview)
        else:
            reserved = scratch.reserve(residual_N.nbytes), scratch.reserve(residual_N.nbytes)
            residual, frame = scratch.put(_raw(residual_N)), scratch.put(step.frame)
            staged = _Staged(order.version, residual, frame, None, order.eta, order.mu, step.preview, reserved)
        self._staged[order.fragment] = staged

    def _step(self, order: Merge, update_N: Tensor, scratch_N: Tensor) -> _Step:
        """Encode the outer step, and replace the merged gradient in `update_N` by the new residual.

        Raises NonFiniteFrame if the update, Theta or the momentum would not be finite.
        """
        fragment, eta, mu = order.fragment, order.eta, order.mu
        state, momentum_N = self._fragment(fragment), self.momentum(fragment)
        gradient_N, buffers = self.layout.split(fragment, update_N)
        residual_N = None if state.residual_N is None else self._parameters(fragment, state.residual_N)
        self._optimizer.update_(
            fragment, gradient_N, self._parameters(fragment, momentum_N), residual_N, eta=eta, mu=mu
        )
        frame = encode_fragment(update_N, order.codec, self.layout, fragment)
        update_hat_N = self._decode(frame, fragment, out=scratch_N)
        preview = preview_update(state.theta_N, momentum_N, update_hat_N, eta=eta, mu=mu, num_buffers=len(buffers))
        if not preview.is_finite:
            raise NonFiniteFrame("Theta or the momentum would be NaN or infinite")
        residual_after(update_N, update_hat_N, out=update_N)
        return _Step(frame, preview, self._cosine_with_last(fragment, update_hat_N))

    def _fused_step(self, order: Merge, update_N: Tensor, scratch_N: Tensor) -> _Step:
        """Do the same as `_step` for a large int4 update, with the compiled kernels."""
        fragment, layout = order.fragment, self.layout
        state, shape = self._fragment(fragment), frame_shape(layout, fragment)
        gradient_N, buffers = layout.split(fragment, update_N)
        residual_N = None if state.residual_N is None else self._parameters(fragment, state.residual_N)
        old = self._parameters(fragment, state.theta_N), self._parameters(fragment, self.momentum(fragment))
        step = fused.outer_step(gradient_N, residual_N, old, shape, block=order.codec.block, eta=order.eta, mu=order.mu)
        frame = join_encoded(step.frame, buffers)
        step.theta_digest.add(buffers)
        step.momentum_digest.add(buffers.zero_())  # buffers have neither momentum nor a residual
        preview = UpdatePreview(step.theta_digest.result(), step.momentum_digest.result(), is_finite=True)
        last = None if state.last_frame is None else split_encoded(_frame(state.last_frame), layout, fragment)[0]
        if last is None:
            rho = None
        elif fused.handles(last, shape.num_elements):
            rho = cosine_from_products(*fused.products(step.read, shape.open(last), shape.num_elements))
        else:
            rho = self._cosine_with_last(fragment, self._decode(frame, fragment, out=scratch_N))
        return _Step(frame, preview, rho, step.read)

    def _cosine_with_last(self, fragment: FragmentId, update_hat_N: Tensor) -> float | None:
        if (last_frame := self._fragment(fragment).last_frame) is None:
            return None
        last = split_encoded(_frame(last_frame), self.layout, fragment)[0]
        update = self._parameters(fragment, update_hat_N)
        return cosine_with_frame(update, last, layout_digest=self._digest, fragment=fragment)

    def _add(
        self,
        merging: StreamingMerge,
        buffers: BufferMerge,
        order: Merge,
        each: MergeInput,
        read: ReadBlob,
        late_form: LateForm,
        scratch_N: Tensor,
    ) -> float:
        """Add one contribution to the merge and return its delta's L2 norm.

        `scratch_N` is overwritten. `check` has already verified the codec.
        """
        try:
            data, delta_N = read(each.blob), self._parameters(order.fragment, scratch_N)
            frame, values = split_encoded(data, self.layout, order.fragment)
            buffers.add(values, each.weight * min(each.scale, 1.0))
            if late_form == "base-relative":
                return merging.add_frame(frame, each.weight, scale=each.scale, room=delta_N)
            self._decode(data, order.fragment, out=scratch_N).mul_(each.scale)
            drift_N = self._parameters(order.fragment, self._drift(each, order))
            merging.add(outer_gradient(delta_N, form="paper", drift=drift_N), each.weight)
        except (FrameError, BlobError) as exc:
            raise MergeError(f"contribution of {each.peer[:8]}: {exc}", each.peer) from exc
        return quick_norm(delta_N)

    def _drift(self, each: MergeInput, order: Merge) -> Tensor:
        """Return the change in Theta since the contribution's base, which is the negated sum of the later updates.

        Only the syncer computes it, so its rounding need not be reproducible.
        """
        state = self._fragment(order.fragment)
        drift_N = zero_vector(len(state.theta_N))
        wanted = range(each.base_version + 1, order.version)
        recent = dict(state.recent or ())
        for version in wanted:
            if version not in recent:
                raise MergeError(
                    f"the version on which learner {each.peer[:8]} based its contribution is no longer known", each.peer
                )
            drift_N.sub_(self._decode(_frame(recent[version]), order.fragment))
        return drift_N

    def is_staged(self, fragment: FragmentId, version: Version) -> bool:
        staged = self._staged.get(fragment)
        return staged is not None and staged.version == version

    def commit(self, fragment: FragmentId, version: Version) -> None:
        """Apply the staged outer step to Theta. Call this once its commit is on disk."""
        staged = self._staged.get(fragment)
        if staged is None or staged.version != version:
            raise LocalProtocolError(
                f"version {version} of fragment {fragment} cannot be committed, because its outer step has not been "
                "computed"
            )
        if isinstance(staged, _Fragment):
            self._advance(fragment, staged)
            return
        state = self._fragment(fragment)
        in_place = self.scratch is None
        theta_N, momentum_N = self._next_state(
            fragment,
            _frame(staged.frame),
            staged.eta,
            staged.mu,
            theta_out=state.residual_N if in_place else None,  # the old residual is part of the update, so it is free
            momentum_out=state.momentum_N if in_place and not state.is_shared else None,
            read=staged.read,
        )
        last_frame = staged.frame if self.with_residual or self._updates_kept else None
        new = _Fragment(version, theta_N, momentum_N, staged.residual, last_frame, state.recent)
        if staged.reserved is not None and momentum_N is not None:
            self._prepare_checks(fragment, new)
            with suppress(OSError):  # the fragment stays in memory until its next version
                for file, vector_N in zip(staged.reserved, (theta_N, momentum_N), strict=True):
                    file.write(_raw(vector_N))
                new.theta, new.momentum = staged.reserved
        self._advance(fragment, new)


def audit_losses(
    audit: Audit,
    frames: Iterable[bytes],
    theta_N: Tensor,
    layout: Layout,
    load: Callable[[Tensor], object],
    measure: Callable[[], float | None],
) -> tuple[float | None, ...]:
    """Return the held-out loss of Theta, followed by its loss with each audited delta added separately.

    The model must hold Theta at the start. `load` copies a vector into the model's audited fragment, and `measure`
    returns the model's loss. The result is empty if `measure` returns None for Theta itself.
    """
    losses = [measure()]
    if losses[0] is None:
        return ()
    trial_N = zero_vector(len(theta_N))
    for each, frame in zip(audit.inputs, frames, strict=True):
        delta_N, buffers = layout.split(audit.fragment, decode_fragment(frame, layout, audit.fragment, out=trial_N))
        parameters_N, current = layout.split(audit.fragment, theta_N)
        delta_N.mul_(each.scale).add_(parameters_N)
        buffers.lerp_(current, 1.0 - min(each.scale, 1.0))
        load(trial_N)
        losses.append(measure())
    return tuple(losses)


def _vector(kept: _KeptVector) -> Tensor:
    return kept if isinstance(kept, Tensor) else torch.frombuffer(kept.map(), dtype=torch.float32)


def _frame(kept: _KeptFrame) -> codec.Bytes:
    return memoryview(kept.map()).toreadonly() if isinstance(kept, ScratchFile) else kept


def _raw(data: Tensor | bytes) -> bytes | memoryview:
    return data.contiguous().numpy().data if isinstance(data, Tensor) else data


def _check_digest(vector_N: Tensor, wanted: Digest, what: str) -> None:
    digest = fragment_digest(vector_N)
    if digest != wanted:
        raise DigestMismatch(f"{what} has digest {digest[:12]}, but its commit records {wanted[:12]}")
