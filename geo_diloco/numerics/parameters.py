"""A model's tensors by name, independent of DDP, activation checkpointing, `torch.compile` and sharding."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from torch import Tensor, nn, strided

from geo_diloco.errors import ModelError

COMPILED = "_orig_mod"
CHECKPOINTED = "_checkpoint_wrapped_module"


def unwrap(model: nn.Module) -> nn.Module:
    """Return the model inside any outer wrappers."""
    for name, child in model.named_children():
        if _wraps(model, name):
            return unwrap(child)
    return model


def plain_name(name: str) -> str:
    """Remove what `torch.compile` and `checkpoint_wrapper` add to a dotted name."""
    return ".".join(part for part in name.split(".") if part not in (COMPILED, CHECKPOINTED))


def plain_modules(model: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield every module except wrappers. A shared module appears under each of its names."""
    model = unwrap(model)
    named = list(nn.Module.named_modules(model, remove_duplicate=False))  # named_children() skips repeated ones
    yield prefix, model
    if all(_is_plain(*each) for each in named):  # then one walk is enough
        yield from ((f"{prefix}.{name}" if prefix else name, each) for name, each in named[1:])
        return
    for name, child in named:
        if name and "." not in name:
            yield from plain_modules(child, f"{prefix}.{name}" if prefix else name)


def _is_plain(name: str, module: nn.Module) -> bool:
    shows_wrapper = name.endswith((COMPILED, CHECKPOINTED)) or isinstance(module, nn.parallel.DistributedDataParallel)
    return not shows_wrapper and type(module).named_modules is nn.Module.named_modules


def plain_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return all parameters, frozen ones too. A tied parameter appears under each of its names."""
    return {
        name: parameter
        for prefix, module in plain_modules(model)
        for name, parameter in nn.Module.named_parameters(module, prefix, recurse=False, remove_duplicate=False)
    }


def plain_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return each buffer once, under its first name."""
    first: dict[int, tuple[str, Tensor]] = {}
    for prefix, module in plain_modules(model):
        for name, buffer in module.named_buffers(prefix, recurse=False):
            first.setdefault(id(buffer), (name, buffer))
    return dict(first.values())


def persistent_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the dense buffers that the state dict holds."""
    buffers = plain_buffers(model)
    saved = {id(tensor) for tensor in model.state_dict(keep_vars=True).values()} if buffers else set()
    return {name: buffer for name, buffer in buffers.items() if id(buffer) in saved and buffer.layout == strided}


def matching_buffers(model: nn.Module, names: Sequence[str]) -> list[str]:
    """Return the sorted full names of the model's buffers that match `names`. Raises ModelError if a name has no match.

    Each name is either a full dotted name or a suffix of one, such as `running_mean`.
    """
    buffers, found = persistent_buffers(model) if names else {}, set[str]()
    for name in names:
        matches = [name] if name in buffers else [each for each in buffers if each.endswith(f".{name}")]
        if not matches:
            known = ", ".join(sorted({each.rpartition(".")[2] for each in buffers})[:20]) or "none"
            raise ModelError(f"sync.buffers names {name!r:.100}, which the model lacks; its saved buffers: {known}")
        found.update(matches)
    return sorted(found)


def named_trainable(module: nn.Module) -> dict[str, Tensor]:
    """Return the trainable parameters, sorted by name. A tied parameter appears once, under its first name.

    Raises ModelError if a parameter is not yet initialised.
    """
    return distinct_trainable(plain_parameters(module).items())


def distinct_trainable(parameters: Iterable[tuple[str, Tensor]]) -> dict[str, Tensor]:
    first: dict[tuple[Any, ...], tuple[str, Tensor]] = {}
    for name, parameter in sorted(parameters, key=lambda pair: pair[0]):
        if nn.parameter.is_lazy(parameter) or parameter.is_meta:
            raise ModelError(f"parameter {name!r} has no values yet: it is lazy or on the meta device")
        if parameter.requires_grad and parameter.numel():
            first.setdefault(tie_key(parameter), (name, parameter))
    return dict(first.values())


def tie_key(tensor: Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tied parameters: the same object, or the same view of the same memory."""
    # A DTensor has no address, and its shard may be empty on some ranks, which must all find the same ties.
    if hasattr(tensor, "device_mesh") or tensor.is_meta or tensor.data_ptr() == 0:
        return ("object", id(tensor))
    return (str(tensor.device), tensor.data_ptr(), tuple(tensor.shape), tensor.stride())


def embedding_keys(model: nn.Module, modules: Iterable[tuple[str, nn.Module]]) -> set[tuple[Any, ...]]:
    """Return the `tie_key` of the weights of the model's input and output embeddings."""
    keys: set[tuple[Any, ...]] = set()
    for name, part in modules:
        is_head = isinstance(part, nn.Linear) and name.rsplit(".", 1)[-1] == "lm_head"
        if is_head or isinstance(part, nn.Embedding | nn.EmbeddingBag):
            keys.add(tie_key(part.weight))  # type: ignore[arg-type]
    getter = getattr(model, "get_output_embeddings", None)
    head = getter() if callable(getter) else None
    weight = getattr(getattr(head, "token_adapter", head), "weight", None)  # peft's wrapper would copy the matrix
    if isinstance(weight, Tensor):
        keys.add(tie_key(weight))
    return keys


def _wraps(parent: nn.Module, child: str) -> bool:
    is_ddp = isinstance(parent, nn.parallel.DistributedDataParallel)
    return child in (COMPILED, CHECKPOINTED) or (is_ddp and child == "module")
