"""Make the reference policy of a DPO or RL trainer the run's initial model, whatever the script has loaded."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.base_weights import read_base
from geo_diloco.models.builder import build_skeleton, initial_trainable, load_tensor
from geo_diloco.models.lora import check_adapters
from geo_diloco.models.script_model import with_run_names
from geo_diloco.numerics.parameters import named_trainable, plain_parameters, unwrap

_ADAPTER = "ref"
"""TRL takes the adapter of this name as the reference, and the base if there is none."""


def align_reference(model: Any, reference: Any, spec: ModelSpec, assets: Path) -> None:
    """Give a TRL trainer's reference the run's initial weights. `reference` is its `ref_model`, which may be None.

    A `ref_model` from another place than the model is the script's own choice, and is kept. Raises ModelError.
    """
    if spec.architecture is None:
        return
    model = unwrap(model)
    if reference is None:
        _align_adapter(model, spec, assets)
    elif spec.lora is None and getattr(unwrap(reference), "name_or_path", None) == model.name_or_path:
        targets = plain_parameters(with_run_names(reference, spec))
        for name, tensor in read_base(build_skeleton(spec), assets):
            if name not in targets:
                continue
            if targets[name].shape != tensor.shape:
                raise ModelError(f"the reference model is not the run's: {name} differs; use peer.build_model()")
            load_tensor(name, targets[name], tensor)


def _align_adapter(model: Any, spec: ModelSpec, assets: Path) -> None:
    if spec.lora is None:
        return
    initial = initial_trainable(spec, assets=assets)
    view = with_run_names(model, spec)
    check_adapters(view, spec.lora, initial)
    if _ADAPTER not in model.peft_config:
        if spec.lora.adapter is None and not spec.lora.token_ids:  # the base is then the initial model
            return
        with torch.random.fork_rng(devices=[]):
            model.add_adapter(_ADAPTER, model.peft_config["default"])
    targets = plain_parameters(view)
    for name, tensor in named_trainable(initial).items():
        if (target := targets.get(name.replace(".default", f".{_ADAPTER}"))) is not None:  # or the script lacks it
            load_tensor(name, target.requires_grad_(False), tensor.detach())
