"""Find the layers of a mixture of experts, count the tokens that they route, and say how they are balanced."""

from __future__ import annotations

import inspect
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.models.loss import balancing_weight
from geo_diloco.numerics.parameters import persistent_buffers, plain_modules

BIAS_NAMES = ("e_score_correction_bias", "expert_bias")
"""The buffers that a router adds to its scores when it chooses experts. No gradient reaches them."""
LOAD = "geo_diloco_load"
"""The attribute in which a module of experts counts each one's tokens. A last entry takes any other choice."""


class ExpertLayer(NamedTuple):
    experts: nn.Module
    num_experts: int
    bias: str | None
    """The full name of its router's bias."""


def expert_layers(model: nn.Module) -> list[ExpertLayer]:
    modules = {name: each for name, each in plain_modules(model) if name.endswith(".experts")}
    if not modules:
        return []
    biases = {name: each for name, each in persistent_buffers(model).items() if name.endswith(BIAS_NAMES)}
    layers = []
    for name, experts in modules.items():
        bias = next((each for each in biases if each.startswith(name.removesuffix("experts"))), None)
        count = getattr(experts, "num_experts", None) if bias is None else biases[bias].numel()
        if isinstance(count, int) and count > 1:
            layers.append(ExpertLayer(experts, count, bias))
    return layers


def trained_biases(manifest: RunManifest, model: nn.Module) -> set[str]:
    """Return the routers' biases that a new run trains by default. A fine-tune keeps them as they are."""
    if not manifest.model.is_pretraining or manifest.model.lora is not None or manifest.script is not None:
        return set()
    return {each.bias for each in expert_layers(model) if each.bias is not None}


def count_choices(experts: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Add the choices among the arguments of a call in training to the module's `LOAD`, if it has one."""
    load = vars(experts).get(LOAD)
    chosen = kwargs.get("top_k_index", args[1] if len(args) > 1 else None)
    if load is None or not isinstance(chosen, Tensor) or chosen.is_floating_point() or not torch.is_grad_enabled():
        return
    places = chosen.flatten().long().clamp(0, len(load) - 1)
    load.index_add_(0, places, torch.ones_like(places))


def check_balance(manifest: RunManifest, skeleton: nn.Module) -> str | None:
    """Say why nothing spreads the tokens over this model's experts, if that is so.

    Raises ModelError if the model would train from scratch like that, unless its own config has asked for it.
    """
    spec = manifest.model
    model: Any = getattr(skeleton, "get_base_model", lambda: skeleton)()
    layers = expert_layers(model)
    if not layers or _has_balancing_loss(spec, model) or trained_biases(manifest, model):
        return None
    bias = next((each.bias.rpartition(".")[2] for each in layers if each.bias), None)
    if bias is not None:
        kept = "the experts are not balanced, because a fine-tune keeps the routers' biases as they are"
        return kept if spec.lora else f'{kept}; to train them, set sync.buffers = ["{bias}"]'
    why = "this model has neither a balancing loss nor a router bias that can be trained"
    is_asked_for = spec.pretrained is None and (spec.config or {}).get("output_router_logits") is False
    is_built_in = manifest.script is None and spec.factory is None
    if spec.is_pretraining and is_built_in and not (spec.continues_pretraining or is_asked_for):
        remedy = "choose a family that has one, such as qwen3_moe or deepseek_v3"
        if _computes_balancing_loss(model):
            remedy = "set router_aux_loss_coef to 0.001 in the model's config"
        raise ModelError(f"most experts would fall idle in training from scratch, because {why}", remedy=remedy)
    return f"the experts are not balanced, because {why}"


def _has_balancing_loss(spec: ModelSpec, model: Any) -> bool:
    """A published config's switch is overruled in training, but not in a shared skeleton."""
    is_on = spec.pretrained is not None or getattr(model.config.get_text_config(), "output_router_logits", False)
    return bool(is_on and balancing_weight(model)) and _computes_balancing_loss(model)


def _computes_balancing_loss(model: Any) -> bool:
    with suppress(OSError, TypeError):
        return "load_balancing_loss" in inspect.getsource(type(model).forward)
    return True
