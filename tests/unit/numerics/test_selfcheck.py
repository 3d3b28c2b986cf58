"""The arithmetic check passes on this machine, and fails when the arithmetic is broken on purpose."""

import subprocess
import sys

import numpy as np
import pytest
import torch
import zstandard

from geo_diloco.errors import ArithmeticMismatch
from geo_diloco.manifest import CodecSpec
from geo_diloco.manifest.codecs import CODECS
from geo_diloco.numerics import fused, kernels, outer, selfcheck
from geo_diloco.numerics.codecs import frame, quantize, sparse
from geo_diloco.numerics.selfcheck import check_arithmetic, check_kernels

EVERY_CODEC = "codecs: none, bf16, int8, int4, sparse;"
LARGE = fused.ELEMENTS_MIN


@pytest.fixture(autouse=True)
def kernels_are_restored(monkeypatch):
    monkeypatch.setattr(fused, "ELEMENTS_MIN", LARGE)


@pytest.fixture
def flushing():
    set_flush_denormal = torch.set_flush_denormal
    if not set_flush_denormal(True):
        pytest.skip("this processor cannot flush subnormals")
    yield
    set_flush_denormal(False)


def test_every_codec_has_the_known_digest_with_and_without_kernels():
    assert set(selfcheck.KNOWN_DIGESTS) == set(CODECS)
    check_arithmetic()
    assert check_kernels([CodecSpec(name=name) for name in CODECS], LARGE)
    assert fused.ELEMENTS_MIN == LARGE


def test_the_compiler_is_not_loaded_for_runs_that_do_not_use_it():
    script = f"""
import sys
from geo_diloco.numerics.selfcheck import CodecSpec, check_arithmetic, check_kernels
check_arithmetic()
assert check_kernels([CodecSpec(name="int4")], {LARGE - 1})
assert check_kernels([CodecSpec(name="int8")], {LARGE})
assert "numba" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], input=b"", capture_output=True, check=True)


@pytest.mark.parametrize("unrounded", [0, 1])
def test_a_fused_multiply_add_is_noticed(monkeypatch, unrounded):
    def contracted(momentum, update, out, work, *, eta, mu):
        products = [momentum.astype(np.float64) * np.float32(mu), update.astype(np.float64) * np.float32(1 / eta)]
        out[:] = products[unrounded] + products[1 - unrounded].astype(np.float32)
        out *= np.float32(1 / (1 + mu))

    monkeypatch.setattr(outer, "_next_momentum", contracted)
    with pytest.raises(ArithmeticMismatch, match=EVERY_CODEC):
        check_arithmetic()


def test_flushing_is_an_error_only_if_it_cannot_be_turned_off(flushing, monkeypatch):
    check_arithmetic()
    monkeypatch.setattr(torch, "set_flush_denormal", lambda _: False)
    with pytest.raises(ArithmeticMismatch, match=EVERY_CODEC):
        check_arithmetic()


def test_a_wrong_decoder_is_named(monkeypatch):
    monkeypatch.setattr(quantize, "values_from_planes", lambda *_: None)
    with pytest.raises(ArithmeticMismatch, match="codecs: bf16;"):
        check_arithmetic()


def test_other_compression_and_another_order_of_sums_pass(monkeypatch):
    group_means = sparse._group_means

    def shuffled(sizes, larger, count):
        order = np.random.default_rng(0).permutation(sizes.shape[1])
        means = group_means(sizes[:, order], larger[:, order], count)
        assert np.array_equal(means, group_means(sizes, larger, count))
        return means

    monkeypatch.setattr(sparse, "_group_means", shuffled)
    monkeypatch.setattr(frame._zstd, "compressor", zstandard.ZstdCompressor(level=9))
    check_arithmetic()


@pytest.mark.parametrize("name", fused.CODEC_NAMES)
def test_kernels_that_a_compiler_reordered_give_way_to_numpy(monkeypatch, name):
    def distributed(momentum, update, constants, out):
        _, mu, per_eta, damping = constants
        for i in range(len(out)):
            out[i] = momentum[i] * (mu * damping) + update[i] * (per_eta * damping)

    assert check_kernels([CodecSpec(name=name)], LARGE)
    monkeypatch.setattr(kernels, "apply", kernels.apply.py_func)
    monkeypatch.setattr(kernels, "_advance_momentum", distributed)
    assert not check_kernels([CodecSpec(name=name)], LARGE)
    assert not fused.handles(selfcheck._frame(name), LARGE)
