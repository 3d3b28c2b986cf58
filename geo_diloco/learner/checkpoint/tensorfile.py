"""Read and write safetensors files one tensor at a time.

The library's `save_file` first moves every tensor to the CPU, and its default reader maps the file, which keeps a
deleted checkpoint on disk for as long as one of its tensors lives.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors import safe_open
from safetensors.torch import save
from torch import Tensor

from geo_diloco.devices.memory import tensor_bytes

_HEADER_LENGTH = struct.Struct("<Q")


class _Entry(NamedTuple):
    dtype: str
    shape: list[int]
    num_bytes: int

    @classmethod
    def of(cls, tensor: Tensor) -> _Entry:
        return cls(_dtype_name(tensor.dtype), list(tensor.shape), tensor.nbytes)


def write_tensors(tensors: Mapping[str, Tensor], path: Path) -> None:
    """Write tensors on any device. Contiguous CPU tensors are not copied. The file is not synced."""
    names = sorted(tensors, key=lambda name: -tensors[name].element_size())  # keeps every tensor aligned
    with path.open("wb") as file:
        file.write(_header({name: _Entry.of(tensors[name]) for name in names}))
        for name in names:
            file.writelines(tensor_bytes(tensors[name]))


def _header(entries: Mapping[str, _Entry]) -> bytes:
    header, offset = {}, 0
    for name, entry in entries.items():
        end = offset + entry.num_bytes
        header[name] = {"dtype": entry.dtype, "shape": entry.shape, "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return _HEADER_LENGTH.pack(len(text)) + text


class TensorSpans:
    """Where the tensors of an intact file lie, for copying some of them into another file without loading them."""

    def __init__(self, path: Path) -> None:
        with path.open("rb") as file:
            (length,) = _HEADER_LENGTH.unpack(file.read(_HEADER_LENGTH.size))
            header = json.loads(file.read(length))
            data_start = file.tell()
        header.pop("__metadata__", None)
        self.spans: dict[str, range] = {}
        """Each tensor's bytes, in the order of the file."""
        self._entries: dict[str, _Entry] = {}
        for name, stored in sorted(header.items(), key=lambda item: item[1]["data_offsets"]):
            start, stop = stored["data_offsets"]
            self.spans[name] = range(data_start + start, data_start + stop)
            self._entries[name] = _Entry(stored["dtype"], stored["shape"], stop - start)

    def header_of(self, names: Iterable[str]) -> bytes:
        """Return the beginning of a file that goes on with these tensors' bytes."""
        return _header({name: self._entries[name] for name in names})


@cache
def _dtype_name(dtype: torch.dtype) -> str:
    """Ask the library how the format spells a dtype."""
    empty_file = save({"tensor": torch.empty(0, dtype=dtype, device="cpu")})
    return str(json.loads(empty_file[_HEADER_LENGTH.size :])["tensor"]["dtype"])


class TensorFile(Mapping[str, Tensor]):
    """An open safetensors file. Each lookup reads a new CPU tensor, even after the file has been deleted."""

    def __init__(self, path: Path) -> None:
        self._file: Any = safe_open(path, framework="pt", backend="pread")
        self._names = dict.fromkeys(self._file.keys())  # type: ignore[no-untyped-call]

    def __getitem__(self, name: str) -> Tensor:
        if name not in self._names:
            raise KeyError(name)
        tensor: Tensor = self._file.get_tensor(name)
        return tensor

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)
