"""Attach an Accelerate loop with gradient accumulation to a run.

    python examples/05_accelerate.py INVITE
    torchrun --nproc-per-node 2 examples/05_accelerate.py INVITE

`train` knows nothing about the run. The learner applies the manifest's learning rate schedule.
"""

from __future__ import annotations

import sys

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

import geo_diloco


def train(
    accelerator: Accelerator, model: torch.nn.Module, optimizer: torch.optim.Optimizer, loader: DataLoader
) -> None:
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch).loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()


def main(invite: str) -> None:
    with geo_diloco.join(invite, dtype="auto") as peer:
        precision = {torch.bfloat16: "bf16", torch.float16: "fp16"}.get(peer.dtype, "no")
        accelerator = Accelerator(
            mixed_precision=precision, gradient_accumulation_steps=2, cpu=peer.device.type == "cpu"
        )
        model = peer.build_model(initialize=False)
        optimizer = torch.optim.AdamW(model.parameters(), lr=peer.manifest.inner.learning_rate)
        loader = DataLoader(peer.dataset(), batch_size=4)  # or your own dataset
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        learner = peer.attach(model, optimizer)
        train(accelerator, model, optimizer, loader)
    # The end of the run, or Ctrl-C, continues here.
    accelerator.print(f"done after {learner.num_steps} steps, {learner.num_tokens} tokens")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python examples/05_accelerate.py INVITE")
    main(sys.argv[1])
