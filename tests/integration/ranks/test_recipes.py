"""Several ranks compute the z-loss and move the routers' biases as one process does."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from geo_diloco.devices.memory import is_dtensor
from geo_diloco.learner.distributed.parallel import ParallelPasses, shard_model
from geo_diloco.learner.loop.balancing import ExpertBalancer
from geo_diloco.learner.loop.builtin import training_loss
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.models.buffers import with_buffers
from geo_diloco.models.builder import build_model
from geo_diloco.models.kernels import fast_kernels
from tests.support.experts import DEEPSEEK, plain_z_loss
from tests.support.torchrun import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.slow]
BATCH = torch.randint(64, (8, 16), generator=torch.Generator().manual_seed(0))
CPU = torch.device("cpu")


def compare(parallel, vocabulary):
    spec = ModelSpec(config=DEEPSEEK | {"vocab_size": vocabulary})
    plain = build_model(spec)
    manifest = with_buffers(RunManifest(model=spec), plain)
    balancer = ExpertBalancer(plain, manifest, CPU, print)
    with fast_kernels(plain):
        plain_z_loss(plain, BATCH, 0.1).backward()
    balancer.step()

    model = build_model(spec)
    if parallel == "fsdp":
        shard_model(model, CPU)
    control = SimpleNamespace(pause_reasons=())
    learner = SimpleNamespace(model=model, control=control, wait_if_paused=bool, should_stop=bool)
    passes = ParallelPasses(learner, partial(training_loss, z_loss=0.1), 2)
    balancer = ExpertBalancer(model, manifest, CPU, print, is_parallel=True)
    with fast_kernels(model):
        passes.run(BATCH.chunk(2)[dist.get_rank()])
    balancer.step()
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(ours.grad.full_tensor() if is_dtensor(ours) else ours.grad, theirs.grad)
    (name,) = manifest.sync.buffers
    assert plain.get_buffer(name).any() and torch.equal(model.get_buffer(name), plain.get_buffer(name))


def two_ranks():
    dist.init_process_group("gloo")
    for parallel in ("ddp", "fsdp"):
        for vocabulary in (256, 1100):
            compare(parallel, vocabulary)
    dist.destroy_process_group()


def test_ddp_and_fsdp_follow_one_process():
    run_ranks(two_ranks)
