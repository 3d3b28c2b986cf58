"""Count the activations that a model saves for its backward pass, on fake tensors that take no memory."""

from __future__ import annotations

import json
import logging
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.overrides import TorchFunctionMode

from geo_diloco.manifest import LoraSpec, ModelSpec
from geo_diloco.models.builder import build_skeleton
from geo_diloco.models.interrupts import layers_of
from geo_diloco.models.loss import replaced_forward

CALLS_MAX = 60_000
"""A forward pass with more calls, such as one that loops over the positions, is not counted."""
_FLOAT32_ON_GPUS = (nn.functional.layer_norm, nn.functional.softmax, torch.pow)
"""The functions that autocast runs in float32 on a GPU, but not on the CPU."""


@dataclass(frozen=True)
class Activations:
    """Bytes for one sequence, without the logits."""

    saved: int
    checkpointed: int
    """The bytes that stay saved with activation checkpointing."""
    layer: int
    """The bytes that the largest layer saves."""
    largest: int
    """The largest single tensor."""


@dataclass(frozen=True)
class PassKind:
    """What decides the size of a sequence's activations, besides the model."""

    length: int
    is_half: bool
    has_mask: bool
    on_cpu: bool
    fused_attention: bool = True
    has_half_weights: bool = False
    """FSDP gathers all weights in 16 bits, so that the states between the layers have 16 bits too."""
    is_compiled: bool = False


def count_activations(spec: ModelSpec, kind: PassKind) -> Activations | None:
    """Measure the activations that a forward pass saves for one sequence.

    Return None if the pass can't run on fake tensors, for example because it branches on their values, or if a layer
    that is to be compiled does not give one graph.
    """
    return _count(json.dumps(spec.config, sort_keys=True), spec.lora, spec.frozen, kind)


@lru_cache(maxsize=8)
def _count(config: str, lora: LoraSpec | None, frozen: tuple[str, ...] | None, kind: PassKind) -> Activations | None:
    fake_tensors = _fake_tensor_mode()
    if fake_tensors is None:
        return None
    try:
        with _quiet():
            model = build_skeleton(ModelSpec(config=json.loads(config), lora=lora, frozen=frozen))
            with fake_tensors, torch.enable_grad(), _partitioned(model) if kind.is_compiled else nullcontext():
                _use_fake_tensors(model, kind, has_base=lora is not None)
                return _trace(model, kind)
    except Exception:  # the model's code can raise anything
        return None


def _fake_tensor_mode() -> AbstractContextManager[object] | None:
    """Return torch's private mode for fake tensors, or None, with a warning, if it has changed."""
    try:
        from torch._subclasses.fake_tensor import FakeTensorMode

        mode: AbstractContextManager[object] = FakeTensorMode(allow_non_fake_inputs=True)
        return mode
    except (ImportError, TypeError):
        warnings.warn(
            "memory estimates are rough with this version of torch; install the version in constraints.txt",
            stacklevel=1,
        )
        return None


@contextmanager
def _quiet() -> Iterator[None]:
    """Silence the errors that fake tensors log, and transformers' advice on kernels that are not used here."""
    with ExitStack() as stack, warnings.catch_warnings(action="ignore"):
        for logger in map(logging.getLogger, ("torch._subclasses.fake_tensor", "transformers")):
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.CRITICAL)
        yield


@contextmanager
def _partitioned(model: nn.Module) -> Iterator[None]:
    """Let each layer save what it would if it were compiled, without generating kernels.

    The partitioner decides which results the backward pass recomputes. It is private, so the import may fail.
    """
    from torch._dynamo.backends.common import aot_autograd
    from torch._functorch.partitioners import min_cut_rematerialization_partition
    from torch._inductor.decomposition import select_decomp_table

    backend = aot_autograd(
        fw_compiler=lambda graph, _: graph,
        partition_fn=min_cut_rematerialization_partition,
        decompositions=select_decomp_table(),
    )
    for layer in layers_of(model):
        layer.forward = torch.compile(layer.forward, backend=backend, fullgraph=True, dynamic=False)
    try:
        yield
    finally:
        torch.compiler.reset()  # these graphs would count towards torch's limit for the real layers


def _use_fake_tensors(model: nn.Module, kind: PassKind, *, has_base: bool) -> None:
    """Matrices get the dtype of the computation, so that autocast's copies of them are not counted as activations."""
    for module in model.modules():
        for name, each in list(module.named_parameters(recurse=False)):
            is_matrix = each.dim() > 1 and not isinstance(module, nn.Embedding)
            is_cast = kind.is_half and (is_matrix or kind.has_half_weights or (has_base and not each.requires_grad))
            fake = torch.empty(each.shape, dtype=torch.bfloat16 if is_cast else each.dtype)
            module.register_parameter(name, nn.Parameter(fake, each.requires_grad))
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, torch.empty(buffer.shape, dtype=buffer.dtype))


def _trace(model: Any, kind: PassKind) -> Activations:
    weights = {each.untyped_storage() for each in (*model.parameters(), *model.buffers())}
    seen, sizes, layers, inputs = set(weights), [], [], []

    def record(tensor: Tensor) -> Tensor:
        if (storage := tensor.untyped_storage()) not in seen:
            seen.add(storage)
            sizes.append(storage.nbytes())
        return tensor

    def enter(_: nn.Module, arguments: tuple[Any, ...]) -> None:
        inputs.append(arguments[0].nbytes if arguments and isinstance(arguments[0], Tensor) else 0)
        layers.append(len(sizes))

    def leave(*_: object) -> None:
        layers.append(sum(sizes[layers.pop() :]))

    repeats = _RepeatedLayers(sizes)
    has_router_loss = getattr(model.config.get_text_config(), "output_router_logits", False)  # reads every layer
    for layer in layers_of(model):
        if not has_router_loss:
            layer.forward = partial(repeats.forward, layer.forward, _structure_of(layer))
        layer.register_forward_pre_hook(enter)
        layer.register_forward_hook(leave)
    with (
        replaced_forward(model.get_output_embeddings(), lambda states: states[:, :1]),
        torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor),
        torch.autocast("cpu", torch.bfloat16, enabled=kind.is_half),
        nullcontext() if kind.fused_attention else sdpa_kernel(SDPBackend.MATH),
        _RealKernels(kind),
    ):
        model(input_ids=torch.zeros((1, kind.length), dtype=torch.int64), use_cache=False)
    counted = Activations(sum(sizes), sum(sizes), 0, max(sizes))
    if not model.supports_gradient_checkpointing:
        return counted
    return replace(counted, checkpointed=sum(sizes) - sum(layers) + sum(inputs), layer=max(layers))


class _RepeatedLayers:
    """Traces two layers of a kind, and counts the second for all others. The first also saves what they share."""

    def __init__(self, sizes: list[int]) -> None:
        self._sizes = sizes
        self._traced: dict[object, list[list[int]]] = {}

    def forward(self, forward: Callable[..., Any], structure: str, *arguments: Any, **options: Any) -> Any:
        inputs = [_form_of(each) for each in (*arguments, *options.values())]
        traced = self._traced.setdefault((structure, *inputs), [])
        if len(traced) == 2:
            self._sizes += traced[-1]
            return arguments[0].clone()
        count = len(self._sizes)
        output = forward(*arguments, **options)
        if arguments and isinstance(output, Tensor) and _form_of(output) == inputs[0]:
            traced.append(self._sizes[count:])
        return output


def _structure_of(layer: nn.Module) -> str:
    """Describe a layer's classes, settings and weights, without its place in the model."""
    settings = [
        (type(module), [_form_of(value) for name, value in vars(module).items() if name != "layer_idx"])
        for module in layer.modules()
    ]
    return repr((settings, [_form_of(each) for each in layer.parameters()]))


def _form_of(value: object) -> object:
    if isinstance(value, Tensor):
        return value.shape, value.dtype, value.requires_grad
    return value if isinstance(value, int | float | str) else type(value)


class _RealKernels(TorchFunctionMode):
    """Calls attention and autocast as a real pass would, and bounds the number of calls."""

    def __init__(self, kind: PassKind) -> None:
        self._kind, self._calls = kind, 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, self._calls = dict(kwargs or {}), self._calls + 1
        if self._calls > CALLS_MAX:
            raise TimeoutError
        if func is nn.functional.scaled_dot_product_attention:
            if not self._kind.has_mask and len(args) == 3:  # transformers builds a mask whenever it can't see values
                kwargs |= {"attn_mask": None, "is_causal": True}
            if self._kind.fused_attention and not self._kind.on_cpu and "dropout_p" in kwargs:
                kwargs["dropout_p"] = 0.0  # only the CPU's fused kernel lacks dropout
        elif func in _FLOAT32_ON_GPUS and not self._kind.on_cpu:
            args = [each.float() if isinstance(each, Tensor) and each.is_floating_point() else each for each in args]
            kwargs = {key: each.float() if isinstance(each, Tensor) else each for key, each in kwargs.items()}
        return func(*args, **kwargs)
