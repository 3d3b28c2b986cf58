"""A small training script with every kind of state that a checkpoint holds, on any number of ranks."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from geo_diloco.devices.memory import is_dtensor
from geo_diloco.learner.checkpoint.shard_storage import divide_shards
from geo_diloco.learner.checkpoint.store import WaitForShards, begin_save, load_learner, seal_file
from geo_diloco.learner.training_state import TrainingState
from geo_diloco.numerics.fragments import layout_from_module, plain_buffers


class Box:
    def __init__(self, state: Any = None) -> None:
        self.state = state

    def state_dict(self) -> Any:
        return self.state

    def load_state_dict(self, state: Any) -> None:
        self.state = state


class Model(nn.Module):
    """Has tied weights, uneven shards, and tensors with fewer rows than there are ranks."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(7, 3)
        self.block = nn.Sequential(nn.Linear(3, 1), nn.Tanh(), nn.Linear(1, 3))
        self.block.register_buffer("calls", torch.zeros(()))
        self.head = nn.Linear(3, 7, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, batch: Tensor) -> Tensor:
        self.block.calls.add_(1)
        hidden = self.embedding(batch[:, 0])
        return nn.functional.cross_entropy(self.head(hidden + self.block(hidden)).float(), batch[:, 1])


def wrap(model: Model, kind: str) -> nn.Module:
    if kind in ("ddp", "zero"):
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    if kind == "hsdp":
        mesh = init_device_mesh("cpu", (2, dist.get_world_size() // 2), mesh_dim_names=("replicate", "shard"))
    else:
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    model.block = fully_shard(checkpoint_wrapper(model.block), mesh=mesh)
    return fully_shard(model, mesh=mesh)


class Trainer:
    def __init__(self, kind: str, resume_from: Path | None = None) -> None:
        self.rank, self.size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        torch.manual_seed(0 if resume_from is None else 1)
        model = Model().to(torch.bfloat16 if kind == "bf16" else torch.float32)
        layout = layout_from_module(model, num_fragments=2)
        self.model = wrap(model, kind) if self.size > 1 else model
        torch.rand(1 + self.rank)
        first = torch.optim.AdamW(model.block.parameters(), lr=0.1)
        if kind == "zero" and self.size > 1:
            from torch.distributed.optim import ZeroRedundancyOptimizer

            first = ZeroRedundancyOptimizer(model.block.parameters(), torch.optim.AdamW, lr=0.1)
        self.optimizers = [first, torch.optim.SGD(model.embedding.parameters(), lr=0.1, momentum=0.9)]
        self.schedulers = [torch.optim.lr_scheduler.ExponentialLR(each, 0.5) for each in self.optimizers]
        self.state = TrainingState(self.model, self.optimizers, layout, weights=lambda *_: SimpleNamespace(device=None))
        self.state.saved.set_rank(self.rank, self.size)
        self.average = Box({name: tensor.detach().clone() for name, tensor in self.state.tensors.items()})
        self.loader = Box({"position": 0, "order": np.arange(7), "best": float("inf")})
        self.per_rank = Box()
        if resume_from is not None:
            self.state.restore(load_learner(resume_from))
        self.state.register_scheduler(self.schedulers[0])
        self.state.register_state("scheduler", self.schedulers[1])
        for name in ("average", "loader", "per_rank"):
            self.state.register_state(name, getattr(self, name))

    def step(self) -> None:
        self.loader.state["position"] += 1
        batch = (torch.arange(16).view(8, 2) ** 2 + self.loader.state["position"]) % 7
        self.model(batch.chunk(self.size)[self.rank]).backward()
        for each in (*self.optimizers, *self.schedulers):
            each.step()
        self.model.zero_grad()
        for name, tensor in self.state.tensors.items():
            self.average.state[name].lerp_(tensor.detach(), 0.5)
        self.per_rank.state = (f"rank {self.rank}".encode(), torch.tensor(self.rank))

    def save(self, folder: Path, number: int = 1) -> None:
        def write(draft: Path | None) -> WaitForShards:
            dist.broadcast_object_list(paths := [draft])
            tensors, extra = self.state.saved.capture_rank()
            assert extra["not_saved"] == []
            shards = divide_shards(tensors, extra, dist.group.WORLD)
            shards.stage()
            shards.write(paths[0])
            dist.barrier()
            return lambda: {path.name: seal_file(path) for path in paths[0].iterdir()}

        if self.rank == 0:
            tensors, extra = self.state.capture()
            extra |= {"save": number, "step": self.loader.state["position"], "tokens": 0, "cursor": 0}
            begin_save(folder, tensors | {"anchor.0": torch.ones(2)}, extra, write if self.size > 1 else None)("{}")
        else:
            write(None)
        if self.size > 1:
            dist.barrier()

    def values(self) -> dict[str, Tensor]:
        """Gather the state without using the checkpoint code."""
        found = self.state.tensors | plain_buffers(self.model)
        for name, parameter in self.state.masters.parameters.items():
            found |= {f"{name}/parameter": parameter, f"{name}/average": self.average.state[name]}
            for optimizer in self.optimizers:
                state = getattr(optimizer, "optim", optimizer).state.get(parameter, {})
                found |= {f"{name}/{key}": value for key, value in state.items()}
        found |= {key: torch.as_tensor(value) for key, value in self.loader.state.items()}
        found["rates"] = torch.tensor([each.param_groups[0]["lr"] for each in self.optimizers])
        found["epochs"] = torch.tensor([each.last_epoch for each in self.schedulers])
        whole = {name: (t.full_tensor() if is_dtensor(t) else t).detach().clone() for name, t in found.items()}
        others = [whole] * self.size
        if self.size > 1:
            dist.all_gather_object(others, whole)
        return {name: tensor for each in (*others, whole) for name, tensor in each.items()}
