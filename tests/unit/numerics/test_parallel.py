"""Work that several threads share gives the bits that one thread gives."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from geo_diloco.errors import FrameError, NonFiniteFrame
from geo_diloco.learner.replica import Replica
from geo_diloco.manifest import CodecSpec, RunManifest, SyncSpec
from geo_diloco.numerics import fused, parallel
from geo_diloco.numerics.codecs.fragment import decode_fragment, encode_fragment
from geo_diloco.numerics.codecs.frame import inspect
from geo_diloco.numerics.codecs.quantize import CHUNK_ELEMENTS
from geo_diloco.numerics.fragments import layout_from_module
from geo_diloco.numerics.parallel import reserve_threads, set_thread_limit, spread
from geo_diloco.protocol.effects import ApplyUpdate, Merge, MergeInput
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.outer_state import OuterState
from tests.support.waiting import LIMIT_S

SIZES = (CHUNK_ELEMENTS + 4100, 3, CHUNK_ELEMENTS - 17, 9001)
"""Tensors that share blocks and cross chunks."""
INT4 = CodecSpec(name="int4")


@pytest.fixture(autouse=True)
def _small_jobs_use_threads(monkeypatch):
    monkeypatch.setattr(parallel, "BATCH_ELEMENTS", 1)
    monkeypatch.setattr(parallel, "_limit", 4)
    monkeypatch.setattr(fused, "ELEMENTS_MIN", 1)


def noise(seed):
    vector = torch.randn(sum(SIZES), generator=torch.Generator().manual_seed(seed)) * 1e-3
    vector[-9000:] *= 1e-34  # the momentum becomes subnormal here
    return vector


def model_and_layout():
    model = torch.nn.ParameterList(map(torch.empty, SIZES))
    return model, layout_from_module(model, num_fragments=1)


def two_rounds(spec, rule):
    """Return everything that a learner, a syncer and a standby compute."""
    model, layout = model_and_layout()
    manifest = RunManifest(sync=SyncSpec(num_fragments=1, merge=rule))
    replica = Replica(model, layout)
    replica.reset(0, noise(0))
    syncer, standby = (OuterState(layout, with_momentum=True, with_residual=True) for _ in range(2))
    syncer.start_fragment(0, noise(0))
    standby.start_fragment(0, noise(0))
    results = []
    for version in (1, 2):
        weights = replica.anchor(0) + noise(version)
        deltas = replica.sample_copy(0, weights), noise(10 + version)
        frames = [encode_fragment(delta, spec, layout, 0) for delta in deltas]
        inputs = tuple(MergeInput("a" * 64, BlobRef("b" * 64, i), version - 1, 1.0 + i) for i in range(2))
        order = Merge(0, version, 1, version, inputs, eta=0.7, mu=0.9, codec=spec)
        outcome = syncer.merge(order, lambda blob, frames=frames: frames[blob.size], manifest)
        syncer.commit(0, version)
        digests = outcome.state_digest, outcome.momentum_digest
        theta = standby.apply(ApplyUpdate(0, version, inputs[0].blob, *digests, 0.7, 0.9), outcome.frame)
        merges = [(decode_fragment(frames[0], layout, 0), 1e-3)]
        scales = replica.adopt_versions(0, theta, merges, kappa=1.0, cap=2.0, copy=weights)
        results += [frames, outcome, syncer.fragment_bytes(0), scales, weights.numpy().tobytes()]
    return results


@pytest.mark.parametrize(
    ("spec", "rule"),
    [
        (INT4, "rda"),
        (INT4, "rda-fragment"),
        (CodecSpec(name="sparse", density=1 / 4), "rda"),
        (CodecSpec(name="int8"), "mean"),
        (CodecSpec(name="bf16"), "rda"),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_rounds_give_the_same_bits_with_any_number_of_threads(spec, rule):
    results = []
    for threads in (1, 2, 16):
        set_thread_limit(threads)
        results.append(two_rounds(spec, rule))
    assert results[0] == results[1] == results[2]


@pytest.mark.parametrize("threads", [1, 4])
def test_a_fault_in_the_last_chunk_is_raised(threads):
    set_thread_limit(threads)
    layout = model_and_layout()[1]
    frame = encode_fragment(vector := noise(0), INT4, layout, 0)
    damaged_bytes = inspect(frame).part_bytes[-1] - 8  # all but the part's header
    with pytest.raises(FrameError):
        decode_fragment(frame[:-damaged_bytes] + b"\xff" * damaged_bytes, layout, 0)
    vector[-1] = float("nan")
    with pytest.raises(NonFiniteFrame):
        encode_fragment(vector, INT4, layout, 0)


def test_a_job_uses_as_many_threads_as_the_limit_allows():
    together = threading.Barrier(4)

    def meet(item):
        together.wait(LIMIT_S)
        return item, threading.get_ident()

    items, threads = zip(*spread(meet, range(12), 12), strict=True)
    assert items == tuple(range(12))
    assert len(set(threads)) == 4


def test_a_job_takes_no_cores_that_others_have_reserved():
    with reserve_threads(3) as first, reserve_threads(3) as second, reserve_threads(3) as third:
        assert (first, second, third) == (3, 1, 1)
        assert set(spread(lambda _: threading.get_ident(), range(8), 8)) == {threading.get_ident()}
    with reserve_threads(9) as again:
        assert again == 4


def test_the_first_items_error_is_raised_even_if_it_comes_last():
    second_has_failed = threading.Event()

    def fail(item):
        if item:
            second_has_failed.set()
        second_has_failed.wait(LIMIT_S)
        raise ValueError(f"item {item}")

    with pytest.raises(ValueError, match="item 0"):
        spread(fail, range(2), 2)


def test_jobs_within_jobs_end():
    assert spread(lambda row: sum(spread(int, range(row), row)), range(20), 20) == [sum(range(n)) for n in range(20)]


def test_a_job_ends_if_no_helper_can_start(monkeypatch):
    monkeypatch.setattr(parallel, "_helpers", closed := ThreadPoolExecutor(1))
    closed.shutdown()
    assert spread(str, range(4), 4) == ["0", "1", "2", "3"]


def test_no_thread_of_a_job_flushes_subnormals(monkeypatch):
    together = threading.Barrier(4)

    def halve(value):
        together.wait(LIMIT_S)
        return value / 2

    with ThreadPoolExecutor(3, initializer=torch.set_flush_denormal, initargs=(True,)) as flushing:
        monkeypatch.setattr(parallel, "_helpers", flushing)
        halves = spread(halve, [sys.float_info.min] * 4, 4)
    assert all(half > 0 for half in halves)
