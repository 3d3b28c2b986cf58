"""Fragments of a distributed model have the same bits as those of a plain one."""

from __future__ import annotations

import copy
import itertools
import os
from concurrent.futures import Future
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from geo_diloco.learner.distributed.group import RankGroup
from geo_diloco.learner.distributed.weights import DistributedWeights
from geo_diloco.learner.state.masters import MasterWeights
from geo_diloco.learner.state.weights import local_weights
from geo_diloco.numerics.fragments import layout_from_module
from tests.support.ranks.models import awkward, wrap
from tests.support.torchrun import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def check_weights(group: RankGroup, mode: str, dtype: torch.dtype, fragments: int, device: str = "cpu") -> None:
    torch.manual_seed(0)
    plain = awkward().to(device, dtype)
    model = wrap(copy.deepcopy(plain), mode, device)
    layout = layout_from_module(plain, num_fragments=fragments, split_above=700)
    assert any(spec.rows for spec in layout.tensors)
    expected = local_weights(MasterWeights(layout.bind(plain)), layout)
    actual = DistributedWeights(model, group, MasterWeights(layout.bind(model)), layout)
    batch = torch.randint(257, (2, 6), device=device)
    for fragment, size in enumerate(layout.num_elements):
        a, b, early = torch.randn(3, size)
        own_a, own_b, out = (a, b, early) if group.is_leader else (None, None, None)
        actual.write(fragment, own_a, plus=own_b)
        wait = actual.start_read(fragment, out)
        computed = Future()
        correction = torch.full((size,), torch.nan) if group.is_leader else None
        arrived = actual.prepare_add(fragment, correction, computed if group.is_leader else None)
        group.barrier()  # no rank has waited for the correction
        if group.is_leader:
            correction.copy_(b)
        computed.set_result(True)
        arrived.result()
        with patch.object(actual, "_scatter", side_effect=AssertionError("a step waited for the network")):
            actual.add(fragment, correction)()
        wait()
        delta = actual.read(fragment, minus=own_a)
        if group.is_leader:
            assert torch.equal(early, a + b) and torch.equal(delta, a + b + b - a), (mode, dtype, fragment)
        expected.write(fragment, a + b + b)
        with torch.no_grad():  # leaves FSDP's root unsharded for the next write
            assert torch.equal(model(batch), plain(batch)), (mode, dtype, fragment)


def check_all(device: str) -> None:
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    group = RankGroup.connect(torch.device(device))
    modes = ("ddp", "fsdp+checkpoint", "hsdp", "columns", "partial")
    for mode, dtype, fragments in itertools.product(modes, (torch.float32, torch.bfloat16), (2, 13)):
        check_weights(group, mode, dtype, fragments, device)
    group.barrier()
    torch.distributed.destroy_process_group()


def test_four_ranks_read_and_write_every_placement() -> None:
    run_ranks(check_all, "cpu", ranks=4)


def write_to_three_copies() -> None:
    group = RankGroup.connect()
    torch.manual_seed(0)
    model = awkward()
    layout = layout_from_module(model, num_fragments=1)
    fully_shard(model, mesh=init_device_mesh("cpu", (3, 2), mesh_dim_names=("replicate", "shard")))
    weights = DistributedWeights(model, group, MasterWeights(layout.bind(model)), layout)
    vector = torch.randn(layout.num_elements[0])
    with patch.object(dist, "isend", wraps=dist.isend) as isend:
        weights.write(0, vector if group.is_leader else None)
    sent = sum(call.args[0].numel() for call in isend.call_args_list)
    assert sent == len(vector) if group.is_leader else sent < len(vector)
    for spec in layout.of(0):
        assert torch.equal(model.get_parameter(spec.name).full_tensor(), spec.view(vector))
    group.barrier()
    dist.destroy_process_group()


def test_rank_0_sends_the_weights_once_for_any_number_of_copies() -> None:
    run_ranks(write_to_three_copies, ranks=6)


@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two CUDA devices")
def test_two_gpus_read_and_write_every_placement() -> None:
    run_ranks(check_all, "cuda")
