"""Recognise the names of hub models, and of models that only llama.cpp and Ollama can read."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from contextlib import suppress

from geo_diloco.errors import ModelError

HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_OLLAMA_NAME = re.compile(r"(?!env:)\w[\w.-]+(/[\w.-]+)*:\w[\w.-]*")
"""A name with a tag, such as `smollm2:135m`. `C:model` is a path, and `env:NAME` stands for an invite."""
_READABLE_ENDS = (".safetensors", "manifest.json")
_REMEDY = (
    "name the original model, which has safetensors weights: its folder, or its repository on the Hugging Face Hub, "
    "such as HuggingFaceTB/SmolLM2-135M-Instruct"
)


def is_hub_name(name: str) -> bool:
    """Return whether `name` is a hub model's name. An existing local path of the same name takes precedence."""
    return HUB_NAME.fullmatch(name) is not None and not os.path.exists(name)


def refuse_gguf(name: str) -> None:
    """Raise ModelError for a GGUF file, a folder that has no other weights, or the name of an Ollama model."""
    path = os.path.expanduser(name)
    if os.path.isdir(path):
        with suppress(OSError):
            refuse_only_gguf(name, os.listdir(path))
    elif _is_gguf(name):
        raise _refusal(name, "is a GGUF file")
    elif _OLLAMA_NAME.fullmatch(name) and not os.path.exists(path):
        raise _refusal(name, "looks like the name of an Ollama model")


def refuse_only_gguf(name: str, files: Collection[str]) -> None:
    """Raise ModelError if the folder or repository that has these files holds its model only as GGUF."""
    is_readable = any(file.endswith(_READABLE_ENDS) for file in files)
    if any(map(_is_gguf, files)) and not is_readable:
        raise _refusal(name, "has its weights only in GGUF files")


def _is_gguf(file: str) -> bool:
    return file.lower().endswith(".gguf")


def _refusal(name: str, finding: str) -> ModelError:
    return ModelError(f"{name[:200]} {finding}, and geo-diloco can't train or load GGUF", remedy=_REMEDY)
