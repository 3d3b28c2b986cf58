"""A learner's own state on disk.

A checkpoint is taken at an inner-step boundary: weights, optimizer state, anchors, the undecided scales and random
state are taken together, so that a learner that comes back continues the very trajectory it left. The protocol's
books belong to the same instant and lie in the same folder. A folder appears whole, by rename, or not at all; the
one before is kept as well, in case the disk tells otherwise. Tensors are safetensors, the rest JSON: reading a
checkpoint never runs code.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from blake3 import blake3
from safetensors import SafetensorError
from torch import Tensor, nn

from geo_diloco.errors import ModelError, RunDirError
from geo_diloco.training.models.export import export_model as export_model  # scripts import it from here too
from geo_diloco.training.nested import flatten, unflatten
from geo_diloco.training.tensorfile import TensorFile, write_tensors

if TYPE_CHECKING:
    from geo_diloco.training.replica import Replica

KEPT = 2
"""Checkpoints kept: the newest, and one to fall back on."""
COPY_BYTES_MAX = 64 << 20
"""State up to this size is copied and written in the background. Larger state is written from the live tensors."""
_BLAKE3 = "blake3:"
"""Prefix of a digest; one without it is BLAKE2b."""
_PREFIX = "save-"
_TENSORS, _EXTRA, _ACCOUNTS = "state.safetensors", "extra.json", "accounts.json"
_DIGESTS = "digests.json"
"""Of the other three: a flipped bit in a weight would otherwise be read as a weight."""


@dataclass(frozen=True, kw_only=True, eq=False)
class LearnerCheckpoint:
    """What was saved, read back and not yet applied."""

    save: int
    """Its number; the next one is higher."""
    step: int
    tokens: int
    cursor: int
    """Tokens consumed of the share it was trained on."""
    tensors: Mapping[str, Tensor]
    extra: Mapping[str, Any]
    accounts_json: str
    """The protocol's books, as they were handed in."""
    anchors: Sequence[Tensor] = ()
    """The anchors, if they are already in memory and can be shared."""


def save_learner(folder: Path, tensors: Mapping[str, Tensor], extra: Mapping[str, Any], accounts_json: str) -> Path:
    """Write one checkpoint as `folder/save-<number>` and drop the oldest; `extra["save"]` is its number.

    Any thread may call it, one at a time; nobody may write to the tensors meanwhile. Raises RunDirError if the disk
    does not take it; the checkpoints before stay.
    """
    return _publish(_write_draft(folder, tensors), extra, accounts_json)


def begin_save(folder: Path, tensors: Mapping[str, Tensor], extra: Mapping[str, Any]) -> Callable[[str], Path]:
    """Do the part of `save_learner` that needs the live tensors, and return the rest for a background thread.

    Large state goes straight to the page cache, which the system can reclaim when memory is short. The returned
    function takes `accounts_json`, hashes and syncs the files, and raises the RunDirError of either part.
    """
    if sum(tensor.nbytes for tensor in tensors.values()) <= COPY_BYTES_MAX:
        return partial(save_learner, folder, copy_state(tensors), extra)
    try:
        return partial(_publish, _write_draft(folder, tensors), extra)
    except RunDirError as error:
        problem = str(error)

    def fail(accounts_json: str) -> Path:
        raise RunDirError(problem)

    return fail


def copy_state(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Copy captured state to the CPU. Anchors are immutable, so they are shared."""
    return {name: tensor if name.startswith("anchor.") else _copy(tensor) for name, tensor in tensors.items()}


def _write_draft(folder: Path, tensors: Mapping[str, Tensor]) -> Path:
    draft = folder / f".{_PREFIX}{os.getpid()}"
    for left in folder.glob(f".{_PREFIX}*"):  # by a process that was killed; each is as large as a checkpoint
        shutil.rmtree(left, ignore_errors=True)
    try:
        draft.mkdir(parents=True)
        write_tensors(tensors, draft / _TENSORS)
    except OSError as error:
        shutil.rmtree(draft, ignore_errors=True)
        raise RunDirError(f"checkpoint in {folder}: {error}") from error
    return draft


def _publish(draft: Path, extra: Mapping[str, Any], accounts_json: str) -> Path:
    folder = draft.parent
    final = folder / f"{_PREFIX}{int(extra['save']):08d}"
    try:
        (draft / _EXTRA).write_text(json.dumps(dict(extra), sort_keys=True), "utf-8")
        (draft / _ACCOUNTS).write_text(accounts_json, "utf-8")
        digests = {name: _digest_of(draft / name) for name in (_TENSORS, _EXTRA, _ACCOUNTS)}
        (draft / _DIGESTS).write_text(json.dumps(digests), "utf-8")
        for name in (_TENSORS, _EXTRA, _ACCOUNTS, _DIGESTS):
            _sync_to_disk(draft / name)
        _sync_to_disk(draft)
        if final.exists():
            shutil.rmtree(final)
        draft.rename(final)
        _sync_to_disk(folder)
    except OSError as error:
        shutil.rmtree(draft, ignore_errors=True)
        raise RunDirError(f"checkpoint {final}: {error}") from error
    for old in _saved(folder)[:-KEPT]:
        shutil.rmtree(old, ignore_errors=True)
    return final


def load_learner(folder: Path) -> LearnerCheckpoint | None:
    """The newest checkpoint that can be read; None if nothing was ever saved.

    Raises RunDirError if there are checkpoints and none can be read.
    """
    saved = _saved(folder)
    problem = ""
    for path in reversed(saved):
        try:
            return _load(path)
        except (OSError, ValueError, KeyError, TypeError, SafetensorError) as error:
            problem = problem or f"{path}: {type(error).__name__}: {error}"
    if saved:
        raise RunDirError(f"no checkpoint in {folder} can be read ({problem}); remove that folder to start afresh")
    return None


def capture_state(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    replica: Replica,
    *,
    warm_from: int | None,
    schedulers: Sequence[Mapping[str, Any]] = (),
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Collect what a learner needs to resume: its live tensors (not copies), and the rest as JSON data."""
    tensors = {f"model.{name}": tensor for name, tensor in replica.tensors.items()}
    tensors |= {f"buffer.{name}": buffer for name, buffer in _persistent_buffers(model).items()}
    tensors |= {f"anchor.{p}": replica.anchor(p) for p in range(replica.layout.num_fragments)}
    numbers: dict[str, dict[str, float | int | bool]] = {}
    nested: dict[str, list[Any]] = {}  # (key, value) pairs by parameter name; "" for state of no parameter
    scheduler_states: list[Any] = []
    not_saved: list[str] = []

    def store(into: list[Any], label: str, value: object) -> None:
        try:
            into.append(flatten(value, tensors))
        except TypeError as error:
            not_saved.append(f"{label} ({error})")

    for name, parameter in _optimized(optimizer, replica):
        for key, value in optimizer.state.get(parameter, {}).items():
            is_name = isinstance(key, str) and "." not in key
            if is_name and _loads_unchanged(key, value, parameter):
                tensors[f"optimizer.{name}.{key}"] = value
            elif is_name and isinstance(value, bool | int | float):
                numbers.setdefault(name, {})[key] = value
            else:
                store(nested.setdefault(name, []), f"{name}.{key}", (key, value))
    whole_state: Mapping[Any, Any] = optimizer.state
    for key, value in whole_state.items():
        if not isinstance(key, Tensor):
            store(nested.setdefault("", []), f"optimizer.{key}", (key, value))
    for scheduler in schedulers:
        store(scheduler_states, scheduler["class"], scheduler)
    tensors["rng.cpu"] = torch.get_rng_state()
    device = next(iter(replica.tensors.values())).device
    if device.type == "cuda":
        tensors["rng.cuda"] = torch.cuda.get_rng_state(device)
    return tensors, {
        "layout": replica.layout.digest,
        "optimizer": numbers,
        "optimizer_nested": nested,
        "schedulers": scheduler_states,
        "device": device.type,
        "not_saved": not_saved,
        "undecided_scale": list(replica.undecided_scale),
        "warm_from": warm_from,
    }


def restore_state(
    checkpoint: LearnerCheckpoint, model: nn.Module, optimizer: torch.optim.Optimizer, replica: Replica
) -> int | None:
    """Put a checkpoint into model, optimizer, anchors and torch's random state; returns where warm-up began, if it
    still goes on. The optimizer keeps the hyperparameters it was built with. Raises ModelError if they don't fit."""
    tensors, extra = checkpoint.tensors, checkpoint.extra
    if extra.get("layout") != replica.layout.digest:
        raise ModelError("this learner's checkpoint was made with another model than the run's")
    try:
        with torch.no_grad():
            for name, tensor in replica.tensors.items():
                tensor.copy_(tensors[f"model.{name}"])
            for name, buffer in _persistent_buffers(model).items():
                buffer.copy_(tensors[f"buffer.{name}"])
        anchors = checkpoint.anchors or [tensors[f"anchor.{p}"] for p in range(replica.layout.num_fragments)]
        replica.restore(anchors, extra["undecided_scale"])
        _restore_optimizer(optimizer, replica, tensors, extra)
        torch.set_rng_state(tensors["rng.cpu"])
        device = next(iter(replica.tensors.values())).device
        if "rng.cuda" in tensors and device.type == "cuda":
            torch.cuda.set_rng_state(tensors["rng.cuda"], device)
    except (KeyError, RuntimeError, ValueError) as error:
        raise ModelError(f"this learner's checkpoint does not fit its model and optimizer: {error}") from error
    warm_from = extra.get("warm_from")
    return warm_from if isinstance(warm_from, int) else None


def saved_schedulers(checkpoint: LearnerCheckpoint) -> list[dict[str, Any]]:
    """Return the `schedulers` that `capture_state` was given."""
    return [unflatten(state, checkpoint.tensors, {}) for state in checkpoint.extra.get("schedulers", [])]


def _digest_of(path: Path, *, like: str = _BLAKE3) -> str:
    with path.open("rb") as file:
        if not like.startswith(_BLAKE3):
            return hashlib.file_digest(file, "blake2b").hexdigest()
        hasher = blake3()
        while chunk := file.read(1 << 20):
            hasher.update(chunk)
        return _BLAKE3 + hasher.hexdigest()


def _load(path: Path) -> LearnerCheckpoint:
    for name, digest in json.loads((path / _DIGESTS).read_text("utf-8")).items():
        if _digest_of(path / name, like=str(digest)) != digest:
            raise ValueError(f"{name} was damaged on disk")
    extra = json.loads((path / _EXTRA).read_text("utf-8"))
    return LearnerCheckpoint(
        save=int(extra["save"]),
        step=int(extra["step"]),
        tokens=int(extra["tokens"]),
        cursor=int(extra["cursor"]),
        tensors=TensorFile(path / _TENSORS),
        extra=extra,
        accounts_json=(path / _ACCOUNTS).read_text("utf-8"),
    )


def _loads_unchanged(key: str, value: object, parameter: Tensor) -> bool:
    """Whether this is a tensor that survives `Optimizer.load_state_dict`, which casts to the parameter's dtype."""
    if not isinstance(value, Tensor) or value.layout != torch.strided:
        return False
    return key == "step" or value.dtype == parameter.dtype


def _restore_optimizer(
    optimizer: torch.optim.Optimizer, replica: Replica, tensors: Mapping[str, Tensor], extra: Mapping[str, Any]
) -> None:
    keys: dict[str, list[str]] = {}
    for stored in tensors:
        owner, _, key = stored.rpartition(".")
        keys.setdefault(owner, []).append(key)
    parameters = _optimized(optimizer, replica)
    state: dict[int, dict[str, Any]] = {}
    for index, (name, parameter) in enumerate(parameters):
        values = dict(extra["optimizer"].get(name, {}))
        for key in keys.get(f"optimizer.{name}", []):
            tensor = tensors[f"optimizer.{name}.{key}"]
            values[key] = tensor if key == "step" else tensor.to(parameter.device)  # one at a time on the host
        if values:
            state[index] = values
    optimizer.load_state_dict({"state": state, "param_groups": optimizer.state_dict()["param_groups"]})
    # Set directly, because load_state_dict would cast these tensors and mangle strings.
    for name, parameter in [("", parameters[0][1]), *parameters]:
        for pair in extra.get("optimizer_nested", {}).get(name, []):
            target = optimizer.state[parameter] if name else optimizer.state
            target.update([unflatten(pair, tensors, {extra["device"]: parameter.device})])


def _optimized(optimizer: torch.optim.Optimizer, replica: Replica) -> list[tuple[str, Tensor]]:
    """The optimizer's parameters with their names in a checkpoint."""
    names = {id(tensor): name for name, tensor in replica.tensors.items()}
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    return [(names.get(id(parameter), f"#{index}"), parameter) for index, parameter in enumerate(parameters)]


def _persistent_buffers(model: nn.Module) -> dict[str, Tensor]:
    saved = model.state_dict().keys()
    return {name: buffer for name, buffer in model.named_buffers() if name in saved}


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", copy=True).contiguous()


def _saved(folder: Path) -> list[Path]:
    return sorted(folder.glob(f"{_PREFIX}*")) if folder.is_dir() else []


def _sync_to_disk(path: Path) -> None:
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
