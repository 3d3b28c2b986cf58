"""Write a model as a folder that loads without this package."""

from __future__ import annotations

import contextlib
import json
import shutil
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor, nn

from geo_diloco import system
from geo_diloco.common.description import Description
from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.data.chat.template import exported_template, read_templates
from geo_diloco.errors import ConfigError, DataError, ModelError
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.models.base_files import CONFIG, replace_template, write_config, write_tokenizer_files
from geo_diloco.models.builder import GENERATION_CONFIG, has_base, load_lora_base, make_config
from geo_diloco.models.card import BUFFERS_FILE, GENERATION_FILE, model_card
from geo_diloco.models.families import set_balancing_loss
from geo_diloco.models.heads import is_always_merged
from geo_diloco.models.hub import no_progress_bar
from geo_diloco.models.merging import write_merged
from geo_diloco.models.modelfile import modelfile_text
from geo_diloco.models.script_inputs import write_inputs
from geo_diloco.models.script_settings import write_settings
from geo_diloco.models.wrappers import add_wrapper_names, wrapper_names
from geo_diloco.numerics.parameters import plain_buffers
from geo_diloco.system.temporary import temporary_folder

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}


@contextlib.contextmanager
def staged_folder(to_dir: Path) -> Iterator[Path]:
    """Yield a draft that becomes `to_dir` on success. Its parent is scratch space on the same disk.

    Raises ConfigError, before the body runs, if `to_dir` holds anything or can't be written.
    """
    try:
        if to_dir.exists() and (not to_dir.is_dir() or any(to_dir.iterdir())):
            raise ConfigError(f"--to {to_dir}: already there and not an empty folder; name a new one")
        nearest = next(path for path in (to_dir, *to_dir.absolute().parents) if path.exists())
        with temporary_folder(".export-", nearest) as scratch:
            draft = scratch / "model"
            draft.mkdir()
            yield draft
            if nearest == to_dir:  # a mount point or a working directory can't be replaced
                for path in list(draft.iterdir()):
                    system.rename(path, to_dir / path.name)
            else:
                to_dir.parent.mkdir(parents=True, exist_ok=True)
                system.rename(draft, to_dir)
    except (OSError, SafetensorError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"--to {to_dir}: {reason}; name a folder that can be written") from error


def write_model(
    model: Any,
    manifest: RunManifest,
    folder: Path,
    *,
    assets: Path | None = None,
    dtype: str = "float32",
    facts: Mapping[str, object] | None = None,
    merge: bool = False,
    script: Description | None = None,
) -> None:
    """Write weights, configs, tokenizer, a README and `geo_diloco.json` with `facts`. Casts the model in place.

    Of a LoRA model it writes the adapter, or with `merge` the base model with the adapter added to its weights.
    If the model's base is not loaded, that is read from `assets` one tensor at a time; see `plan_merge`.
    `script` has the settings that a run took from its scripts.
    """
    spec = manifest.model
    folder.mkdir(exist_ok=True)
    if is_always_merged(spec) and not merge and assets is not None:
        load_lora_base(model, spec, assets)
        model = model.merge_and_unload()
        spec = replace(spec, lora=None)
    is_adapter = spec.lora is not None and not merge
    merges_files = spec.lora is not None and merge and assets is not None and not has_base(model)
    if spec.lora is not None and merge and not merges_files:
        model = model.merge_and_unload()
    cast = partial(_cast, dtype=dtype, kept=_float32_modules(model))
    for name, parameter in () if merges_files else model.named_parameters():
        if parameter.requires_grad or not is_adapter:
            parameter.data = cast(name, parameter.data)
    if assets is not None:
        write_tokenizer_files(manifest, assets, folder)
    is_pretrained = callable(getattr(model, "save_pretrained", None))
    if merges_files and assets is not None:
        write_merged(model, manifest, assets, folder, cast)
        model = model.get_base_model()
        _save_configs(model, folder, assets, dtype)
    elif is_adapter:
        _save_adapter(model, manifest.model, folder)
        _save_buffers(model, manifest.sync.buffers or (), folder)
        if _may_chat(manifest) and assets is not None and (assets / GENERATION_CONFIG).exists():
            shutil.copyfile(assets / GENERATION_CONFIG, folder / GENERATION_FILE)
    elif is_pretrained:
        _save_pretrained(model, folder, assets)
    else:
        state = {name: value for name, value in model.state_dict().items() if isinstance(value, Tensor)}
        unshared = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in state.items()}
        save_file(unshared, folder / "model.safetensors")
    described = {"run": manifest.run_id(), "dtype": dtype, **(facts or {})}
    if is_pretrained and not is_adapter and (folder / CONFIG).exists():
        has_own_config = write_config(spec, assets, folder, dtype=dtype, is_whole=merges_files)
        if not has_own_config:
            described["transformers_version"] = version("transformers")
    if script and spec.architecture is not None and assets is not None:
        _write_script_settings(script, manifest.model, assets, folder)
    if is_pretrained and not is_adapter and assets is not None:
        _write_modelfile(manifest, model, assets, folder, Prompting.of_facts(described))
    if assets is not None and (thinks := Prompting.of_facts(described).enable_thinking) is not None:
        _set_default_of_thinking(assets, folder, enable_thinking=thinks)
    described |= _origin_facts(manifest, model)
    (folder / "geo_diloco.json").write_text(json.dumps(described, indent=2, sort_keys=True) + "\n", "utf-8")
    (folder / "README.md").write_text(model_card(manifest, folder, model, described), "utf-8")
    for path in folder.glob("*.safetensors"):  # safetensors ignores the umask
        shutil.copymode(folder / "README.md", path)


def _origin_facts(manifest: RunManifest, model: nn.Module) -> dict[str, object]:
    spec = manifest.model
    described: dict[str, object] = {}
    if spec.lora is None:  # a frozen base may be packed, or not loaded
        described["parameters"] = sum(each.numel() for each in model.parameters())
    if manifest.rules().is_from_scratch and manifest.data.own != "script":
        described["trained_context"] = manifest.data.sequence_length
    if spec.revision is not None:
        described |= {"base_model": spec.pretrained, "base_revision": spec.revision}
    if spec.factory is not None:
        described |= {"factory": spec.factory, "factory_arguments": dict(spec.factory_arguments)}
    return described


def _write_script_settings(script: Description, spec: ModelSpec, assets: Path, folder: Path) -> None:
    try:
        write_settings(script, spec, assets, folder)
        write_inputs(script, folder)
    except (ValueError, TypeError, KeyError, AttributeError) as error:  # any learner may have written them
        raise ModelError(
            f"the settings that the run took from its first learner are malformed ({error!r:.100})",
            remedy="to export without them, remove description.json from a peer's folder, and export that folder",
        ) from error


def _float32_modules(model: Any) -> Sequence[str]:
    """Return the modules that transformers keeps in float32 in every precision. Its list is private."""
    try:
        return sorted(model._keep_in_fp32_modules_strict or ())
    except AttributeError:
        if hasattr(model, "base_model_prefix"):  # a model of transformers
            warnings.warn(
                "this version of transformers does not say which weights need float32; export with --dtype float32",
                stacklevel=1,
            )
        return ()


def _cast(name: str, tensor: Tensor, *, dtype: str, kept: Sequence[str]) -> Tensor:
    """Cast a tensor to `dtype`, unless it is in one of the modules that transformers keeps in float32."""
    if dtype == "float32" or not tensor.is_floating_point() or any(part in name for part in kept):
        return tensor
    cast = tensor.to(DTYPES[dtype])
    is_finite = not cast.numel() or all(extreme.isfinite() for extreme in cast.aminmax())  # faster than `isinf`
    if not is_finite and cast.isinf().any() and not tensor.isinf().any():
        raise ConfigError(f"--dtype {dtype}: {name} has values beyond its range; use bfloat16 or float32")
    return cast


def _save_configs(model: Any, folder: Path, assets: Path, dtype: str) -> None:
    set_balancing_loss(model, enabled=False)
    model.config.architectures = [type(model).__name__]
    model.config.dtype = dtype
    model.config.save_pretrained(str(folder))
    if (assets / GENERATION_CONFIG).exists():
        shutil.copyfile(assets / GENERATION_CONFIG, folder / GENERATION_FILE)


def _may_chat(manifest: RunManifest) -> bool:
    """Return whether the run, or an adapter that it continues, may have added a template and its stop token."""
    lora = manifest.model.lora
    return manifest.data.chat is not None or (lora is not None and lora.adapter is not None)


def _set_default_of_thinking(assets: Path, folder: Path, *, enable_thinking: bool) -> None:
    templates = read_templates(assets / "tokenizer")
    if templates.keys() == {"default"}:
        replace_template(exported_template(templates["default"], enable_thinking=enable_thinking), folder)


def _write_modelfile(manifest: RunManifest, model: Any, assets: Path, folder: Path, prompting: Prompting) -> None:
    is_scripted_chat = (
        manifest.model.architecture is not None and model.can_generate() and not model.config.is_encoder_decoder
    )
    has_own_template = is_scripted_chat and (folder / "chat_template.jinja").exists()  # the script may have set it
    if _may_chat(manifest) or is_scripted_chat:
        with contextlib.suppress(DataError):  # the model is complete without it
            if text := modelfile_text(folder if has_own_template else assets / "tokenizer", prompting):
                (folder / "Modelfile").write_bytes(text.encode())


def _save_adapter(model: Any, spec: ModelSpec, folder: Path) -> None:
    config = model.active_peft_config
    config.base_model_name_or_path, config.revision = spec.pretrained, spec.revision
    model.save_pretrained(str(folder), save_embedding_layers=False)  # "auto" reads the path or hub that the spec names
    if names := wrapper_names(model, make_config(spec.config or {})):
        add_wrapper_names(names, folder)


def _save_buffers(model: nn.Module, names: Sequence[str], folder: Path) -> None:
    """peft saves the adapter alone, but training has also changed these buffers of the base model."""
    buffers = plain_buffers(model)
    if tensors := {name: buffers[name].clone(memory_format=torch.contiguous_format) for name in names}:
        save_file(tensors, folder / BUFFERS_FILE)


def _save_pretrained(model: Any, folder: Path, assets: Path | None) -> None:
    set_balancing_loss(model, enabled=False)
    generation = assets / GENERATION_CONFIG if assets and (assets / GENERATION_CONFIG).exists() else None
    if generation is not None and not model.can_generate():  # a classifier, whose base was a language model
        generation = None
    if generation is not None:  # transformers refuses to save some published generation configs
        model.generation_config = type(model.generation_config)()
    with no_progress_bar():
        model.save_pretrained(str(folder))
    if generation is not None:
        shutil.copyfile(generation, folder / generation.name)
