"""Rank 0's buffers go to the run, and the run's reach every rank."""

import pytest
import torch
from torch.distributed.fsdp import fully_shard

from geo_diloco.learner.distributed.calls import RankCalls
from geo_diloco.learner.distributed.group import RankGroup
from geo_diloco.learner.distributed.state import DistributedState
from geo_diloco.numerics.fragments import layout_from_module
from tests.support.normalized_language import CHANGING, NormalizedLanguage
from tests.support.torchrun import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def check_buffers(group, wrap):
    model, calls = NormalizedLanguage(), RankCalls(group)
    layout = layout_from_module(model, num_fragments=1, buffers=CHANGING)
    state = DistributedState(wrap(model), torch.optim.SGD(model.parameters()), layout, calls, files=None)
    model.norm.running_var.fill_(2.0 + group.rank)

    def double_variance():
        vector = state.weights.read(0)
        layout.buffers["norm.running_var"].view(vector).mul_(2)
        state.weights.write(0, vector)
        layout.split(0, vector)[0].zero_()
        layout.buffers["norm.num_batches_tracked"].view(vector).fill_(9)
        state.weights.start_read(0, torch.empty_like(vector))()
        state.weights.add(0, vector)()

    calls.lead(double_variance)
    assert model.norm.running_var.tolist() == [4.0] * 4 and model.norm.num_batches_tracked == 9


def check_all():
    group = RankGroup.connect(torch.device("cpu"))
    for wrap in (torch.nn.parallel.DistributedDataParallel, fully_shard):
        check_buffers(group, wrap)
    group.barrier()
    torch.distributed.destroy_process_group()


def test_replicated_and_sharded_models():
    run_ranks(check_all)
