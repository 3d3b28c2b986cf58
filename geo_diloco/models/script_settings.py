"""Describe what a script has changed in the settings of the run's initial model, and write that into an export.

Both directions pass the same filters. They admit no setting that can name code, a file or a hub repository.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from geo_diloco.common.description import Description
from geo_diloco.manifest import ModelSpec, names_code
from geo_diloco.models.base_files import CONFIG, change_json, with_rope_for_version_4
from geo_diloco.models.builder import GENERATION_CONFIG, make_config
from geo_diloco.models.card import GENERATION_FILE
from geo_diloco.models.script_model import is_run_class

_FOR_TRAINING = re.compile(
    r".*(dropout|pdrop|layerdrop|drop_path|loss).*|mask_(time|feature)_.*|apply_spec_augment|gradient_checkpointing"
    r"|use_cache|return_dict.*|output_(attentions|hidden_states|router_logits)|keys_to_ignore_at_inference"
)
_OF_THE_RUN = re.compile(
    r"(torch_)?dtype|model_type|architectures|transformers_.*|vocab_size|tie_word_embeddings|problem_type"
    r"|.*(_class|_config|_files?|_path|_implementation|backbone|pipelines)"
)
"""Settings that the manifest or another part decides, or that select code."""
_LABEL_KEYS = ("id2label", "label2id")
_TEXT_KEYS = (*_LABEL_KEYS, "stop_strings")
_PROBLEM_TYPES = ("regression", "single_label_classification", "multi_label_classification")
_SPEECH_KEYS = ("language", "task", "forced_decoder_ids", "return_timestamps")


def is_plain(value: object) -> bool:
    """Return whether no text in a JSON value could be a path, a module or a repository."""
    if isinstance(value, Mapping):
        return all(is_plain(key) and not names_code(key) and is_plain(item) for key, item in value.items())
    if isinstance(value, list):
        return all(map(is_plain, value))
    return not isinstance(value, str) or not re.search(r"[./\\]", value)


def changes(own: Mapping[str, Any], initial: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that differ, in the form that they have after a round trip through JSON."""
    before, after = (json.loads(json.dumps(dict(each), default=lambda _: None)) for each in (initial, own))
    return {key: value for key, value in after.items() if json.dumps(value) != json.dumps(before.get(key))}


def describe_model(core: Any, spec: ModelSpec, assets: Path) -> Description:
    """Return the parts that the script's model of transformers knows."""
    initial = make_config(spec.config or {})
    prefix = next((prefix for prefix, each in _configs(initial) if type(each) is type(core.config)), "")
    known = _flat(initial)
    parts = {"config": _admitted(changes(_flat(core.config, prefix), known), _config_filter(known, spec))}
    if core.can_generate():
        stored = _generation_settings(initial, assets)
        parts["generation"] = _admitted(changes(core.generation_config.to_dict(), stored), _generation_filter(stored))
    if not is_run_class(core, spec):
        parts["wrapper"] = {"class": type(core).__name__}
    return parts | describe_problem(core)


def describe_problem(core: Any) -> Description:
    """Unless the script sets a classifier's `problem_type`, transformers infers it from the first batch."""
    problem_type = getattr(core.config, "problem_type", None)
    return {"problem": {"problem_type": problem_type}} if problem_type in _PROBLEM_TYPES else {}


def needs_full_model(description: Description, spec: ModelSpec) -> bool:
    """Return whether an adapter, loaded as the script loads its model, would not give the script's answers."""
    stated = (spec.config or {}).get("problem_type") or "single_label_classification"
    has_other_problem = description.get("problem", {}).get("problem_type", stated) != stated
    has_other_config = any(not key.endswith("_token_id") for key in description.get("config", {}))
    pads_otherwise = str(spec.architecture).endswith("Classification") and bool(description.get("config"))
    is_wrapped = "wrapper" in description or "embedding" in description
    return spec.lora is not None and (has_other_problem or has_other_config or pads_otherwise or is_wrapped)


def write_settings(description: Description, spec: ModelSpec, assets: Path, folder: Path) -> None:
    """Change the config and the generation config of an export."""
    initial = make_config(spec.config or {})
    settings = _admitted(description.get("config", {}), _config_filter(_flat(initial), spec))
    if (problem_type := description.get("problem", {}).get("problem_type")) in _PROBLEM_TYPES:
        settings["problem_type"] = problem_type
    if settings and (folder / CONFIG).exists():
        change_json(folder / CONFIG, lambda config: _with_settings(config, settings))
    stored = _generation_settings(initial, assets)
    if generation := _admitted(description.get("generation", {}), _generation_filter(stored)):
        original = (
            json.loads((assets / GENERATION_CONFIG).read_bytes()) if (assets / GENERATION_CONFIG).exists() else {}
        )
        # With this mark, transformers would build the settings from the model's config again.
        original.pop("_from_model_config", None)
        change_json(folder / GENERATION_FILE, lambda _: original | generation)


def _with_settings(config: dict[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    for key, value in settings.items():
        *path, name = key.split(".")
        table = config
        for part in path:
            table = table.setdefault(part, {})
        table[name] = value
        if name == "rope_parameters":
            table.pop("rope_scaling", None)
            table.update(with_rope_for_version_4(table))
    return config


def _configs(config: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield a config and those of its parts, each with the prefix of its keys."""
    yield prefix, config
    for name in config.sub_configs:
        if hasattr(part := getattr(config, name, None), "sub_configs"):
            yield from _configs(part, f"{prefix}{name}.")


def _flat(config: Any, prefix: str = "") -> dict[str, Any]:
    return {
        start + key: value
        for start, part in _configs(config, prefix)
        for key, value in part.to_dict().items()
        if key not in part.sub_configs
    }


def _config_filter(known: Mapping[str, Any], spec: ModelSpec) -> Callable[[str], bool]:
    return lambda key: key in known and not (spec.labels and key.endswith(_LABEL_KEYS))


def _generation_settings(config: Any, assets: Path) -> dict[str, Any]:
    from transformers import GenerationConfig

    if (assets / GENERATION_CONFIG).exists():
        return dict(GenerationConfig.from_dict(json.loads((assets / GENERATION_CONFIG).read_bytes())).to_dict())
    return dict(GenerationConfig.from_model_config(config).to_dict())


def _generation_filter(stored: Mapping[str, Any]) -> Callable[[str], bool]:
    return lambda key: key in stored or key in _SPEECH_KEYS


def _admitted(settings: Mapping[str, Any], is_known: Callable[[str], bool]) -> dict[str, Any]:
    def is_admitted(key: str, value: object) -> bool:
        name = key.rpartition(".")[2]
        is_excluded = names_code(name) or _FOR_TRAINING.fullmatch(name) or _OF_THE_RUN.fullmatch(name)
        return is_known(key) and not is_excluded and (name in _TEXT_KEYS or is_plain(value))

    return {key: value for key, value in settings.items() if is_admitted(key, value)}
