"""What a step of FSDP computes and sends, on two nodes of two ranks and in other arrangements."""

from __future__ import annotations

from collections import Counter
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from geo_diloco.learner.distributed.group import RankGroup
from geo_diloco.learner.distributed.parallel import ParallelPasses, shard_model
from geo_diloco.learner.loop.builtin import make_optimizer, optimizer_step, training_loss
from geo_diloco.learner.state import muon
from geo_diloco.manifest import InnerSpec
from geo_diloco.models import compiling
from geo_diloco.models.kernels import fast_kernels
from tests.support.model_folders import tiny_model
from tests.support.torchrun import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.slow]

INNER = InnerSpec(optimizer="muon", learning_rate=0.01)
BATCH = torch.randint(64, (16, 8), generator=torch.Generator().manual_seed(0))


class BytesBetweenNodes(TorchDispatchMode):
    """Adds up the floating-point tensors of the collectives that span both pairs of ranks."""

    total = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if function.namespace == "c10d":
            group = dist.ProcessGroup.unbox(next(each for each in args if isinstance(each, torch.ScriptObject)))
            if len({rank // 2 for rank in dist.get_process_group_ranks(group)}) > 1:
                tensors = [each for each in tree_leaves(args) if isinstance(each, torch.Tensor)]
                self.total += sum(each.nbytes for each in tensors if each.is_floating_point())
        return function(*args, **(kwargs or {}))


def new_model(**options):
    torch.manual_seed(0)
    return tiny_model(vocab_size=1100, **options).train()


def learner_of(replicas, **options):
    model = new_model(**options)
    shard_model(model, torch.device("cpu"), replicas=replicas)
    control = SimpleNamespace(pause_reasons=())
    return SimpleNamespace(model=model, control=control, wait_if_paused=bool, should_stop=bool)


def step_bytes(replicas, micro_batch, *, pauses=False):
    """Take a step, and compare its gradients and their norm with those of one process."""
    plain = new_model()
    training_loss(plain, BATCH).backward()
    learner = learner_of(replicas)
    if pauses:
        reasons = iter([("test",), ()])
        learner.wait_if_paused = lambda: setattr(learner.control, "pause_reasons", next(reasons))
    passes = ParallelPasses(learner, training_loss, micro_batch)
    with BytesBetweenNodes() as sent:
        passes.run(BATCH.chunk(4)[dist.get_rank()])
        for ours, theirs in zip(learner.model.parameters(), plain.parameters(), strict=True):
            torch.testing.assert_close(ours.grad.full_tensor(), theirs.grad)
        norms = [nn.utils.clip_grad_norm_(each.parameters(), 1.0).item() for each in (learner.model, plain)]
        optimizer_step(make_optimizer(learner.model, INNER), gradient_clip=0)
    assert norms[0] == pytest.approx(norms[1], rel=1e-5)
    return sent.total


def check_traffic():
    by_node = [step_bytes(2, micro_batch) for micro_batch in (4, 1)]
    across = [step_bytes(1, micro_batch) for micro_batch in (4, 1)]
    print(f"bytes between nodes in 1 and 4 passes: {by_node} by node, {across} across")
    half = sum(each.nbytes for each in new_model().parameters()) / 2
    assert by_node[0] == by_node[1] == pytest.approx(half, rel=0.01)
    assert across[1] > 2 * across[0]
    step_bytes(2, 1, pauses=True)
    step_bytes(4, 1)


def check_muon(mesh, placements, most_calls):
    torch.manual_seed(0)
    shapes = [(8, 12), (12, 8), (1, 6), (5, 7), (8, 12), (3, 16), (9, 4)]
    shard = partial(distribute_tensor, device_mesh=mesh, placements=placements)
    whole = [nn.Parameter(torch.randn(shape)) for shape in shapes]
    sharded = [nn.Parameter(shard(each.detach().clone())) for each in whole]
    reference = muon.make_muon(whole, INNER)
    divided = muon.make_muon(sharded, INNER)
    for _ in range(3):
        for ours, theirs in zip(sharded, whole, strict=True):
            theirs.grad = torch.randn_like(theirs)
            ours.grad = shard(theirs.grad)
        reference.step()
        with patch.object(muon, "_orthogonalize", wraps=muon._orthogonalize) as function:
            divided.step()
        assert 0 < function.call_count <= most_calls
    torch.testing.assert_close([each.full_tensor() for each in sharded], whole)


def check_graphs():
    graphs = Counter()

    def backend(graph, inputs):
        graphs["all"] += 1
        return graph

    learner = learner_of(2, num_hidden_layers=10)
    compiled = compiling.CompiledModel(learner.model, halves_states=False)
    passes = ParallelPasses(learner, training_loss, 3)
    optimizer = make_optimizer(learner.model, INNER)
    with fast_kernels(learner.model), patch.object(compiling, "generate_kernels", backend):
        for rows in (6, 5, 6, 4, 1):
            passes.run(BATCH[:rows])
            optimizer_step(optimizer, gradient_clip=1.0)
    assert compiled.failure is None
    assert graphs["all"] == 4  # the layers and the last norm, for any size and for one row


def four_ranks():
    RankGroup.connect()
    check_traffic()
    check_muon(init_device_mesh("cpu", (4,)), [Shard(0)], 2)
    check_muon(init_device_mesh("cpu", (2, 2)), [Replicate(), Shard(0)], 4)
    check_muon(init_device_mesh("cpu", (4,)), [Shard(1)], 7)
    check_graphs()
    dist.barrier()


def test_nodes_reduce_once_ranks_divide_muon_and_layers_share_their_graphs():
    run_ranks(four_ranks, ranks=4)
