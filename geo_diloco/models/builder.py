"""Build a `torch.nn.Module` from the manifest's `ModelSpec`, without running any code from the network.

A spec names a Hugging Face config, a locally installed factory (`module:function`) or a pretrained model. Only the
founder reads a pretrained model; other peers build it from the config in the manifest and the run's assets.

A manifest is untrusted, so only functions marked with `@model_factory` are called: `os:system` is refused.

Only the founder's initial weights depend on the seed. Other peers take their weights, and the buffers in
`sync.buffers`, from the run. All other buffers are fixed.
"""

from __future__ import annotations

import contextlib
import importlib
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from geo_diloco.common.observability import one_line
from geo_diloco.devices.memory import is_out_of_memory, is_placeholder, placeholder
from geo_diloco.errors import ConfigError, ModelError, ResourceError
from geo_diloco.manifest import ModelSpec, RunManifest, keys_naming_code
from geo_diloco.models.base_reader import BaseTensor, find_tensors
from geo_diloco.models.base_weights import BASE_PREFIX, is_large_base, stored_tensors
from geo_diloco.models.factories import from_factory
from geo_diloco.models.factories import model_factory as model_factory
from geo_diloco.models.families import auto_class, freeze, train_padding_token
from geo_diloco.models.families import set_balancing_loss as set_balancing_loss
from geo_diloco.models.frozen import Placement, Streaming, expand_on_use, place_
from geo_diloco.models.heads import model_class
from geo_diloco.models.hub import load_pretrained
from geo_diloco.models.hub import with_config as with_config
from geo_diloco.models.initial_adapter import load_initial_adapter
from geo_diloco.models.initial_folder import GENERATION_CONFIG as GENERATION_CONFIG
from geo_diloco.models.initial_folder import initial_folder, load_initial
from geo_diloco.models.kernels import use_reference_kernels_on_cpu
from geo_diloco.models.lora import add_adapters, base_name, check_adapters, is_adapter
from geo_diloco.models.streaming import BaseStreamer
from geo_diloco.models.tensor_files import tensors_in_files
from geo_diloco.models.vocabulary import vocabulary_of as vocabulary_of
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.fragments import (
    Layout,
    layout_for_run,
    layout_from_module,
    named_trainable,
    plain_buffers,
    plain_parameters,
)
from geo_diloco.numerics.parameters import plain_modules

FIXED_TENSORS = "model/fixed.safetensors"
LARGE_TENSOR = 1 << 18
_RANDOM_FILLS = frozenset({"normal_", "uniform_", "kaiming_uniform_", "trunc_normal_"})

_HAS_BASE = "_geo_diloco_base"


def build_model(
    spec: ModelSpec,
    *,
    with_weights: bool = False,
    assets: Path | None = None,
    initialize: bool = False,
    shard: Callable[[nn.Module], None] | None = None,
    placement: Placement | None = None,
) -> nn.Module:
    """The model in float32 on the CPU, in training mode, seeded by `spec.seed`; the caller's random state is untouched.

    `with_weights`: the run's initial weights, read from the pretrained model if there is one. `assets`: the run's
    assets, for a peer that takes its weights from the run. Large weights may then be zero unless `initialize` is set,
    and no path or hub that the spec names is read. Raises ModelError for a model that can't be built or trained.

    `shard` is applied to the finished module tree, before the assets are loaded into it. With `placement`, a LoRA
    run's base goes from the assets straight to that device, one tensor at a time and without becoming float32.

    In a script run, `name_or_path` is a folder with the initial model, and `initialize` loads its weights.
    """
    folder = None
    if spec.architecture is not None and assets is not None and (assets / BASE_PREFIX).is_dir():
        folder = initial_folder(make_config(spec.config or {}), assets)
    if spec.lora is not None and assets is not None:  # the assets and the seed determine all initial weights
        model = build_skeleton(spec, allocate=True)
    elif folder is not None and (with_weights or initialize):
        kind = model_class((spec.config or {})["model_type"], str(spec.architecture))
        model = _for_training(_with_adapters(load_initial(kind, folder), spec), spec)
    elif assets is None or with_weights or (initialize and spec.config is not None):
        model = _build_initialized(spec, with_weights=with_weights)
    else:
        model = build_skeleton(spec, allocate=True)
        needs_seed = not (assets / FIXED_TENSORS).exists() and fixed_tensors(model).keys() & model.state_dict().keys()
        if needs_seed and spec.factory is None:  # a run without assets derives its frozen tensors from the seed
            del model
            model = _build_initialized(spec, with_weights=False)
    if spec.lora is not None and assets is not None:
        load_initial_adapter(model, assets)
    if shard is not None:
        if spec.lora is not None and assets is not None:
            _retype_base(model, torch.float32 if placement is None else placement.dtype)
        shard(model)
    if assets is not None:
        load_lora_base(model, spec, assets, None if shard else placement)
        load_assets(model, assets, with_parameters=spec.lora is None)
        if spec.lora is not None:
            setattr(model, _HAS_BASE, assets)
    if folder is not None:
        _set_origin(model, spec, folder)
    return model


def _set_origin(model: Any, spec: ModelSpec, folder: Path) -> None:
    """Make the model look as if it were loaded from `folder`."""
    base = model if spec.lora is None else model.get_base_model()
    base.name_or_path = base.config.name_or_path = str(folder)
    if spec.lora is not None:
        model.active_peft_config.base_model_name_or_path = str(folder)
        if base.can_generate():
            base.generation_config = model.generation_config


def initial_trainable(spec: ModelSpec, *, with_weights: bool = True, assets: Path | None = None) -> nn.Module:
    """Return a model whose trainable parameters are Theta_0. A LoRA run's base is left empty."""
    if spec.lora is not None and spec.config is not None:
        model = build_skeleton(spec, allocate=True)
        if assets is not None:
            load_initial_adapter(model, assets)
            if spec.lora.adapter is not None:  # its buffers are part of Theta_0
                load_assets(model, assets, with_parameters=False)
        return model
    return build_model(spec, with_weights=with_weights, assets=assets if spec.architecture else None)


def server_placement(assets: Path, device: torch.device | str = "cpu") -> Placement:
    """Return how a founder or standby keeps a LoRA base: a large one stays in its files, with one layer in use."""
    on_cpu = torch.device(device).type == "cpu"
    return Placement(
        torch.device(device), streaming=Streaming(prefetches=not on_cpu) if is_large_base(assets) else None
    )


def has_base(model: nn.Module) -> bool:
    """Return whether `build_model` has loaded a LoRA run's frozen weights into this model."""
    return _HAS_BASE in vars(model)


def _retype_base(model: nn.Module, dtype: torch.dtype) -> None:
    for parameter in model.parameters():
        if not parameter.requires_grad:
            parameter.data = torch.empty(parameter.shape, dtype=dtype)  # takes no memory until it is written


def build_skeleton(
    spec: ModelSpec,
    *,
    allocate: bool = False,
    guard: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
) -> nn.Module:
    """Build the model without initialising large weights. A factory's model is always built in full.

    Without `allocate`, parameters have their shapes but take no memory, and the model can't be run. Even with it, a
    LoRA run's base takes none until it is loaded. `guard` surrounds the code of the config's classes.
    """
    if spec.factory is not None:
        return _build_initialized(spec, with_weights=False)
    if spec.lora is not None:
        importlib.import_module("peft")  # not under the meta device
    if spec.config is None:
        raise ModelError("the run's manifest has neither model.config nor model.factory; found the run again")
    if allocate and spec.lora is not None:
        with guard():
            return _around_empty_base(spec)
    with _seeded(spec.seed), guard():
        model = _from_config(spec, _SkipRandomFill() if allocate else torch.device("meta"))
    with contextlib.nullcontext() if allocate else torch.device("meta"):
        model = _with_adapters(model, spec)
    _use_placeholders(model)
    return _for_training(model, spec)


def shared_skeleton(spec: ModelSpec) -> nn.Module:
    """Like `build_skeleton`, for callers that only read names and shapes. They must not change the result."""
    if spec.factory is not None:
        return build_skeleton(spec)
    spec = replace(spec, pretrained=None, revision=None)
    return _cached_skeleton(_SkeletonKey(json.dumps(asdict(spec), sort_keys=True, default=repr), spec))


@dataclass(frozen=True)
class _SkeletonKey:
    text: str
    spec: ModelSpec = field(compare=False)


@lru_cache(maxsize=3)
def _cached_skeleton(key: _SkeletonKey) -> nn.Module:
    return build_skeleton(key.spec)


def empty_base(spec: ModelSpec) -> nn.Module:
    """Build a model without adapters, whose buffers are real and whose parameters wait for `load_frozen`."""
    with _seeded(spec.seed):
        model: Any = _from_config(spec, torch.device("meta"))
        for module in model.modules():
            for name, buffer in list(module.named_buffers(recurse=False)):
                if buffer.is_meta:
                    setattr(module, name, torch.zeros_like(buffer, device="cpu"))
        model.initialize_weights()  # which is how `from_pretrained` computes buffers
    _use_placeholders(model)
    result: nn.Module = model
    return result


def _around_empty_base(spec: ModelSpec) -> nn.Module:
    model = _with_adapters(empty_base(spec), spec)
    for parameter in model.parameters():
        if parameter.requires_grad and is_placeholder(parameter):  # peft's copy of a head
            parameter.data = parameter.data.contiguous()
    return _for_training(model, spec)


def _use_placeholders(model: nn.Module) -> None:
    for parameter in model.parameters():
        if parameter.is_meta:
            torch.utils.swap_tensors(parameter, nn.Parameter(placeholder(parameter), parameter.requires_grad))  # type: ignore[no-untyped-call]


def run_layout(manifest: RunManifest, assets: Path | None = None) -> Layout:
    """Return the run's layout, which does not depend on the assets. Only a factory's weights are allocated."""
    return layout_for_run(shared_skeleton(manifest.model), manifest)


def base_layout(spec: ModelSpec) -> Layout:
    """Return the shapes of a LoRA run's frozen model, for resource estimates."""
    return _config_layout(json.dumps(spec.config, sort_keys=True), spec.architecture)


@lru_cache(maxsize=2)
def _config_layout(config: str, architecture: str | None) -> Layout:
    spec = ModelSpec(config=json.loads(config), architecture=architecture)
    return layout_from_module(shared_skeleton(spec), num_fragments=1)


def fixed_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return the dense buffers and frozen parameters."""
    frozen = [(name, tensor) for name, tensor in model.named_parameters() if not tensor.requires_grad]
    return {name: tensor for name, tensor in (*frozen, *model.named_buffers()) if tensor.layout == torch.strided}


def load_lora_base(model: nn.Module, spec: ModelSpec, assets: Path, placement: Placement | None = None) -> None:
    """Copy a LoRA run's frozen weights into a peft model, which may be wrapped, sharded or of another dtype.

    Does nothing without LoRA, or if `build_model` has loaded them. Raises ModelError if the model is not the run's.
    """
    if spec.lora is None:
        return
    check_adapters(model, spec.lora)
    if any(vars(module).get(_HAS_BASE) == assets for module in model.modules()):
        return
    skeleton = shared_skeleton(replace(spec, lora=None))
    _check_base(_frozen_parameters(model), skeleton, spec)
    try:
        sources = find_tensors(skeleton, stored_tensors(assets), spec.stored_vocab_size)
        for name, fixed in tensors_in_files(_fixed_paths(assets)).items():
            sources[base_name(name)] = BaseTensor(fixed.on_meta(), fixed.map, is_mapped=True)
        load_frozen(model, sources, placement)
    except Exception as error:  # another peer chose these files
        if isinstance(error, ConfigError | ResourceError) or is_out_of_memory(error):
            raise
        raise ModelError(
            f"the base weights in {assets} can't be loaded ({one_line(error)}); install the founder's version of "
            "transformers"
        ) from error


def _frozen_parameters(model: nn.Module) -> dict[str, Tensor]:
    return {base_name(name): each for name, each in plain_parameters(model).items() if not is_adapter(name)}


def load_frozen(model: nn.Module, sources: Mapping[str, BaseTensor], placement: Placement | None) -> None:
    """Load a model's buffers, and its parameters other than adapters. Raises ValueError if `sources` do not fit it."""
    for name, buffer in plain_buffers(model).items():
        if (source := sources.get(base_name(name))) is not None:
            load_tensor(name, buffer, source.read())
    owners = {base_name(name): module for name, module in plain_modules(model)}  # a base layer follows its adapter
    head = getattr(model, "get_output_embeddings", lambda: None)()
    head = getattr(head, "original_module", head)  # inside peft's wrapper for trained tokens
    streamer = BaseStreamer(model, placement) if placement is not None and placement.streaming else None
    frozen = _frozen_parameters(model)
    loaded = set()
    for name, target in frozen.items():
        if name not in sources or id(target) in loaded:
            continue
        loaded.add(id(target))
        source = sources[name]
        if placement is None or source.like.shape != target.shape:
            load_tensor(name, target, source.read())
            continue
        owner = owners[name.rpartition(".")[0]]
        own = replace(placement, quantize=False) if owner is head else placement
        if streamer is None:
            place_(owner, name, target, source.read(), own)
        else:
            streamer.place_(owner, name, target, source, own)
    if missing := [name for name, target in frozen.items() if id(target) not in loaded]:
        raise ValueError(f"the files lack {missing[0]}")
    if placement is not None:
        expand_on_use(model, placement.dtype)


def _check_base(frozen: Mapping[str, Tensor], skeleton: nn.Module, spec: ModelSpec) -> None:
    expected = dict(skeleton.named_parameters(remove_duplicate=False))
    present = {id(expected.get(name)) for name in frozen}
    problems = [f"it lacks {name}" for name, tensor in expected.items() if id(tensor) not in present]
    for name, tensor in frozen.items():
        if name not in expected or tensor.shape != expected[name].shape:
            problems.append(f"the run has no {name} of shape {tuple(tensor.shape)}")
        elif tensor.is_meta or not tensor.is_floating_point() or tensor.element_size() < 2:
            problems.append(f"{name} is quantized or on the meta device")
    if problems:
        raise ModelError(
            f"this model's base is not the run's: {problems[0]}; use peer.build_model(), or add the adapters to an "
            f"unquantized {spec.pretrained!r}"
        )


def _fixed_paths(assets: Path) -> list[Path]:
    return [path for path in [assets / FIXED_TENSORS] if path.exists()]


def load_tensor(name: str, target: Tensor, tensor: Tensor) -> None:
    if tensor.shape != target.shape:
        raise ValueError(f"{name} has shape {tuple(tensor.shape)}")
    if hasattr(target, "to_local"):
        from geo_diloco.devices.shards import load_shard_

        load_shard_(target, tensor)
    else:  # not in place: the target may be an expanded or shared view
        target.data = tensor.to(target, copy=True)


def load_assets(model: Any, assets: Path, *, with_parameters: bool = True) -> None:
    """Give the model the run's buffers, frozen parameters and generation config."""
    targets = fixed_tensors(model)
    try:
        for name, tensor in tensors_in_files(_fixed_paths(assets)).items():
            if with_parameters or not isinstance(targets[name], nn.Parameter):
                load_tensor(name, targets[name], tensor.map())
        if (assets / GENERATION_CONFIG).exists():
            from transformers import GenerationConfig

            model.generation_config = GenerationConfig.from_dict(json.loads((assets / GENERATION_CONFIG).read_bytes()))
    except Exception as error:  # another peer wrote these files
        raise ModelError(
            f"{assets / 'model'} does not fit the model built here ({one_line(error)}); install the founder's version "
            "of transformers, or of the factory"
        ) from error


def make_config(config: Mapping[str, Any]) -> Any:
    """Turn a manifest's `model.config` into a transformers config."""
    from transformers import AutoConfig  # seconds to import

    values = dict(config)
    model_type = values.pop("model_type", None)
    if not isinstance(model_type, str):
        raise ModelError(
            "model.config has no model_type; set it to the name of the model family in transformers, such as 'llama'"
        )
    for key in keys_naming_code(values):
        raise ModelError(f"model.config.{key} is not allowed: nothing is downloaded and no foreign code is run")
    with _config_errors(model_type):
        return AutoConfig.for_model(model_type, **_decode_floats(values))


class _SkipRandomFill(TorchFunctionMode):
    """Fill large parameters with zeros instead of random numbers. Affects the current thread only."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in _RANDOM_FILLS:
            tensor = args[0] if args else kwargs["tensor"]
            if isinstance(tensor, nn.Parameter) and tensor.numel() >= LARGE_TENSOR:
                if tensor.dtype == torch.float32 and tensor.is_cpu:  # takes no memory until it is written
                    tensor.data = zero_vector(tensor.numel()).view(tensor.shape)
                else:
                    tensor.detach().zero_()
                return tensor
        return func(*args, **(kwargs or {}))


@contextlib.contextmanager
def _seeded(seed: int) -> Iterator[None]:
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)  # `torch.manual_seed` would seed accelerators too
        yield


def _build_initialized(spec: ModelSpec, *, with_weights: bool) -> nn.Module:
    loads_weights = spec.pretrained is not None and not spec.from_scratch and (with_weights or spec.config is None)
    spec = with_config(spec)
    with _seeded(spec.seed):
        if spec.factory is not None:
            model = from_factory(spec.factory, spec.factory_arguments)
        elif loads_weights:
            model = load_pretrained(spec)
        elif spec.config is not None:
            model = _from_config(spec, contextlib.nullcontext())
        else:
            raise ModelError("the manifest names no model: set one of model.config, model.factory, model.pretrained")
    _check_trainable(model)
    return _for_training(_with_adapters(model, spec), spec)


def _with_adapters(model: nn.Module, spec: ModelSpec) -> nn.Module:
    """Freeze what the run does not train, and add its adapters."""
    if spec.architecture is not None:  # as `from_pretrained` does, also where the constructor freezes a table
        for parameter in model.parameters():
            parameter.requires_grad_(parameter.is_floating_point())
    try:
        freeze(model, spec.frozen or ())
    except AttributeError as error:
        raise ModelError(
            f"model.frozen: {one_line(error)}; list module names, as `named_modules` gives them"
        ) from error
    if spec.lora is None:
        return model
    with _seeded(spec.seed):
        return add_adapters(model, spec.lora, spec.frozen or (), any_head=spec.architecture is not None)


def _for_training(model: nn.Module, spec: ModelSpec) -> nn.Module:
    # Published configs switch the balancing loss off, for inference. A user's own config may decide for itself.
    is_undecided = spec.pretrained is not None or "output_router_logits" not in (spec.config or {})
    if is_undecided and spec.architecture is None:
        set_balancing_loss(model, enabled=True)
    if spec.is_pretraining and not (spec.lora or spec.factory or spec.architecture):
        train_padding_token(model)
    use_reference_kernels_on_cpu(model)
    return model.to(dtype=torch.float32).train()


def _check_trainable(model: nn.Module) -> None:
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise ModelError("the model has no trainable parameters: all have requires_grad = False")
    for name, tensor in named_trainable(model).items():
        if not tensor.is_floating_point():
            raise ModelError(f"parameter {name!r} is {tensor.dtype}; only floating point can be merged")
        if not all(extreme.isfinite() for extreme in tensor.detach().aminmax()):
            raise ModelError(f"parameter {name!r} begins with values that are NaN or infinite")


def _from_config(spec: ModelSpec, mode: contextlib.AbstractContextManager[Any]) -> nn.Module:
    built = make_config(spec.config or {})
    if spec.architecture is not None:
        kind = model_class(built.model_type, spec.architecture)
        with _config_errors(built.model_type), mode:
            return _untie_if_stated(_construct(kind, built), spec)
    with _config_errors(built.model_type), mode:
        model: nn.Module = auto_class(built).from_config(built, dtype=torch.float32, trust_remote_code=False)
    return model


def _construct(kind: Any, config: Any) -> Any:
    """Build a class in float32. Unlike its constructor, the private method also sets the dtype of nested configs."""
    if hasattr(kind, "_from_config"):
        return kind._from_config(config, dtype=torch.float32)
    return kind(config).float()


def _untie_if_stated(model: Any, spec: ModelSpec) -> nn.Module:
    """T5 ties its output layer whatever the config says, and unties it only when it loads two different matrices."""
    head = model.get_output_embeddings()
    is_untied = head is not None and (spec.config or {}).get("tie_word_embeddings") is False
    if is_untied and head.weight is model.get_input_embeddings().weight:
        head.weight = nn.Parameter(torch.zeros_like(head.weight))
    result: nn.Module = model
    return result


@contextlib.contextmanager
def _config_errors(model_type: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # a constructor may raise anything when given somebody else's arguments
        raise ModelError(f"model.config (model_type {model_type!r}) can't be built: {one_line(error)}") from error


def _decode_floats(value: Any) -> Any:
    """Return a deep copy with tagged infinities decoded. Config classes modify the tables that they are given."""
    if not isinstance(value, Mapping):
        return [_decode_floats(item) for item in value] if isinstance(value, list) else value
    if set(value) in ({"$float"}, {"__float__"}):
        return float(*value.values())
    return {key: _decode_floats(item) for key, item in value.items()}
