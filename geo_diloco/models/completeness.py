"""Load a model's files whole, or not at all. transformers and peft skip unknown names, and fill the gaps at random."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, NoReturn

from safetensors import SafetensorError
from torch import nn

from geo_diloco.common.observability import printable
from geo_diloco.errors import ModelError
from geo_diloco.models.families import other_modalities
from geo_diloco.models.tensor_files import FileTensor, tensors_in_files

WRAPPERS: Mapping[str, str] = {
    r"^(?:(?:module|_orig_mod|_forward_module|_fsdp_wrapped_module)\.)+": "",
    r"(?:\.(?:_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module))+\.": ".",
}
"""What torch.compile, DDP, FSDP, Lightning and activation checkpointing add to names, and what replaces it."""
_OPTIONAL = re.compile(r"(^|\.)(pooler\..*|masked_spec_embed|mask_token|num_batches_tracked)$")
"""Tensors that only some tasks of a family use, so that its published files often lack them."""
_DRAFT_SETTING = re.compile("nextn|mtp")
"""Keys of a config that announce layers for speculative decoding, which are stored after the model's own."""


def plain_name(key: str) -> str:
    """Return the name that a stored tensor has without the wrappers in which its model was saved."""
    for pattern, replacement in WRAPPERS.items():
        key = re.sub(pattern, replacement, key)
    return key


def plain_tensors(paths: Iterable[Path]) -> dict[str, FileTensor]:
    return {plain_name(key): tensor for key, tensor in tensors_in_files(paths).items()}


def has_wrappers(path: Path) -> bool:
    try:
        return any(plain_name(key) != key for key in tensors_in_files([path]))
    except OSError, SafetensorError:  # loading the model explains it
        return False


def check_base(model: Any, source: str, missing: Iterable[str], unused: Collection[str]) -> None:
    """Raise ModelError unless the files gave the model all that it computes with, and it took all that it should."""
    lacking = [name for name in missing if not _OPTIONAL.search(name)]
    ignored = [name for name in unused if _belongs_to(model, name)]
    if lacking or ignored:
        remedy = "restore the config.json and all weights that were saved together, or save the unwrapped model again"
        refuse_partial(source, "config.json", lacking, unused if lacking else ignored, f"{remedy} with save_pretrained")


def check_adapter(source: str, missing: Collection[str], unused: Collection[str]) -> None:
    """Raise ModelError if an adapter lacks tensors, or has some that its base does not take."""
    if missing or unused:
        remedy = "name the base that it was trained on in that file, or save the adapter again with peft"
        refuse_partial(f"the adapter {source}", "adapter_config.json", missing, unused, remedy)


def refuse_partial(
    source: str, config: str, missing: Collection[str], unused: Collection[str], remedy: str
) -> NoReturn:
    sides = {"lack {} as its {} describes them": missing, "hold {} that its {} has no place for": unused}
    findings = [
        f"{text.format(f'{len(names):,} tensor(s)', config)}, such as {printable(min(names)[:200])}"
        for text, names in sides.items()
        if names
    ]
    raise ModelError(f"{source} would load only in part: its files {', and '.join(findings)}", remedy=remedy)


def outside_towers(model: Any, names: Iterable[str]) -> list[str]:
    """Leave out the tensors of a multimodal model that text never reaches."""
    towers = tuple(f"{name}." for name in other_modalities(model))
    return [name for name in names if not name.startswith(towers)]


def outside_head(model: Any, names: Iterable[str]) -> list[str]:
    """Leave out the tensors that a task's class adds around the family's own model."""
    from transformers import PreTrainedModel

    bodies = tuple(f"{name}." for name, child in model.named_children() if isinstance(child, PreTrainedModel))
    return [name for name in names if not bodies or name.startswith(bodies)]


def _belongs_to(model: Any, key: str) -> bool:
    """Return whether an unused tensor is a linear layer's bias or scale, or is in a layer beyond the config's last.

    Other unused tensors are those of another task's head, of a tower or a draft model, or buffers of older versions.
    """
    module = model
    path = key.split(".")
    if path[0] not in dict(model.named_children()):  # the files of a bare model have no prefix
        module = model.base_model
    for part in path:
        children = dict(module.named_children())
        if part not in children:
            is_further_layer = isinstance(module, nn.ModuleList) and part.isdigit() and int(part) >= len(module) > 0
            return isinstance(module, nn.Linear) or (is_further_layer and not _has_draft_layers(model))
        module = children[part]
    return False


def _has_draft_layers(model: Any) -> bool:
    settings = vars(model.config) | vars(model.config.get_text_config())
    return any(value and _DRAFT_SETTING.search(key) for key, value in settings.items())
