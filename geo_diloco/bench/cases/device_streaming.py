"""Compare a streamed base with a resident one on a device: its gradients, and its speed."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geo_diloco.bench.cases.device_paths import backward, device_time, take_gradient
from geo_diloco.learner.loop import builtin as loop
from geo_diloco.manifest import LoraSpec, ModelSpec
from geo_diloco.models.base_weights import BASE_PREFIX
from geo_diloco.models.builder import build_model
from geo_diloco.models.frozen import Placement, Streaming, has_quantizer
from geo_diloco.models.hub import no_progress_bar

GRADIENT_TOLERANCE = 0.01
"""The largest relative error. It is not zero, because a GPU's attention sums in a varying order."""


def check_streaming(
    config: Mapping[str, Any], length: int, device: torch.device, dtype: torch.dtype, seconds: float
) -> dict[str, Any]:
    """Train one sequence with each form of the base. Raises ArithmeticError if streaming changes the gradients."""
    spec = ModelSpec(config=config, lora=LoraSpec())
    batch = torch.randint(256, (1, length), generator=torch.Generator().manual_seed(0)).to(device)
    # As in a run, a CPU streams the stored weights. An accelerator may stream either form.
    forms = {"streaming": False} | ({"streaming_four_bits": True} if has_quantizer() and device.type != "cpu" else {})
    figures = {}
    with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        _save_base(spec, folder)
        for form, quantize in forms.items():
            resident = Placement(device, dtype, quantize)
            expected, resident_s = _train(spec, folder, resident, batch, seconds)
            found, streamed_s = _train(spec, folder, replace(resident, streaming=Streaming(folder)), batch, seconds)
            error = float((found - expected).norm() / expected.norm())
            if not error <= GRADIENT_TOLERANCE:
                raise ArithmeticError(f"the gradients of {form} differ by {error:.2g}")
            figures[form] = f"gradient difference {error:.2g}, {resident_s / streamed_s:.2f} of the resident speed"
    return figures


def _save_base(spec: ModelSpec, assets: Path) -> None:
    base: Any = build_model(replace(spec, lora=None))
    with no_progress_bar():
        base.bfloat16().save_pretrained(assets / BASE_PREFIX)


def _train(spec: ModelSpec, assets: Path, placement: Placement, batch: Tensor, seconds: float) -> tuple[Tensor, float]:
    """Return the gradient, and the time of a pass, measured for at least `seconds`."""
    model = build_model(spec, assets=assets, placement=placement).to(placement.device)
    loop.enable_activation_checkpointing(model)
    scaler = torch.amp.GradScaler(batch.device.type, 1024.0, enabled=placement.dtype == torch.float16)
    backward(model, batch, placement.dtype, scaler=scaler)
    gradient = torch.cat([each.flatten() for each in take_gradient(model)])
    began = device_time(placement.device)
    passes = 0
    while not passes or time.perf_counter() - began < seconds:
        backward(model, batch, placement.dtype, scaler=scaler)
        passes += 1
    pass_s = (device_time(placement.device) - began) / passes
    return gradient, pass_s
