"""Choose the buffers that a new run synchronises, and warn of those that a run leaves out."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import torch
from torch import Tensor, nn

from geo_diloco.errors import ModelError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.builder import build_skeleton
from geo_diloco.models.experts import trained_biases
from geo_diloco.models.modes import evaluation_mode
from geo_diloco.numerics.parameters import matching_buffers, persistent_buffers, plain_modules

_STATISTICS = frozenset({"running_mean", "running_var", "num_batches_tracked"})
_PROBE_TOKENS = 8


def with_buffers(manifest: RunManifest, model: nn.Module, *, runs_model: bool = True) -> RunManifest:
    """Write the full names into `sync.buffers`, or None if there are none. Raises ModelError for an unusable name."""
    buffers, given = persistent_buffers(model), manifest.sync.buffers
    usable = {name for name, buffer in buffers.items() if _can_synchronise(buffer)}
    if given is None:
        names = usable & (
            statistics_of(model) | trained_biases(manifest, model) | _accumulators(manifest, model, buffers)
        )
        if runs_model and usable - names:
            names |= usable & _changed_by_forward(manifest, model)
    else:
        names = set(matching_buffers(model, given))
        for name in sorted(names - usable):
            raise ModelError(f"sync.buffers includes {name!r}, which is empty, complex or not finite; leave it out")
    others_fixed = manifest.sync.other_buffers_fixed or (given is None and bool(usable - names))
    sync = replace(manifest.sync, buffers=tuple(sorted(names)) or None, other_buffers_fixed=others_fixed)
    return replace(manifest, sync=sync)


def statistics_of(model: nn.Module) -> set[str]:
    """Return the running statistics of normalization layers."""
    layers = {name for name, module in plain_modules(model) if getattr(module, "track_running_stats", False)}
    parts = (name.rpartition(".") for name in persistent_buffers(model))
    return {"".join(each) for each in parts if each[0] in layers and each[2] in _STATISTICS}


def unsynchronised_statistics(model: nn.Module, manifest: RunManifest) -> str | None:
    """Return a warning if the run does not synchronise the model's running statistics."""
    missing = sorted(statistics_of(model).difference(manifest.sync.buffers or ()))
    return unsynchronised_warning(missing) if missing else None


def unsynchronised_warning(names: Sequence[str]) -> str:
    return (
        f"training changes {len(names)} buffer(s) that this run does not synchronise, such as {names[0]!r}. Held-out "
        "loss and exports use their initial values, so recompute them after exporting, or copy them from a learner's "
        "model. A new run synchronises the buffers that sync.buffers lists, and by default running statistics"
    )


def changed_buffers_error(names: Sequence[str], manifest: RunManifest) -> ModelError:
    kept = list(manifest.sync.buffers or ())
    return ModelError(
        f"training changes {len(names)} buffer(s) that this run took for constants, such as {names[0]!r}, so the "
        "exported model would lack what they have learnt",
        remedy=f"the owner must start a new run with sync.buffers = {json.dumps([*kept, *names])}, or with "
        f"sync.buffers = {json.dumps(kept)} if their initial values are right for the export",
    )


def _can_synchronise(buffer: Tensor) -> bool:
    is_real = not (nn.parameter.is_lazy(buffer) or buffer.is_complex())
    return is_real and buffer.numel() > 0 and bool(buffer.isfinite().all())


def _accumulators(manifest: RunManifest, model: nn.Module, buffers: dict[str, Tensor]) -> set[str]:
    """Return buffers that start as zeros, ones or a copy of a parameter, as counters and moving averages do.

    A factory's model may be trained by a script, whose updates no forward pass here would show.
    """
    if manifest.model.factory is None:
        return set()
    trained = [parameter.detach() for parameter in model.parameters() if parameter.requires_grad]
    return {
        name
        for name, buffer in buffers.items()
        if _can_synchronise(buffer)
        and (not buffer.any() or bool((buffer == 1).all()) or any(torch.equal(buffer, each) for each in trained))
    }


def _changed_by_forward(manifest: RunManifest, model: nn.Module) -> set[str]:
    """Run a training pass that leaves the run's initial state reproducible."""
    if manifest.model.lora is None:
        return _changed_by_pass(manifest, build_skeleton(manifest.model, allocate=True))
    with torch.no_grad(), evaluation_mode(model):  # a second base would not fit, and this restores the buffers
        return _changed_by_pass(manifest, model.train())


def _changed_by_pass(manifest: RunManifest, model: nn.Module) -> set[str]:
    before = {name: buffer.clone() for name, buffer in persistent_buffers(model).items() if _can_synchronise(buffer)}
    with suppress(Exception), torch.random.fork_rng(devices=[]):  # a script's model may take any other input
        if callable(loss := getattr(model, "training_loss", None)):
            loss(_tokens(manifest.data.sequence_length))
        else:
            model(input_ids=(tokens := _tokens(min(_PROBE_TOKENS, manifest.data.sequence_length))), labels=tokens)
    after = persistent_buffers(model)
    kept = (name for name, buffer in before.items() if name in after and after[name].shape == buffer.shape)
    return {name for name in kept if not torch.equal(before[name], after[name])}


def _tokens(length: int) -> Tensor:
    return torch.arange(2 * length).view(2, length) % 16
