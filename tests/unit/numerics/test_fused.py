"""The compiled kernels against the NumPy code, which is the reference."""

import subprocess
import sys

import numpy as np
import pytest
import torch

from geo_diloco.errors import FrameError, NonFiniteFrame
from geo_diloco.learner.replica import Replica
from geo_diloco.manifest import CodecSpec, RunManifest, SyncSpec
from geo_diloco.numerics import fused
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.codecs import sparse
from geo_diloco.numerics.codecs.fragment import decode_fragment, encode_fragment
from geo_diloco.numerics.codecs.quantize import CHUNK_ELEMENTS, Scratch
from geo_diloco.numerics.fragments import Layout, TensorSpec, layout_from_module
from geo_diloco.numerics.gate import check_contribution
from geo_diloco.numerics.merge import StreamingMerge
from geo_diloco.numerics.sketch import Sketch
from geo_diloco.protocol.effects import ApplyUpdate, Merge, MergeInput
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.outer_state import MergeError, OuterState

DIGEST = "ab" * 32
SIZES = (1, 15, 64, 4097, CHUNK_ELEMENTS, CHUNK_ELEMENTS + 4096 + 33)
INT4 = CodecSpec(name="int4", block=64)
SPARSE = CodecSpec(name="sparse", density=1 / 4)
DENSITIES = (1 / 2, 1 / 4, 1 / 12, 1 / 100, 1 / 512)


@pytest.fixture
def use_kernels(monkeypatch):
    """Return a function that turns the kernels on or off for fragments of any size."""
    return lambda on: monkeypatch.setattr(fused, "ELEMENTS_MIN", 1 if on else 1 << 60)


def values(size, seed=0):
    """Draw runs of values from 1e-45 to 1e38, with zeros, subnormals, exact ties and the largest float among them."""
    random = np.random.default_rng(seed)
    exponents = np.repeat(random.integers(-45, 38, size // 50 + 1), 50)[:size]
    vector = (random.standard_normal(size) * 10.0**exponents).astype(np.float32)
    vector[100:300], vector[640:704] = 0, np.resize([7, 0.5, 1.5, -2.5, -0.0], len(vector[640:704]))
    vector[1000:1001] = np.finfo(np.float32).max
    return torch.from_numpy(vector)


def noise(size, seed, scale=1e-3):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed)) * scale


def reference_frame(vector, spec=INT4, digest=DIGEST):
    return codec.encode(vector, spec, layout_digest=digest, fragment=0)


def layout_of(sizes, buffer=0):
    offsets = np.cumsum([0, *sizes]).tolist()
    kinds = [(size, False) for size in sizes] + [(buffer, True)] * bool(buffer)
    return Layout(
        tuple(
            TensorSpec(
                name=f"t{i}",
                shape=(size,),
                dtype="float32",
                fragment=0,
                offset=offsets[i],
                num_elements=size,
                embedding=i == 0,
                is_buffer=is_buffer,
            )
            for i, (size, is_buffer) in enumerate(kinds)
        )
    )


@pytest.mark.parametrize("block", [16, 64, 4096])
@pytest.mark.parametrize("size", SIZES)
def test_frames_and_decoded_values_have_the_same_bits(size, block):
    vector, shape, decoded = values(size), fused.FrameShape(size, DIGEST, 0), torch.empty(size)
    frame = reference_frame(vector, CodecSpec(name="int4", block=block))
    assert fused.encode(vector, block, shape) == frame
    fused.decode(frame, shape, decoded)
    expected = codec.decode(frame, num_elements=size, layout_digest=DIGEST, fragment=0)
    assert decoded.numpy().tobytes() == expected.numpy().tobytes()
    norm = float(expected[size // 3 :].double().norm())
    assert fused.PackedDelta(frame, shape).norms([slice(size // 3, size)]) == pytest.approx([norm], rel=1e-9, abs=0)


def varied(seed):
    """Draw a vector of any size whose blocks are noisy, heavy-tailed, tied, nearly empty or of extreme magnitudes."""
    random = np.random.default_rng(seed)
    size = int(random.choice([*SIZES, *random.integers(1, 30_000, 12)]))
    kinds = [
        random.standard_normal(size),
        random.standard_cauchy(size),
        random.integers(-2, 3, size),
        random.standard_normal(size) * (random.random(size) < 0.002),
        random.choice([-1, 1], size) * np.where(random.random(size) < 0.05, 1 + random.random(size), 0.01),
        random.standard_normal(size) * 1e-38,
        values(size, seed).numpy(),
        np.zeros(size),
    ]
    chosen = np.repeat(random.integers(len(kinds), size=size // 6000 + 1), 6000)[:size]
    return torch.from_numpy(np.choose(chosen, kinds).astype(np.float32))


@pytest.mark.parametrize("density", DENSITIES)
def test_sparse_frames_and_decoded_values_have_the_same_bits(density):
    for seed in range(30):
        vector, spec = varied(seed + round(100 / density)), CodecSpec(name="sparse", density=density)
        shape, decoded = fused.FrameShape(len(vector), DIGEST, 0), torch.ones(len(vector))
        frame = reference_frame(vector, spec)
        assert fused.encode_sparse(vector, spec, shape) == frame, seed
        fused.decode(frame, shape, decoded)
        expected = codec.decode(frame, num_elements=len(vector), layout_digest=DIGEST, fragment=0)
        assert decoded.numpy().tobytes() == expected.numpy().tobytes(), seed
        delta, random = fused.PackedDelta(frame, shape), np.random.default_rng(seed)
        for where in (slice(*sorted(random.integers(len(vector) + 1, size=2).tolist())) for _ in range(4)):
            norm = float(expected[where].double().norm())
            assert delta.norms([where]) == pytest.approx([norm], rel=1e-9, abs=0), seed


def test_damaged_sparse_chunks_get_the_same_answer_from_both(use_kernels):
    random, layout, answers, scratch = np.random.default_rng(0), layout_of([9000]), set(), Scratch()
    for seed in range(1000):
        spec, outcomes = CodecSpec(name="sparse", density=DENSITIES[seed % 5]), []
        vector = noise(9000, seed).numpy() * (random.random(9000) < random.choice([0.0005, 0.05, 1]))
        parts = list(sparse.encode_chunk(vector, round(spec.density * 4096), scratch))
        which = random.integers(3)
        at = random.choice([0, len(parts[which]), random.integers(len(parts[which]) + 1)])
        octets = random.choice([0, 1, 255, random.integers(256)], random.integers(2)).astype(np.uint8)
        parts[which] = np.concatenate((parts[which][: max(0, at - random.integers(2))], octets, parts[which][at:]))
        frame = codec.sparse_frame(lambda _, parts=parts: parts, spec, 9000, layout.digest, 0)
        for on in (False, True):
            use_kernels(on)
            try:
                outcomes.append(decode_fragment(frame, layout, 0).numpy().tobytes())
            except FrameError as error:
                outcomes.append((type(error), str(error)))
        assert outcomes[0] == outcomes[1], seed
        answers.add(type(outcomes[0]))
    assert answers == {bytes, tuple}


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
def test_a_value_that_is_not_finite_is_refused(value):
    vector = noise(5000, 0)
    vector[-1] = value
    with pytest.raises(NonFiniteFrame):
        fused.encode(vector, 64, fused.FrameShape(5000, DIGEST, 0))
    with pytest.raises(NonFiniteFrame):
        fused.encode_sparse(vector, SPARSE, fused.FrameShape(5000, DIGEST, 0))


@pytest.mark.parametrize(("position", "octet"), [(0, 0x80), (30, 0x08), (49, 0x98)])
def test_codes_that_no_encoder_writes_are_refused_by_both(position, octet):
    packed = np.full(50, 0x88, dtype=np.uint8)
    packed[position] = octet
    frame = codec.int4_frame(lambda _: (packed, np.ones(2, dtype=np.float32), 64), 64, 99, DIGEST, 0)
    with pytest.raises(FrameError):
        codec.decode(frame, num_elements=99, layout_digest=DIGEST, fragment=0)
    with pytest.raises(FrameError):
        fused.decode(frame, fused.FrameShape(99, DIGEST, 0), torch.empty(99))


@pytest.mark.parametrize("scale", [1e-30, 1e-3, 1e25])
@pytest.mark.parametrize("spec", [INT4, SPARSE])
def test_a_check_gives_the_same_sketch_and_norm(use_kernels, scale, spec):
    size, results, sketches = SIZES[-1], [], [Sketch(7), Sketch(7)]
    frame = reference_frame(noise(size, 1, scale), spec)
    for on, sketch in zip((False, True), sketches, strict=True):
        use_kernels(on)
        results.append(check_contribution(frame, num_elements=size, layout_digest=DIGEST, fragment=0, sketch=sketch))
    assert results[1].ok and results[1].norm == pytest.approx(results[0].norm, rel=1e-6, abs=0)
    assert np.array_equal(sketches[0].sums, sketches[1].sums)
    fused.add_to_sketch(codec.decode(frame, num_elements=size, layout_digest=DIGEST, fragment=0), dense := Sketch(7))
    assert np.array_equal(sketches[0].sums, dense.sums)


@pytest.mark.parametrize("rule", ["rda", "rda-fragment", "mean"])
@pytest.mark.parametrize("spec", [INT4, SPARSE])
def test_a_merge_agrees_for_tensors_that_share_blocks_and_cross_chunks(use_kernels, rule, spec):
    layout = layout_of([4100, 3, 17, CHUNK_ELEMENTS - 1, 64, 9001])
    frames = [reference_frame(noise(layout.num_elements[0], seed), spec, layout.digest) for seed in range(3)]

    def merge(on):
        use_kernels(on)
        merging = StreamingMerge(layout, 0, rule)
        norms = [merging.add_frame(frame, 1.0 + i, scale=1 / (1 + i)) for i, frame in enumerate(frames)]
        return norms, merging.result(portion=0.5).gradient

    (norms, gradient), (fused_norms, fused_gradient) = merge(False), merge(True)
    assert fused_norms == pytest.approx(norms, rel=1e-6)
    torch.testing.assert_close(fused_gradient, gradient, rtol=1e-5, atol=1e-9)


def test_a_tiny_tensor_that_shares_a_block_with_a_huge_one_stays_finite(use_kernels):
    use_kernels(True)
    layout, delta = layout_of([64, 96, 32]), torch.zeros(192)
    delta[64], delta[160] = 1e-36, 1e6
    merging = StreamingMerge(layout, 0, "rda")
    merging.add_frame(reference_frame(delta, digest=layout.digest), 1.0)
    assert merging.result().gradient.isfinite().all()


def order_of(version, spec=INT4, eta=0.7):
    inputs = (MergeInput("a" * 64, BlobRef("b" * 64, 1), version - 1, 1.0),)
    return Merge(fragment=0, round=version, attempt=1, version=version, inputs=inputs, eta=eta, mu=0.9, codec=spec)


def state_of(layout, theta, *, with_momentum=True):
    state = OuterState(layout, with_momentum=with_momentum, with_residual=with_momentum)
    state.start_fragment(0, theta.clone())
    return state


@pytest.mark.parametrize("buffer", [0, 5])
def test_outer_steps_and_applied_updates_have_the_same_bits(use_kernels, buffer):
    layout, manifest = layout_of([CHUNK_ELEMENTS - 7, 8200], buffer), RunManifest(sync=SyncSpec(num_fragments=1))
    size = layout.num_elements[0]
    theta = noise(size, 0, 0.02)
    syncers = {on: state_of(layout, theta) for on in (False, True)}
    followers = [state_of(layout, theta), state_of(layout, theta, with_momentum=False)]
    codecs = [INT4, INT4, CodecSpec(name="int8"), CodecSpec(name="int4", block=256), SPARSE, SPARSE, INT4]
    for version, spec in enumerate(codecs, 1):
        delta = noise(size, version) + noise(size, 0)
        delta[5000:9000] *= 1e-34  # the momentum becomes subnormal here
        frame, outcomes = encode_fragment(delta, CodecSpec(name="none"), layout, 0), {}
        for on, syncer in syncers.items():
            use_kernels(on)
            outcomes[on] = syncer.merge(order_of(version, spec), lambda _, frame=frame: frame, manifest)
            syncer.commit(0, version)
        expected, got = outcomes[False], outcomes[True]
        digests = expected.state_digest, expected.momentum_digest
        assert (got.frame, got.state_digest, got.momentum_digest) == (expected.frame, *digests)
        assert got.rho == pytest.approx(expected.rho, abs=1e-6)
        assert syncers[True].fragment_bytes(0) == syncers[False].fragment_bytes(0)
        for follower in followers:  # raises if a digest differs
            follower.apply(ApplyUpdate(0, version, BlobRef("c" * 64, 1), *digests, 0.7, 0.9), got.frame)


def test_a_step_that_overflows_changes_nothing(use_kernels):
    use_kernels(True)
    layout, manifest = layout_of([5000]), RunManifest(sync=SyncSpec(num_fragments=1))
    state = state_of(layout, torch.full((5000,), 3e38))
    before, frame = state.fragment_bytes(0), encode_fragment(torch.full((5000,), 1e38), INT4, layout, 0)
    with pytest.raises(MergeError):
        state.merge(order_of(1), lambda _: frame, manifest)
    assert state.fragment_bytes(0) == before and not state.is_staged(0, 1)


@pytest.mark.parametrize("has_copy", [False, True])
@pytest.mark.parametrize("seed", range(8))
def test_samples_and_adoptions_have_the_same_bits(use_kernels, seed, has_copy):
    def adopt(on):
        use_kernels(on)
        model, random, results = torch.nn.Linear(9001, 1, bias=False), np.random.default_rng(seed), []
        replica, weights = Replica(model, layout_from_module(model, num_fragments=1)), model.weight.detach()[0]
        replica.reset(0, noise(9001, seed, 0.02))
        for version in range(1, 7):
            weights += noise(9001, 10 * seed + version)
            results.append(d_hat := replica.sample_copy(0, weights.clone()))
            merges = [[None, (None, 1.0), (0.9 * d_hat, 1.0)][kind] for kind in random.choice([0, 1, 1, 2, 2, 2], 2)]
            copy, kappa = weights.clone() if has_copy else None, random.choice([1.0, 0.7])
            replica.adopt_versions(0, noise(9001, version, 0.02), merges, kappa=kappa, cap=1e6, copy=copy)
            weights += copy if has_copy else 0
            results.append(weights.clone())
        weights[-1] = float("inf")
        assert replica.sample_copy(0, weights) is None
        return torch.stack(results).numpy().tobytes()

    assert adopt(True) == adopt(False)


SMALL_MODEL = """
import sys, torch
from geo_diloco.manifest import CodecSpec
from geo_diloco.numerics.codecs.fragment import decode_fragment, encode_fragment
from geo_diloco.numerics.fragments import layout_from_module
from geo_diloco.numerics.merge import StreamingMerge
from geo_diloco.learner.replica import Replica

layout = layout_from_module(model := torch.nn.Linear(99, 100), num_fragments=1)
replica, theta = Replica(model, layout), torch.zeros(10_000)
replica.reset(0, theta)
for name in ("int4", "sparse"):
    frame = encode_fragment(replica.sample_copy(0, torch.randn(10_000)), CodecSpec(name=name), layout, 0)
    StreamingMerge(layout, 0, "rda").add_frame(frame, 1.0)
    merges = [(decode_fragment(frame, layout, 0), 1.0)]
    replica.adopt_versions(0, theta, merges, kappa=1.0, cap=2.0, copy=torch.randn(10_000))
print("numba" in sys.modules)
"""


def test_a_small_model_does_not_load_the_compiler():
    assert subprocess.check_output([sys.executable, "-c", SMALL_MODEL], text=True).strip() == "False"
