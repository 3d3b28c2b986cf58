"""Ranks check the fast path together, and one whose compiler fails trains on plainly beside the others."""

from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from geo_diloco.devices.memory import is_dtensor
from geo_diloco.learner.distributed.parallel import ParallelPasses, shard_model
from geo_diloco.learner.loop.builtin import enable_activation_checkpointing, make_optimizer, training_loss
from geo_diloco.learner.loop.fast_path import FastPath
from geo_diloco.manifest import InnerSpec
from geo_diloco.models import compiling
from geo_diloco.models.kernels import fast_kernels
from tests.support.model_folders import tiny_model
from tests.support.torchrun import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.slow]
BATCH = torch.randint(64, (8, 16), generator=torch.Generator().manual_seed(0))
CPU = torch.device("cpu")


def new_model():
    torch.manual_seed(0)
    return tiny_model(vocab_size=1100, num_hidden_layers=2).train()


def fail_on_rank_1(graph, inputs):
    if dist.get_rank() == 1:
        raise FileNotFoundError("no gcc")
    return graph.forward


def compare(parallel):
    plain, model, said = new_model(), new_model(), []
    training_loss(plain, BATCH).backward()
    enable_activation_checkpointing(model)
    if parallel == "fsdp":
        shard_model(model, CPU)
    learner = SimpleNamespace(model=model, optimizer=make_optimizer(model, InnerSpec()), state=SimpleNamespace())
    learner.control = SimpleNamespace(pause_reasons=())
    learner.wait_if_paused = learner.should_stop = bool
    learner.warn = lambda topic, text: said.append(text)
    learner._note = learner.warn
    fast = FastPath(learner, lambda *call: training_loss(*call[:2], fused=call[2]), CPU, may_copy_weights=False)
    passes = ParallelPasses(learner, fast.loss, 2)
    own = BATCH.chunk(2)[dist.get_rank()]
    with fast_kernels(model):
        assert fast.check(passes, own, lambda _: 1e9 * dist.get_rank(), is_forced=False)
        assert "short job" in said[-1], "on both ranks"
        assert fast.check(passes, own, lambda _: 1e9, is_forced=False)
        passes.run(own)
    assert ("another rank", "compiling failed")[dist.get_rank()] in said[-1]
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(ours.grad.full_tensor() if is_dtensor(ours) else ours.grad, theirs.grad)


def two_ranks():
    dist.init_process_group("gloo")
    never_slower = patch("geo_diloco.learner.loop.fast_path.SLOWDOWN_MAX", float("inf"))
    with patch.object(compiling, "generate_kernels", fail_on_rank_1), never_slower:
        for parallel in ("ddp", "fsdp"):
            compare(parallel)
    dist.destroy_process_group()


def test_a_rank_without_a_compiler_leaves_no_other_waiting():
    run_ranks(two_ranks)
