"""Name an adapter's weights for both classes of a multimodal base whose text model the run builds alone.

Qwen3.5's files, and servers such as vLLM, call a layer `model.language_model.layers.0`. `AutoModelForCausalLM` and the
run call it `model.layers.0`. Each loader skips the names that it does not know, so an adapter needs both.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import nn

from geo_diloco.models.families import other_modalities
from geo_diloco.models.tensor_files import tensors_in_files

_PEFT_PREFIX = "base_model.model."


@dataclass(frozen=True)
class WrapperNames:
    """Translates between the names in a text model and in the multimodal model around it."""

    paths: Mapping[str, str]
    """For the decoder and the output layer, the path in the text model and in the wrapper."""
    tower_modules: tuple[str, ...]

    def in_wrapper(self, key: str) -> str:
        return _moved(key, self.paths)

    def in_text_model(self, key: str) -> str:
        return _moved(key, {outer: inner for inner, outer in self.paths.items()})

    def in_both(self, target: str) -> str:
        """Shorten a module's name to the ending that it has in both models, which is all that peft compares."""
        return target.removeprefix(f"{next(iter(self.paths))}.")


def _moved(key: str, paths: Mapping[str, str]) -> str:
    for old, new in paths.items():
        if key.startswith(f"{_PEFT_PREFIX}{old}."):
            return key.replace(_PEFT_PREFIX + old, _PEFT_PREFIX + new, 1)
    return key


def wrapper_names(model: Any, whole: Any) -> WrapperNames | None:
    """Return None unless the peft model's base is only the text part of the model with the config `whole`."""
    import transformers

    base = model.get_base_model()
    if whole.get_text_config() is whole or base.config.get_text_config() is not base.config:
        return None
    if type(whole) not in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return None
    with torch.device("meta"):
        wrapper = transformers.AutoModelForImageTextToText.from_config(whole, trust_remote_code=False)
    decoder = base.get_decoder()
    twin = next((each for each in wrapper.modules() if type(each) is type(decoder)), None)
    if twin is None:
        return None
    pairs = (decoder, twin), (base.get_output_embeddings(), wrapper.get_output_embeddings())
    paths = {_path_of(base, inner): _path_of(wrapper, outer) for inner, outer in pairs}
    towers = tuple(f"{name}." for name in other_modalities(wrapper))
    return WrapperNames(paths, tuple(name for name, _ in wrapper.named_modules() if name.startswith(towers)))


def _path_of(model: nn.Module, module: nn.Module) -> str:
    return next(str(name) for name, each in model.named_modules() if each is module)


def add_wrapper_names(names: WrapperNames, folder: Path) -> None:
    """Make a saved adapter load on the multimodal model too."""
    weights_file = folder / "adapter_model.safetensors"
    stored = tensors_in_files([weights_file])
    weights = {name: each.map().clone() for key, each in stored.items() for name in (key, names.in_wrapper(key))}
    save_file(weights, weights_file, metadata={"format": "pt"})

    config_file = folder / "adapter_config.json"
    config = json.loads(config_file.read_text("utf-8"))
    config["target_modules"] = sorted(map(names.in_both, config["target_modules"]))
    if isinstance(rows := config.get("trainable_token_indices"), dict):
        config["trainable_token_indices"] = {names.in_both(layer): ids for layer, ids in rows.items()}
    endings = tuple(f".{target}" for target in config["target_modules"])
    if namesakes := [re.escape(name) for name in names.tower_modules if name.endswith(endings)]:
        config["exclude_modules"] = "|".join(filter(None, (config.get("exclude_modules"), *namesakes)))
    config_file.write_text(json.dumps(config, indent=2) + "\n", "utf-8")
