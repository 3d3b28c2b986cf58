"""The paths of the training loop that only a real GPU can confirm. Each check describes its result, or raises."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from geo_diloco.data.chat.batch import Batch, MaskedBatch, model_inputs
from geo_diloco.data.chat.packing import START, TRAINED
from geo_diloco.devices.accelerators import device_module, has_fused_attention
from geo_diloco.learner.loop import builtin as loop
from geo_diloco.learner.loop.loss_scaling import LoopPrecision
from geo_diloco.manifest import InnerSpec, LoraSpec, ModelSpec, RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.models.frozen import has_quantizer
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.models.lora import add_adapters, quantize_base_

LOSS_TOLERANCE = 0.01
COSINE_MIN = 0.98
QUANTIZED_COSINE_MIN = 0.9
"""Lower, because the reference has the unquantized base."""
_LLAMA = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 64,
}
# Every token takes every expert, so that rounding cannot change the routing.
_MIXTURE = _LLAMA | {"model_type": "mixtral", "num_local_experts": 2, "num_experts_per_tok": 2}


def attention_kernels(device: torch.device, dtype: torch.dtype) -> str:
    """Name the attention operators that run, and check that the memory estimate assumes the same kind."""
    model = build_model(ModelSpec(config=_LLAMA)).to(device)
    plain = _attention_operators(model, _tokens().to(device), dtype)
    packed = _attention_operators(model, _packed_rows().to(device), dtype)
    text = f"plain rows: {plain or 'unfused'}; packed rows: {packed or 'unfused'}"
    if not plain and has_fused_attention(device, dtype):
        raise ArithmeticError(f"the memory estimate assumes a fused kernel, but found {text}")
    return text


def packed_lora(device: torch.device, dtype: torch.dtype) -> str:
    """Compare LoRA on packed chat rows with the same model under the dense mask."""
    return _compare(_lora_model().to(device), _lora_model(), _packed_rows().to(device), dtype)


def experts(device: torch.device, dtype: torch.dtype) -> str:
    spec = ModelSpec(config=_MIXTURE)
    return _compare(build_model(spec).to(device), build_model(spec), _tokens().to(device), dtype)


def four_bits(device: torch.device, dtype: torch.dtype) -> str:
    if not has_quantizer():
        return "skipped: bitsandbytes is not installed"
    model = _lora_model().to(device)
    quantize_base_(model, dtype)
    return _compare(model, _lora_model(), _tokens().to(device), dtype, QUANTIZED_COSINE_MIN)


def float16_fallback(device: torch.device) -> str:
    """Check that a step that overflows float16 is skipped, and that the same step then works in float32."""
    model: Any = build_model(ModelSpec(config=_LLAMA)).to(device)
    model.get_parameter("model.layers.0.post_attention_layernorm.weight").detach().fill_(1e4)
    weight = model.get_output_embeddings().weight.detach()
    before = weight.clone()
    optimizer = loop.make_optimizer(model, InnerSpec())
    precision = LoopPrecision(device, torch.float16)

    def step() -> bool:
        backward(model, _tokens()[:1, :16].to(device), precision.dtype, scaler=precision.scaler)
        return loop.optimizer_step(optimizer, gradient_clip=1.0, scaler=precision.scaler)

    if step() or not weight.equal(before):
        raise ArithmeticError("the step that overflowed was not skipped")
    precision.use_float32(model)
    if not step() or weight.equal(before) or not weight.isfinite().all():
        raise ArithmeticError("the step in float32 did not train")
    return "skipped in float16, trained in float32"


def muon_share(
    manifest: RunManifest, device: torch.device, dtype: torch.dtype, micro_batch: int, recomputes: bool
) -> float:
    """Return the fraction of a step's time that the optimizer takes with Muon. The first step is a warm-up."""
    model = build_model(manifest.model).to(device)
    if recomputes:
        loop.enable_activation_checkpointing(model)
    optimizer = loop.make_optimizer(model, replace(manifest.inner, optimizer="muon"))
    batch = torch.randint(256, (manifest.data.batch_size, manifest.data.sequence_length)).to(device)
    for _ in range(2):
        began = device_time(device)
        backward(model, batch, dtype, micro_batch=micro_batch)
        between = device_time(device)
        loop.optimizer_step(optimizer, gradient_clip=0.0)
        ended = device_time(device)
    if not all(each.isfinite().all() for each in model.parameters()):
        raise ArithmeticError("Muon left weights that are not finite")
    return (ended - between) / (ended - began)


def device_time(device: torch.device) -> float:
    """Read the clock once the device has finished its work."""
    device_module(device).synchronize()
    return time.perf_counter()


def differences(model: nn.Module, reference: nn.Module, batch: Batch, dtype: torch.dtype) -> tuple[float, float]:
    """Return the relative difference of the losses, and the cosine between the gradients.

    `model` takes the built-in loop's path on the batch's device. `reference` uses its own loss, in float32 on the CPU.
    """
    expected = reference(**model_inputs(batch.to(torch.device("cpu"))), use_cache=False).loss
    expected.backward()
    wanted = take_gradient(reference)
    model.to(batch.device)  # it may be the reference
    scaler = torch.amp.GradScaler(batch.device.type, 1024.0, enabled=dtype == torch.float16)
    loss = backward(model, batch, dtype, scaler=scaler)
    found = take_gradient(model)
    cosine = _dot(wanted, found) / (_dot(wanted, wanted) * _dot(found, found)) ** 0.5
    return abs(loss.item() / expected.item() - 1), cosine


def _compare(
    model: nn.Module, reference: nn.Module, batch: Batch, dtype: torch.dtype, cosine_min: float = COSINE_MIN
) -> str:
    difference, cosine = differences(model, reference, batch, dtype)
    text = f"loss difference {difference:.2g}, gradient cosine {cosine:.4f}"
    if not (difference <= LOSS_TOLERANCE and cosine >= cosine_min):
        raise ArithmeticError(text)
    return text


def backward(
    model: nn.Module,
    batch: Batch,
    dtype: torch.dtype,
    *,
    micro_batch: int = 0,
    scaler: torch.amp.GradScaler | None = None,
) -> Tensor:
    with fast_kernels(model):
        loss = loop.accumulate_gradients(
            model, batch, micro_batch=micro_batch, dtype=dtype, should_stop=lambda: False, scaler=scaler
        )
    assert loss is not None
    return loss


def _attention_operators(model: nn.Module, batch: Batch, dtype: torch.dtype) -> str:
    """Return the names of the fused attention operators in the loss's graph."""
    with fast_kernels(model), loop.mixed_precision(batch.device, dtype):
        pending = [loop.training_loss(model, batch).grad_fn]
    seen = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in seen:
            seen.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
    names = {node.name().removesuffix("Backward0") for node in seen}
    return ", ".join(sorted(name for name in names if "Attention" in name or "attn" in name))


def take_gradient(model: nn.Module) -> list[Tensor]:
    gradient = [each.grad.cpu() for each in model.parameters() if each.grad is not None]
    model.zero_grad(set_to_none=True)
    return gradient


def _dot(left: list[Tensor], right: list[Tensor]) -> float:
    return sum(float((one * other).sum()) for one, other in zip(left, right, strict=True))


def _lora_model() -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        return add_adapters(build_model(ModelSpec(config=_LLAMA)), LoraSpec(dropout=0.0))


def _tokens() -> Tensor:
    return torch.randint(256, (2, 128), generator=torch.Generator().manual_seed(0))


def _packed_rows() -> MaskedBatch:
    rows = _tokens() | TRAINED
    rows[0, [0, 9, 80]] ^= START | TRAINED
    rows[1, [0, 50]] ^= START | TRAINED
    return MaskedBatch(rows, is_packed=True)
