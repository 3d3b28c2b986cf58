"""Load a model from the Hugging Face Hub or a `save_pretrained` folder that this machine's own user named.

Only `pinned_url` and `cached_file` may be given someone else's manifest.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from torch import nn

from geo_diloco.common.model_names import HUB_NAME, is_hub_name, refuse_gguf, refuse_only_gguf
from geo_diloco.common.observability import one_line
from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec, RunManifest, names_code
from geo_diloco.models.base_reader import MXFP4
from geo_diloco.models.completeness import WRAPPERS, check_base, has_wrappers, outside_head, outside_towers
from geo_diloco.models.config_limits import check_limits
from geo_diloco.models.families import auto_class
from geo_diloco.models.heads import label_settings, model_class
from geo_diloco.models.vocabulary import mean_row

LOAD_OPTIONS: Mapping[str, bool] = {"use_safetensors": True, "use_kernels": False}
"""Options of `from_pretrained`. With the `kernels` package installed, it may otherwise run code from the hub."""


def with_config(spec: ModelSpec, *, any_head: bool = False) -> ModelSpec:
    """Copy a pretrained model's config into the spec, and pin a hub model to a commit. Downloads no weights."""
    if spec.pretrained is None or spec.config is not None:
        return spec
    config, revision = _load_config(spec, any_head=any_head)
    values = _without_code(json.loads(config.to_json_string()))
    quantization = values.pop("quantization_config", None)
    is_readable = not quantization or (_is_mxfp4(quantization) and not any_head)  # a script loads the files itself
    if not (is_readable or spec.from_scratch):
        raise ModelError(
            f"model.pretrained = {spec.pretrained!r} is quantized and can't be trained; name the unquantized model"
        )
    return replace(spec, config=values, revision=revision)


def load_pretrained(spec: ModelSpec, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Load the model with its stored weights. Raises ModelError unless they load whole."""
    if spec.architecture is not None:
        return load_with_head(spec, dtype)[0]
    config, revision = _load_config(spec)
    if revision is not None:
        weight_files(replace(spec, revision=revision))  # transformers would download them with its own bar
    try:
        model, report = _read_weights(auto_class(config), replace(spec, revision=revision), config, dtype)
    except Exception as error:  # a damaged folder can raise anything
        raise ModelError(
            f"model.pretrained = {spec.pretrained!r} can't be loaded: {one_line(error)}; it must be a causal language "
            "model with safetensors weights, as `save_pretrained` writes them"
        ) from error
    missing = outside_towers(model, _unloaded(report))
    check_base(model, str(spec.pretrained), missing, report["unexpected_keys"])
    if spec.stored_vocab_size is not None:
        _add_rows(model, spec.stored_vocab_size, spec.config or {})
    return model


def load_with_head(spec: ModelSpec, dtype: torch.dtype) -> tuple[nn.Module, list[str]]:
    """Load a script run's model. Also return the names of the weights that the seed gives, such as a new head's."""
    config, revision = _load_config(spec, any_head=True)
    kind = model_class(config.model_type, str(spec.architecture))
    has_new_head = bool(spec.labels) or spec.architecture not in (config.architectures or ())
    try:
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(spec.seed)
            model, report = _read_weights(kind, replace(spec, revision=revision), config, dtype)
            for name in sorted(report["missing_keys"]):
                if name.endswith("masked_spec_embed"):  # transformers leaves this one as uninitialised memory
                    model.get_parameter(name).detach().uniform_()
    except Exception as error:  # a damaged folder can raise anything
        raise ModelError(
            f"model.pretrained = {spec.pretrained!r} can't be loaded as a {spec.architecture}: {one_line(error)}; it "
            "must have safetensors weights, as `save_pretrained` writes them"
        ) from error
    new = _unloaded(report)
    check_base(
        model, str(spec.pretrained), outside_head(model, new) if has_new_head else new, report["unexpected_keys"]
    )
    if spec.stored_vocab_size is not None:
        _add_rows(model, spec.stored_vocab_size, spec.config or {})
    return model, new


def _read_weights(kind: Any, spec: ModelSpec, config: Any, dtype: torch.dtype) -> tuple[nn.Module, dict[str, Any]]:
    """Return the model, and transformers' report on the tensors that it did not load."""
    is_wrapped = any(map(has_wrappers, weight_files(spec)))
    with no_progress_bar(quiet=True):
        model, report = kind.from_pretrained(
            os.path.expanduser(str(spec.pretrained)),
            config=config,
            revision=spec.revision,
            trust_remote_code=False,
            dtype=dtype,
            key_mapping=dict(WRAPPERS) if is_wrapped else None,
            ignore_mismatched_sizes=True,  # they are reported, and then count as missing
            output_loading_info=True,
            **LOAD_OPTIONS,
        )
    if is_wrapped:  # `save_pretrained` would try to undo the mapping, and garble every name
        model._weight_conversions = None
    return model, report


def _unloaded(report: Mapping[str, Any]) -> list[str]:
    return sorted({*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])})


def _add_rows(model: Any, stored_size: int, config: Mapping[str, Any]) -> None:
    """Resize the embeddings to the config's vocabulary. A new row is the mean of the others, and a new bias is 0."""
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        model.resize_token_embeddings((config.get("text_config") or config)["vocab_size"], mean_resizing=False)
        for layer in filter(None, (model.get_input_embeddings(), model.get_output_embeddings())):
            layer.weight[stored_size:] = mean_row(layer.weight[:stored_size])
            if getattr(layer, "bias", None) is not None:
                layer.bias[stored_size:] = 0


def generation_config_file(spec: ModelSpec) -> Path | None:
    """Return the pretrained model's generation config, if it has one."""
    return find_file(spec, "generation_config.json")


def weight_files(spec: ModelSpec) -> list[Path]:
    """Return the safetensors files of a pretrained model, downloading them if necessary."""
    files = [find_file(spec, "model.safetensors")]
    if files[0] is None and (index := find_file(spec, "model.safetensors.index.json")):
        names = set(json.loads(index.read_bytes())["weight_map"].values())
        files = [find_file(spec, name, required=True) for name in sorted(names)]
    elif files[0] is None:
        files = [find_file(spec, "model.safetensors", required=True)]
    if None in files:
        _refuse_gguf_source(spec)
        raise ModelError(
            f"model.pretrained = {spec.pretrained!r} lacks model.safetensors or its shards, which this run needs; "
            "write them with `save_pretrained`"
        )
    return [path for path in files if path is not None]


def pinned_url(spec: ModelSpec, file: str) -> str | None:
    """Return the URL of a hub model's file, or None for a local model. Raises OSError in offline mode."""
    from huggingface_hub import constants, hf_hub_url

    if not _is_pinned(spec):
        return None
    if constants.HF_HUB_OFFLINE:
        raise OSError("HF_HUB_OFFLINE is set")
    return hf_hub_url(str(spec.pretrained), file, revision=spec.revision)


def is_public(spec: ModelSpec) -> bool:
    """Whether peers, which send no token, can download the model from the hub. True if the hub can't be asked."""
    return spec.revision is not None and not (_is_pinned(spec) and _needs_login(str(spec.pretrained), spec.revision))


@lru_cache(maxsize=8)
def _needs_login(name: str, revision: str) -> bool:
    from huggingface_hub import get_hf_file_metadata, hf_hub_url
    from huggingface_hub.errors import RepositoryNotFoundError

    try:
        get_hf_file_metadata(hf_hub_url(name, "config.json", revision=revision), token=False)
    except Exception as error:  # the hub client lets its HTTP library's errors through
        return isinstance(error, RepositoryNotFoundError)  # the error for a gated model is one too
    return False


def cached_file(spec: ModelSpec, file: str) -> Path | None:
    """Return a hub model's file if this machine's hub cache has it."""
    from huggingface_hub import try_to_load_from_cache

    found = _is_pinned(spec) and try_to_load_from_cache(str(spec.pretrained), file, revision=spec.revision)
    return Path(found) if isinstance(found, str) else None


def _is_pinned(spec: ModelSpec) -> bool:
    return bool(HUB_NAME.fullmatch(spec.pretrained or "") and re.fullmatch("[0-9a-f]{40}", spec.revision or ""))


@contextlib.contextmanager
def no_progress_bar(*, quiet: bool = False) -> Iterator[None]:
    """Hide the bars that transformers shows while it loads or saves weights. Those of downloads stay.

    `quiet` also hides its report on missing and unused weights.
    """
    from transformers.utils import logging

    verbosity = logging.get_verbosity()
    if quiet:
        logging.set_verbosity(logging.ERROR)
    previous = logging.set_tqdm_hook(lambda make, args, kwargs: make(*args, **kwargs | {"disable": True}))
    try:
        yield
    finally:
        logging.set_tqdm_hook(previous)
        if quiet:
            logging.set_verbosity(verbosity)


def tokenizer_source(manifest: RunManifest) -> ModelSpec:
    """Return the name of the run's tokenizer, with the revision of the model or adapter that it belongs to."""
    spec, name = manifest.model, manifest.data.tokenizer
    revisions = {spec.pretrained: spec.revision} | (
        {spec.lora.adapter: spec.lora.adapter_revision} if spec.lora else {}
    )
    return ModelSpec(pretrained=name, revision=revisions.get(name))


def find_file(spec: ModelSpec, file: str, *, required: bool = False) -> Path | None:
    """Return a file of a pretrained model, downloading it if necessary, or None if the model lacks it.

    Without the hub, a file that is not cached counts as absent, so cached models work offline. If it is `required`,
    that raises ModelError instead.
    """
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import EntryNotFoundError, LocalEntryNotFoundError

    name = str(spec.pretrained)
    if not is_hub_name(name):
        path = Path(os.path.expanduser(name), file)
        return path if os.path.isfile(path) else None
    try:
        return Path(hf_hub_download(name, file, revision=spec.revision, tqdm_class=_download_bar()))
    except Exception as error:  # the hub client lets its HTTP library's errors through
        if required and isinstance(error, LocalEntryNotFoundError):
            raise ModelError(
                f"{file} of {name!r} is not cached, and the hub can't be reached ({one_line(error)})",
                remedy="check the network and HF_HUB_OFFLINE, then try again",
            ) from error
        if isinstance(error, EntryNotFoundError) and file != "config.json":
            return None
        if isinstance(error, EntryNotFoundError) and not isinstance(error, LocalEntryNotFoundError):
            _refuse_gguf_source(spec)
        raise ModelError(
            f"model.pretrained = {name!r}: no folder has this name, and the hub did not provide it "
            f"({one_line(error)}); check the name, revision and network, and set HF_TOKEN for a gated model"
        ) from error


@lru_cache(maxsize=1)
def _download_bar() -> Any:
    """Return a class of bars that leave no line behind, and that work below a live view of Rich.

    Such a view replaces stderr by a proxy, which would print each update as a new line.
    """
    from huggingface_hub.utils.tqdm import tqdm

    base: Any = tqdm

    class DownloadBar(base):  # type: ignore[misc]
        def __init__(self, *arguments: Any, **options: Any) -> None:
            if terminal := getattr(sys.stderr, "rich_proxied_file", None):
                options |= {"file": terminal, "position": (options.get("position") or 0) + 1}
            super().__init__(*arguments, **options | {"leave": False, "dynamic_ncols": True})

    return DownloadBar


def _refuse_gguf_source(spec: ModelSpec) -> None:
    """Raise ModelError if the file, folder or repository holds the model only as GGUF."""
    from huggingface_hub import list_repo_files

    name = str(spec.pretrained)
    refuse_gguf(name)
    if not is_hub_name(name):
        return
    try:
        files = list_repo_files(name, revision=spec.revision)
    except Exception:  # the download of a file explains what is wrong
        return
    refuse_only_gguf(name, files)


def _load_config(spec: ModelSpec, *, any_head: bool = False) -> tuple[Any, str | None]:
    """Return the config and, for a hub model, its commit."""
    label, on_hub = f"model.pretrained = {spec.pretrained!r}", is_hub_name(str(spec.pretrained))
    if not on_hub or "gguf" in str(spec.pretrained).lower():  # many such repositories have a config.json too
        _refuse_gguf_source(spec)
    path = find_file(spec, "config.json")
    if path is None:
        raise ModelError(f"{label}: no folder with a config.json; make one by save_pretrained, or give a hub name")
    if spec.revision is not None and not on_hub:
        raise ModelError(f"{label} is a folder, which has no revision {spec.revision!r}; remove the revision")
    from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING, AutoConfig

    try:
        values = json.loads(path.read_text("utf-8"))
        check_limits(values, label)
        model_type = values["model_type"]
        is_known = model_type in CONFIG_MAPPING
        config = AutoConfig.from_pretrained(str(path.parent), trust_remote_code=False) if is_known else None
    except ModelError:
        raise
    except Exception as error:
        raise ModelError(f"{label}: can't read {path}: {one_line(error)}") from error
    if config is None:
        raise ModelError(
            f"{label}: transformers has no model_type {model_type!r}, and a model's own code is never run; upgrade "
            "transformers, or use model.factory"
        )
    if config.is_encoder_decoder and type(config) not in MODEL_FOR_CAUSAL_LM_MAPPING and not any_head:
        raise ModelError(
            f"{label} is an encoder-decoder model, not a causal language model; train it from your own script with "
            "`geo-diloco init --script`, or build it in a function for `geo-diloco init --factory module:function`"
        )
    if spec.labels:
        config.id2label = dict(enumerate(spec.labels))
        config.label2id = label_settings(spec.labels)["label2id"]
    _forget_kernels(config)
    if _is_mxfp4(getattr(config, "quantization_config", None)):
        config.quantization_config["dequantize"] = True  # its kernels can't train, and would be downloaded
    return config, path.parent.name if on_hub else None  # the cache names a snapshot's folder after its commit


def _is_mxfp4(quantization: object) -> bool:
    return isinstance(quantization, dict) and quantization.get("quant_method") == MXFP4


def _forget_kernels(config: Any) -> None:
    """Clear transformers' private settings with which a config can name a kernel to download and run."""
    for name in ("_attn_implementation", "_experts_implementation"):
        if not isinstance(getattr(type(config), name, None), property):
            raise ModelError(
                f"this version of transformers has no {name}, so a model could make it download code",
                remedy="install the version in constraints.txt",
            )
        setattr(config, name, None)


def _without_code(config: Mapping[str, Any]) -> dict[str, Any]:
    """Drop keys that can name code. The tag `__float__`, which encodes infinity, becomes `$float`."""
    return {key: _plain(value) for key, value in config.items() if not names_code(key)}


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {"$float": value["__float__"]} if set(value) == {"__float__"} else _without_code(value)
    return [_plain(item) for item in value] if isinstance(value, list) else value
