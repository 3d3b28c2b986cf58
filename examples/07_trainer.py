"""Join a run with `transformers.Trainer`.

    python examples/07_trainer.py INVITE
    torchrun --nproc-per-node 2 examples/07_trainer.py INVITE

Start the script again to resume from the peer's checkpoint.
On a machine with several GPUs, choose one with CUDA_VISIBLE_DEVICES, or use torchrun.
"""

from __future__ import annotations

import sys

import torch
from transformers import Trainer, TrainingArguments

import geo_diloco


def main(invite: str) -> None:
    with geo_diloco.join(invite, dtype="auto") as peer:
        arguments = TrainingArguments(
            output_dir=str(peer.run_dir / "trainer"),
            use_cpu=peer.device.type == "cpu",
            bf16=peer.dtype == torch.bfloat16,
            fp16=peer.dtype == torch.float16,
            per_device_train_batch_size=4,
            gradient_accumulation_steps=2,
            learning_rate=peer.manifest.inner.learning_rate,
            lr_scheduler_type="constant_with_warmup",
            warmup_steps=peer.manifest.inner.warmup_steps,
            max_steps=10**9,  # the callback stops training when the run ends
            logging_steps=10,
            save_strategy="no",  # the peer takes checkpoints
            disable_tqdm=True,
        )
        callback = peer.trainer_callback()
        model = peer.build_model(initialize=False)
        trainer = Trainer(model, arguments, train_dataset=peer.dataset(), callbacks=[callback])
        trainer.train()
        if trainer.is_world_process_zero():
            print(f"done after {callback.learner.num_steps} steps, {callback.learner.num_tokens} tokens")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python examples/07_trainer.py INVITE")
    main(sys.argv[1])
