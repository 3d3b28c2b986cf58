"""Describe how a script's tokenizer, processor and sentence pooling differ from the run's, and write that to an export.

Only listed settings are taken, so that none can name code or a file.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from torch import nn

from geo_diloco.common.description import Description
from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec, names_code
from geo_diloco.models.base_files import TOKENIZER_CONFIG, change_json, replace_template
from geo_diloco.models.builder import make_config
from geo_diloco.models.initial_folder import initial_folder
from geo_diloco.models.script_model import refound_remedy
from geo_diloco.models.script_settings import changes, is_plain

_SPECIAL_TOKENS = ("bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token")
_FRAMING_OPTIONS = ("add_bos_token", "add_eos_token")
_TOKENIZER_OPTIONS = (
    *_SPECIAL_TOKENS,
    *_FRAMING_OPTIONS,
    *("padding_side", "truncation_side", "model_max_length", "add_prefix_space", "do_lower_case"),
    *("clean_up_tokenization_spaces", "src_lang", "tgt_lang", "target_lang", "language", "task", "predict_timestamps"),
)
_TOKEN_FLAGS = ("single_word", "lstrip", "rstrip", "normalized", "special")
_PROCESSOR_KINDS = ("image_processor", "feature_extractor")
_PROCESSOR_CLASS = re.compile(r"[A-Za-z0-9]+(ImageProcessor|FeatureExtractor)")
_SENTENCE_OPTIONS = ("prompts", "default_prompt_name", "similarity_fn_name", "truncate_dim")
_SENTENCE_MODULES = {
    "Transformer": ("max_seq_length", "do_lower_case", "query_length", "document_length"),
    "Pooling": ("embedding_dimension", "pooling_mode", "include_prompt"),
    "Normalize": (),
}
"""The modules of sentence-transformers that have no weights of their own, and their settings."""


def describe_inputs(processing: Any, spec: ModelSpec, assets: Path, warn: Callable[[str], None]) -> Description:
    """Return the parts for a trainer's tokenizer or processor. Raises ModelError for another vocabulary."""
    from transformers import BaseImageProcessor, FeatureExtractionMixin, PreTrainedTokenizerBase

    folder = initial_folder(make_config(spec.config or {}), assets)
    members = [processing, *(getattr(processing, name, None) for name in ("tokenizer", *_PROCESSOR_KINDS))]
    parts: Description = {}
    for member in members:
        if isinstance(member, PreTrainedTokenizerBase):
            if (initial := _load(type(member), folder)) is not None:
                parts["tokenizer"] = _tokenizer_changes(member, initial, spec)
            else:
                warn(f"the run lacks this script's tokenizer, and so will its export; {refound_remedy(spec)}")
        elif isinstance(member, BaseImageProcessor | FeatureExtractionMixin):
            kind = "image_processor" if isinstance(member, BaseImageProcessor) else "feature_extractor"
            initial = _load(type(member), folder)
            changed = changes(member.to_dict(), {} if initial is None else initial.to_dict())
            parts.setdefault("processor", {}).update({f"{kind}.{key}": value for key, value in changed.items()})
    if "processor" in parts:
        parts["processor"] = _processor_settings(parts["processor"])
    return parts


def _load(kind: Any, folder: Path) -> Any:
    is_tokenizer = hasattr(kind, "get_vocab")
    if is_tokenizer and not (folder / TOKENIZER_CONFIG).exists():
        return None
    try:
        return kind.from_pretrained(str(folder), local_files_only=True)
    except Exception:  # each class has its own errors for missing or foreign files
        return None


def _tokenizer_changes(own: Any, initial: Any, spec: ModelSpec) -> dict[str, Any]:
    vocabulary = own.get_vocab()
    known = initial.get_vocab()
    added = {number: token for number, token in own.added_tokens_decoder.items() if token.content not in known}
    if vocabulary != known | {token.content: number for number, token in added.items()}:
        raise ModelError(
            f"the script's tokenizer numbers its {len(vocabulary):,} tokens otherwise than the run's {len(known):,}",
            remedy=f"load the tokenizer of the run's model, or {refound_remedy(spec)}",
        )
    names = (*_TOKENIZER_OPTIONS, "chat_template")
    found = changes(*({name: getattr(each, name, None) for name in names} for each in (own, initial)))
    if found.keys() & _FRAMING_OPTIONS and getattr(own, "is_fast", False):
        found["post_processor"] = json.loads(own.backend_tokenizer.to_str())["post_processor"]
    if added:
        found["added_tokens"] = [
            {"id": number, "content": token.content} | {flag: getattr(token, flag) for flag in _TOKEN_FLAGS}
            for number, token in sorted(added.items())
        ]
    return found


def _processor_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    def is_admitted(key: str, value: object) -> bool:
        kind, _, name = key.partition(".")
        if name == f"{kind}_type":
            return kind in _PROCESSOR_KINDS and bool(_PROCESSOR_CLASS.fullmatch(str(value)))
        selects_code = names_code(name) or name.endswith(
            ("_class", "_type", "_file", "_path", "_implementation", "pipelines")
        )
        return kind in _PROCESSOR_KINDS and name.isidentifier() and not selects_code and is_plain(value)

    return {key: value for key, value in settings.items() if is_admitted(key, value)}


def describe_embedding(model: nn.Module) -> Description:
    """Return how a SentenceTransformer in `model` turns tokens into one vector. Raises ModelError."""
    package = sys.modules.get("sentence_transformers")
    found: Any = next(
        (each for each in model.modules() if package and isinstance(each, package.SentenceTransformer)), None
    )
    if found is None:
        return {}
    modules = []
    for module in found.children():
        kind = type(module).__name__
        if kind not in _SENTENCE_MODULES:
            raise ModelError(
                f"a run of a pretrained model cannot export the SentenceTransformer's {kind} module",
                remedy="build the whole model in a function, and found the run with `init --script --factory`",
            )
        modules.append([kind, _chosen(module.get_config_dict(), _SENTENCE_MODULES[kind])])
    options = {name: getattr(found, name, None) for name in _SENTENCE_OPTIONS}
    return {"embedding": changes(options | {"modules": modules}, {})}


def _chosen(settings: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    return {name: settings[name] for name in names if name in settings}


def write_inputs(description: Description, folder: Path) -> None:
    """Change the files of an export. A malformed part raises a ValueError, TypeError, KeyError or AttributeError."""
    if description.get("tokenizer") and (folder / TOKENIZER_CONFIG).exists():
        _write_tokenizer(description["tokenizer"], folder)
    for key, value in _processor_settings(description.get("processor", {})).items():
        kind, _, name = key.partition(".")
        _set_processor_option(folder, kind, name, value)
    if "embedding" in description:
        _write_embedding(description["embedding"], folder)


def _write_tokenizer(settings: Mapping[str, Any], folder: Path) -> None:
    options = _chosen(settings, _TOKENIZER_OPTIONS)
    change_json(folder / TOKENIZER_CONFIG, lambda config: config | options)
    if (folder / "special_tokens_map.json").exists():
        change_json(folder / "special_tokens_map.json", lambda tokens: tokens | _chosen(options, _SPECIAL_TOKENS))
    if isinstance(template := settings.get("chat_template"), str):
        replace_template(template, folder)
    added = [_chosen(each, ("id", "content", *_TOKEN_FLAGS)) for each in settings.get("added_tokens", ())]

    def change_definition(definition: dict[str, Any]) -> dict[str, Any]:
        tokens = definition["added_tokens"] + added
        return definition | {"added_tokens": tokens} | _chosen(settings, ("post_processor",))

    def list_tokens(config: dict[str, Any]) -> dict[str, Any]:
        if "added_tokens_decoder" in config or not has_definition:
            entries = {str(each["id"]): _chosen(each, ("content", *_TOKEN_FLAGS)) for each in added}
            config["added_tokens_decoder"] = config.get("added_tokens_decoder", {}) | entries
        return config

    has_definition = (folder / "tokenizer.json").exists()
    if has_definition and (added or "post_processor" in settings):
        change_json(folder / "tokenizer.json", change_definition)
    if added:
        change_json(folder / TOKENIZER_CONFIG, list_tokens)


def _set_processor_option(folder: Path, kind: str, name: str, value: object) -> None:
    """Newer models nest these settings in the processor's file, and older ones have a file for them."""
    nested = folder / "processor_config.json"
    if nested.exists() and kind in json.loads(nested.read_text("utf-8-sig")):
        change_json(nested, lambda config: config | {kind: config[kind] | {name: value}})
    else:
        change_json(folder / "preprocessor_config.json", lambda config: config | {name: value})


def _write_embedding(settings: Mapping[str, Any], folder: Path) -> None:
    listed = []
    for number, (kind, options) in enumerate(settings["modules"][: 2 * len(_SENTENCE_MODULES)]):
        chosen = _chosen(options, _SENTENCE_MODULES[kind])
        place = "" if kind == "Transformer" else f"{number}_{kind}"
        (folder / place).mkdir(exist_ok=True)
        name = "sentence_bert_config.json" if kind == "Transformer" else "config.json"
        (folder / place / name).write_text(json.dumps(chosen, indent=2), "utf-8")
        listed.append(
            {"idx": number, "name": str(number), "path": place, "type": f"sentence_transformers.models.{kind}"}
        )
    (folder / "modules.json").write_text(json.dumps(listed, indent=2), "utf-8")
    options = _chosen(settings, _SENTENCE_OPTIONS) | {"model_type": "SentenceTransformer"}
    change_json(folder / "config_sentence_transformers.json", lambda _: options)
