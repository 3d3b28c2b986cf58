"""Store and read the frozen weights of a LoRA run, or the initial weights of a script run.

They are the pretrained model's safetensors files. Unless their names need repair, they are unchanged, so one digest
verifies a copy from the hub or from a peer.
"""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geo_diloco.manifest import Asset, ModelSpec, RunManifest
from geo_diloco.models.base_reader import find_tensors
from geo_diloco.models.completeness import has_wrappers, plain_tensors
from geo_diloco.models.hub import weight_files
from geo_diloco.models.tensor_files import FileTensor, tensors_in_files, write_in_slices

BASE_PREFIX = "base/"
NEW_WEIGHTS = "base/new.safetensors"
"""The weights that the pretrained files lack, such as a new head. It sorts after those files, and overrides them."""
LARGE_BASE_BYTES = 400_000_000
"""A founder or standby never holds a base with larger files. Streaming a smaller one would slow its answers."""


def base_assets(manifest: RunManifest) -> list[Asset]:
    has_base = manifest.model.lora or manifest.model.architecture
    return [asset for asset in manifest.assets if has_base and asset.name.startswith(BASE_PREFIX)]


def write_base(spec: ModelSpec, assets: Path) -> None:
    """Add the pretrained weights to the assets. A local folder is copied, because its owner may overwrite it.

    Tensors that were saved inside a wrapper get their plain names, which every peer and every script can load.
    """
    (assets / BASE_PREFIX).mkdir(parents=True, exist_ok=True)
    for path in weight_files(spec):
        target = assets / BASE_PREFIX / path.name
        if has_wrappers(path):
            stored = plain_tensors([path])
            target.unlink(missing_ok=True)  # it may be a link into the hub's cache
            write_in_slices(
                target, {key: (each.on_meta(), map(FileTensor.map, [each])) for key, each in stored.items()}
            )
        else:
            (shutil.copyfile if spec.revision is None else link_or_copy)(path, target)


def link_or_copy(source: Path, target: Path) -> None:
    target.unlink(missing_ok=True)
    try:
        target.hardlink_to(source.resolve())
    except OSError:  # another file system
        shutil.copyfile(source, target)


def stored_precision(spec: ModelSpec) -> torch.dtype:
    """Return the dtype that a pretrained model's config states for its files."""
    stated = (spec.config or {}).get("dtype")
    return {"bfloat16": torch.bfloat16, "float16": torch.float16}.get(str(stated), torch.float32)


def stored_dtype(assets: Path) -> torch.dtype:
    """Return the dtype in which most of the base is stored."""
    sizes: Counter[torch.dtype] = Counter()
    for tensor in stored_tensors(assets).values():
        sizes[tensor.dtype] += tensor.numel * tensor.dtype.is_floating_point
    most = max(sizes, key=sizes.__getitem__)
    return most if most in (torch.bfloat16, torch.float16) else torch.float32


def base_paths(assets: Path) -> list[Path]:
    return sorted((assets / BASE_PREFIX).glob("*.safetensors"))


def is_large_base(assets: Path) -> bool:
    return sum(path.stat().st_size for path in base_paths(assets)) > LARGE_BASE_BYTES


def stored_tensors(assets: Path) -> dict[str, FileTensor]:
    found = tensors_in_files(base_paths(assets))
    if not found:
        raise FileNotFoundError(f"{assets / BASE_PREFIX} holds no weights")
    return found


def read_base(skeleton: Any, assets: Path, stored_vocab_size: int | None = None) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors that `find_tensors` lists, one at a time. They are read-only."""
    for name, tensor in find_tensors(skeleton, stored_tensors(assets), stored_vocab_size).items():
        yield name, tensor.read()


def drop_loader_options(config: Any) -> None:
    for part in (config, config.get_text_config(decoder=True)):
        for key in ("quantization_config", "fusion_config", "transformers_weights"):  # these select code or files
            vars(part).pop(key, None)
