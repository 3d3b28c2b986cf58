"""Fit a model's embeddings to its tokenizer and chat template: add rows, and find those that were never trained."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from geo_diloco.manifest import TOKEN_IDS_MAX, ModelSpec

SURPRISE_NATS = 2.0
"""An end token counts as untrained if its loss after an answer exceeds that of a uniform guess by this much."""
BLANK_NORM = 0.05
"""An input row counts as untrained if its norm is below this fraction of the usual one."""
_SAMPLED_ROWS = 4096
_PLACEHOLDER = re.compile("image|audio|video|vision", re.IGNORECASE)


def vocabulary_of(spec: ModelSpec) -> int | None:
    """Return the vocabulary size that the spec's config states, or None."""
    config = spec.config or {}
    text = config.get("text_config")
    size = (text if isinstance(text, Mapping) else config).get("vocab_size")
    return size if isinstance(size, int) else None


def needs_more_rows(tokenizer: Any, size: int) -> bool:
    """Return whether text can have added tokens beyond `size`. Padding, masks and media are not in text."""
    beyond = {token for token, index in tokenizer.get_added_vocab().items() if index >= size}
    unused = {tokenizer.pad_token, tokenizer.mask_token, tokenizer.unk_token} - {tokenizer.eos_token}
    is_near = tokenizer.vocab_size <= size and max(tokenizer.get_vocab().values()) < size + TOKEN_IDS_MAX // 2
    return is_near and any(not _PLACEHOLDER.search(token) for token in beyond - unused)


def with_text_setting(config: Mapping[str, Any], key: str, value: object) -> dict[str, Any]:
    """Return a config with a setting of its text model changed."""
    text = config.get("text_config")
    if not isinstance(text, Mapping):
        return {**config, key: value}
    return {**config, **({key: value} if key in config else {}), "text_config": {**text, key: value}}


def resized(spec: ModelSpec, size: int, needed: int) -> ModelSpec:
    has_weights = spec.pretrained is not None and not spec.from_scratch
    config = with_text_setting(spec.config or {}, "vocab_size", needed)
    return replace(spec, config=config, stored_vocab_size=(spec.stored_vocab_size or size) if has_weights else None)


def with_rows_of_adapter(spec: ModelSpec, size: int) -> ModelSpec:
    """Add the rows that a continued adapter has added to its base."""
    has_adapter = spec.lora is not None and spec.lora.adapter is not None
    needed = max(spec.lora.token_ids, default=0) + 1 if spec.lora and has_adapter else 0
    return resized(spec, size, needed) if size < needed <= size + TOKEN_IDS_MAX else spec


def padded(tensor: Tensor, stored_size: int | None, size: int) -> Tensor:
    """Append zero rows to a stored tensor that has one row for each token."""
    if stored_size is None or tensor.shape[:1] != (stored_size,):
        return tensor
    return torch.cat([tensor, tensor.new_zeros((size - stored_size, *tensor.shape[1:]))])


def mean_row(matrix: Tensor) -> Tensor:
    return _sample(matrix).mean(dim=0)


def _sample(matrix: Tensor) -> Tensor:
    return matrix.detach()[:: max(1, len(matrix) // _SAMPLED_ROWS)].float()


def is_blank(matrix: Tensor, ids: Sequence[int]) -> Tensor:
    """Return for each of these rows whether it is nearly zero, as weight decay leaves a row that was never used."""
    usual = _sample(matrix).norm(dim=1).median()
    blank: Tensor = matrix.detach()[list(ids)].float().norm(dim=1) < BLANK_NORM * usual
    return blank


def untrained_tokens(model: Any, example: Sequence[int], special: Sequence[int], end: int | None) -> set[int]:
    """Return those of a template's `special` tokens that the model must learn. `example` is a rendered conversation.

    Pretraining pushes down the logit of a token that it never sees. If that happened to the token that ends an answer,
    the model has not seen this template, and none of its tokens is trusted.
    """
    blank = is_blank(model.get_input_embeddings().weight, special).tolist()
    if end is not None and end in example[1:]:
        with torch.no_grad():
            logits = model.eval()(input_ids=torch.tensor([example]), use_cache=False).logits[0, :-1].float()
        losses = -logits.log_softmax(dim=-1)[torch.tensor(example[1:]) == end, end]
        if losses.min() > math.log(logits.shape[-1]) + SURPRISE_NATS:
            return set(special)
    return {token for token, is_untrained in zip(special, blank, strict=True) if is_untrained}
