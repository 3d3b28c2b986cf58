"""Teach a model to name the largest of four digits, with TRL's GRPO. It needs `pip install trl`.

geo-diloco init run.toml --model HuggingFaceTB/SmolLM2-135M-Instruct --lora --script --maximize reward
geo-diloco start run.toml
python examples/10_grpo.py INVITE

On a machine with several GPUs, choose one with CUDA_VISIBLE_DEVICES, or use torchrun.
"""

from __future__ import annotations

import re
import sys
from itertools import product
from typing import Any

import torch
from datasets import Dataset, DatasetDict
from trl import GRPOConfig, GRPOTrainer

import geo_diloco

LEARNING_RATE = 3e-4


def make_data() -> DatasetDict:
    """Return the same rows on every machine."""
    rows = [
        {"prompt": "The largest of {}, {}, {} and {} is".format(*digits), "answer": max(digits)}
        for digits in product("123456789", repeat=4)
    ]
    return Dataset.from_list(rows).train_test_split(test_size=500, seed=0)


def correct(completions: list[str], answer: list[str], **_: Any) -> list[float]:
    return [float(re.findall(r"^ *(\d+)", text) == [right]) for text, right in zip(completions, answer, strict=True)]


def make_trainer(model: torch.nn.Module, **options: Any) -> GRPOTrainer:
    """Set up an ordinary trainer, as for one machine."""
    settings = {
        "max_steps": 100,
        "learning_rate": LEARNING_RATE,
        "per_device_train_batch_size": 64,
        "num_generations": 8,
        "max_completion_length": 2,
        "activation_checkpointing": False,
        "bf16": False,
        "logging_steps": 2,
        "save_strategy": "no",
    }
    return GRPOTrainer(model, correct, GRPOConfig(**settings | options), train_dataset=make_data()["train"])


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
        sys.exit("usage: python examples/10_grpo.py INVITE")
    main(sys.argv[1])
