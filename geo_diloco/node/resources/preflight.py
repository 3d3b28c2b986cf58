"""Check the sizes that a stranger's run declares, before anything is downloaded or allocated."""

from __future__ import annotations

from contextlib import suppress

from torch import nn

from geo_diloco.common.observability import compared_sizes
from geo_diloco.config import PeerConfig
from geo_diloco.data.stdlib import STDLIB_ASSET
from geo_diloco.errors import LayoutError, ModelError, RemoteProtocolError, ResourceError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.base_weights import BASE_PREFIX, base_assets
from geo_diloco.models.bounds import MemoryShortageError, bounded_skeleton
from geo_diloco.models.builder import FIXED_TENSORS, base_layout, build_skeleton, fixed_tensors, run_layout
from geo_diloco.models.initial_adapter import INITIAL_ADAPTER
from geo_diloco.models.lora import check_adapters
from geo_diloco.node.machine.memory import available_memory
from geo_diloco.numerics.fragments import Layout, layout_for_run, layout_from_module
from geo_diloco.numerics.parameters import plain_name, unwrap
from geo_diloco.protocol.messages import Commit, Entry
from geo_diloco.protocol.syncer.inbox import blob_size_max

ASSET_BYTES_MAX = {"tokenizer/": 128 << 20, "model/": 16 << 20, "": 512 << 20}
"""The limit on the total size of assets, by name prefix. Model weights are limited by memory instead."""
STREAMED_BYTES_MAX = 8
"""The limit per parameter on the files of a base that exceeds memory. They may also hold parts that are not built."""
SMALL_DOWNLOAD_BYTES = 1 << 20


def can_map(manifest: RunManifest) -> bool:
    """Return whether the model's trained weights can be built in scratch files instead of memory."""
    return manifest.model.config is not None and manifest.model.lora is None


def checked_layout(
    manifest: RunManifest, config: PeerConfig | None = None, *, compact: bool = True, in_files: bool = False
) -> Layout:
    """Return the run's layout. Raises ResourceError if its model cannot be built within this machine's memory.

    Without `compact`, a LoRA run's base must fit in float32. With `in_files`, and on a standby, which has
    `announce` set, the trained weights need not fit if `can_map` holds.
    """
    if config is not None and not config.resource_check:
        return run_layout(manifest)
    spec, memory = manifest.model, _memory_bytes(config)
    may_map = (in_files or (config is not None and config.can_serve)) and can_map(manifest)
    try:
        skeleton = bounded_skeleton(spec, memory * (manifest.sync.num_fragments if may_map else 1), compact=compact)
        if may_map:
            _check_unmapped(skeleton, memory)
    except ResourceError as error:
        raise _refusal(error, config) from None
    return layout_for_run(skeleton, manifest)


def _check_unmapped(skeleton: nn.Module, memory_bytes: int) -> None:
    """Raise MemoryShortageError unless the buffers, the frozen parameters and the largest tensor fit in memory."""
    needed = sum(each.nbytes for each in fixed_tensors(skeleton).values())
    needed += max((each.nbytes for each in skeleton.parameters() if each.requires_grad), default=0)
    if needed > memory_bytes:
        need, available = compared_sizes(needed, memory_bytes)
        raise MemoryShortageError(
            f"the run's model is too large: it needs at least {need} of memory, and {available} are available"
        )


def learner_layout(model: nn.Module, manifest: RunManifest, known: Layout | None = None) -> Layout:
    """Return the layout with which a script's model joins. Raises LayoutError if it cannot be the run's.

    Unless the run's layout is `known`, it is derived from the model where possible. Joining verifies its digest.
    """
    if manifest.model.lora is not None and manifest.script is not None:
        known = known or checked_layout(manifest)
        check_adapters(model, manifest.model.lora, build_skeleton(manifest.model))
    has_wrappers = any(name != plain_name(name) for name, _ in unwrap(model).named_modules())
    has_frozen = not all(parameter.requires_grad for parameter in model.parameters())
    if known is None and (has_frozen or (has_wrappers and manifest.model.factory is not None)):
        with suppress(ModelError, ResourceError):  # a script may bring a model that cannot be built here
            known = checked_layout(manifest)  # so that the script's wrappers and freezing do not alter it
    try:
        sync = manifest.sync
        layout = known or layout_from_module(
            model, num_fragments=sync.num_fragments, split_above=sync.split_above or 0, buffers=sync.buffers or ()
        )
        layout.bind(model)
    except ModelError as error:
        raise LayoutError(f"this model is not the run's: {error}") from error
    return layout


def check_assets(manifest: RunManifest, config: PeerConfig | None = None, *, in_files: bool = False) -> Layout | None:
    """Raise ResourceError if the run's files, or the model that they belong to, are too large.

    Returns the result of `checked_layout` if the check needed it.
    """
    if config is not None and not config.resource_check:
        return None
    limits = {FIXED_TENSORS: _memory_bytes(config)}
    if manifest.model.lora or manifest.model.architecture:  # 16-bit files may be loaded in 4 bits
        limits[BASE_PREFIX] = 4 * _memory_bytes(config)
        limits[INITIAL_ADAPTER] = _memory_bytes(config)
    if manifest.model.lora and sum(each.size for each in base_assets(manifest)) > limits[BASE_PREFIX]:
        checked_layout(manifest, config)  # bounds the next step
        parameters = sum(base_layout(manifest.model).num_elements)
        limits[BASE_PREFIX] = max(limits[BASE_PREFIX], STREAMED_BYTES_MAX * parameters)
    weights = tuple(limits)
    for prefix, limit in (ASSET_BYTES_MAX | limits).items():
        assets = [each for each in manifest.assets if each.name.startswith(weights) == (prefix in weights)]
        if (size := sum(each.size for each in assets if each.name.startswith(prefix))) > limit:
            sizes = f"{size / 1e6:,.0f} MB, and the limit is {limit / 1e6:,.0f} MB"
            raise _refusal(ResourceError(f"the run's assets/{prefix} is too large: it has {sizes}"), config)
    download = sum(each.size for each in manifest.assets if each.name != STDLIB_ASSET)  # most peers have that text
    if manifest.model.config is not None and download > SMALL_DOWNLOAD_BYTES:
        with suppress(ModelError):  # a script may bring its own model
            return checked_layout(manifest, config, in_files=in_files)
    return None


def check_update(entry: Entry, num_elements: tuple[int, ...]) -> None:
    """Raise RemoteProtocolError if a commit's update is larger than any frame of this layout."""
    if isinstance(entry, Commit) and entry.update.size > (limit := blob_size_max(max(num_elements))):
        raise RemoteProtocolError(
            f"a commit names an update of {entry.update.size} bytes, but at most {limit} are allowed"
        )


def _memory_bytes(config: PeerConfig | None) -> int:
    available = available_memory()
    return min(available, config.max_memory) if config is not None and config.max_memory else available


def _refusal(error: ResourceError, config: PeerConfig | None) -> ResourceError:
    """Return the error with advice on what to do."""
    if config is None:
        return type(error)(str(error), remedy="if you trust the run, export the folder of one of its peers")
    remedy = "pass a higher --max-memory" if config.max_memory else "use a larger machine"
    remedy = f"{remedy}, or " if isinstance(error, MemoryShortageError) else ""
    return type(error)(str(error), remedy=f"{remedy}if you trust the run, try anyway with --no-resource-check")
