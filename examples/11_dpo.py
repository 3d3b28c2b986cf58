"""Teach a model to prefer the right answer to a comparison, with TRL's DPO. It needs `pip install trl`.

geo-diloco init run.toml --model HuggingFaceTB/SmolLM2-135M-Instruct --lora --script --maximize rewards/accuracies
geo-diloco start run.toml
python examples/11_dpo.py INVITE

On a machine with several GPUs, choose one with CUDA_VISIBLE_DEVICES, or use torchrun.
"""

from __future__ import annotations

import sys
from itertools import permutations
from typing import Any

import torch
from datasets import Dataset, DatasetDict
from trl import DPOConfig, DPOTrainer

import geo_diloco


def make_data() -> DatasetDict:
    """Return the same rows on every machine."""
    rows = [
        {"prompt": f"Of {a} and {b}, the {word} is", "chosen": f" {right(a, b)}", "rejected": f" {wrong(a, b)}"}
        for a, b in permutations(range(10, 50), 2)
        for word, right, wrong in (("larger", max, min), ("smaller", min, max))
    ]
    return Dataset.from_list(rows).train_test_split(test_size=720, seed=0)


def make_trainer(model: torch.nn.Module, **options: Any) -> DPOTrainer:
    """Set up an ordinary trainer, as for one machine."""
    settings = {
        "num_train_epochs": 1,
        "learning_rate": 5e-4,
        "per_device_train_batch_size": 16,
        "activation_checkpointing": False,
        "bf16": False,
        "logging_steps": 5,
        "save_strategy": "no",
    }
    return DPOTrainer(model, args=DPOConfig(**settings | options), train_dataset=make_data()["train"])


def main(invite: str) -> None:
    with geo_diloco.join(invite, dtype="auto") as peer:
        trainer = make_trainer(
            peer.build_model(),
            output_dir=str(peer.run_dir / "trainer"),
            use_cpu=peer.device.type == "cpu",
            bf16=peer.dtype == torch.bfloat16,
            fp16=peer.dtype == torch.float16,
        )
        peer.attach_trainer(trainer)
        trainer.train()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python examples/11_dpo.py INVITE")
    main(sys.argv[1])
