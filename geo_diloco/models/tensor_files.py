"""Map and write tensors in files, so that a model larger than memory can be used.

safetensors maps a whole file as writable. Windows and a limit on data count such a mapping as memory, and Linux refuses
one that is larger than its memory. The mappings here are read-only, and each has one tensor.
"""

from __future__ import annotations

import json
import math
import mmap
import sys
import tempfile
import warnings
import weakref
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import IO

import torch
from safetensors import safe_open
from torch import Tensor

_DTYPES = {
    **{"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16},
    **{"I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8},
    **{"BOOL": torch.bool, "C64": torch.complex64, "F8_E4M3": torch.float8_e4m3fn, "F8_E5M2": torch.float8_e5m2},
}
_LENGTH_BYTES = 8
"""A safetensors file begins with the length of its header."""
_ALIGNMENT = 64


class _Pages(mmap.mmap):
    skipped = 0
    """The bytes before the tensor, since a mapping begins at a multiple of the system's granularity."""


_mappings: weakref.WeakValueDictionary[int, _Pages] = weakref.WeakValueDictionary()


@dataclass(frozen=True)
class FileTensor:
    """The place of a tensor in a file."""

    file: Path | SpillFile
    offset: int
    dtype: torch.dtype
    shape: tuple[int, ...]

    @property
    def numel(self) -> int:
        return math.prod(self.shape)

    def on_meta(self) -> Tensor:
        return torch.empty(self.shape, dtype=self.dtype, device="meta")

    def map(self) -> Tensor:
        """Return a view of the file, which is unmapped when it is freed. Writing to it would crash the process."""
        if not self.numel:
            return torch.empty(self.shape, dtype=self.dtype, device="cpu")
        skipped = self.offset % mmap.ALLOCATIONGRANULARITY
        size = self.numel * self.dtype.itemsize
        with self.file.open("rb") if isinstance(self.file, Path) else nullcontext(self.file.handle) as file:
            pages = _Pages(file.fileno(), skipped + size, access=mmap.ACCESS_READ, offset=self.offset - skipped)
        pages.skipped = skipped
        _spend_warning()
        data = torch.frombuffer(pages, dtype=torch.uint8, offset=skipped)
        if self.offset % self.dtype.itemsize:
            data = data.clone()
        else:
            _mappings[data.data_ptr()] = pages
        return data.view(self.dtype).view(self.shape)


@cache
def _spend_warning() -> None:
    """torch warns once of a read-only buffer."""
    with warnings.catch_warnings(action="ignore"):
        torch.frombuffer(b"x", dtype=torch.uint8)


def _pages_of(tensor: Tensor) -> _Pages | None:
    is_plain = tensor.is_cpu and not torch.compiler.is_compiling()
    return _mappings.get(tensor.untyped_storage().data_ptr()) if _mappings and is_plain else None


def is_mapped(tensor: Tensor) -> bool:
    return _pages_of(tensor) is not None


def release_pages(rows: Tensor) -> None:
    """Leave a part of a mapped tensor to the system's file cache, until its next use. Ignores other tensors."""
    if sys.platform != "win32" and (pages := _pages_of(rows)) is not None:
        start = pages.skipped + int(rows.storage_offset()) * rows.element_size()
        pages.madvise(mmap.MADV_DONTNEED, start - start % mmap.PAGESIZE, rows.nbytes + start % mmap.PAGESIZE)


def read_ahead(tensor: Tensor) -> None:
    """Bring a mapped tensor into memory."""
    if is_mapped(tensor):
        _bytes_of(tensor).numpy()[:: mmap.PAGESIZE].max()


def _bytes_of(tensor: Tensor) -> Tensor:
    return tensor.detach().reshape(-1).view(torch.uint8)


def tensors_in_files(paths: Iterable[Path]) -> dict[str, FileTensor]:
    """List the tensors of safetensors files. A later file overrides an earlier one. Raises SafetensorError, OSError."""
    found = {}
    for path in paths:
        with safe_open(path, "np") as checked, path.open("rb") as file:
            length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
            header = json.loads(file.read(length))
            for key in checked.offset_keys():
                entry = header[key]
                if entry["dtype"] not in _DTYPES:
                    raise OSError(f"{path.name} has a tensor of the unknown type {entry['dtype']}")
                offset = _LENGTH_BYTES + length + entry["data_offsets"][0]
                found[key] = FileTensor(path, offset, _DTYPES[entry["dtype"]], tuple(entry["shape"]))
    return found


def write_in_slices(path: Path, tensors: Mapping[str, tuple[Tensor, Iterable[Tensor]]]) -> None:
    """Write a safetensors file. Each value is a meta tensor, and the slices of its data in order."""
    codes = {dtype: code for code, dtype in _DTYPES.items()}
    keys = sorted(tensors, key=lambda key: -tensors[key][0].element_size())  # which aligns them all
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    end = 0
    for key in keys:
        like = tensors[key][0]
        header[key] = {"dtype": codes[like.dtype], "shape": like.shape, "data_offsets": (end, end + like.nbytes)}
        end += like.nbytes
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % _LENGTH_BYTES)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(_LENGTH_BYTES, "little") + text)
        for key in keys:
            for part in tensors[key][1]:
                file.write(_bytes_of(part).numpy().data)


class SpillFile:
    """A file without a name, which the system deletes when its tensors are garbage or the process ends."""

    def __init__(self, folder: Path) -> None:
        self.handle: IO[bytes] = tempfile.TemporaryFile(dir=folder, prefix=".scratch-", suffix=".tmp")  # noqa: SIM115
        weakref.finalize(self, self.handle.close)

    def add(self, tensor: Tensor) -> FileTensor:
        """Append a tensor from any device. Raises OSError on a full disk."""
        self.handle.write(bytes(-self.handle.tell() % _ALIGNMENT))
        offset = self.handle.tell()
        self.handle.write(_bytes_of(tensor.cpu()).numpy().data)
        self.handle.flush()
        return FileTensor(self, offset, tensor.dtype, tuple(tensor.shape))
