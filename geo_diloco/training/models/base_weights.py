"""Store and read the frozen weights of a LoRA run, or the initial weights of a script run.

They are the pretrained model's safetensors files, unchanged, so one digest verifies a copy from the hub or from a peer.
"""

from __future__ import annotations

import copy
import math
import re
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import Tensor

from geo_diloco.manifest import Asset, ModelSpec, RunManifest
from geo_diloco.training.models.hub import no_progress_bar, weight_files
from geo_diloco.training.models.vocabulary import padded

BASE_PREFIX = "base/"
NEW_WEIGHTS = "base/new.safetensors"
"""The weights that the pretrained files lack, such as a new head. It sorts after those files, and overrides them."""


def base_assets(manifest: RunManifest) -> list[Asset]:
    has_base = manifest.model.lora or manifest.model.architecture
    return [asset for asset in manifest.assets if has_base and asset.name.startswith(BASE_PREFIX)]


def write_base(spec: ModelSpec, assets: Path) -> None:
    """Add the pretrained weights to the assets. A local folder is copied, because its owner may overwrite it."""
    (assets / BASE_PREFIX).mkdir(parents=True, exist_ok=True)
    for path in weight_files(spec):
        (shutil.copyfile if spec.revision is None else link_or_copy)(path, assets / BASE_PREFIX / path.name)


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
    sizes: Counter[str] = Counter()
    for path in (assets / BASE_PREFIX).glob("*.safetensors"):
        with safe_open(path, "pt") as file:
            for part in map(file.get_slice, file.offset_keys()):
                sizes[part.get_dtype()] += math.prod(part.get_shape())
    return {"BF16": torch.bfloat16, "F16": torch.float16}.get(max(sizes, key=sizes.__getitem__), torch.float32)


def stored_tensors(assets: Path) -> dict[str, tuple[Path, tuple[int, ...]]]:
    """Return the file and the shape of each stored tensor."""
    found: dict[str, tuple[Path, tuple[int, ...]]] = {}
    for path in sorted((assets / BASE_PREFIX).glob("*.safetensors")):
        with safe_open(path, "pt") as file:
            found |= {key: (path, tuple(file.get_slice(key).get_shape())) for key in file.offset_keys()}
    if not found:
        raise FileNotFoundError(f"{assets / BASE_PREFIX} holds no weights")
    return found


def read_base(skeleton: Any, assets: Path, stored_vocab_size: int | None = None) -> Iterator[tuple[str, Tensor]]:
    """Yield the stored tensors under each of their names in `skeleton`, a model without adapters.

    One tensor is in memory at a time, unless transformers must convert the files, for example to fuse experts.
    Embeddings with `stored_vocab_size` rows get zero rows for the tokens that were added.
    """
    stored = stored_tensors(assets)
    size = getattr(skeleton.config.get_text_config(), "vocab_size", 0)
    pad = partial(padded, stored_size=stored_vocab_size, size=size)
    paths = {key: path for key, (path, _) in stored.items()}
    shapes = {key: pad(torch.empty(shape, device="meta")).shape for key, (_, shape) in stored.items()}
    state = skeleton.state_dict(keep_vars=True)
    keys = {
        id(tensor): key  # a tied weight is stored under one of its names
        for name, tensor in state.items()
        for key in (name.removeprefix(f"{skeleton.base_model_prefix}."), name)
        if shapes.get(key) == tensor.shape
    }
    if all(id(tensor) in keys for tensor in state.values()):
        for name, tensor in state.items():
            with safe_open(paths[keys[id(tensor)]], "pt") as file:  # closing it releases the pages that were read
                yield name, pad(file.get_tensor(keys[id(tensor)]))
    else:
        converted = _convert(skeleton, sorted(set(paths.values())), stored_dtype(assets), pad)
        while converted:
            yield converted.popitem()


def _convert(
    skeleton: Any, paths: list[Path], dtype: torch.dtype, pad: Callable[[Tensor], Tensor]
) -> dict[str, Tensor]:
    """Let transformers convert the stored tensors to the model's own names and shapes, and return the result.

    `from_pretrained` gets tensors instead of the folder, so that it reads none of the founder's other files.
    """
    stored: dict[str, Tensor] = {}
    for path in paths:
        with safe_open(path, "pt") as file:
            stored |= {key: pad(file.get_tensor(key)) for key in file.offset_keys()}
    config = copy.deepcopy(skeleton.config)
    drop_loader_options(config)
    with no_progress_bar(), torch.random.fork_rng(devices=[]):
        model = type(skeleton).from_pretrained(
            None,
            config=config,
            state_dict=stored,
            generation_config=getattr(skeleton, "generation_config", None),
            dtype=dtype,
            local_files_only=True,
            trust_remote_code=False,
        )
    state = dict(model.state_dict())
    precise = {_within_layers(key): tensor for key, tensor in stored.items() if tensor.dtype == torch.float32 != dtype}
    for name, tensor in state.items():  # a half-precision checkpoint may keep a few tensors in float32
        if (exact := precise.get(_within_layers(name))) is not None and torch.equal(exact.to(tensor.dtype), tensor):
            state[name] = exact
    return state


def drop_loader_options(config: Any) -> None:
    for part in (config, config.get_text_config(decoder=True)):
        for key in ("quantization_config", "fusion_config", "transformers_weights"):  # these select code or files
            vars(part).pop(key, None)


def _within_layers(name: str) -> str:
    """Drop the prefix before the layer's number, which conversion may rename."""
    return re.sub(r"^\D*\.(?=\d)", "", name)
