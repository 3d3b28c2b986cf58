"""Join a chat run with TRL's `SFTTrainer`. It needs `pip install trl`.

    python examples/08_sft_trainer.py INVITE
    torchrun --nproc-per-node 2 examples/08_sft_trainer.py INVITE

The peer renders, masks and packs the conversations, so TRL's own preparation is turned off.
On a machine with several GPUs, choose one with CUDA_VISIBLE_DEVICES, or use torchrun.
"""

from __future__ import annotations

import sys

import torch
from datasets import Dataset
from transformers import AutoTokenizer, default_data_collator
from trl import SFTConfig, SFTTrainer

import geo_diloco


def main(invite: str) -> None:
    with geo_diloco.join(invite, dtype="auto") as peer:
        manifest = peer.manifest
        arguments = SFTConfig(
            output_dir=str(peer.run_dir / "trainer"),
            dataset_kwargs={"skip_prepare_dataset": True},
            remove_unused_columns=False,  # position ids keep packed examples apart
            use_cpu=peer.device.type == "cpu",
            bf16=peer.dtype == torch.bfloat16,
            fp16=peer.dtype == torch.float16,
            per_device_train_batch_size=manifest.data.batch_size,
            learning_rate=manifest.inner.learning_rate,
            lr_scheduler_type="constant_with_warmup",
            warmup_steps=manifest.inner.warmup_steps,
            max_steps=10**9,  # the callback stops training when the run ends
            logging_steps=10,
            save_strategy="no",  # the peer takes checkpoints
            disable_tqdm=True,
        )
        callback = peer.trainer_callback()
        trainer = SFTTrainer(
            peer.build_model(initialize=False),
            arguments,
            data_collator=default_data_collator,
            train_dataset=Dataset.from_list([{"input_ids": [0], "labels": [0]}]),
            processing_class=AutoTokenizer.from_pretrained(manifest.data.tokenizer),
            callbacks=[callback],
        )
        # The constructor reads a row from a `datasets` object, but the peer has no data until training begins.
        trainer.train_dataset = peer.dataset()
        trainer.train()
        if trainer.is_world_process_zero():
            print(f"done after {callback.learner.num_steps} steps, {callback.learner.num_tokens} tokens")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python examples/08_sft_trainer.py INVITE")
    main(sys.argv[1])
