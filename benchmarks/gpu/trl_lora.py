"""TRL's SFTTrainer with our adapters and our size of step, on chats.jsonl.

Its rows have no padding and no boundaries between chats, and it recomputes nothing, which is its fastest setting.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from typing import Any

import datasets
import peft
import torch
import transformers
import trl

from benchmarks.gpu import turns

WARM_STEPS = 6
FIRST_TIMED_STEP = 8
LAST_STEP = 28


class Clock(transformers.TrainerCallback):
    def __init__(self) -> None:
        self.marks: list[tuple[float, int]] = []

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == WARM_STEPS:
            turns.take_turn()
        if state.global_step in (FIRST_TIMED_STEP, LAST_STEP):
            torch.ones(1, device=args.device).cpu()  # waits for the device
            self.marks.append((time.time(), state.num_input_tokens_seen))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--rows", type=int, default=5)
    parser.add_argument("--length", type=int, default=1600)
    parser.add_argument("--liger", action="store_true")
    parser.add_argument("--compile", action="store_true")
    options = parser.parse_args()
    rows = datasets.Dataset.from_list(list(map(json.loads, Path("chats.jsonl").read_text().splitlines()[:2000])))
    turns.wait_for_signal("start")
    settings = trl.SFTConfig(
        str(turns.signal_path("output")),
        per_device_train_batch_size=options.rows,
        max_length=options.length,
        packing=True,
        packing_strategy="wrapped",
        max_steps=LAST_STEP,
        bf16=options.device != "cpu",
        gradient_checkpointing=False,
        use_liger_kernel=options.liger,
        torch_compile=options.compile,
        include_num_input_tokens_seen="all",
        model_init_kwargs={"dtype": torch.bfloat16},
        report_to="none",
        save_strategy="no",
        disable_tqdm=True,
    )
    adapters = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    clock = Clock()
    base = f"models/{options.model}-base"
    trl.SFTTrainer(base, settings, train_dataset=rows, callbacks=[clock], peft_config=adapters).train()
    (began, first), (ended, last) = clock.marks
    turns.report({"tokens_per_s": round((last - first) / (ended - began))})


if __name__ == "__main__":
    main()
