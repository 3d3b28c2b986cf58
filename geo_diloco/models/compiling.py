"""Compile a model's layers and its loss. A call that can't be compiled runs plainly, and the cause is kept.

Layers are compiled one by one. Equal layers then share their kernels, and hooks and parameter names stay as they are.
"""

from __future__ import annotations

import os
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from operator import getitem
from pathlib import Path
from typing import Any

import platformdirs
import torch
from torch import Tensor, fx, nn

from geo_diloco.devices.accelerators import compute_dtype
from geo_diloco.devices.graphs import is_recording
from geo_diloco.devices.memory import is_out_of_memory, tensors_in
from geo_diloco.models.attention import StandInMask
from geo_diloco.models.interrupts import layers_of
from geo_diloco.models.loss import slice_loss

GRAPHS_MAX = 32
"""With more kinds of layers and calls than this, torch runs the further ones plainly."""
MERGED_WEIGHTS_MAX = 1 << 23
"""Larger products fill a GPU by themselves, and a merged copy of their weights would only take memory."""
CACHE_BYTES_MAX = 2_000_000_000
WORKERS_MAX = 8
_CACHE_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"
_FAILURES = (RuntimeError, AssertionError, AttributeError, TypeError, OSError)
"""Not `Exception`, because activation checkpointing ends a recomputation by raising one."""


class CompiledModel:
    """Replaces the `forward` of a model's layers until `remove` is called. Passes without gradients stay plain."""

    def __init__(self, model: nn.Module, *, halves_states: bool) -> None:
        """With `halves_states`, a pass in bfloat16 also keeps the states between the layers in that type."""
        _configure_compiler()
        self.failure: Exception | None = None
        self.varying_dimensions: tuple[int, ...] = (0,)
        """Those of the rows and of the positions, if they vary. They are compiled for any size at once."""
        self._halves_states = halves_states
        self._working: set[object] = set()
        self._compiled_layer = _compile(_run_layer)
        self._compiled_loss = _compile(slice_loss)
        self._modules = [each for each in _compiled_modules(model) if "forward" not in vars(each)]
        for module in self._modules:
            vars(module)["forward"] = partial(self._call_layer, module)

    def remove(self) -> None:
        while self._modules:
            del vars(self._modules.pop())["forward"]

    def slice_loss(self, *arguments: Any) -> tuple[Tensor, Tensor]:
        _mark_varying(arguments, (0,))
        compiled = partial(self._compiled_loss, *arguments)
        return self._attempt(slice_loss, compiled, partial(slice_loss, *arguments))

    def _call_layer(self, layer: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        states = args[0] if args else None
        if not torch.is_grad_enabled():
            return type(layer).forward(layer, *args, **kwargs)
        dtype = None
        if isinstance(states, Tensor) and states.is_floating_point():
            if self._halves_states and compute_dtype(states) == torch.bfloat16:
                dtype = torch.bfloat16
            states = states.to(dtype or states.dtype)
            # The first layer then shares the others' graph.
            args = (states if states.requires_grad else states.detach().requires_grad_(), *args[1:])
        _mark_varying((*args, *kwargs.values()), self.varying_dimensions)
        compiled = partial(self._compiled_layer, layer, dtype, args, kwargs)
        return self._attempt(layer, compiled, partial(_run_layer_with_dense_masks, layer, dtype, args, kwargs))

    def _attempt[R](self, key: object, compiled: Callable[[], R], plain: Callable[[], R]) -> R:
        """Never abandon a pass, in which other ranks may wait. A recomputed layer must run as it did before."""
        if self.failure is not None and key not in self._working:
            return plain()
        try:
            result = compiled()
        except _FAILURES as error:
            if is_out_of_memory(error) or is_recording():
                raise
            self.failure = error.with_traceback(None)  # the traceback keeps the activations alive
            self._working.discard(key)
            return plain()
        self._working.add(key)
        return result


def is_compiler_failure(error: BaseException) -> bool:
    from torch._dynamo.exc import TorchDynamoException  # slow to import

    return isinstance(error, TorchDynamoException)


def end_compile_workers() -> None:
    """Free the memory of torch's compiling processes. It starts new ones if it needs them."""
    from torch._inductor.async_compile import shutdown_compile_workers

    shutdown_compile_workers()


def _compiled_modules(model: nn.Module) -> Iterator[nn.Module]:
    """Yield the layers, and the norms beside them."""
    layers = [each for each in layers_of(model) if not isinstance(each, torch.jit.ScriptModule)]
    inside = {module for layer in layers for module in layer.modules()}
    yield from dict.fromkeys(layers)
    yield from (each for each in model.modules() if type(each).__name__.endswith("RMSNorm") and each not in inside)


def _run_layer(layer: nn.Module, dtype: torch.dtype | None, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    output = type(layer).forward(layer, *args, **kwargs)
    return output.to(dtype) if dtype is not None and isinstance(output, Tensor) else output


def _run_layer_with_dense_masks(
    layer: nn.Module, dtype: torch.dtype | None, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Any:
    def dense(value: object) -> object:
        return value.dense(*args[0].shape[:2]) if isinstance(value, StandInMask) else value

    return _run_layer(layer, dtype, tuple(map(dense, args)), {name: dense(each) for name, each in kwargs.items()})


def _mark_varying(arguments: tuple[Any, ...], dimensions: tuple[int, ...]) -> None:
    for each in arguments:
        if isinstance(each, StandInMask) and each.offsets is not None:
            torch._dynamo.maybe_mark_dynamic(each.offsets, 0)
    for tensor in tensors_in(arguments):
        if not isinstance(tensor, nn.Parameter):
            torch._dynamo.maybe_mark_dynamic(tensor, [each for each in dimensions if each < tensor.dim()])


def _compile(function: Callable[..., Any]) -> Callable[..., Any]:
    settings = torch._dynamo.config.patch(
        recompile_limit=GRAPHS_MAX,
        optimize_ddp=False,  # it would split each layer, although DDP already reduces between the layers
        # If `kernels` is installed, attention sets and resets a variable. torch would silently leave a checkpointed
        # layer with such an effect uncompiled.
        skip_fwd_side_effects_in_bwd_under_checkpoint=True,
    )
    compiled: Callable[..., Any] = settings(torch.compile(function, backend=_backend))
    return compiled


def _backend(graph: fx.GraphModule, inputs: list[Any]) -> Any:
    merge_linear_layers(graph)
    return generate_kernels(graph, inputs)


def generate_kernels(graph: fx.GraphModule, inputs: list[Any]) -> Any:
    """Compile the backward pass at once, so that any failure comes while the layer can still run plainly."""
    with torch._functorch.config.patch(force_non_lazy_backward_lowering=True):
        return torch._dynamo.lookup_backend("inductor")(graph, inputs)


def merge_linear_layers(module: fx.GraphModule) -> None:
    """Let one product serve the small linear layers that have the same input, such as queries, keys and values."""
    by_input: dict[object, list[fx.Node]] = defaultdict(list)
    for node in module.graph.find_nodes(op="call_function", target=nn.functional.linear):
        if _is_mergeable(node):
            states, weight, bias = node.args
            by_input[states, _example(weight).dtype, _example(weight).requires_grad, bias is None].append(node)
    for nodes in by_input.values():
        if len(nodes) > 1 and sum(_example(each.args[1]).numel() for each in nodes) <= MERGED_WEIGHTS_MAX:
            _merge(module.graph, nodes)
    module.recompile()


def _is_mergeable(node: fx.Node) -> bool:
    if len(node.args) != 3 or any(each.op == "call_method" and str(each.target).endswith("_") for each in node.users):
        return False  # autograd forbids changing a part of a split in place
    return all(each is None or (isinstance(each, fx.Node) and each.op == "placeholder") for each in node.args[1:])


def _example(node: Any) -> Tensor:
    example: Tensor = node.meta["example_value"]
    return example


def _merge(graph: fx.Graph, nodes: list[fx.Node]) -> None:
    inputs, weights, biases = map(list, zip(*(each.args for each in nodes), strict=True))
    with graph.inserting_before(nodes[0]):
        weight = graph.call_function(torch.cat, (weights,))
        bias = None if biases[0] is None else graph.call_function(torch.cat, (biases,))
        merged = graph.call_function(nn.functional.linear, (inputs[0], weight, bias))
        parts = graph.call_function(torch.split, (merged, [len(_example(each)) for each in weights], -1))
        for index, node in enumerate(nodes):
            node.replace_all_uses_with(graph.call_function(getitem, (parts, index)))
    for node in nodes:
        graph.erase_node(node)


@cache
def _configure_compiler() -> None:
    """Keep the kernels in the user's cache, since torch's own folder is a temporary one."""
    from torch._inductor import config
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    config.compile_threads = min(WORKERS_MAX, torch.get_num_threads())
    if os.environ.get(_CACHE_VARIABLE, default_cache_dir()) == default_cache_dir():
        with suppress(OSError):  # the home folder may be read-only
            os.environ[_CACHE_VARIABLE] = str(_bounded_cache())


def _bounded_cache() -> Path:
    folder = platformdirs.user_cache_path("geo-diloco") / "kernels"
    if sum(each.stat().st_size for each in folder.rglob("*")) > CACHE_BYTES_MAX:
        shutil.rmtree(folder)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    return folder
