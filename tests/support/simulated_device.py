"""A strict accelerator without hardware, on torch's Python PrivateUse1 backend. Importing this installs it for good.

    python -m pytest -p tests.support.simulated_device -m device
    python -m tests.support.simulated_device join INVITE

Its tensors live in host memory and CPU kernels compute them. As on a GPU, mixing devices raises, memory is limited
(SIMULATED_DEVICE_BYTES), autocast applies, attention is fused, and a copy on a side stream is complete only once the
host, or for an upload another stream, has waited for it. It has no NCCL, pinned memory or fragmentation.

SIMULATED_DEVICE_COUNT=2 adds a card, SIMULATED_DEVICE_BYTES=1e9,8e9 sizes each, and SIMULATED_DEVICE_BFLOAT16=0 makes
them emulate bfloat16. The backend numbers every tensor's device 0, so a tensor belongs to the card that was current
when it was made. `tests.support.devices` has stand-ins for what CUDA and ROCm say about real cards.
"""

from __future__ import annotations

import contextlib
import os
import threading
import warnings
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import torch
import torch._dynamo
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

NAME = "simulated"
aten = torch.ops.aten
HALF = (torch.bfloat16, torch.float16)
_CPU = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_HOST = torch.device("cpu")
_SEQUENCES = (tuple, list)
_PLAIN = {int, float, bool, type(None), torch.dtype, torch.layout}
_set_storage = partial(aten.set_.source_Storage_storage_offset.redispatch, _CPU)
_VIEWS = {"as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "set_", "is_set_to"}
_PRODUCTS = (aten.mm.default, aten.addmm.default, aten.bmm.default, aten.baddbmm.default)
_ATTENTION = aten._scaled_dot_product_flash_attention_for_cpu.default
_ATTENTION_BACKWARD = aten._scaled_dot_product_flash_attention_for_cpu_backward.default
_LOWER_PRECISION = ("linear", "matmul", "mm", "bmm", "addmm", "baddbmm", "conv1d", "scaled_dot_product_attention")
_FULL_PRECISION = ("layer_norm", "cross_entropy_loss", "pow.Tensor_Scalar")


class Stream:
    """Queues the host's side of each non-blocking copy."""

    stream_id = device_index = device_type = 0  # FSDP passes them to an operator that does nothing

    def __init__(self, device=None, priority=0):
        self.pending, self.done, self.lock = [], 0, threading.Lock()

    def wait_stream(self, other):
        other.record_event().wait()

    def wait_event(self, event):
        event.wait()

    def record_event(self, event=None):
        return (event or Event()).record(self)

    def synchronize(self):
        self.record_event().synchronize()

    def query(self):
        return not self.pending


class Event:
    def __init__(self, **options):
        self._stream, self._end = None, 0

    def record(self, stream=None):
        self._stream = stream or gpu.current_stream()
        with self._stream.lock:
            self._end = self._stream.done + len(self._stream.pending)
        return self

    def synchronize(self):
        if (stream := self._stream) is not None:
            with stream.lock, torch.inference_mode():
                while stream.done < self._end:
                    stream.done += 1
                    stream.pending.pop(0)()

    def wait(self, stream=None):
        """Let the uploads arrive. Their host buffers stay in use until the host itself has waited."""
        if (stream := self._stream) is not None:
            with stream.lock, torch.inference_mode():
                for work in stream.pending[: max(0, self._end - stream.done)]:
                    if isinstance(work, _Upload):
                        work.arrive()

    def query(self):
        return True


def _returning(value):
    return staticmethod(lambda *args, **kwargs: value)


@dataclass(eq=False)
class Card:
    capacity: int
    has_bfloat16: bool = True
    used: int = 0
    peak: int = 0


def _cards_from_environment():
    sizes = os.environ.get("SIMULATED_DEVICE_BYTES", "8e9").split(",")
    count = int(os.environ.get("SIMULATED_DEVICE_COUNT", len(sizes)))
    has_bfloat16 = os.environ.get("SIMULATED_DEVICE_BFLOAT16") != "0"
    return [Card(int(float(size)), has_bfloat16) for size in (sizes * count)[:count]]


def _of_current_card(name):
    return property(lambda self: getattr(self.card(), name), lambda self, value: setattr(self.card(), name, value))


class DeviceModule:
    """Stands where `torch.cuda` does. Tests may set `cards`, or the current card's `capacity` and `has_bfloat16`."""

    Stream, Event, device = Stream, Event, contextlib.nullcontext
    is_available = _returning(True)
    _is_in_bad_fork = _returning(False)
    synchronize = empty_cache = manual_seed_all = _returning(None)
    get_amp_supported_dtype = _returning(list(HALF))
    capacity = _of_current_card("capacity")
    has_bfloat16 = _of_current_card("has_bfloat16")
    used = _of_current_card("used")
    peak = _of_current_card("peak")

    def __init__(self):
        self.cards = _cards_from_environment()
        self.selected = None
        self.main_stream, self._local = Stream(), threading.local()

    def _index(self, device):
        index = torch.device(device).index if isinstance(device, str | torch.device) else device
        return (self.selected or 0) if index is None else index

    def card(self, device=None):
        return self.cards[self._index(device)]

    def device_count(self):
        return len(self.cards)

    def is_initialized(self):
        return self.selected is not None or self.peak > 0

    def set_device(self, device):
        self.selected = self._index(device)

    def current_device(self):
        return 0 if "LOCAL_RANK" in os.environ else self._index(None)  # FSDP compares it with its tensors' index

    def get_device_properties(self, device=None):
        uuid = f"simulated-{self._index(device)}"
        return SimpleNamespace(name="Simulated GPU", uuid=uuid, total_memory=self.card(device).capacity)

    def is_bf16_supported(self, including_emulation=True):
        return self.has_bfloat16 or including_emulation

    def mem_get_info(self, device=None):
        card = self.card(device)
        return card.capacity - card.used, card.capacity

    def memory_allocated(self, device=None):
        return self.card(device).used

    memory_reserved = memory_allocated

    def max_memory_allocated(self, device=None):
        return self.card(device).peak

    def reset_peak_memory_stats(self, device=None):
        self.card(device).peak = self.card(device).used

    def get_rng_state(self, device=None):
        return torch.get_rng_state()

    def set_rng_state(self, state, device=None):
        torch.set_rng_state(state)

    def current_stream(self, device=None):
        return getattr(self._local, "stream", self.main_stream)

    @contextlib.contextmanager
    def stream(self, stream):
        before, self._local.stream = self.current_stream(), stream
        try:
            yield
        finally:
            self._local.stream = before


gpu = DeviceModule()
_setup_privateuseone_for_python_backend(NAME, gpu)
DEVICE = torch.device(NAME, 0)


class _Allocation:
    """Counts host memory as the device's, for as long as a device storage points into it."""

    size = 0

    def __init__(self, host):
        card = self.card = gpu.card()
        if card.used + host.nbytes() > card.capacity:
            raise torch.OutOfMemoryError(f"{NAME} out of memory: {host.nbytes()} wanted, {card.used} in use")
        self.host = host
        self.size = host.nbytes()
        card.used += self.size
        card.peak = max(card.peak, card.used)

    def __del__(self):
        self.card.used -= self.size


def _is_here(value):
    return isinstance(value, torch.Tensor) and value.device == DEVICE


def _to_device(host, tensor=None):
    allocation = _Allocation(host.untyped_storage())
    storage = torch._C._construct_storage_from_data_pointer(allocation.host.data_ptr(), DEVICE, allocation.size)
    storage.allocation = allocation
    if tensor is None:
        tensor = torch._C._acc.create_empty_tensor((0,), host.dtype)
    _set_storage(tensor, storage, host.storage_offset(), tuple(host.shape), host.stride())
    return tensor


def _to_host(tensor):
    if tensor.device != DEVICE:
        return tensor
    storage = tensor.untyped_storage().allocation.host if tensor.numel() else torch.UntypedStorage()
    host = torch.empty(0, dtype=tensor.dtype, device=_HOST)
    return host.set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())


def _check_host_tensors(op, args, tensors):
    """Host tensors are allowed as scalars that are only read, and as indices."""
    is_indexing = op._schema.name in ("aten::index", "aten::index_put_", "aten::_index_put_impl_")
    written = args[0] if op._schema.is_mutable and args else None
    for each in [args[0], *args[2:3]] if is_indexing else tensors:
        if isinstance(each, torch.Tensor) and not _is_here(each) and (each.dim() or each is written):
            raise RuntimeError(
                f"Expected all tensors to be on the same device, but {op} got {each.device} and {DEVICE}"
            )


def _check_cards(op, tensors):
    cards = {each.untyped_storage().allocation.card for each in tensors if _is_here(each) and each.numel()}
    if len(cards) > 1:
        raise RuntimeError(f"Expected all tensors to be on the same device, but {op} got tensors of two cards")


def _map(function, value):
    """Do what `tree_map` does, which takes longer than most kernels here."""
    if isinstance(value, _SEQUENCES):
        return type(value)([_map(function, each) for each in value])
    if isinstance(value, dict):
        return {key: _map(function, each) for key, each in value.items()}
    return function(value)


def _is_half(tensors):
    return {each.dtype for each in tensors} in ({torch.bfloat16}, {torch.float16})


def _widen(value):
    return value.float() if isinstance(value, torch.Tensor) else value


def _wide_product(op, *args, **kwargs):
    if not _is_half(args):
        return op(*args, **kwargs)
    return op(*[each.float() for each in args], **kwargs).to(args[0].dtype)


def _wide_attention(*args, **kwargs):
    if not _is_half(args[:3]):
        return _ATTENTION(*args, **kwargs)
    output, logsumexp = _ATTENTION(*_map(_widen, args), **_map(_widen, kwargs))
    return output.to(args[0].dtype), logsumexp


def _wide_attention_backward(*args, **kwargs):
    if args[0].dtype not in HALF:
        return _ATTENTION_BACKWARD(*args, **kwargs)
    gradients = _ATTENTION_BACKWARD(*_map(_widen, args), **_map(_widen, kwargs))
    return tuple(each.to(args[0].dtype) for each in gradients)


def _host_kernel(op):
    """Products and attention are computed in float32, because many CPUs emulate half precision slowly."""
    if op._schema.name.startswith("aten::bitwise"):  # torch passes a wrapped number on as a number
        return op.overloadpacket
    if op in _PRODUCTS:
        return partial(_wide_product, op._op)
    return {_ATTENTION: _wide_attention, _ATTENTION_BACKWARD: _wide_attention_backward}.get(op, op._op)


def _host_arguments(values, hosts, given):
    """Fill `hosts` with each tensor's alias, and `given` with each alias's tensor, both by id."""
    converted = []
    for value in values:
        if type(value) in _PLAIN:
            converted.append(value)
        elif isinstance(value, _SEQUENCES):
            converted.append(_host_arguments(value, hosts, given))
        elif isinstance(value, torch.Tensor):
            if (host := hosts.get(id(value))) is None:
                host = hosts[id(value)] = _to_host(value)
                given[id(host)] = value
            converted.append(host)
        else:
            converted.append(_HOST if isinstance(value, torch.device) else value)
    return converted


def _device_result(value, given):
    if isinstance(value, torch.Tensor):
        return given[id(value)] if id(value) in given else _to_device(value)
    if isinstance(value, _SEQUENCES):
        return type(value)([_device_result(each, given) for each in value])
    return value


def _compute(op, kernel, /, *args, **kwargs):
    """Every operator comes through here, and most kernels take less time than this function."""
    hosts = {}
    given = {}
    host_args = _host_arguments(args, hosts, given)
    if kwargs:
        kwargs = dict(zip(kwargs, _host_arguments(kwargs.values(), hosts, given), strict=True))
    if not hosts.keys().isdisjoint(given):  # a host tensor is its own alias
        _check_host_tensors(op, args, given.values())
    if len(gpu.cards) > 1:
        _check_cards(op, given.values())
    result = kernel(*host_args, **kwargs)
    for each in given.values():
        if hosts[id(each)].shape != each.shape:  # an output that was resized
            _to_device(hosts[id(each)].clone(), each)
    return _device_result(result, given)


def _copy(target, source, non_blocking=False):
    source = torch.as_tensor(source)
    into, values, stream = _to_host(target), _to_host(source), gpu.current_stream()
    if _is_here(target) == _is_here(source) or not non_blocking or stream is gpu.main_stream:
        into.copy_(values)
    elif _is_here(source):  # whoever reads the download too early sees NaN
        stream.pending.append(partial(into.copy_, values.clone()))
        into.fill_(torch.nan)
    else:
        with stream.lock:
            stream.pending.append(_Upload(into, values))
    return target


def spoil(tensor):
    tensor.fill_(torch.nan if tensor.is_floating_point() else 113)


class _Upload:
    """Whoever reads its target too early sees NaN."""

    def __init__(self, target, host):
        self._target = target
        self._host = host
        self._values = host.clone()
        spoil(target)

    def arrive(self):
        if self._target is not None:
            self._target.copy_(self._values)
        self._target = None

    def __call__(self):
        self.arrive()
        if self._host.equal(self._values):
            return
        is_unchanged = torch.allclose(self._host, self._values, 0, 0, equal_nan=True)
        assert is_unchanged, "a host buffer changed while it was being uploaded"


def _resize(tensor, size, memory_format=None):
    return tensor if list(tensor.shape) == list(size) else _to_device(_to_host(tensor).clone().resize_(size), tensor)


def _attention(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, enable_gqa=False):
    """Use the CPU's fused kernel, which has no dropout."""
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.zeros_like(attn_mask, dtype=query.dtype).masked_fill_(~attn_mask, -torch.inf)
    fused = aten._scaled_dot_product_flash_attention_for_cpu
    return fused(query, key, value, 0.0, is_causal, attn_mask=attn_mask, scale=scale)[0]


def _autocast(op, dtype, *args, **kwargs):
    def cast(each):
        return each.to(dtype or torch.get_autocast_dtype(NAME)) if _is_here(each) and each.is_floating_point() else each

    with torch._C._ExcludeDispatchKeyGuard(torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastPrivateUse1)):
        return op(*_map(cast, args), **_map(cast, kwargs))


def _find_op(space, name):
    base, _, overload = name.partition(".")
    return getattr(getattr(getattr(torch.ops, space), base), overload or "default")


def _register_kernels():
    libraries = {name: torch.library.Library(name, "IMPL") for name in ("aten", "c10d", "_")}
    has_kernel, ops = torch._C._dispatch_has_kernel_for_dispatch_key, libraries["aten"]
    for full_name in torch._C._dispatch_get_all_op_names():
        space, _, name = full_name.partition("::")
        is_native = has_kernel(full_name, "CPU") and not has_kernel(full_name, "CompositeImplicitAutograd")
        if space in libraries and (is_native or name in ("copy_", "convolution", "convolution_backward")):
            op = _find_op(space, name)
            is_view = name.partition(".")[0] in _VIEWS
            kernel = partial(op.redispatch, _CPU) if is_view else partial(_compute, op, _host_kernel(op))
            libraries[space].impl(name, {"copy_": _copy, "resize_": _resize}.get(name, kernel), "PrivateUse1")

    def histogram(values, *args, **kwargs):  # only GPU kernels take integers
        return _compute(aten.histc.default, aten.histc.default, values.float(), *args, **kwargs).to(values.dtype)

    ops.impl("histc", histogram, "PrivateUse1", allow_override=True)
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        ops.impl("_has_compatible_shallow_copy_type", lambda one, other: one.layout == other.layout, key)  # `.data =`
        ops.impl("scaled_dot_product_attention", _attention, key)
    libraries["_"].fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in (*_LOWER_PRECISION, *_FULL_PRECISION):
        dtype = torch.float32 if name in _FULL_PRECISION else None
        ops.impl(name, partial(_autocast, _find_op("aten", name), dtype), "AutocastPrivateUse1")
    return libraries


def _defer_hook_errors():
    """The Python device guard aborts the process if a gradient hook raises, so raise at the end of `backward`."""
    errors, add_hook, run = [], torch.Tensor.register_post_accumulate_grad_hook, torch.autograd.backward

    def guarded(hook, parameter):
        try:
            hook(parameter)
        except Exception as error:
            errors[:] = [error]

    def backward(*args, **kwargs):
        run(*args, **kwargs)
        if errors:
            raise errors.pop()

    torch.Tensor.register_post_accumulate_grad_hook = lambda tensor, hook: add_hook(tensor, partial(guarded, hook))
    torch.autograd.backward = backward


def _fill_gaps():
    """Stand in for what needs a native allocator: FSDP's freeing of storage, and DDP's search for unused parameters."""
    resize, wrapper = torch.UntypedStorage.resize_, torch.nn.parallel.DistributedDataParallel
    wrap = wrapper.__init__
    torch.Tensor.record_stream = lambda tensor, stream: None
    torch.Tensor.pin_memory = lambda tensor, *_: tensor.clone()
    torch.UntypedStorage.resize_ = lambda self, size: self if hasattr(self, "allocation") else resize(self, size)
    wrapper.__init__ = lambda *args, **kwargs: wrap(*args, **kwargs | {"find_unused_parameters": False})
    torch._dynamo.config.disable = True  # no compiler targets this device, and bitsandbytes would try one
    torch.distributed.Backend.default_device_backend_map[NAME] = "gloo"


def show_to_trainers(monkeypatch):
    """Make transformers and Accelerate, which know accelerators by name, treat this one as they treat CUDA."""
    monkeypatch.setenv("ACCELERATE_TORCH_DEVICE", str(DEVICE))
    monkeypatch.setattr("transformers.training_args.is_torch_bf16_gpu_available", gpu.is_bf16_supported)
    monkeypatch.setattr("peft.peft_model.infer_device", lambda: "cpu")  # safetensors cannot load to this device
    for name in ("empty_cache", "synchronize", "memory_allocated", "max_memory_allocated"):
        monkeypatch.setattr(torch.accelerator, name, getattr(gpu, name))


with warnings.catch_warnings(action="ignore"):
    _LIBRARIES = _register_kernels()  # the kernels last as long as these objects
_defer_hook_errors()
_fill_gaps()

if __name__ == "__main__":
    from geo_diloco.__main__ import main

    main()
