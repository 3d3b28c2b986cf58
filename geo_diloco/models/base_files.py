"""Carry the config, tokenizer and processor files of a run's base into its export, changed only where the run differs.

transformers 5 saves these files in forms that version 4, and the tools built on it, misread. The founder therefore
stores the originals. A run without them gets the saved files, with the keys that version 4 reads.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from geo_diloco.common.observability import one_line
from geo_diloco.data.chat.template import CHATML_TOKENS
from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec, RunManifest, names_code
from geo_diloco.models.heads import label_settings
from geo_diloco.models.hub import find_file, tokenizer_source
from geo_diloco.models.initial_adapter import adapter_source
from geo_diloco.models.vocabulary import vocabulary_of, with_text_setting

ORIGINALS = "original/"
CONFIG = "config.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
_TEMPLATE = "chat_template.jinja"
_MODEL_FILES = (CONFIG, "preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json")
_TOKENIZER_FILES = (
    *(TOKENIZER_CONFIG, "tokenizer.json", "special_tokens_map.json", "added_tokens.json", "vocab.json", "merges.txt"),
    *("vocab.txt", "tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "tekken.json"),
    *(_TEMPLATE, "chat_template.json", "normalizer.json"),
)
_DRAFT_LAYER_COUNTS = ("mtp_num_hidden_layers", "num_nextn_predict_layers")
_SAVED_SUFFIXES = (".json", ".jinja", ".txt", ".model", ".spm", ".codes", ".tiktoken")
_NOT_TOKENIZER_PREFIXES = ("model.", "pytorch_model", "adapter_")


def store_originals(manifest: RunManifest, assets: Path) -> None:
    """Copy the files of the pretrained model and of the tokenizer into the assets."""
    sources: list[tuple[ModelSpec, tuple[str, ...]]] = []
    if manifest.model.pretrained is not None:
        sources.append((manifest.model, _MODEL_FILES))
    if (lora := manifest.model.lora) is not None and lora.adapter is not None:  # its processor replaces the base's
        sources.append((adapter_source(lora), _MODEL_FILES[1:]))
    if manifest.data.tokenizer != "bytes":
        sources.append((tokenizer_source(manifest), _TOKENIZER_FILES))
    for source, names in sources:
        with ThreadPoolExecutor(len(names)) as pool:  # each takes a round trip to the hub, even if it is absent
            paths = list(pool.map(partial(find_file, source), names))
        for name, path in zip(names, paths, strict=True):
            if path is not None:
                (assets / ORIGINALS).mkdir(parents=True, exist_ok=True)
                shutil.copyfile(path, assets / ORIGINALS / name)


def has_original_config(assets: Path | None) -> bool:
    return assets is not None and (assets / ORIGINALS / CONFIG).exists()


def copy_tokenizer_files(asset_names: Iterable[str], assets: Path, folder: Path) -> None:
    """Copy data files only: the founder chose the names, and must not be able to add code or other weights."""
    originals = [name for name in (*_TOKENIZER_FILES, *_MODEL_FILES[1:]) if (assets / ORIGINALS / name).exists()]
    has_own_tokenizer = TOKENIZER_CONFIG in originals and bool({"tokenizer.json", "vocab.json"} & {*originals})
    for name in originals:
        shutil.copyfile(assets / ORIGINALS / name, folder / name)
    for asset in asset_names:
        kind, _, name = asset.partition("/")
        is_data = name.endswith(_SAVED_SUFFIXES) and not name.startswith(_NOT_TOKENIZER_PREFIXES)
        is_replaced = name in originals or (has_own_tokenizer and name == _TEMPLATE)
        if kind == "tokenizer" and is_data and not is_replaced:
            (folder / name).parent.mkdir(exist_ok=True)
            shutil.copyfile(assets / asset, folder / name)
    if TOKENIZER_CONFIG not in originals and (folder / TOKENIZER_CONFIG).exists():
        adapt_tokenizer_to_version_4(folder)


def write_tokenizer_files(manifest: RunManifest, assets: Path, folder: Path) -> None:
    """Write the tokenizer and the processor, with the run's chat template."""
    copy_tokenizer_files((asset.name for asset in manifest.assets), assets, folder)
    chat = manifest.data.chat
    if (assets / ORIGINALS / TOKENIZER_CONFIG).exists() and chat is not None and chat.template is not None:
        _add_tokens(assets / "tokenizer" / "tokenizer.json", folder)
        replace_template((assets / "tokenizer" / _TEMPLATE).read_text("utf-8"), folder)


def _add_tokens(used: Path, folder: Path) -> None:
    """Add the tokens that the run's template needed to each file that lists the added tokens."""
    definition, config = _read(folder / "tokenizer.json"), _read(folder / TOKENIZER_CONFIG)
    tokens = _read(used)["added_tokens"]
    listed = {each["content"] for each in config.get("added_tokens_decoder", {}).values()}
    present = {each["content"] for each in definition["added_tokens"]}
    if missing := [each for each in tokens if each["content"] not in present]:
        _write(folder / "tokenizer.json", definition | {"added_tokens": definition["added_tokens"] + missing})
    new = [each for each in tokens if each["content"] not in listed and each["content"] in CHATML_TOKENS]
    if new and "added_tokens_decoder" in config:
        entries = {str(each["id"]): {key: each[key] for key in each if key != "id"} for each in new}
        _write(folder / TOKENIZER_CONFIG, config | {"added_tokens_decoder": config["added_tokens_decoder"] | entries})
    if missing and ((folder / "added_tokens.json").exists() or (folder / "tokenizer.model").exists()):
        before = _read(folder / "added_tokens.json") if (folder / "added_tokens.json").exists() else {}
        _write(folder / "added_tokens.json", before | {each["content"]: each["id"] for each in missing})


def replace_template(template: str, folder: Path) -> None:
    """Write the template to both places in which tools look for it."""
    (folder / _TEMPLATE).write_bytes(template.encode())
    (folder / "chat_template.json").unlink(missing_ok=True)
    _write(folder / TOKENIZER_CONFIG, _read(folder / TOKENIZER_CONFIG) | {"chat_template": template})


def adapt_tokenizer_to_version_4(folder: Path) -> None:
    config = _read(folder / TOKENIZER_CONFIG)
    if config.get("tokenizer_class") == "TokenizersBackend":
        config["tokenizer_class"] = "PreTrainedTokenizerFast"
    if isinstance(config.get("extra_special_tokens"), list):
        config["additional_special_tokens"] = config.pop("extra_special_tokens")
    _write(folder / TOKENIZER_CONFIG, config)


def write_config(spec: ModelSpec, assets: Path | None, folder: Path, *, dtype: str, is_whole: bool) -> bool:
    """Replace the `config.json` that transformers saved in `folder`, and return whether the base's own was used.

    `is_whole` says that the folder has all weights of the base, also those of parts that the run does not build.
    """
    saved = _read(folder / CONFIG)
    original = _read(assets / ORIGINALS / CONFIG) if assets is not None and has_original_config(assets) else {}
    if not original or not (is_whole or original.get("model_type") == saved.get("model_type")):
        _write(folder / CONFIG, _without_draft_layers(with_rope_for_version_4(saved)))
        return False
    config = _with_dtype(without_code(original), dtype)
    if vocabulary_of(ModelSpec(config=config)) != vocabulary_of(spec) and (spec.stored_vocab_size or spec.from_scratch):
        config = with_text_setting(config, "vocab_size", vocabulary_of(spec))
    if (spec.config or {}).get("tie_word_embeddings") is False:
        config = with_text_setting(config | {"tie_word_embeddings": False}, "tie_word_embeddings", False)
    if spec.labels:
        config |= label_settings(spec.labels)
        config.pop("num_labels", None)
    if not is_whole or spec.architecture is not None:
        config["architectures"] = saved.get("architectures")
    if not is_whole:
        config = _without_draft_layers(config)
    packing = config.pop("quantization_config", None)
    if is_whole and spec.stored_format is not None and isinstance(packing, Mapping):
        kept = packing.get("modules_to_not_convert")
        config["quantization_config"] = {"quant_method": spec.stored_format, "modules_to_not_convert": kept}
    _write(folder / CONFIG, config)
    return True


def _without_draft_layers(config: Mapping[str, Any]) -> dict[str, Any]:
    """transformers drops the layers that predict several tokens, and llama.cpp fails if the config still counts any."""
    parts = {key: _without_draft_layers(part) for key, part in _parts(config).items()}
    return {**config, **parts, **{key: 0 for key in _DRAFT_LAYER_COUNTS if config.get(key)}}


def without_code(config: Mapping[str, Any]) -> dict[str, Any]:
    kept = {key: value for key, value in config.items() if not names_code(key) or key == "__float__"}
    return {key: without_code(value) if isinstance(value, Mapping) else value for key, value in kept.items()}


def _with_dtype(config: Mapping[str, Any], dtype: str) -> dict[str, Any]:
    parts = {key: _with_dtype(part, dtype) for key, part in _parts(config).items()}
    return {**config, **parts, **{key: dtype for key in ("dtype", "torch_dtype") if key in config}}


def _parts(config: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Return the configs of a multimodal model's parts."""
    return {key: value for key, value in config.items() if key.endswith("_config") and isinstance(value, Mapping)}


def with_rope_for_version_4(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Add the keys for rotary embeddings that transformers 4 reads. Without them it silently uses its defaults."""
    config = {**saved, **{key: with_rope_for_version_4(part) for key, part in _parts(saved).items()}}
    rope = config.get("rope_parameters")
    if not isinstance(rope, Mapping):
        return config
    if isinstance(local := rope.get("sliding_attention"), Mapping) and "rope_theta" in local:
        config["rope_local_base_freq"] = local["rope_theta"]
    rope = rope.get("full_attention") or rope
    if "rope_theta" in rope:
        config["rope_theta"] = rope["rope_theta"]
    if rope.get("rope_type", "default") != "default":
        config["rope_scaling"] = {key: value for key, value in rope.items() if key != "rope_theta"}
    if "partial_rotary_factor" in rope:
        config["partial_rotary_factor"] = rope["partial_rotary_factor"]
    if config.get("model_type") == "gpt_neox":
        config |= {"rotary_emb_base": rope["rope_theta"], "rotary_pct": rope.get("partial_rotary_factor", 0.25)}
    return config


def change_json(path: Path, change: Callable[[dict[str, Any]], Mapping[str, Any]]) -> None:
    """Rewrite a file of settings. A missing one counts as empty."""
    _write(path, change(_read(path) if path.exists() else {}))


def _read(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_text("utf-8-sig")))
    except (ValueError, TypeError, RecursionError) as error:
        raise ModelError(f"the run's {path.name} can't be read ({one_line(error)}); tell the run's owner") from error


def _write(path: Path, values: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(values, indent=2, ensure_ascii=False) + "\n", "utf-8")
