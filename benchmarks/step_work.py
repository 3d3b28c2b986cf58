"""Count the work of one LoRA chat step under bfloat16, for `join`'s loop and for TRL's SFTTrainer.

    python -m benchmarks.step_work chats.jsonl

Both get the same rows, base and adapters, and neither recomputes activations. Counts do not depend on the machine.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from torch import Tensor, nn
from torch.utils import flop_counter
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import SFTConfig, SFTTrainer

from benchmarks.chat_tuning import command
from geo_diloco.config import load_manifest
from geo_diloco.data.chat.batch import IGNORED, MaskedBatch
from geo_diloco.data.chat.packing import START, TRAINED
from geo_diloco.learner.loop.builtin import accumulate_gradients
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.models.lora import add_adapters

aten = torch.ops.aten
CPU_ATTENTION = {
    aten._scaled_dot_product_flash_attention_for_cpu: lambda query, *_, **__: flop_counter.sdpa_flop_count(
        *[query] * 3
    ),
    aten._scaled_dot_product_flash_attention_for_cpu_backward: lambda query, *_, **__: (
        flop_counter.sdpa_backward_flop_count(*[query] * 4)
    ),
}
"""torch's formulas for attention, which its counter applies only to the GPU kernels."""


class OperatorCounter(TorchDispatchMode):
    """Counts the calls that are not views, and the bytes of their arguments and results."""

    calls = 0
    moved_bytes = 0

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if operator is aten.mm.default:  # many processors emulate bfloat16, very slowly
            result = (args[0].float() @ args[1].float()).to(args[0].dtype)
        else:
            result = operator(*args, **kwargs or {})
        if not operator.is_view and operator is not aten._unsafe_view.default:
            self.calls += 1
            self.moved_bytes += sum(each.nbytes for each in tree_leaves((args, result)) if isinstance(each, Tensor))
        return result


def count(model: nn.Module, step: Callable[[], Any]) -> dict[str, float]:
    weights = {each.untyped_storage().data_ptr() for each in model.parameters()}
    saved = {}

    def record(tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in weights:
            saved[storage.data_ptr()] = storage.nbytes()
        return tensor.detach()

    model.zero_grad()
    flops = flop_counter.FlopCounterMode(display=False, custom_mapping=CPU_ATTENTION)
    with flops, OperatorCounter() as operators, torch.autograd.graph.saved_tensors_hooks(record, lambda each: each):
        loss = step()
    return {
        "loss": round(float(loss), 3),
        "gflop": round(flops.get_total_flops() / 1e9, 1),
        "operator_calls": operators.calls,
        "moved_gb": round(operators.moved_bytes / 1e9, 2),
        "saved_gb": round(sum(saved.values()) / 1e9, 3),
    }


def first_batch(manifest: Path, size: int) -> MaskedBatch:
    lines = map(json.loads, command("preview", manifest, "--json").splitlines())
    rows = [row for row in lines if row["split"] == "train"][:size]
    tokens, labels, places = (
        torch.tensor([row[key] for row in rows]) for key in ("input_ids", "labels", "position_ids")
    )
    return MaskedBatch(tokens | TRAINED * (labels != IGNORED) | START * (places == 0), is_packed=True)


def our_step(model: nn.Module, batch: MaskedBatch) -> dict[str, float]:
    def step(rows: MaskedBatch = batch) -> Tensor | None:
        return accumulate_gradients(model, rows, micro_batch=0, dtype=torch.bfloat16, should_stop=lambda: False)

    with fast_kernels(model):
        step(MaskedBatch(batch.rows[:1, :4] | TRAINED, is_packed=True))  # the first call probes the model's loss
        return count(model, step)


def trl_step(model: nn.Module, batch: MaskedBatch, name: str, folder: str) -> dict[str, float]:
    arguments = SFTConfig(folder, use_cpu=True, bf16=True, gradient_checkpointing=False)
    unused = Dataset.from_list([{"input_ids": [1, 2]}])
    trainer = SFTTrainer(model, arguments, train_dataset=unused, processing_class=AutoTokenizer.from_pretrained(name))
    trainer.current_gradient_accumulation_steps = 1
    prepared = trainer.accelerator.prepare(model)
    return count(model, lambda: trainer.training_step(prepared, batch.inputs()))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.step_work", description=__doc__)
    parser.add_argument("data")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "run.toml"
        command("init", path, "--model", asked.model, "--lora", "--data", asked.data, "--device", "cuda")
        manifest = load_manifest(path)
        batch = first_batch(path, manifest.data.batch_size)
        print(json.dumps({"shape": list(batch.shape), "examples": int((batch.rows & START).count_nonzero())}))

        def model() -> nn.Module:
            base = AutoModelForCausalLM.from_pretrained(asked.model, dtype=torch.bfloat16)
            return add_adapters(base, manifest.model.lora).train()

        print("geo_diloco", json.dumps(our_step(model(), batch)), flush=True)
        print("TRL", json.dumps(trl_step(model(), batch, asked.model, folder)), flush=True)


if __name__ == "__main__":
    main()
