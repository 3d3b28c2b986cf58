"""Give a LoRA run initial weights that its seed does not determine: an earlier adapter's, and rows of token embeddings.

They are stored as an asset, under the names of the model's trainable parameters.
"""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Callable, Mapping, Set
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file
from torch import Tensor, nn

from geo_diloco.common.model_names import is_hub_name
from geo_diloco.common.observability import one_line
from geo_diloco.errors import ModelError
from geo_diloco.manifest import LoraSpec, ModelSpec, RunManifest
from geo_diloco.models.card import BUFFERS_FILE
from geo_diloco.models.completeness import check_adapter, outside_towers, plain_name
from geo_diloco.models.hub import find_file, with_config
from geo_diloco.models.lora import base_name, targets_of_parameters
from geo_diloco.models.wrappers import WrapperNames
from geo_diloco.numerics.fragments import named_trainable

INITIAL_ADAPTER = "adapter/initial.safetensors"
TOKEN_ROWS = "token_adapter.trainable_tokens_delta"
_WEIGHTS = "adapter_model.safetensors"
_CONFIG = "adapter_config.json"
_MATRIX = re.compile(r"(.*?\.)??([^.]+(\.\d+)*)\.lora_([AB]\.weight|embedding_[AB])")
"""The key of an adapter's matrix. The second group is the layer's last name, with its number in a `Sequential`."""
_STARTS_THAT_KEEP_THE_BASE = (True, False, "gaussian", "eva", "orthogonal")
_OTHER_COMPUTATIONS = (
    *("use_dora", "use_qalora", "lora_bias", "layer_replication"),
    *("alora_invocation_tokens", "arrow_config"),
)
_EXPERT_OPTIONS = ("rank_pattern", "alpha_pattern", "target_parameters")
"""The options that peft sets by itself for fused experts."""
_TARGET_OPTIONS = ("target_modules", "exclude_modules", "layers_to_transform", "layers_pattern")
_PARTNERS = (("_A", "_B"), ("_B", "_A"))
_WITHIN_PEFT = re.compile(r"\.(base_layer|original_module|modules_to_save|token_adapter|lora_[AB])(\.|$)")


def with_adapter_base(manifest: RunManifest, note: Callable[[str], None]) -> RunManifest:
    """If `model.pretrained` names an adapter, make its base the model, and begin with its settings and weights.

    A continued adapter's tokenizer takes the place of its base's.
    """
    given, spec = manifest.model, _with_base(manifest.model, note)
    data = manifest.data
    if spec.lora is not None and spec.lora.adapter is not None and data.tokenizer == given.pretrained:
        has_tokenizer = adapter_file(spec.lora, "tokenizer_config.json") is not None
        data = replace(data, tokenizer=spec.lora.adapter if has_tokenizer else str(spec.pretrained))
    return replace(manifest, model=spec, data=data)


def _with_base(spec: ModelSpec, note: Callable[[str], None]) -> ModelSpec:
    name = str(spec.pretrained)
    if spec.pretrained is None or spec.config is not None or (path := find_file(spec, _CONFIG)) is None:
        return spec
    config = _read_config(name, path)
    base = base_of_adapter(name, config)
    lora = replace(_settings_of(name, config, _weights_file(spec)), adapter=name)
    if is_hub_name(name):
        lora = replace(lora, adapter_revision=path.parent.name)  # the cache names a snapshot's folder after its commit
    if spec.from_scratch:
        raise ModelError(f"{name} is an adapter, which can't start from random weights; name its base, {base!r}")
    note(f"continuing the adapter {name}, of rank {lora.rank}, on its base {base}")
    revision = config.get("revision") if is_hub_name(base) else None
    spec = replace(spec, pretrained=base, revision=revision)
    if config.get("target_parameters"):
        lora = replace(lora, target_modules=_expert_targets(name, config, spec))
    return replace(spec, lora=lora)


def _expert_targets(name: str, config: Mapping[str, Any], base: ModelSpec) -> tuple[str, ...]:
    """Take the targets from the config, since the keys of the weights do not name the parameters of fused experts."""
    modules, parameters = config.get("target_modules") or [], config["target_parameters"]
    if not all(isinstance(each, list) for each in (modules, parameters)):
        _refuse(name, "uses target_parameters with a pattern")
    model_type = (with_config(base, any_head=True).config or {})["model_type"]
    if not (targets := targets_of_parameters(map(str, parameters), model_type)):
        _refuse(name, "uses target_parameters")
    return tuple(sorted({*map(str, modules), *targets}))


def adapter_source(lora: LoraSpec) -> ModelSpec:
    return ModelSpec(pretrained=lora.adapter, revision=lora.adapter_revision)


def adapter_file(lora: LoraSpec | None, name: str) -> Path | None:
    """Return a file of the adapter that a run continues, or None if there is no such adapter or file."""
    return None if lora is None or lora.adapter is None else find_file(adapter_source(lora), name)


def _config_of(lora: LoraSpec) -> dict[str, Any]:
    if (path := adapter_file(lora, _CONFIG)) is None:
        raise ModelError(f"model.lora.adapter = {lora.adapter!r} has no {_CONFIG}; name a peft adapter")
    return _read_config(str(lora.adapter), path)


def check_continued_options(lora: LoraSpec | None, model: Any) -> None:
    """Refuse an adapter with options that a manifest can't state, unless peft gave the run's `model` the same."""
    if lora is None or lora.adapter is None:
        return
    given, own = _config_of(lora), vars(model.active_peft_config)
    for keys in (_EXPERT_OPTIONS, ("modules_to_save",)):
        used = [key for key in keys if given.get(key)]
        if used and any(_items(given.get(key)) != _items(own.get(key)) for key in keys):
            _refuse(lora.adapter, f"uses {used[0]}")


def _items(option: Any) -> Any:
    return set(map(str, option)) if isinstance(option, list | set) and option else option or None


def changes_module(lora: LoraSpec | None, name: str) -> bool:
    """Return whether the adapter that a run continues has weights within the base's module of this name."""
    if lora is None or lora.adapter is None:
        return False
    keys = _keys(lora.adapter, _weights_file(adapter_source(lora)))
    return any(base_name(key).startswith(f"{name}.") for key in keys)


def _keys(name: str, weights: Path) -> list[str]:
    try:
        with safe_open(weights, "pt") as file:
            return [plain_name(key) for key in file.offset_keys()]
    except (SafetensorError, OSError) as error:
        raise _unreadable_error(name, error) from error


def _unreadable_error(name: str, error: Exception) -> ModelError:
    return ModelError(f"the adapter {name} can't be read ({one_line(error)}); save it again with peft")


def _read_config(name: str, path: Path) -> dict[str, Any]:
    try:
        config = dict(json.loads(path.read_text("utf-8-sig")))
    except (OSError, ValueError, TypeError) as error:
        raise ModelError(f"can't read {path} ({one_line(error)}); save the adapter again with peft") from error
    if config.get("peft_type") != "LORA":
        _refuse(name, f"is of the type {str(config.get('peft_type'))[:40]}, not LORA")
    if used := [key for key in _OTHER_COMPUTATIONS if config.get(key)]:
        _refuse(name, f"uses {used[0]}")
    if (start := config.get("init_lora_weights", True)) not in _STARTS_THAT_KEEP_THE_BASE:
        _refuse(name, f"was initialised by {str(start)[:40]}, which changes the base's weights")
    return config


def _refuse(name: str, problem: str) -> NoReturn:
    raise ModelError(
        f"the adapter {name} {problem}, so it can't be continued; merge it into its base with peft's "
        "`merge_and_unload`, save the result and the tokenizer with `save_pretrained`, and name that folder"
    )


def base_of_adapter(name: str, config: Mapping[str, Any]) -> str:
    """Return the folder or hub name of the base that an adapter's config names. Raises ModelError."""
    base = config.get("base_model_name_or_path")
    if isinstance(base, str) and base:
        for folder in (os.path.expanduser(base), os.path.join(os.path.dirname(os.path.abspath(name)), base)):
            if os.path.isdir(folder):
                return os.path.abspath(folder)
        if is_hub_name(base):
            return base
    named = f"the base {base!r}, which is neither a folder here nor a hub name" if base else "no base"
    remedy = "correct base_model_name_or_path in its adapter_config.json"
    if Path(name, "config.json").expanduser().exists():  # as torchtune writes it
        remedy += ", or to use the whole model beside it, move the adapter_* files out of that folder"
    raise ModelError(f"the adapter {name} names {named}", remedy=remedy)


def _weights_file(adapter: ModelSpec) -> Path:
    if (path := find_file(adapter, _WEIGHTS)) is None:
        raise ModelError(f"the adapter {adapter.pretrained} lacks {_WEIGHTS}; load it and save it again with peft")
    return path


def _settings_of(name: str, config: Mapping[str, Any], weights: Path) -> LoraSpec:
    """Take the targets from the weights, since a config may give them as a pattern."""
    try:
        heads = [f".{each}." for each in config.get("modules_to_save") or ()]
        keys = [key for key in _keys(name, weights) if not any(part in key for part in (TOKEN_ROWS, *heads))]
        rank, alpha = int(config["r"]), float(config["lora_alpha"])
        return LoraSpec(
            rank=rank,
            alpha=alpha * math.sqrt(rank) if config.get("use_rslora") else alpha,
            dropout=float(config.get("lora_dropout") or 0),
            target_modules=tuple(sorted({_target_of(name, key) for key in keys})),
            token_ids=_token_ids(name, config),
        )
    except (KeyError, ValueError, TypeError) as error:
        raise _unreadable_error(name, error) from error


def _target_of(name: str, key: str) -> str:
    if (match := _MATRIX.fullmatch(key)) is None:
        _refuse(name, f"also changes {key[:200]}")
    return match[2]


def _token_ids(name: str, config: Mapping[str, Any]) -> tuple[int, ...]:
    given = config.get("trainable_token_indices") or []
    lists = {tuple(map(int, each)) for each in (given.values() if isinstance(given, dict) else [given])}
    if len(lists) > 1:
        _refuse(name, "trains other tokens at the input than at the output")
    return lists.pop()


def adapter_weights(lora: LoraSpec, model: nn.Module, wrapper: WrapperNames | None = None) -> dict[str, Tensor]:
    """Return the weights of `lora.adapter` under the names of the model's parameters. Raises ModelError."""
    if lora.adapter is None:
        return {}
    adapter = adapter_source(lora)
    own = _settings_of(lora.adapter, _config_of(lora), _weights_file(adapter))
    remedy = f"write the manifest again with `geo-diloco init --model {lora.adapter}`"
    if own.rank != lora.rank or not math.isclose(own.alpha, lora.alpha) or not {*own.token_ids} <= {*lora.token_ids}:
        raise ModelError(f"model.lora has another rank, alpha or token_ids than its adapter; {remedy}")
    trained, weights = named_trainable(model), {}
    chosen = {id(each): name for name, each in trained.items()}  # tied rows have two names
    parameters = model.named_parameters(remove_duplicate=False)
    aliases = {stored_key(name): chosen[id(each)] for name, each in parameters if id(each) in chosen}
    for stored, tensor in load_file(_weights_file(adapter)).items():
        key = plain_name(stored)
        name = aliases.get(key if wrapper is None else wrapper.in_text_model(key), "")
        if name not in trained or tensor.shape[1:] != trained[name].shape[1:]:
            raise ModelError(f"the adapter's {key[:200]} does not fit model.pretrained and model.lora; {remedy}")
        weights[name] = trained[name].detach().clone()
        rows = [lora.token_ids.index(each) for each in own.token_ids] if key.endswith(TOKEN_ROWS) else slice(None)
        if weights[name][rows].shape != tensor.shape:
            raise ModelError(f"the adapter's {key[:200]} does not fit model.pretrained; correct the adapter's base")
        weights[name][rows] = tensor.float()
    loaded = {key for key, name in aliases.items() if name in weights}
    check_adapter(lora.adapter, _missing_keys(_config_of(lora), model, aliases.keys(), loaded), ())
    return weights


def _missing_keys(config: Mapping[str, Any], model: Any, trained: Set[str], loaded: Set[str]) -> list[str]:
    """Return the tensors that an adapter's config or its other tensors promise, and that were not loaded."""
    from peft import LoraConfig
    from peft.tuners.tuners_utils import check_target_module_exists
    from transformers.pytorch_utils import Conv1D

    targets = LoraConfig(**{key: config.get(key) for key in _TARGET_OPTIONS})
    base = model.get_base_model()
    promised = {key.replace(old, new) for key in loaded for old, new in _PARTNERS} & trained
    for name, module in base.named_modules():
        layer = getattr(module, "base_layer", module)
        is_linear = isinstance(layer, nn.Linear | Conv1D) and not _WITHIN_PEFT.search(name)
        if is_linear and targets.target_modules and check_target_module_exists(targets, name):
            promised |= {f"base_model.model.{name}.lora_{side}.weight" for side in "AB"}
    heads = [f".{each}." for each in config.get("modules_to_save") or ()]
    promised |= {key for key in trained if any(head in key for head in heads)}
    if config.get("trainable_token_indices") and not any(TOKEN_ROWS in key for key in loaded):
        promised |= {key for key in trained if TOKEN_ROWS in key}
    return outside_towers(base, map(base_name, promised - loaded))


def stored_key(name: str) -> str:
    """Return the key under which peft saves a trained parameter."""
    return re.sub(r"(\.modules_to_save)?\.default(?=\.|$)", "", name)


def adapter_buffers(lora: LoraSpec, model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that were exported with `lora.adapter`, under the model's names. Raises ModelError."""
    if (path := adapter_file(lora, BUFFERS_FILE)) is None:
        return {}
    names = {base_name(name): name for name, _ in model.named_buffers()}
    try:
        return {names[base_name(key)]: tensor for key, tensor in load_file(path).items()}
    except (SafetensorError, OSError, KeyError) as error:
        raise ModelError(f"{path} does not fit the base ({one_line(error)}); export the adapter again") from error


def load_initial_adapter(model: nn.Module, assets: Path) -> None:
    """Give a LoRA model the run's initial weights, if the seed alone does not determine them."""
    if not (assets / INITIAL_ADAPTER).exists():
        return
    trained = named_trainable(model)
    try:
        with safe_open(assets / INITIAL_ADAPTER, "pt") as file, torch.no_grad():
            for name in file.offset_keys():
                trained[name].copy_(file.get_tensor(name).view(trained[name].shape))
    except (SafetensorError, KeyError, RuntimeError) as error:  # another peer wrote this file
        raise ModelError(
            f"{assets / INITIAL_ADAPTER} does not fit the model built here ({one_line(error)}); install the founder's "
            "versions of transformers and peft"
        ) from error
