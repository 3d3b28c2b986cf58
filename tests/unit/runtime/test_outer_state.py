"""The outer state moves only by steps whose digests agree, and a staged step is not seen before its commit."""

from __future__ import annotations

import dataclasses
import errno
import os

import pytest
import torch

from geo_diloco.errors import DigestMismatch, FrameError, LocalProtocolError
from geo_diloco.manifest import CodecSpec, Digest, FragmentId, PeerId, RunManifest, SyncSpec, Version
from geo_diloco.numerics import fused
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.fragments import Layout, TensorSpec, fragment_digest
from geo_diloco.numerics.gate import cosine, cosine_with_frame
from geo_diloco.numerics.outer import Nesterov
from geo_diloco.protocol.effects import ApplyUpdate, CheckContribution, Merge, MergeInput
from geo_diloco.protocol.messages import BlobRef, ContributionId
from geo_diloco.runtime.outer_state import MergeError, MergeOutcome, OuterState
from geo_diloco.runtime.storage.disk import StoreFullError
from geo_diloco.runtime.storage.scratch import ScratchFile, ScratchSpace

N = 96
P0 = FragmentId(0)
A, B = PeerId("a" * 64), PeerId("b" * 64)
LAYOUT = Layout((TensorSpec("w", (8, 12), "float32", 0, 0, N, False),))
MANIFEST = RunManifest(sync=SyncSpec(num_fragments=1), codec_up=CodecSpec(name="none"))


def state(**more: bool | int) -> OuterState:
    outer = OuterState(LAYOUT, **{"with_momentum": True, "with_residual": True, **more})  # type: ignore[arg-type]
    outer.start_fragment(P0, torch.arange(N, dtype=torch.float32) / N)
    return outer


class Blobs:
    """Contributions by a made-up digest."""

    def __init__(self, *deltas: torch.Tensor) -> None:
        self.frames: dict[BlobRef, bytes] = {}
        for number, delta in enumerate(deltas):
            frame = codec.encode(delta, CodecSpec(name="none"), layout_digest=LAYOUT.digest, fragment=P0)
            self.frames[BlobRef(Digest(f"{number:064x}"), len(frame))] = frame

    def read(self, blob: BlobRef) -> bytes:
        return self.frames[blob]

    def order(self, version: int = 1, base: int = 0, codec: CodecSpec = MANIFEST.codec_down) -> Merge:
        inputs = tuple(
            MergeInput(peer, blob, Version(base), 1.0) for peer, blob in zip((A, B), self.frames, strict=False)
        )
        return Merge(P0, 1, 0, Version(version), inputs, 0.7, 0.5, codec)


def some_blobs() -> Blobs:
    generator = torch.Generator().manual_seed(0)
    return Blobs(*(torch.randn(N, generator=generator) for _ in range(2)))


def update_of(outcome: MergeOutcome, version: int = 1) -> ApplyUpdate:
    blob = BlobRef(Digest("f" * 64), len(outcome.frame))
    return ApplyUpdate(P0, Version(version), blob, outcome.state_digest, outcome.momentum_digest, 0.7, 0.5)


def test_a_staged_step_is_not_visible_before_its_commit() -> None:
    outer = state()
    before = outer.theta(P0).clone()
    outcome = outer.merge(some_blobs().order(), some_blobs().read, MANIFEST)
    assert torch.equal(outer.theta(P0), before) and outer.version(P0) == 0
    outer.commit(P0, Version(1))
    assert fragment_digest(outer.theta(P0)) == outcome.state_digest and outer.version(P0) == 1


def test_a_follower_reaches_the_same_bits_from_the_frame_alone() -> None:
    syncer, follower, learner = state(), state(with_residual=False), state(with_momentum=False, with_residual=False)
    for version in (1, 2, 3):
        outcome = syncer.merge(some_blobs().order(version, version - 1), some_blobs().read, MANIFEST)
        syncer.commit(P0, Version(version))
        for each in (follower, learner):
            each.apply(update_of(outcome, version), outcome.frame)
    assert torch.equal(syncer.theta(P0), follower.theta(P0)) and torch.equal(syncer.theta(P0), learner.theta(P0))
    assert torch.equal(syncer.momentum(P0), follower.momentum(P0))


class SignDescent(Nesterov):
    def update_(self, fragment, gradient, momentum, residual, *, eta, mu):
        gradient.sign_().mul_(eta)
        if residual is not None:
            gradient.add_(residual)


@pytest.mark.parametrize("elements_min", [1, N + 1], ids=["compiled", "plain"])
def test_another_outer_optimizer_takes_one_assignment_and_followers_need_not_know_it(elements_min, monkeypatch):
    monkeypatch.setattr(fused, "ELEMENTS_MIN", elements_min)
    follower = state(with_residual=False)
    monkeypatch.setattr("geo_diloco.numerics.outer.OUTER_OPTIMIZER", SignDescent)
    syncer = state()
    before = syncer.theta(P0).clone()
    outcome = syncer.merge(some_blobs().order(), some_blobs().read, MANIFEST)
    syncer.commit(P0, Version(1))
    follower.apply(update_of(outcome), outcome.frame)
    assert torch.equal(syncer.theta(P0), follower.theta(P0))
    assert (syncer.theta(P0) - before).abs().tolist() == pytest.approx([0.7] * N, rel=0.01)


def test_a_collector_keeps_its_residual_and_the_syncer_verifies_its_updates() -> None:
    alone, syncer, collector, blobs = state(), state(), state(), some_blobs()
    for version in (1, 2, 3):
        order = blobs.order(version, version - 1)
        alone.merge(order, blobs.read, MANIFEST)
        alone.commit(P0, Version(version))
        outcome = collector.merge(order, blobs.read, MANIFEST)
        result = outcome.answer(order, update_of(outcome).update)
        for field in ("state_digest", "momentum_digest"):
            with pytest.raises(MergeError, match="its update is invalid"):
                syncer.stage(order, dataclasses.replace(result, **{field: "0" * 64}), outcome.frame)
        assert not syncer.is_staged(P0, Version(version))
        syncer.stage(order, result, outcome.frame)
        assert syncer.version(P0) == version - 1
        syncer.commit(P0, Version(version))
        collector.apply(update_of(outcome, version), outcome.frame)
    assert torch.equal(alone.theta(P0), syncer.theta(P0)) and torch.equal(alone.theta(P0), collector.theta(P0))


def test_commits_never_overwrite_a_published_theta() -> None:
    """The new Theta takes the room of the residual that is used up: at a commit no vector is made."""
    outer, kept = state(), []
    for version in range(1, 6):
        residual_N = outer._fragments[P0].residual_N
        outcome = outer.merge(some_blobs().order(version, version - 1), some_blobs().read, MANIFEST)
        outer.commit(P0, Version(version))
        kept.append((outer.theta(P0), outcome.state_digest))
        assert residual_N is None or outer.theta(P0) is residual_N
    assert [fragment_digest(theta_N) for theta_N, _ in kept] == [digest for _, digest in kept]


@pytest.mark.parametrize("field", ["state_digest", "momentum_digest"])
def test_an_update_with_another_digest_changes_nothing(field: str) -> None:
    follower = state()
    outcome = state().merge(some_blobs().order(), some_blobs().read, MANIFEST)
    before = follower.theta(P0).clone()
    with pytest.raises(DigestMismatch):
        follower.apply(dataclasses.replace(update_of(outcome), **{field: Digest("0" * 64)}), outcome.frame)
    assert torch.equal(follower.theta(P0), before) and follower.version(P0) == 0


def test_an_update_that_comes_twice_is_harmless_and_one_that_skips_a_version_is_refused() -> None:
    follower = state()
    outcome = state().merge(some_blobs().order(), some_blobs().read, MANIFEST)
    first = follower.apply(update_of(outcome), outcome.frame)
    assert torch.equal(follower.apply(update_of(outcome), outcome.frame), first)
    with pytest.raises(LocalProtocolError, match="version"):
        follower.apply(update_of(outcome, 3), outcome.frame)


def test_a_truncated_frame_changes_nothing() -> None:
    follower = state()
    outcome = state().merge(some_blobs().order(), some_blobs().read, MANIFEST)
    with pytest.raises(FrameError):
        follower.apply(update_of(outcome), outcome.frame[:-3])
    assert follower.version(P0) == 0


def test_a_bad_contribution_names_its_peer_and_nothing_is_staged() -> None:
    outer, blobs = state(), some_blobs()
    second = list(blobs.frames)[1]
    blobs.frames[second] = blobs.frames[second][:10]
    with pytest.raises(MergeError) as caught:
        outer.merge(blobs.order(), blobs.read, MANIFEST)
    assert caught.value.culprit == B
    with pytest.raises(LocalProtocolError):
        outer.commit(P0, Version(1))


def test_a_merge_tried_again_gives_the_same_bits() -> None:
    outer = state()
    one = outer.merge(some_blobs().order(), some_blobs().read, MANIFEST)
    assert outer.merge(some_blobs().order(), some_blobs().read, MANIFEST) == one


def test_the_portion_scales_the_outer_step() -> None:
    exact, blobs = CodecSpec(name="none"), some_blobs()
    moved = []
    for portion in (1.0, 0.25):
        outer = state()
        before = outer.theta(P0)
        outer.merge(dataclasses.replace(blobs.order(codec=exact), portion=portion), blobs.read, MANIFEST)
        outer.commit(P0, Version(1))
        moved.append(outer.theta(P0) - before)
    assert torch.allclose(0.25 * moved[0], moved[1], atol=1e-6) and moved[1].norm() > 0.1


def test_a_merge_follows_the_manifests_merge_settings() -> None:
    """Of two tensors, the second an embedding: each rule makes something else of the same deltas."""
    layout = Layout(
        (TensorSpec("w", (48,), "float32", 0, 0, 48, False), TensorSpec("z", (48,), "float32", 0, 48, 48, True))
    )
    first, second = torch.ones(N), torch.cat([torch.full((48,), -3.0), torch.ones(48) * 2])
    first[::2] = 4.0
    seen = set()
    for merge, embeddings in (("rda", "mean"), ("rda", "rda"), ("rda-fragment", "rda"), ("mean", "mean")):
        outer, frames = OuterState(layout, with_momentum=True, with_residual=True), {}
        outer.start_fragment(P0, torch.zeros(N))
        for number, delta in enumerate((first, second)):
            frame = codec.encode(delta, CodecSpec(name="none"), layout_digest=layout.digest, fragment=P0)
            frames[BlobRef(Digest(f"{number:064x}"), len(frame))] = frame
        inputs = tuple(MergeInput(peer, blob, Version(0), 1.0) for peer, blob in zip((A, B), frames, strict=True))
        sync = dataclasses.replace(MANIFEST.sync, merge=merge, merge_embeddings=embeddings)
        order = Merge(P0, 1, 0, Version(1), inputs, 0.7, 0.5, CodecSpec(name="none"))
        seen.add(outer.merge(order, frames.__getitem__, dataclasses.replace(MANIFEST, sync=sync)).state_digest)
    assert len(seen) == 4


def test_rbar_is_the_plain_mean_of_norms_and_rho_of_a_repeated_update_is_one() -> None:
    outer, blobs = state(), Blobs(torch.full((N,), 3.0), torch.full((N,), 1.0))
    first = outer.merge(blobs.order(), blobs.read, MANIFEST)
    assert first.rbar == pytest.approx(2.0 * N**0.5) and first.rho is None
    outer.commit(P0, Version(1))
    assert outer.merge(blobs.order(2, 1), blobs.read, MANIFEST).rho == pytest.approx(1.0, abs=1e-4)


def test_late_work_in_the_papers_form_is_measured_against_theta_now() -> None:
    exact = CodecSpec(name="none")
    paper = dataclasses.replace(MANIFEST, sync=SyncSpec(num_fragments=1, late_form="paper", merge="mean"))
    outer, blobs = state(updates_kept=4), Blobs(torch.ones(N))
    outer.merge(blobs.order(codec=exact), blobs.read, paper)
    before = outer.theta(P0)
    outer.commit(P0, Version(1))
    moved = outer.theta(P0) - before
    fresh = state(updates_kept=4)
    fresh.merge(blobs.order(codec=exact), blobs.read, paper)
    fresh.commit(P0, Version(1))
    fresh.merge(blobs.order(2, 1, exact), blobs.read, paper)
    fresh.commit(P0, Version(2))
    outer.merge(blobs.order(2, 0, exact), blobs.read, paper)
    outer.commit(P0, Version(2))
    # g differs by the drift, and Nesterov's first use of it has weight eta * (1 + mu).
    assert torch.allclose(fresh.theta(P0) - outer.theta(P0), 0.7 * 1.5 * moved, atol=1e-5)


def test_a_contribution_with_an_unknown_base_is_left_out() -> None:
    paper = dataclasses.replace(MANIFEST, sync=SyncSpec(num_fragments=1, late_form="paper"))
    outer, blobs = state(updates_kept=1), Blobs(torch.ones(N))
    for version in (1, 2):
        outer.merge(blobs.order(version, version - 1), blobs.read, paper)
        outer.commit(P0, Version(version))
    with pytest.raises(MergeError) as caught:
        outer.merge(blobs.order(3, 0), blobs.read, paper)
    assert caught.value.culprit == A


def test_a_snapshot_with_a_wrong_digest_is_refused() -> None:
    outer = state()
    theta, momentum = outer.fragment_bytes(P0)
    digests = {"state_digest": fragment_digest(outer.theta(P0)), "momentum_digest": fragment_digest(outer.momentum(P0))}
    other = state()
    other.load_fragment(P0, Version(4), theta=theta, momentum=momentum, **digests)
    assert other.version(P0) == 4
    with pytest.raises(DigestMismatch):
        other.load_fragment(P0, Version(5), theta=b"\0" * len(theta), momentum=momentum, **digests)
    assert other.version(P0) == 4


def test_a_copied_state_advances_independently() -> None:
    """A commit changes momentum in place: it must be nobody else's."""
    blobs, one, other = some_blobs(), state(), state()
    other.copy_fragment_from(P0, one)
    before = one.momentum(P0).clone()
    other.merge(blobs.order(), blobs.read, MANIFEST)
    other.commit(P0, Version(1))
    assert torch.equal(one.momentum(P0), before)
    assert not torch.equal(other.momentum(P0), before)


def test_shared_tensors_survive_later_commits() -> None:
    outer, blobs, shared = state(), some_blobs(), []
    for version in range(1, 5):
        shared += [(tensor, tensor.clone()) for tensor in outer.share(P0) if tensor is not None]
        outer.merge(blobs.order(version), blobs.read, MANIFEST)
        outer.commit(P0, Version(version))
    assert all(torch.equal(*pair) for pair in shared)


def test_a_peer_that_flushes_subnormals_follows_decaying_momentum() -> None:
    syncer, follower = state(), state()
    for outer in (syncer, follower):
        outer.momentum(P0).fill_(2e-38)
    blobs = Blobs(torch.zeros(N))
    outcome = syncer.merge(blobs.order(), blobs.read, MANIFEST)
    if not torch.set_flush_denormal(True):
        pytest.skip("this CPU cannot flush subnormals")
    try:
        follower.apply(update_of(outcome), outcome.frame)
        assert torch.tensor(2e-38) / 4 == 0, "the caller's setting is restored"
    finally:
        torch.set_flush_denormal(False)
    assert 0 < follower.momentum(P0)[0] < torch.finfo(torch.float32).tiny


def test_the_cosine_with_a_frame_equals_that_with_its_vector() -> None:
    first, second = torch.randn(2, 600_001, generator=torch.Generator().manual_seed(0))
    frame = codec.encode(second, CodecSpec(name="none"), layout_digest=LAYOUT.digest, fragment=0)
    assert cosine_with_frame(first, frame, layout_digest=LAYOUT.digest, fragment=0) == cosine(first, second)


def mapped_state(folder, **more) -> OuterState:
    outer = OuterState(LAYOUT, with_momentum=True, with_residual=True, **more)
    outer.scratch = ScratchSpace(folder)
    outer.start_fragment(P0, state().theta(P0))
    return outer


def no_space(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("late_form", ["base-relative", "paper"])
@pytest.mark.parametrize("name", ["none", "int4", "compiled int4"])
def test_a_state_in_files_has_the_same_bits_as_one_in_memory(tmp_path, monkeypatch, name, late_form) -> None:
    if name.startswith("compiled"):
        monkeypatch.setattr(fused, "ELEMENTS_MIN", 1)
    manifest = dataclasses.replace(MANIFEST, sync=SyncSpec(num_fragments=1, late_form=late_form))
    plain, syncer, standby = state(updates_kept=2), *(mapped_state(tmp_path, updates_kept=2) for _ in range(2))
    blobs, shared = some_blobs(), []
    for version in range(1, 5):
        order = blobs.order(version, max(0, version - 2), CodecSpec(name=name.split()[-1]))
        outcome = plain.merge(order, blobs.read, manifest)
        assert syncer.merge(order, blobs.read, manifest) == outcome
        for each in (plain, syncer):
            each.commit(P0, Version(version))
        standby.apply(update_of(outcome, version), outcome.frame)
        assert syncer.fragment_bytes(P0) == standby.fragment_bytes(P0) == plain.fragment_bytes(P0)
        shared.append((syncer.share(P0), (outcome.state_digest, outcome.momentum_digest)))
    assert all(tuple(map(fragment_digest, vectors)) == digests for vectors, digests in shared)


def test_the_files_of_old_versions_are_deleted_and_none_has_a_name(tmp_path) -> None:
    outer, blobs = mapped_state(tmp_path), some_blobs()
    for version in range(1, 5):
        outcome = outer.merge(blobs.order(version, version - 1), blobs.read, MANIFEST)
        outer.commit(P0, Version(version))
        assert outer.scratch.num_bytes == 3 * 4 * N + len(outcome.frame)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("call", ["posix_fallocate", "pwrite"])
def test_a_full_disk_fails_a_merge_or_an_update_and_changes_nothing(tmp_path, monkeypatch, call) -> None:
    outer, blobs = mapped_state(tmp_path), some_blobs()
    before, outcome = outer.fragment_bytes(P0), state().merge(blobs.order(), blobs.read, MANIFEST)
    with monkeypatch.context() as patch:
        patch.setattr(os, call, no_space, raising=False)
        with pytest.raises(StoreFullError):
            outer.merge(blobs.order(), blobs.read, MANIFEST)
        with pytest.raises(StoreFullError):
            outer.apply(update_of(outcome), outcome.frame)
    assert outer.fragment_bytes(P0) == before and not outer.is_staged(P0, Version(1))
    assert outer.merge(blobs.order(), blobs.read, MANIFEST) == outcome


def test_a_commit_succeeds_on_a_disk_that_filled_after_the_merge(tmp_path, monkeypatch) -> None:
    outer, blobs = mapped_state(tmp_path), some_blobs()
    outcome = outer.merge(blobs.order(), blobs.read, MANIFEST)
    for call in ("posix_fallocate", "pwrite"):
        monkeypatch.setattr(os, call, no_space, raising=False)
    outer.commit(P0, Version(1))
    assert tuple(map(fragment_digest, outer.share(P0))) == (outcome.state_digest, outcome.momentum_digest)


def test_a_check_does_not_read_a_state_in_files_and_has_the_same_result(tmp_path, monkeypatch) -> None:
    plain = state()
    mapped = mapped_state(tmp_path)
    plain.sketch_seed = mapped.sketch_seed
    blobs = some_blobs()
    blob, frame = next(iter(blobs.frames.items()))
    effect = CheckContribution(ContributionId(A, P0, Digest("0" * 64), 1), blob)
    for version in (1, 2, 3):
        expected = plain.check(effect, frame, (MANIFEST.codec_up,))
        with monkeypatch.context() as patch:
            patch.setattr(ScratchFile, "map", lambda file: bytearray(b"\x7f" * file.size))
            assert mapped.check(effect, frame, (MANIFEST.codec_up,)) == expected
        assert mapped._fragment(P0).length_max == plain._fragment(P0).length_max
        for each in (plain, mapped):
            each.merge(blobs.order(version, version - 1), blobs.read, MANIFEST)
            each.commit(P0, Version(version))
