"""The models that the benchmarks train, by size."""

from __future__ import annotations

from typing import Any

from geo_diloco.errors import ConfigError

SIZES = {
    "1M": (256, 128, 512, 4, 4, 4),
    "10M": (2048, 256, 1024, 9, 4, 4),
    "135M": (49152, 576, 1536, 30, 9, 3),
    "500M": (49152, 1280, 3456, 25, 20, 5),
}
"""Llama dimensions by model size, each listed in the order of the keys in `_SHAPE`. `135M` matches SmolLM2-135M."""
_SHAPE = (
    "vocab_size",
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
)


def llama_config(size: str) -> dict[str, Any]:
    """Return the Llama configuration of a named size. Raise ConfigError for an unknown size."""
    shape = SIZES.get(size.upper())
    if shape is None:
        raise ConfigError(f"--size {size}: allowed are {', '.join(SIZES)}")
    return {"model_type": "llama", "tie_word_embeddings": True, **dict(zip(_SHAPE, shape, strict=True))}
