"""Prepare a new run's model: complete the manifest, write the assets, and check that peers can rebuild it."""

from __future__ import annotations

import contextlib
import difflib
import gc
import itertools
import json
import os
import shutil
from collections.abc import Callable, Container, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from geo_diloco.common.model_names import is_hub_name
from geo_diloco.common.observability import one_line, printable
from geo_diloco.data.chat.template import add_template_tokens
from geo_diloco.data.sources.discovery import holds_token_files
from geo_diloco.data.tokenizer_files import (
    adds_bos,
    has_tokenizer,
    load_tokenizer,
    open_tokenizer,
    save_tokenizer,
)
from geo_diloco.errors import ModelError
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.models.base_files import store_originals
from geo_diloco.models.base_reader import MXFP4, check_stored, find_tensors, has_mxfp4
from geo_diloco.models.base_weights import (
    NEW_WEIGHTS,
    is_large_base,
    read_base,
    stored_dtype,
    stored_tensors,
    write_base,
)
from geo_diloco.models.buffers import with_buffers
from geo_diloco.models.builder import (
    FIXED_TENSORS,
    GENERATION_CONFIG,
    build_model,
    build_skeleton,
    empty_base,
    fixed_tensors,
    load_assets,
    load_frozen,
    make_config,
    server_placement,
    shared_skeleton,
    vocabulary_of,
)
from geo_diloco.models.config_limits import check_limits
from geo_diloco.models.end_token import with_end_token
from geo_diloco.models.experts import check_balance
from geo_diloco.models.families import other_modalities, other_task
from geo_diloco.models.frozen import expand_on_use
from geo_diloco.models.heads import choose_architecture, head_names
from geo_diloco.models.hub import (
    find_file,
    generation_config_file,
    load_pretrained,
    load_with_head,
    tokenizer_source,
    with_config,
)
from geo_diloco.models.initial_adapter import (
    INITIAL_ADAPTER,
    TOKEN_ROWS,
    adapter_buffers,
    adapter_file,
    adapter_weights,
    changes_module,
    check_continued_options,
    load_initial_adapter,
    with_adapter_base,
)
from geo_diloco.models.kernels import use_reference_kernels_on_cpu
from geo_diloco.models.lora import base_name, linear_names
from geo_diloco.models.modes import evaluation_mode
from geo_diloco.models.stages import store_stages
from geo_diloco.models.template_tokens import untrained_template_tokens
from geo_diloco.models.vocabulary import is_blank, mean_row, needs_more_rows, resized, with_rows_of_adapter
from geo_diloco.models.wrappers import wrapper_names
from geo_diloco.numerics.fragments import named_trainable

__all__ = ["context_length", "load_tokenizer", "open_tokenizer", "prepare_model", "resolve_manifest", "write_tokenizer"]

Note = Callable[[str], None]

BYTE_VOCABULARY_MAX = 512
"""A vocabulary up to this size is taken to be bytes, special tokens and padding."""
_USE_FACTORY = (
    "train it from your own script with `geo-diloco init --script`, or build it in a function for "
    "`geo-diloco init --factory module:function`"
)
_VOCABULARY_FILES = ("tokenizer_config.json", "tokenizer.json", "vocab.txt", "vocab.json", "spiece.model")
_UNDECLARED_KEYS = frozenset({"head_dim", "partial_rotary_factor", "tie_word_embeddings", "use_cache"})
"""Config keys that are never reported as unknown, because models read them even if their class omits them."""


def prepare_model(
    manifest: RunManifest, assets: Path, note: Note, *, runs_model: bool = True
) -> tuple[RunManifest, nn.Module]:
    """Return the completed manifest and the initial model, and write the assets of model and tokenizer.

    `note` receives warnings. At most two copies of the model are in memory, and a large LoRA base stays in its files.
    Without `runs_model`, such a base is never computed on. Raises ModelError, DataError, OSError.
    """
    manifest = resolve_manifest(manifest, note)
    manifest = write_tokenizer(manifest, assets, note)
    store_originals(manifest, assets)
    store_stages(manifest.model, assets, is_open=manifest.admission == "open")
    spec = manifest.model
    if spec.architecture is not None:
        spec, model = _prepare_for_script(spec, assets, note)
    elif spec.lora is not None:
        spec, model = _prepare_lora(spec, manifest.data, assets, note, runs_model=runs_model)
    else:
        model = build_model(spec, with_weights=True)
        if manifest.evaluation.prompts and not hasattr(model, "generation_config"):
            raise ModelError(
                "evaluation.prompts: only a language model of transformers can answer them, and this model is none",
                remedy="remove that key from the manifest",
            )
        check_balance(manifest, model)
        if spec.pretrained is not None:
            spec = _with_actual_tying(spec, model)
            _write_generation_config(spec, model, assets / GENERATION_CONFIG)
        if spec.factory is None or fixed_tensors(model):
            _write_and_verify(spec, model, assets)
    return with_buffers(_fit_fragments(replace(manifest, model=spec), model), model, runs_model=runs_model), model


def resolve_manifest(manifest: RunManifest, note: Note = lambda text: None) -> RunManifest:
    """Pin the model, copy its config and fit the defaults to it, without loading weights. May be applied twice."""
    check_limits(manifest.model.config or {}, "model.config")
    manifest = with_adapter_base(manifest, note)
    if manifest.script is not None and manifest.model.pretrained is not None:
        return _resolve_for_script(manifest)
    spec = with_config(manifest.model)
    if spec.config is None:
        return manifest
    if (saved_as := other_task(spec.config)) is not None:
        raise ModelError(f"this model is a {saved_as[:80]}, not a causal language model; {_USE_FACTORY}")
    if spec.pretrained is None:
        _report_unknown_keys(spec.config, make_config(spec.config), "model.config", note)
    data = _fit_sequences(manifest.data, spec, note)
    if spec.pretrained is not None:
        data = replace(data, tokenizer=_choose_tokenizer(data, spec, note))
        spec = _fit_family(with_rows_of_adapter(spec, vocabulary_of(spec) or 0), note)
    elif manifest.script is None:
        _check_holds_bytes(data, vocabulary_of(spec) or 256)
    return _fit_skeleton(replace(manifest, model=spec, data=data))


def _fit_skeleton(manifest: RunManifest) -> RunManifest:
    skeleton = shared_skeleton(manifest.model)
    check_continued_options(manifest.model.lora, skeleton)
    return _fit_fragments(manifest, skeleton)


def _resolve_for_script(manifest: RunManifest) -> RunManifest:
    """Choose the model's class. Nothing is frozen, so that the script's own `from_pretrained` gives the same layout."""
    spec = with_config(manifest.model, any_head=True)
    config = spec.config or {}
    architecture = spec.architecture or choose_architecture(config, classifies=bool(spec.labels))
    spec = replace(spec, architecture=architecture, config={**config, "architectures": [architecture]})
    if spec.lora is not None and not spec.lora.target_modules:
        base = shared_skeleton(replace(spec, lora=None))
        if head := head_names(base):  # peft's "all-linear" would also adapt parts of the head
            spec = replace(spec, lora=replace(spec.lora, target_modules=tuple(linear_names(base, head))))
    spec = _fit_targets(with_rows_of_adapter(spec, vocabulary_of(spec) or 0))
    data = manifest.data
    if data.tokenizer == spec.pretrained and not any(find_file(spec, name) for name in _VOCABULARY_FILES):
        data = replace(data, tokenizer="bytes")
    return _fit_skeleton(replace(manifest, model=spec, data=data))


def _prepare_for_script(spec: ModelSpec, assets: Path, note: Note) -> tuple[ModelSpec, nn.Module]:
    """Store all initial weights as assets, and build the model from them as a learner does."""
    write_base(spec, assets)
    loaded, new = load_with_head(spec, _base_dtype(assets))
    if new:
        note(f"{len(new)} tensor(s) are new for this task, such as {new[0]}; they begin with random values")
    _save_fixed({name: loaded.state_dict()[name].clone() for name in new}, assets / NEW_WEIGHTS)
    spec = _with_actual_tying(spec, loaded)
    _write_generation_config(spec, loaded, assets / GENERATION_CONFIG)
    del loaded
    gc.collect()
    model = build_model(_as_received(spec), assets=assets, initialize=True, placement=server_placement(assets))
    if spec.lora is None:
        _write_and_verify(spec, model, assets)
    else:
        _write_initial_adapter(spec, model, assets)
    return spec, model


def _base_dtype(assets: Path) -> torch.dtype:
    try:
        return stored_dtype(assets)
    except SafetensorError, ValueError:  # loading the model explains it
        return torch.float32


def _fit_family(spec: ModelSpec, note: Note) -> ModelSpec:
    """Freeze the non-text parts of a multimodal model, and drop default LoRA targets that peft rejects."""
    config = spec.config or {}
    if "text_config" in config:
        base: Any = shared_skeleton(replace(spec, lora=None))
        is_text_only = base.config.get_text_config() is base.config
        if is_text_only and spec.lora is None:
            note("only the text model is trained; the export lacks its vision and audio parts, which --lora keeps")
        elif not is_text_only and spec.frozen is None and (towers := _unadapted_towers(base, spec)):
            note(f"text does not train {', '.join(towers)}: they are frozen, and exported unchanged")
            spec = replace(spec, frozen=towers)
    return _fit_targets(spec)


def _unadapted_towers(base: nn.Module, spec: ModelSpec) -> tuple[str, ...]:
    return tuple(name for name in other_modalities(base) if not changes_module(spec.lora, name))


def _fit_targets(spec: ModelSpec) -> ModelSpec:
    if spec.lora is not None and not spec.lora.target_modules:
        try:
            shared_skeleton(spec)
        except ModelError:  # Mamba's kernels use the weight of `out_proj` directly
            names = linear_names(shared_skeleton(replace(spec, lora=None)), spec.frozen or ())
            spec = replace(spec, lora=replace(spec.lora, target_modules=tuple(n for n in names if n != "out_proj")))
    return spec


def context_length(spec: ModelSpec) -> int | None:
    """Return the longest sequence that the model's config allows, if it has a limit."""
    config = None if spec.config is None else make_config(spec.config).get_text_config()
    length = getattr(config, "max_position_embeddings", None) or getattr(config, "max_seq_len", None)
    return length if isinstance(length, int) and length > 0 else None


def _fit_fragments(manifest: RunManifest, model: nn.Module) -> RunManifest:
    if manifest.sync.num_fragments != SyncSpec.num_fragments:
        return manifest
    count = min(SyncSpec.num_fragments, len(named_trainable(model)))
    return replace(manifest, sync=replace(manifest.sync, num_fragments=count))


def _fit_sequences(data: DataSpec, spec: ModelSpec, note: Note) -> DataSpec:
    limit = context_length(spec)
    if limit is None or data.sequence_length <= limit:
        return data
    if data.sequence_length == DataSpec.sequence_length:
        return replace(data, sequence_length=limit)
    problem = f"data.sequence_length = {data.sequence_length} exceeds the model's context; set it to at most {limit}"
    if spec.pretrained is not None:
        raise ModelError(problem)
    note(problem)  # the limit may be only a class default, which rotary embeddings do not enforce
    return data


def _report_unknown_keys(values: Mapping[str, Any], config: Any, prefix: str, note: Note) -> None:
    try:
        default = type(config)()
    except Exception:  # some composite configs have no default
        return
    for key, value in values.items():
        if key in config.sub_configs and isinstance(value, Mapping):
            _report_unknown_keys(value, getattr(config, key), f"{prefix}.{key}", note)
        elif key in vars(config) and not hasattr(default, key) and key not in _UNDECLARED_KEYS:
            problem = f"{prefix}.{key} is not an option of {type(config).__name__}"
            for meant in set(difflib.get_close_matches(key, vars(default), n=1, cutoff=0.7)).difference(values):
                remedy = f"write {meant} instead, or remove the key"
                raise ModelError(f"{problem}, so {meant} would keep its default", remedy=remedy)
            note(f"{problem} and probably has no effect")


def _is_tokenised(data: DataSpec) -> bool:
    return all(map(holds_token_files, data.parts()))


def _check_holds_bytes(data: DataSpec, size: int) -> None:
    if data.tokenizer == "bytes" and size < 256 and not _is_tokenised(data):
        raise ModelError(
            f'data.tokenizer = "bytes" needs 256 tokens, and the model has {size}; name its tokenizer, or train on '
            "token files"
        )


def _choose_tokenizer(data: DataSpec, spec: ModelSpec, note: Note) -> str:
    name = data.tokenizer
    size = vocabulary_of(spec) or 256
    if name == spec.pretrained and not is_hub_name(name) and not has_tokenizer(Path(os.path.expanduser(name))):
        if _is_tokenised(data):
            note(f"{name} has no tokenizer. Token files need none, but samples will be unreadable")
            return "bytes"
        if not 256 <= size <= BYTE_VOCABULARY_MAX:
            raise ModelError(
                f"model.pretrained = {name!r} has no tokenizer for its {size:,} tokens; save the tokenizer into that "
                "folder, or set data.tokenizer to a hub name or a folder. Only token files need none"
            )
        note(f"{name} has no tokenizer and a vocabulary of {size}, so text is read as bytes")
        return "bytes"
    _check_holds_bytes(data, size)
    if name == "bytes" and size > BYTE_VOCABULARY_MAX and not _is_tokenised(data):
        problem = f'data.tokenizer = "bytes" feeds raw bytes to a model with {size:,} tokens'
        remedy = f"to use its own tokenizer, set data.tokenizer = {spec.pretrained!r}"
        if not (spec.from_scratch or data.own == "script"):
            raise ModelError(f"{problem}, whose ids mean other words to it", remedy=remedy)
        note(f"{problem}; {remedy}")
    return name


def write_tokenizer(manifest: RunManifest, assets: Path, note: Note) -> RunManifest:
    """Save the tokenizer as an asset. Return the manifest with rows for all tokens, and `data.bos` True or unset."""
    name, spec, bos = manifest.data.tokenizer, manifest.model, manifest.data.bos
    no_bos = f"data.bos = true, and data.tokenizer = {name!r} has no BOS token; remove data.bos"
    if name == "bytes":
        if bos:
            raise ModelError(no_bos)
        return with_end_token(replace(manifest, data=replace(manifest.data, bos=None)), None)
    tokenizer = open_tokenizer(name, tokenizer_source(manifest).revision)
    if spec.architecture is not None:  # only the script encodes text
        tokenizer.save_pretrained(str(assets / "tokenizer"))
        return manifest
    added = add_template_tokens(manifest.data.chat.template if manifest.data.chat else None, tokenizer)
    config = None if spec.config is None else make_config(spec.config).get_text_config()
    size, needed = getattr(config, "vocab_size", None), max(tokenizer.get_vocab().values()) + 1
    if size is not None and (added or spec.pretrained is not None) and needs_more_rows(tokenizer, size):
        note(f"the embeddings grow from {size:,} to {needed:,} rows, one for each token of the tokenizer")
        manifest = replace(manifest, model=resized(spec, size, needed))
    elif size is not None and needed > size:
        problem = f"data.tokenizer = {name!r} has {needed:,} tokens, and the model has {size:,}"
        if tokenizer.vocab_size > size or (tokenizer.eos_token_id or 0) >= size:
            other = "" if spec.pretrained is not None else ", or raise model.config.vocab_size"
            raise ModelError(f"{problem}; name the model's own tokenizer{other}")
        note(f"{problem}; text that contains the extra added tokens can't be trained on")
    if bos and tokenizer.bos_token_id is None:
        raise ModelError(no_bos)
    manifest = with_end_token(manifest, tokenizer)
    save_tokenizer(tokenizer, assets / "tokenizer")
    return replace(manifest, data=replace(manifest.data, bos=(adds_bos(tokenizer) if bos is None else bos) or None))


def _with_actual_tying(spec: ModelSpec, model: Any) -> ModelSpec:
    """Make the config match the loaded model. transformers unties embeddings if two different matrices are stored."""
    head = model.get_output_embeddings()
    if head is None or head.weight is model.get_input_embeddings().weight:
        return spec
    return _untied(spec)


def _with_stored_tying(spec: ModelSpec, assets: Path) -> ModelSpec:
    """Like `_with_actual_tying`, without loading the model."""
    skeleton: Any = shared_skeleton(replace(spec, lora=None))
    sources = find_tensors(skeleton, stored_tensors(assets), spec.stored_vocab_size)
    table = skeleton.get_input_embeddings().weight
    names = [name for name, each in skeleton.named_parameters(remove_duplicate=False) if each is table]
    first, *others = (sources[name] for name in names)
    is_tied = bool(others) and all(each is first or torch.equal(each.read(), first.read()) for each in others)
    return spec if is_tied else _untied(spec)


def _untied(spec: ModelSpec) -> ModelSpec:
    config = {**(spec.config or {}), "tie_word_embeddings": False}
    if isinstance(config.get("text_config"), Mapping):
        config["text_config"] = {**config["text_config"], "tie_word_embeddings": False}
    return replace(spec, config=config)


def _write_generation_config(spec: ModelSpec, model: Any, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if source := adapter_file(spec.lora, path.name) or generation_config_file(spec):
        shutil.copyfile(source, path)
    elif model.can_generate():  # older models keep these options in config.json
        path.write_text(model.generation_config.to_json_string(), "utf-8")


def _as_received(spec: ModelSpec) -> ModelSpec:
    return replace(spec, config=json.loads(json.dumps(spec.config, sort_keys=True)))


def _prepare_lora(
    spec: ModelSpec, data: DataSpec, assets: Path, note: Note, *, runs_model: bool
) -> tuple[ModelSpec, nn.Module]:
    """Write the base model's assets, and build the model from them as a learner does."""
    write_base(spec, assets)
    is_compared = runs_model and not is_large_base(assets)
    if not is_compared and _has_all_weights(spec, assets):
        spec, model = _prepare_from_files(spec, data, assets, note, runs_model=runs_model)
    else:
        spec, model = _prepare_beside_reference(spec, data, assets, note)
    _write_initial_adapter(spec, model, assets)
    return replace(spec, stored_format=MXFP4 if has_mxfp4(stored_tensors(assets)) else None), model


def _has_all_weights(spec: ModelSpec, assets: Path) -> bool:
    """Return whether the base can be read without transformers. Raises ModelError if it would load only in part."""
    skeleton = shared_skeleton(replace(spec, lora=None))
    try:
        sources = find_tensors(skeleton, stored_tensors(assets), spec.stored_vocab_size)
    except SafetensorError, RuntimeError, ValueError:  # loading the model explains it
        return False
    if any(name not in sources for name, _ in skeleton.named_parameters()):
        return False
    check_stored(skeleton, stored_tensors(assets), str(spec.pretrained), sources)
    return True


def _prepare_from_files(
    spec: ModelSpec, data: DataSpec, assets: Path, note: Note, *, runs_model: bool
) -> tuple[ModelSpec, nn.Module]:
    """Stream the base. It is not compared with transformers' own, which would hold all of it."""
    spec = _with_stored_tying(spec, assets)
    base = empty_base(_as_received(spec)).requires_grad_(False)
    _write_generation_config(spec, base, assets / GENERATION_CONFIG)
    load_frozen(base, find_tensors(base, stored_tensors(assets), spec.stored_vocab_size), server_placement(assets))
    use_reference_kernels_on_cpu(base)
    spec = _with_trained_tokens(spec, data, base, assets, note, runs_model=runs_model)
    del base
    gc.collect()
    return spec, build_model(_as_received(spec), assets=assets, placement=server_placement(assets))


def _prepare_beside_reference(spec: ModelSpec, data: DataSpec, assets: Path, note: Note) -> tuple[ModelSpec, nn.Module]:
    """Load the base with transformers, store what its files lack, and compare the rebuilt model with it."""
    reference = load_pretrained(spec, _base_dtype(assets)).requires_grad_(False)
    spec = _with_actual_tying(spec, reference)
    _write_generation_config(spec, reference, assets / GENERATION_CONFIG)
    for layer in _embeddings(reference) if spec.stored_vocab_size else ():
        layer.weight[spec.stored_vocab_size :] = 0  # as peers pad them; the trained rows replace these
    fixed = _missing_from_base(spec, reference, assets)
    expand_on_use(reference, torch.float32)
    use_reference_kernels_on_cpu(reference)
    expected = _probe(reference, tries_training=False)
    spec = _with_trained_tokens(spec, data, reference, assets, note, runs_model=True)
    names = {base_name(name): name for name in fixed_tensors(shared_skeleton(spec))} if fixed else {}
    _save_fixed({names[base_name(name)]: tensor for name, tensor in fixed.items()}, assets / FIXED_TENSORS)
    del reference, fixed
    gc.collect()
    model: Any = build_model(_as_received(spec), assets=assets, placement=server_placement(assets))
    with model.disable_adapter() if spec.lora and spec.lora.token_ids else contextlib.nullcontext():
        _compare_logits(expected, model)
    return spec, model


def _embeddings(model: Any) -> list[Any]:
    return list(filter(None, (model.get_input_embeddings(), model.get_output_embeddings())))


def _with_trained_tokens(
    spec: ModelSpec, data: DataSpec, base: Any, assets: Path, note: Note, *, runs_model: bool
) -> ModelSpec:
    """Add the tokens that have no trained rows in the base to those that the adapter trains."""
    assert spec.lora is not None
    ids = set(range(spec.stored_vocab_size, vocabulary_of(spec) or 0)) if spec.stored_vocab_size else set()
    if data.chat is not None and data.tokenizer != "bytes":
        untrained = untrained_template_tokens(base, data, assets / "tokenizer", runs_model=runs_model)
        ids |= untrained.keys()
        if added := [token for index, token in untrained.items() if index not in spec.lora.token_ids]:
            listed = printable(" ".join(added[:8]))
            note(f"the base knows {listed} of its chat template too little, so the adapter trains their embeddings")
    return replace(spec, lora=replace(spec.lora, token_ids=tuple(sorted(ids.union(spec.lora.token_ids)))))


def _write_initial_adapter(spec: ModelSpec, model: nn.Module, assets: Path) -> None:
    """Start each trained token from its row in the base, or from the mean if that is blank. Load the adapter."""
    assert spec.lora is not None
    ids, weights = list(spec.lora.token_ids), {}
    for name, parameter in named_trainable(model).items():
        if TOKEN_ROWS in name:
            layer: Any = model.get_submodule(name.partition(TOKEN_ROWS)[0] + "token_adapter.base_layer")
            rows = layer.weight.detach()[ids].float()
            is_new = torch.tensor(ids) >= (spec.stored_vocab_size or len(layer.weight))
            mean = mean_row(layer.weight)
            # A row that an earlier run began at a mean near zero looks blank, but is longer than the mean.
            is_unused = is_blank(layer.weight, ids) & (rows.norm(dim=1) <= mean.norm())
            rows[is_new if spec.lora.adapter else is_unused] = mean
            weights[name] = parameter.data = rows
        elif ".modules_to_save." in name:
            original = model.get_parameter(name.replace("modules_to_save.default", "original_module"))
            weights[name] = original.detach().to(torch.float32, copy=True)
    wrapper = wrapper_names(model, make_config(spec.config or {})) if spec.lora.adapter else None
    _save_fixed(weights | adapter_weights(spec.lora, model, wrapper), assets / INITIAL_ADAPTER)
    load_initial_adapter(model, assets)
    if buffers := adapter_buffers(spec.lora, model):
        fixed = load_file(assets / FIXED_TENSORS) if (assets / FIXED_TENSORS).exists() else {}
        fixed = {name: tensor.clone() for name, tensor in (fixed | buffers).items()}  # the file is mapped
        _save_fixed(fixed, assets / FIXED_TENSORS)
        load_assets(model, assets, with_parameters=False)


def _missing_from_base(spec: ModelSpec, reference: nn.Module, assets: Path) -> dict[str, Tensor]:
    """Return the frozen tensors and buffers of `reference` that peers can't rebuild from the base files and config.

    Tensors that `reference` holds in a lower precision than the files are restored to the files' precision.
    """
    rebuilt = empty_base(replace(_as_received(spec), seed=spec.seed ^ 1)).float()
    names = {base_name(name): name for name in fixed_tensors(shared_skeleton(spec))}
    own = fixed_tensors(reference)
    missing = {name for name in own if name in names}
    for name, given in itertools.chain(
        rebuilt.named_buffers(), read_base(shared_skeleton(replace(spec, lora=None)), assets, spec.stored_vocab_size)
    ):
        if name in missing and torch.equal(given.to(own[name].dtype), own[name]):
            missing.remove(name)
            if given.element_size() > own[name].element_size():
                own[name].data = given.clone()
    return {names[name]: own[name].detach().clone(memory_format=torch.contiguous_format) for name in sorted(missing)}


def _write_and_verify(spec: ModelSpec, model: nn.Module, assets: Path) -> None:
    """Build the model as a learner does, save the tensors that it lacks, and compare the two."""
    # Another seed exposes random buffers, which the same seed does not reproduce on every CPU.
    rebuilt = build_skeleton(replace(_as_received(spec), seed=spec.seed ^ 1), allocate=True)
    for name, parameter in rebuilt.named_parameters():
        if not parameter.requires_grad:  # `from_pretrained` can unfreeze a parameter
            model.get_parameter(name).requires_grad_(False)
    _write_fixed_tensors(model, rebuilt, assets / FIXED_TENSORS, model.state_dict())
    load_assets(rebuilt, assets)
    if spec.factory is not None:
        return
    ours, theirs = named_trainable(model), named_trainable(rebuilt)
    for name in sorted(ours.keys() | theirs.keys()):
        if name not in ours or name not in theirs or ours[name].shape != theirs[name].shape:
            raise ModelError(f"learners can't rebuild this model from its config: {name!r} differs; use model.factory")
        theirs[name].data = ours[name].data
    if spec.architecture is None:
        _compare_logits(_probe(model, tries_training=False), rebuilt)


def _write_fixed_tensors(model: nn.Module, rebuilt: nn.Module, path: Path, always: Container[str]) -> None:
    """Save the frozen parameters and buffers that are in `always`, or that building the model does not reproduce."""
    theirs = fixed_tensors(rebuilt)
    tensors = {}
    for name, tensor in fixed_tensors(model).items():
        if name in theirs and (name in always or not torch.equal(tensor, theirs[name])):
            # safetensors refuses views of shared memory. Each copy replaces the rebuilt tensor, to bound memory.
            tensors[name] = theirs[name].data = tensor.detach().clone(memory_format=torch.contiguous_format)
    _save_fixed(tensors, path)


def _save_fixed(tensors: dict[str, Tensor], path: Path) -> None:
    if tensors:
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            save_file(tensors, path)
        except SafetensorError as error:
            raise OSError(str(error)) from error


def _compare_logits(expected: Tensor, rebuilt: nn.Module) -> None:
    actual = _probe(rebuilt, tries_training=True)
    if not torch.allclose(expected, actual, rtol=1e-4, atol=1e-4):
        raise ModelError(
            "learners can't rebuild this model from its config: their logits would differ by "
            f"{float((expected - actual).abs().max()):.3g}; use model.factory"
        )
    if not torch.allclose(expected[0, 0], expected[1, 0], rtol=1e-2, atol=1e-2):
        raise ModelError(f"this model attends to later tokens, so it is not a causal language model; {_USE_FACTORY}")


def _probe(model: Any, *, tries_training: bool) -> Tensor:
    """Return the logits of two short sequences that share their first token."""
    config = model.config.get_text_config()
    length = min(8, max(2, getattr(config, "max_position_embeddings", None) or 8))
    try:
        tokens = (torch.outer(torch.tensor([7, 11]), torch.arange(length)) + 5) % config.vocab_size
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            logits: Tensor = model.eval()(input_ids=tokens, use_cache=False).logits
            if tries_training:
                with evaluation_mode(model):  # restores the buffers that training changes
                    model.train()(input_ids=tokens, labels=tokens, use_cache=False)
    except Exception as error:  # inconsistent sizes often pass the constructor
        raise ModelError(f"the model fails in its forward pass: {one_line(error)}; check its config") from error
    model.train()
    return logits
