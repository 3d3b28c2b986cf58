"""Choose the transformers class of a script's model, and describe its head to peft."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec

_CLASSIFIERS = ("SEQUENCE_CLASSIFICATION", "AUDIO_CLASSIFICATION", "IMAGE_CLASSIFICATION")
_ENCODER_DECODERS = ("SEQ_TO_SEQ_CAUSAL_LM", "SPEECH_SEQ_2_SEQ")
_PEFT_TASKS = {
    "CAUSAL_LM": "CAUSAL_LM",
    "SEQ_TO_SEQ_CAUSAL_LM": "SEQ_2_SEQ_LM",
    "SEQUENCE_CLASSIFICATION": "SEQ_CLS",
    "TOKEN_CLASSIFICATION": "TOKEN_CLS",
    "QUESTION_ANSWERING": "QUESTION_ANS",
}


def _class_names(model_type: str, tasks: Sequence[str] = ()) -> list[str]:
    """Return the classes that transformers' auto classes build for a model type, for some tasks or for all."""
    from transformers.models.auto import modeling_auto

    tables = [f"MODEL_FOR_{task}_MAPPING_NAMES" for task in tasks] or [
        name for name in vars(modeling_auto) if name.startswith("MODEL_") and name.endswith("_MAPPING_NAMES")
    ]
    entries = (getattr(modeling_auto, table).get(model_type, ()) for table in tables)
    return [name for entry in entries for name in ([entry] if isinstance(entry, str) else entry)]


def choose_architecture(config: Mapping[str, Any], *, classifies: bool) -> str:
    """Return the class that a config was saved from, or the family's classifier. Raises ModelError."""
    model_type = config["model_type"]
    known = _class_names(model_type)
    saved = [name for name in config.get("architectures") or () if name in known]
    if classifies:
        choices = [name for name in saved if name.endswith("Classification")] + _class_names(model_type, _CLASSIFIERS)
    else:
        tasks = _ENCODER_DECODERS if config.get("is_encoder_decoder") else ("MASKED_LM", "CAUSAL_LM")
        choices = saved + _class_names(model_type, tasks) + known
    if not choices:
        raise ModelError(
            f"transformers has no {'classifier' if classifies else 'model'} of the type {model_type!r}",
            remedy="name another model, or build yours in a function for `init --script --factory module:function`",
        )
    return str(choices[0])


def model_class(model_type: str, architecture: str) -> Any:
    """Return one of transformers' own model classes. The names may come from a stranger. Raises ModelError."""
    import transformers

    if architecture not in (known := _class_names(model_type)):
        raise ModelError(
            f"model.architecture = {architecture!r} is not a class of this model in transformers",
            remedy=f"upgrade transformers, or choose one of {', '.join(sorted(set(known)))}",
        )
    return getattr(transformers, architecture)


def label_settings(labels: Sequence[str]) -> dict[str, Any]:
    """Return the keys of a `config.json` that name these labels."""
    if not labels:
        return {}
    return {
        "id2label": {str(number): label for number, label in enumerate(labels)},
        "label2id": {label: number for number, label in enumerate(labels)},
    }


def is_always_merged(spec: ModelSpec) -> bool:
    """Return whether a LoRA run is exported as a full model.

    An adapter can't hold label names. transformers can't load one for wav2vec2, whose `load_adapter` is for languages.
    """
    return spec.lora is not None and (bool(spec.labels) or (spec.config or {}).get("model_type") == "wav2vec2")


def peft_task(model: Any) -> str | None:
    """Return the `task_type` for a model's LoraConfig. peft has none for speech and images."""
    for task, name in _PEFT_TASKS.items():
        if type(model).__name__ in _class_names(model.config.model_type, [task]):
            return name
    return None


def head_names(model: Any) -> list[str]:
    """Return the modules of a classifier's head, which a LoRA run trains in full."""
    if not type(model).__name__.endswith(("Classification", "ForQuestionAnswering")):
        return []
    outside = {name: child for name, child in model.named_children() if model.base_model not in (child, model)}
    return [name for name, child in outside.items() if next(child.parameters(), None) is not None]
