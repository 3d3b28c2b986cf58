"""What differs between Hugging Face model families: their class, their other modalities and their experts."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import nn

from geo_diloco.devices.memory import is_placeholder

_GENERATING = ("ForCausalLM", "ForConditionalGeneration", "Model", "Decoder")
"""Class name suffixes of models that may be generative. For a bare `Model`, a test of its attention decides."""
_EXPERT_COUNTS = ("num_local_experts", "num_experts", "n_routed_experts")


def auto_class(config: Any) -> Any:
    """Return the class that loads this config. Some text models, such as Mistral 3, exist only with a vision tower."""
    import transformers

    kind = type(config)
    if kind not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING and not config.is_encoder_decoder:
        has_text_model = type(config.get_text_config()) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
        if has_text_model and kind in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
            return transformers.AutoModelForImageTextToText
    return transformers.AutoModelForCausalLM


def other_task(config: Mapping[str, Any]) -> str | None:
    """Return the class that a config was saved from, if that is not one that predicts the next token."""
    names = config.get("architectures")
    names = [str(each) for each in names] if isinstance(names, list) else []
    return names[0] if names and not any(each.endswith(_GENERATING) for each in names) else None


def other_modalities(model: Any) -> tuple[str, ...]:
    """Return the names of the towers and projectors of a multimodal model. Text gives them no gradient."""
    if model.config.get_text_config() is model.config or (decoder := model.get_decoder()) in (model, model.base_model):
        return ()
    return tuple(_outside(model, {decoder, model.get_input_embeddings(), model.get_output_embeddings()}, ""))


def _outside(module: nn.Module, used: set[nn.Module], prefix: str) -> Iterator[str]:
    for name, child in module.named_children():
        if used.isdisjoint(child.modules()):
            if next(child.parameters(), None) is not None:
                yield prefix + name
        elif child not in used:
            yield from _outside(child, used, f"{prefix}{name}.")


def freeze(model: nn.Module, names: Sequence[str]) -> None:
    """Freeze the named modules. Raises AttributeError for an unknown name."""
    for name in names:
        model.get_submodule(name).requires_grad_(False)


def train_padding_token(model: Any) -> None:
    """Treat the config's padding token like any other, since the run's text may use its id.

    transformers keeps that embedding at zero. A row that begins with it then gives Gemma gradients that are NaN.
    """
    embedding = model.get_input_embeddings()
    index = getattr(embedding, "padding_idx", None)
    if index is None or not embedding.weight.requires_grad:
        return
    embedding.padding_idx = None
    rows = embedding.weight.detach()
    if not is_placeholder(rows):
        drawn = rows[index - 1].flip(0)  # has the family's own scale
        rows[index] = rows[index].where(rows[index].any(), drawn)


def set_balancing_loss(model: Any, *, enabled: bool) -> None:
    """Choose whether a mixture of experts adds its load-balancing term to `loss`. A dense variant has none."""
    if hasattr(getattr(model, "config", None), "get_text_config"):
        config = model.config.get_text_config()
        if hasattr(config, "output_router_logits"):
            counts = [count for key in _EXPERT_COUNTS if isinstance(count := getattr(config, key, None), int)]
            config.output_router_logits = enabled and max(counts, default=2) > 1
