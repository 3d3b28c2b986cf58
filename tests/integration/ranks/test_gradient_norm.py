"""Every rank reports the gradient norm of one process, with no more collectives than clipping takes."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor.debug import CommDebugMode

from geo_diloco.learner.distributed.parallel import ParallelPasses, shard_model
from geo_diloco.learner.loop.builtin import optimizer_step, training_loss
from tests.support.model_folders import tiny_model
from tests.support.torchrun import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.slow]
BATCH = torch.randint(64, (8, 8), generator=torch.Generator().manual_seed(0))


def new_model():
    torch.manual_seed(0)
    return tiny_model().train()


def with_gradients(parallel):
    model = new_model()
    if parallel == "fsdp":
        shard_model(model, torch.device("cpu"))
    control = SimpleNamespace(pause_reasons=())
    learner = SimpleNamespace(model=model, control=control, wait_if_paused=bool, should_stop=bool)
    ParallelPasses(learner, training_loss, 0).run(BATCH.chunk(2)[dist.get_rank()])
    return model


def compare_norms():
    dist.init_process_group("gloo")
    plain = new_model()
    training_loss(plain, BATCH).backward()
    expected = nn.utils.get_total_norm([each.grad for each in plain.parameters()]).item()
    for parallel in ("ddp", "fsdp"):
        clipped = with_gradients(parallel)
        with CommDebugMode() as clipping:
            nn.utils.clip_grad_norm_(clipped.parameters(), expected / 2)
        torch.optim.SGD(clipped.parameters(), lr=1.0).step()
        for clip in (0.0, expected / 2):
            model = with_gradients(parallel)
            optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
            norms = []
            with CommDebugMode() as reporting:
                optimizer_step(optimizer, gradient_clip=clip, on_norm=norms.append)
            assert type(norms[0]) is torch.Tensor, "reading it on one rank must not need the others"
            assert norms[0].item() == pytest.approx(expected, rel=1e-5)
            assert reporting.get_total_counts() == clipping.get_total_counts() == (parallel == "fsdp")
        assert all(map(torch.equal, model.parameters(), clipped.parameters(), strict=True))
    dist.destroy_process_group()


def test_ddp_and_fsdp_report_the_whole_gradients_norm():
    run_ranks(compare_norms)
