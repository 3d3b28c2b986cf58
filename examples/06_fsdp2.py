"""Attach a torchtitan-style loop to a run: FSDP2, several optimizers, its own schedulers and loss function.

    torchrun --nproc-per-node 2 examples/06_fsdp2.py INVITE

All ranks together are one learner. The run's model must have Llama's structure, as in `dense.toml`.
"""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LinearLR

import geo_diloco


def main(invite: str) -> None:
    with geo_diloco.join(invite) as peer:  # also creates the default process group
        mesh = init_device_mesh(peer.device.type, (peer.world_size,))

        def shard(model: torch.nn.Module) -> None:
            for module in (*model.model.layers, model):
                fully_shard(module, mesh=mesh)  # moves one module at a time to the device

        model = peer.build_model(initialize=False, shard=shard)
        rate = peer.manifest.inner.learning_rate
        optimizers = [
            torch.optim.AdamW([p for p in model.parameters() if p.dim() >= 2], lr=rate, weight_decay=0.1),
            torch.optim.AdamW([p for p in model.parameters() if p.dim() < 2], lr=rate, weight_decay=0.0),
        ]
        schedulers = [LinearLR(optimizer, start_factor=0.1, total_iters=10) for optimizer in optimizers]

        learner = peer.attach(model, optimizers, loss=lambda: loss)
        for scheduler in schedulers:
            learner.register_scheduler(scheduler)

        for batch in peer.data():  # this rank's rows, until the run ends
            batch = batch.to(peer.device)
            model.zero_grad()
            logits = model(batch, use_cache=False).logits
            loss = cross_entropy(logits[:, :-1].flatten(0, 1).float(), batch[:, 1:].flatten())
            (loss * peer.loss_scale).backward()  # 1 if all ranks have equally many rows
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            for optimizer in optimizers:
                optimizer.step()
            for scheduler in schedulers:
                scheduler.step()
        if peer.rank == 0:
            print(f"done after {learner.num_steps} steps, {learner.num_tokens} tokens")


if __name__ == "__main__":
    if len(sys.argv) != 2 or not dist.is_torchelastic_launched():
        sys.exit("usage: torchrun --nproc-per-node 2 examples/06_fsdp2.py INVITE")
    main(sys.argv[1])
    dist.destroy_process_group()
