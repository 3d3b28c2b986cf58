"""Run a model of any size for its allocations alone."""

import mmap

import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

_TENSOR_BYTES_MAX = 1 << 35


class ShapesOnly(TorchDispatchMode):
    """Gives the shapes and storages of `FakeTensorMode`, but asks it only once for all the calls that are alike.

    The results are ordinary tensors over one read-only mapping of zeros, which takes no memory.
    They must not be used after the mode has ended.
    """

    def __init__(self):
        super().__init__()
        self._fake_mode = FakeTensorMode()
        self._fake_results = {}
        self._zeros = mmap.mmap(-1, _TENSOR_BYTES_MAX, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func.namespace == "profiler":  # around an optimizer's step
            return func(*args, **kwargs)
        if func.is_view or func is torch.ops.aten._unsafe_view.default or torch.Tag.inplace_view in func.tags:
            return func(*args, **kwargs)
        key = func, _signature(args), tuple(kwargs), _signature(kwargs.values())
        if key not in self._fake_results:
            with self._fake_mode:
                fake_args, fake_kwargs = tree_map_only(torch.Tensor, _empty_like, (args, kwargs))
                self._fake_results[key] = func(*fake_args, **fake_kwargs)
        result = self._fake_results[key]
        if func._schema.is_mutable and result is not None:
            return kwargs["out"] if "out" in kwargs else args[0]
        if isinstance(result, torch.Tensor):
            return self._allocate(result)
        return tree_map_only(torch.Tensor, self._allocate, result)

    def _allocate(self, fake):
        count = fake.untyped_storage().nbytes() // fake.itemsize
        if count == 0 or fake.fake_device.type == "meta":
            return _empty_like(fake)
        storage = torch.frombuffer(self._zeros, dtype=fake.dtype, count=count)
        return storage.as_strided_(fake.shape, fake.stride())


def _empty_like(tensor):
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=tensor.device)


def _signature(values):
    parts = []
    for value in values:
        if isinstance(value, torch.Tensor):
            parts.append((value.shape, value.stride(), value.dtype, value.is_meta))
        elif isinstance(value, list | tuple):
            parts.append(_signature(value))
        else:
            parts.append((type(value), value))
    return tuple(parts)
