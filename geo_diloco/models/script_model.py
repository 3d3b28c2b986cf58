"""Find the run's model in a script's, and refuse a script whose class, labels or vocabulary are not the run's."""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from torch import nn

from geo_diloco import system
from geo_diloco.errors import LayoutError, ModelError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.builder import build_skeleton
from geo_diloco.models.heads import choose_architecture
from geo_diloco.models.vocabulary import vocabulary_of
from geo_diloco.numerics.fragments import Layout
from geo_diloco.numerics.parameters import plain_modules, plain_name, plain_parameters, unwrap

_UNNAMED_LABEL = re.compile(r"(LABEL_)?\d+(\.0)?")
_UNUSED_PART = "pooler"
"""BERT's bare model has this layer, which its language model lacks and a sentence embedding does not use."""


def transformers_model(model: nn.Module) -> Any:
    """Return the outermost model of transformers in `model` that holds most of its trained parameters, or None."""
    modeling = sys.modules.get("transformers.modeling_utils")
    found = [each for each in model.modules() if modeling and isinstance(each, modeling.PreTrainedModel)]
    return max(found, key=lambda each: len(_trained(each)), default=None)


def is_run_class(core: Any, spec: ModelSpec) -> bool:
    return any(kind.__name__ == spec.architecture for kind in type(core).__mro__)


def part_with_layout(model: nn.Module, layout: Layout) -> nn.Module:
    """Return the module, or the part of it that has all its trained parameters under the run's names."""
    names = set(map(plain_name, layout.parameters))
    trained = _trained(model)
    candidates = [each for each in model.modules() if trained <= set(each.parameters())]
    return max(candidates, key=lambda each: len(names & plain_parameters(each).keys()))


def with_run_names(model: nn.Module, spec: ModelSpec) -> nn.Module:
    """Return a module that has the script's parameters under the names of the run's pretrained model.

    That is the model, a part of it, or the run's model with the script's modules in place of its own. Raises
    LayoutError or ModelError.
    """
    core = transformers_model(model)
    if core is None:
        return model
    _check_vocabulary(core, spec)
    adapted = next((each for each in model.modules() if _is_peft_model_of(each, core)), None)
    if is_run_class(core, spec) and (adapted is not None or spec.lora is None):
        view = core if adapted is None else adapted
    else:
        view = _inside_run_model(core, spec)
    _check_labels(core, spec)
    shown = set(view.parameters())
    for name, parameter in plain_parameters(model).items():
        if parameter.requires_grad and parameter not in shown and _UNUSED_PART not in name.split("."):
            raise LayoutError(
                f"this model is not the run's: the script also trains {name!r}",
                remedy="build the whole model in a function, and found the run with `init --script --factory`",
            )
    return model if view is unwrap(model) else view


def refound_remedy(spec: ModelSpec) -> str:
    """Return how to found a run that has all of a script's choices."""
    model = "model, before it gets adapters," if spec.lora else "model"
    command = "geo-diloco init --force --script --model initial" + " --lora" * (spec.lora is not None)
    saving = f'save the script\'s {model} and its tokenizer with save_pretrained("initial")'
    return f"{saving}, and found a run with `{command}`"


def _trained(module: nn.Module) -> set[nn.Parameter]:
    return {each for each in module.parameters() if each.requires_grad}


def _is_peft_model_of(module: nn.Module, core: nn.Module) -> bool:
    get_base = getattr(type(module), "get_base_model", None)
    return get_base is not None and unwrap(get_base(module)) is core


def _inside_run_model(core: Any, spec: ModelSpec) -> nn.Module:
    """Put a model without a head, or the text model of a multimodal one, into the run's. The rest is not trained."""
    view: Any = build_skeleton(spec, allocate=True)
    run = view if spec.lora is None else view.get_base_model()
    body = core.base_model
    host = next((each for each in run.modules() if type(each) in type(body).__mro__[:2]), None)
    is_text_model = core.can_generate() and run.can_generate() and host is not run.base_model
    if host is None or not (body is core or is_text_model or is_run_class(core, spec)):
        raise LayoutError(
            f"this model is not the run's: the script's class is {type(core).__name__}, and the run's is "
            f"{spec.architecture}",
            remedy=_class_remedy(core, spec),
        )
    ties = defaultdict(list)
    for name, parameter in plain_parameters(view).items():
        ties[parameter].append(name)
    _replace_members(host, body)
    if body is not core:
        _replace_members(run, core, but=body)
    _restore_ties(view, list(ties.values()), set(core.parameters()))
    for parameter in _trained(view) - _trained(core):
        parameter.data = parameter.data.to(core.device)
    return view  # type: ignore[no-any-return]


def _replace_members(host: nn.Module, source: nn.Module, but: nn.Module | None = None) -> None:
    for name, _ in [*host.named_children(), *host.named_parameters(recurse=False)]:
        member = getattr(source, name, None)
        if member is not None and member is not but:
            setattr(host, name, member)


def _restore_ties(view: nn.Module, ties: Sequence[Sequence[str]], own: set[nn.Parameter]) -> None:
    """Tie a head that the script lacks to the script's embeddings, if the run ties the two."""
    parameters = plain_parameters(view)
    modules = dict(plain_modules(view))
    for names in ties:
        present = [name for name in names if name in parameters]
        shared = next((parameters[name] for name in present if parameters[name] in own), None)
        for name in present:
            if shared is not None and parameters[name] not in own:
                owner, _, attribute = name.rpartition(".")
                setattr(modules[owner], attribute, shared)


def _labels_of(core: Any) -> list[str]:
    return [str(label) for _, label in sorted((core.config.id2label or {}).items(), key=lambda item: int(item[0]))]


def _class_remedy(core: Any, spec: ModelSpec) -> str:
    labels = _labels_of(core)
    with suppress(ModelError):
        is_usual_classifier = choose_architecture(spec.config or {}, classifies=True) == type(core).__name__
        if is_usual_classifier and not any("," in label for label in labels):
            return (
                f"repeat `geo-diloco init` with `--force --labels {system.quote(','.join(labels))}`, and start that run"
            )
    return refound_remedy(spec)


def _check_labels(core: Any, spec: ModelSpec) -> None:
    """A script that does not name its labels takes the owner's names, but it must have as many."""
    if not str(spec.architecture).endswith("Classification") or not is_run_class(core, spec):
        return
    own = _labels_of(core)
    stored = (spec.config or {}).get("id2label")
    count = len(spec.labels or stored or ()) or (spec.config or {}).get("num_labels", 2)
    is_named = not all(_UNNAMED_LABEL.fullmatch(label) for label in own) or sorted(own) == sorted(spec.labels)
    has_other_names = [each.casefold() for each in own] != [each.casefold() for each in spec.labels]
    if len(own) != count or (spec.labels and is_named and has_other_names):
        theirs = f"{', '.join(spec.labels):.200}" if spec.labels else f"{count} in number"
        raise ModelError(
            f"the script's labels, numbered from 0, are {', '.join(own):.200}, but the run's are {theirs}",
            remedy=f"use the run's labels in the script's model and rows, or {_class_remedy(core, spec)}",
        )


def _check_vocabulary(core: Any, spec: ModelSpec) -> None:
    size = getattr(core.config.get_text_config(), "vocab_size", None)
    expected = vocabulary_of(spec)
    if size and expected and size != expected:
        raise LayoutError(
            f"this model is not the run's: it has embeddings for {size:,} tokens, and the run for {expected:,}, as if "
            "the script added tokens and resized them",
            remedy=refound_remedy(spec),
        )
