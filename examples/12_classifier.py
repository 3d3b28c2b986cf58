"""Fine-tune a hub model as a text classifier, with `transformers.Trainer`. It needs `pip install datasets`.

    geo-diloco init run.toml --model distilbert/distilbert-base-uncased --script --labels negative,positive \\
        --maximize eval_accuracy
    geo-diloco start run.toml
    python examples/12_classifier.py INVITE reviews.jsonl

Every machine needs the same file, with rows such as `{"text": "It broke on the first day.", "label": "negative"}`.
On a machine with several GPUs, choose one with CUDA_VISIBLE_DEVICES, or use torchrun.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
from datasets import Dataset
from transformers import AutoTokenizer, EvalPrediction, Trainer, TrainingArguments

import geo_diloco


def accuracy(evaluation: EvalPrediction) -> dict[str, float]:
    return {"accuracy": float((evaluation.predictions.argmax(-1) == evaluation.label_ids).mean())}


def make_trainer(model: Any, path: str, **options: Any) -> Trainer:
    """Set up an ordinary trainer, as for one machine."""
    tokenizer = AutoTokenizer.from_pretrained(model.name_or_path)

    def encode(row: dict[str, str]) -> dict[str, Any]:
        return {**tokenizer(row["text"], truncation=True), "labels": label_ids[row["label"]]}

    label_ids = model.config.label2id
    rows = Dataset.from_json(path).map(encode, remove_columns="label").train_test_split(test_size=0.05, seed=0)
    settings = {
        "num_train_epochs": 2,
        "per_device_train_batch_size": 16,
        "eval_strategy": "epoch",
        "save_strategy": "no",
    }
    return Trainer(
        model,
        TrainingArguments(**settings | options),
        train_dataset=rows["train"],
        eval_dataset=rows["test"],
        processing_class=tokenizer,
        compute_metrics=accuracy,
    )


def main(invite: str, path: str) -> None:
    with geo_diloco.join(invite, dtype="auto") as peer:
        trainer = make_trainer(
            peer.build_model(),
            path,
            output_dir=str(peer.run_dir / "trainer"),
            use_cpu=peer.device.type == "cpu",
            bf16=peer.dtype == torch.bfloat16,
            fp16=peer.dtype == torch.float16,
        )
        peer.attach_trainer(trainer)
        trainer.train()


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: python examples/12_classifier.py INVITE ROWS.jsonl")
    main(*sys.argv[1:])
