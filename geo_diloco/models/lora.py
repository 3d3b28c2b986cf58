"""Add LoRA adapters to a model with peft, and check the adapters of a script's own model."""

from __future__ import annotations

import math
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any

import torch
from torch import nn

from geo_diloco.common.observability import one_line
from geo_diloco.errors import ModelError
from geo_diloco.manifest import LoraSpec
from geo_diloco.models.frozen import FrozenLinear, Placement, is_quantizable, place_
from geo_diloco.models.heads import head_names, peft_task
from geo_diloco.numerics.fragments import named_trainable, plain_modules

_BITSANDBYTES_CHECKS = frozenset({"is_bnb_available", "is_bnb_4bit_available"})


def import_libraries() -> None:
    """Import what building a model needs, which takes seconds."""
    import peft  # noqa: F401
    from transformers.conversion_mapping import get_checkpoint_conversion_mapping

    get_checkpoint_conversion_mapping("llama")  # compiles the patterns of all families


def add_adapters(base: nn.Module, lora: LoraSpec, skipped: Sequence[str] = (), *, any_head: bool = False) -> nn.Module:
    """Freeze `base` and adapt it outside the `skipped` modules. Raises ModelError if the targets do not fit it."""
    from peft import LoraConfig, get_peft_model
    from transformers.pytorch_utils import Conv1D

    _spare_bitsandbytes()
    linear = linear_names(base, skipped)
    # Other options of LoraConfig import modules or are regular expressions, as is a target that is not in a list.
    config = LoraConfig(
        task_type=peft_task(base) if any_head else "CAUSAL_LM",
        modules_to_save=head_names(base) or None,
        r=lora.rank,
        lora_alpha=lora.alpha,
        lora_dropout=lora.dropout,
        target_modules=list(lora.target_modules) or "all-linear",
        exclude_modules=rf"({'|'.join(map(re.escape, skipped))})(\..*)?" if skipped else None,
        fan_in_fan_out=any(isinstance(each, Conv1D) for each in base.modules()),
    )
    if lora.token_ids:
        config.trainable_token_indices = {name: sorted(set(lora.token_ids)) for name in _embedding_names(base, lora)}
    try:
        model: nn.Module = get_peft_model(base, config)
        _check_targets(model)
    except Exception as error:  # peft raises several types for layers that it cannot adapt
        raise ModelError(
            f"model.lora does not fit this model ({one_line(error)}); set model.lora.target_modules to some of its "
            f"linear layers: {', '.join(linear[:20])}"
        ) from error
    if lora.token_ids:
        from geo_diloco.models.token_layer import TokenRowsLayer

        for module in model.modules():
            if isinstance(module, TokenRowsLayer.__bases__):
                module.__class__ = TokenRowsLayer
    return model


def targets_of_parameters(parameters: Iterable[str], model_type: str) -> set[str]:
    """Return the targets that peft turns into these parameters of fused experts. Its tables for that are private."""
    try:
        from peft.utils.transformers_weight_conversion import _MODEL_TO_CONVERSION_PATTERN, _MOE_TARGET_MODULE_MAPPING
    except ImportError:
        return set()
    renamed = _MOE_TARGET_MODULE_MAPPING.get(_MODEL_TO_CONVERSION_PATTERN.get(model_type), {})
    return {
        name.removesuffix(parameter) + target
        for name in parameters
        for target, parameter in renamed.items()
        if f".{name}".endswith(f".{parameter}")
    }


@cache
def _spare_bitsandbytes() -> None:
    """Keep peft from importing bitsandbytes, which takes seconds, only to ask whether a layer is one of its kinds.

    No layer can be while the library is not loaded, so peft's results stay the same, for a script's own models too.
    """
    from peft.tuners.lora import model

    for name in _BITSANDBYTES_CHECKS & vars(model).keys():
        vars(model)[name] = partial(_if_bitsandbytes_is_loaded, vars(model)[name])


def _if_bitsandbytes_is_loaded(is_available: Callable[[], bool]) -> bool:
    return "bitsandbytes" in sys.modules and is_available()


def _embedding_names(base: Any, lora: LoraSpec) -> list[str]:
    """Return the name of the input embedding, and that of the output layer unless peft finds it by its tied weight."""
    first, last = base.get_input_embeddings(), base.get_output_embeddings()
    if not 0 <= min(lora.token_ids) <= max(lora.token_ids) < len(first.weight):
        raise ModelError(f"model.lora.token_ids must be from 0 to {len(first.weight) - 1:,}; correct the list")
    layers = [first] if last is None or last.weight is first.weight else [first, last]
    return [name for name, module in base.named_modules() if module in layers]


def linear_names(base: nn.Module, skipped: Sequence[str] = ()) -> list[str]:
    """Return the last name parts of the linear layers, without the output layer and the `skipped` modules."""
    from transformers.pytorch_utils import Conv1D

    head, prefixes = getattr(base, "get_output_embeddings", lambda: None)(), tuple(f"{name}." for name in skipped)
    layers = {name: each for name, each in base.named_modules() if not f"{name}.".startswith(prefixes)}
    linear = (name for name, each in layers.items() if isinstance(each, nn.Linear | Conv1D) and each is not head)
    return sorted({name.rpartition(".")[2] for name in linear})


def base_name(name: str) -> str:
    """Return the name that a frozen tensor had before peft wrapped the model."""
    return re.sub(r"\.(token_adapter|base_layer|original_module)", "", name.removeprefix("base_model.model."))


def quantize_base_(model: Any, dtype: torch.dtype) -> None:
    """Convert the loaded base's linear layers to 4 bits, one at a time. The output layer stays as it is."""
    head = set(model.get_output_embeddings().modules())
    for prefix, layer in model.named_modules():
        if type(layer) not in (nn.Linear, FrozenLinear) or layer in head or layer.weight.requires_grad:
            continue
        name = f"{prefix}.weight"
        if layer.weight.is_floating_point() and is_quantizable(name, layer.weight.shape):
            layer.__class__ = nn.Linear
            place_(layer, name, layer.weight, layer.weight.data, Placement(layer.weight.device, dtype, quantize=True))
            layer.__class__ = FrozenLinear


@torch.no_grad()
def scale_adapters_(model: nn.Module, scale: float) -> None:
    """Scale what the adapters add to the base. Trained token rows and heads stay as they are."""
    for name, parameter in model.named_parameters():
        if ".lora_B." in name or ".lora_embedding_B." in name:
            parameter.mul_(scale)


def is_adapter(name: str) -> bool:
    return ".lora_" in name or ".trainable_tokens_" in name or ".modules_to_save." in name


def lora_config_text(lora: LoraSpec, expected: Any = None) -> str:
    """Return the Python code of the run's LoraConfig. `expected` is the run's model, which decides the head."""
    text = f"r={lora.rank}, lora_alpha={lora.alpha:g}, target_modules={list(lora.target_modules) or 'all-linear'!r}"
    if expected is not None:
        base = expected.get_base_model()
        options = {"task_type": peft_task(base), "modules_to_save": head_names(base)}
        text += "".join(f", {key}={value!r}" for key, value in options.items() if value)
    return f"LoraConfig({text})"


def _trained_difference(model: nn.Module, expected: nn.Module) -> str:
    own = named_trainable(model)
    wanted = named_trainable(expected)
    for name in sorted(own.keys() | wanted.keys()):
        if name not in own:
            return f"it does not train {name}"
        if name not in wanted:
            return f"the run does not train {name}"
        if own[name].shape != wanted[name].shape:
            return f"{name} has shape {tuple(own[name].shape)}, and {tuple(wanted[name].shape)} in the run"
    return ""


def check_adapters(model: nn.Module, lora: LoraSpec, expected: nn.Module | None = None) -> None:
    """Raise ModelError if the same adapter weights would compute something else in this model than in the run's.

    Given the run's model as `expected`, also compare the trained parameters.
    """
    from peft.tuners.lora import LoraLayer

    layers: dict[str, Any] = {name: each for name, each in plain_modules(model) if isinstance(each, LoraLayer)}
    problem = "" if layers else "it has no LoRA layers"
    for name, layer in layers.items():
        if layer.merged or layer.disable_adapters or layer.active_adapters != ["default"] or layer.lora_variant:
            problem = f'{name} does not use one plain, unmerged adapter named "default"'
        elif not math.isclose(scale := layer.scaling.get("default", lora.alpha / lora.rank), lora.alpha / lora.rank):
            problem = f"{name} scales its adapter by {scale:g}, and the run by {lora.alpha / lora.rank:g}"
    trained = {token for each in model.modules() for token in vars(each).get("token_indices", {}).get("default", ())}
    if trained != set(lora.token_ids):
        raise ModelError(
            f"this model is not the run's, which trains the embeddings of {len(lora.token_ids)} tokens; use "
            "peer.build_model()"
        )
    if expected is not None:
        problem = problem or _trained_difference(model, expected)
    if problem:
        raise ModelError(
            f"this model is not the run's: {problem}; use peer.build_model(), or {lora_config_text(lora, expected)}"
        )


def _check_targets(model: Any) -> None:
    """Refuse misspelt targets, which peft would ignore, and tied weights, where merging would change both uses."""
    adapted, base = model.targeted_module_names, model.get_base_model()
    for target in sorted(model.active_peft_config.target_modules):
        if not any(f".{name}".endswith(f".{target}") for name in adapted):
            raise ValueError(f"no module is named {target!r}")
    uses = Counter(id(parameter) for _, parameter in base.named_parameters(remove_duplicate=False))
    for name in adapted:
        if any(uses[id(parameter)] > 1 for parameter in base.get_submodule(name).parameters()):
            raise ValueError(f"{name} shares its weight with another layer")
