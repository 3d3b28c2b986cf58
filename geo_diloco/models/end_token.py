"""Resolve the one token that ends a run's documents, for its readers, its masks and its export."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from geo_diloco.data.sources.discovery import holds_token_files
from geo_diloco.errors import DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.builder import vocabulary_of


def end_token(manifest: RunManifest, tokenizer: Any) -> int | None:
    """Return `data.end_token`, or else the tokenizer's, or else that of the model's config. Raises DataError."""
    chosen = manifest.data.end_token
    if chosen is not None:
        if (size := vocabulary_of(manifest.model)) is not None and chosen >= size:
            problem = f"data.end_token = {chosen} is outside the model's vocabulary of {size}"
            raise DataError(problem, remedy="set it to the id that ends your documents")
        return chosen
    if tokenizer is not None and tokenizer.eos_token_id is not None:
        return int(tokenizer.eos_token_id)
    stated = _stated(manifest.model.config or {})
    if tokenizer is not None:  # a config's class has a default, which may be any word of this tokenizer
        stated = [each for each in stated if each in tokenizer.added_tokens_decoder]
    return next(iter(stated), None)


def with_end_token(manifest: RunManifest, tokenizer: Any) -> RunManifest:
    """Give the end token to the tokenizer, if any, and to the config of a model with random weights.

    Raises DataError if text would have none.
    """
    data = manifest.data
    end = end_token(manifest, tokenizer)
    is_tokenizers = tokenizer is not None and data.own != "script"
    if end is None and is_tokenizers and not all(map(holds_token_files, data.parts())):
        raise DataError(
            f"data.tokenizer = {data.tokenizer!r} has no end token, so the documents would run together",
            remedy="set data.end_token to the id that is to end them",
        )
    if is_tokenizers and end != tokenizer.eos_token_id and end in tokenizer.added_tokens_decoder:
        tokenizer.eos_token = tokenizer.added_tokens_decoder[end].content
    spec = manifest.model
    has_random_weights = spec.from_scratch or spec.pretrained is None
    is_chosen = is_tokenizers or data.end_token is not None
    if end is None or spec.config is None or not (has_random_weights and is_chosen) or end in _stated(spec.config):
        return manifest
    config = {**spec.config, "eos_token_id": end}
    if isinstance(config.get("text_config"), Mapping):
        config["text_config"] = {**config["text_config"], "eos_token_id": end}
    return replace(manifest, model=replace(spec, config=config))


def _stated(config: Mapping[str, Any]) -> list[int]:
    stated = (config.get("text_config") or {}).get("eos_token_id", config.get("eos_token_id"))
    listed = stated if isinstance(stated, list | tuple) else [stated]
    return [each for each in listed if type(each) is int and each >= 0]
