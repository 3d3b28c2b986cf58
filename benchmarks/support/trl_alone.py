"""TRL's `SFTTrainer` on one machine, with nothing of geo_diloco.

python -m benchmarks.support.trl_alone JOB.json FOLDER
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer


def train(job: dict[str, Any], tokenizer: Any, folder: Path) -> Any:
    """`job` is from `chat_tuning.trl_job`."""
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    arguments = SFTConfig(
        output_dir=str(folder),
        use_cpu=not torch.cuda.is_available(),
        gradient_checkpointing=False,
        save_strategy="no",
        logging_strategy="no",
        disable_tqdm=True,
        **job["arguments"],
    )
    adapters = LoraConfig(**job["adapters"], target_modules="all-linear", task_type="CAUSAL_LM")
    model = AutoModelForCausalLM.from_pretrained(job["model"], dtype=torch.float32)
    rows = Dataset.from_list(job["examples"])
    trainer = SFTTrainer(model, arguments, train_dataset=rows, processing_class=tokenizer, peft_config=adapters)
    trainer.train()
    return trainer.model


def main() -> None:
    job = json.loads(Path(sys.argv[1]).read_text())
    folder = Path(sys.argv[2])
    tokenizer = AutoTokenizer.from_pretrained(job["model"])
    train(job, tokenizer, folder).merge_and_unload().save_pretrained(folder)
    tokenizer.save_pretrained(folder)


if __name__ == "__main__":
    main()
