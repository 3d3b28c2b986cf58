"""Open an export, an adapter, a hub model or a run for `geo-diloco chat`, with its base if that is wanted."""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import ConfigError, ModelError, RunDirError
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.node.machine.hardware import likely_device
from geo_diloco.node.resources.fitting import fit_generation
from geo_diloco.node.startup.consent import is_trusted
from geo_diloco.tools.admin.export import export, weights_of
from geo_diloco.tools.admin.runs import find_run
from geo_diloco.training.models.base_files import write_tokenizer_files
from geo_diloco.training.models.base_weights import is_large_base, stored_precision
from geo_diloco.training.models.builder import build_model
from geo_diloco.training.models.conversation import ChatModel, fit_embeddings, load_placed, with_adapter
from geo_diloco.training.models.frozen import Placement
from geo_diloco.training.models.hub import is_hub_name, with_config
from geo_diloco.training.models.tokenizer_files import has_tokenizer, open_tokenizer

ADAPTER_CONFIG = "adapter_config.json"


class ChatOpener:
    """Loads models onto one device. `scratch` is an empty folder that must outlive them."""

    def __init__(self, device: str, scratch: Path, log: EventLog) -> None:
        self._device = likely_device(device)
        self._scratch = scratch
        self._log = log

    def open(self, source: str, *, with_base: bool) -> dict[str, ChatModel]:
        """Return the "model", after its "base" if that is wanted. Raises UserError."""
        folder = Path(os.path.expanduser(source))
        is_invite = bool(re.match(r"\s*(gd\d+-|env:)", source)) or folder.is_file()
        if is_invite or RunDir(folder).manifest.exists():
            models = self._open_run(source, with_base=with_base)
        elif (folder / ADAPTER_CONFIG).exists():
            models = self._open_adapter(folder)
        elif (folder / "config.json").exists() or (not folder.exists() and is_hub_name(source) and "/" in source):
            models = self._open_whole(source, with_base=with_base)
        else:
            raise ConfigError(
                f"{source[:200]} is no model, adapter or run; `geo-diloco runs` lists this machine's runs"
            )
        return models if with_base else {"model": models["model"]}

    def _open_run(self, source: str, *, with_base: bool) -> dict[str, ChatModel]:
        weights = weights_of(source, RunDir(self._scratch / "download"), self._log)
        manifest = read_manifest(weights.folder)
        spec = manifest.model
        is_generative = spec.architecture is None or spec.architecture.endswith(("ForCausalLM", "LMHeadModel"))
        if spec.factory is not None or not is_generative or manifest.data.tokenizer == "bytes":
            raise ModelError("this run's model is no language model with a tokenizer; `export` it, and read its README")
        if not weights.is_final:
            self._log.note("chat", f"this is commit {weights.commit}, and not known to be the run's final model")
        if spec.lora is None or spec.lora.adapter is not None or spec.architecture is not None:
            dtype = (
                str(stored_precision(spec)).removeprefix("torch.")
                if is_large_base(weights.folder.assets)
                else "float32"
            )
            exported = export(weights.folder.root, self._scratch / "model", dtype=dtype, merge=spec.lora is not None)
            return self._open_whole(str(exported), with_base=with_base, run=(manifest, weights.folder))
        placement, is_compact = self._fit(spec)
        model: Any = build_model(spec, assets=weights.folder.assets, placement=placement).to(self._device)
        weights.load_into(model)
        model.get_base_model().generation_config = model.generation_config
        if placement.dtype == torch.float32 and not is_compact:
            model.float()
        write_tokenizer_files(manifest, weights.folder.assets, self._scratch)
        return _with_and_without_adapter(model.eval(), open_tokenizer(str(self._scratch)))

    def _open_adapter(self, folder: Path) -> dict[str, ChatModel]:
        config = _read_json(folder / ADAPTER_CONFIG)
        base = ModelSpec(pretrained=str(config.get("base_model_name_or_path")), revision=config.get("revision"))
        tokenizer = open_tokenizer(str(folder)) if has_tokenizer(folder) else _tokenizer_of(base)
        return _with_and_without_adapter(with_adapter(self._load(base), folder, len(tokenizer)), tokenizer)

    def _open_whole(
        self, name: str, *, with_base: bool, run: tuple[RunManifest, RunDir] | None = None
    ) -> dict[str, ChatModel]:
        spec = ModelSpec(pretrained=name)
        base = _base_of(name, run) if with_base else None
        model = ChatModel(self._load(spec), _tokenizer_of(spec))
        if base is None:
            return {"model": model}
        initial = self._load(base)
        fit_embeddings(initial, len(model.tokenizer))
        initial.generation_config = model.model.generation_config
        return {"base": replace(model, model=initial), "model": model}

    def _load(self, spec: ModelSpec) -> Any:
        spec = with_config(spec)
        placement, is_compact = self._fit(spec)
        return load_placed(spec, placement, is_compact=is_compact)

    def _fit(self, spec: ModelSpec) -> tuple[Placement, bool]:
        plan = fit_generation(spec, self._device)
        self._log.note("fit", f"on {self._device}: {plan}")
        return plan.placement, plan.is_compact


def _with_and_without_adapter(model: Any, tokenizer: Any) -> dict[str, ChatModel]:
    return {"base": ChatModel(model, tokenizer, model.disable_adapter), "model": ChatModel(model, tokenizer)}


def _tokenizer_of(spec: ModelSpec) -> Any:
    return open_tokenizer(str(spec.pretrained), spec.revision)


def _base_of(name: str, run: tuple[RunManifest, RunDir] | None) -> ModelSpec:
    """Return the model that an export began with. An export names only one on the hub, and its run names any."""
    path = Path(os.path.expanduser(name), "geo_diloco.json")
    facts = _read_json(path) if path.exists() else {}
    if "base_model" in facts:
        return ModelSpec(pretrained=str(facts["base_model"]), revision=facts.get("base_revision"))
    with suppress(RunDirError):
        if run is None and "run" in facts:
            folder = RunDir(find_run(str(facts["run"])).folders[0].path)
            run = read_manifest(folder), folder
    if run is not None and run[0].model.pretrained is not None and is_trusted(run[0].run_id(), run[1]):
        return ModelSpec(pretrained=run[0].model.pretrained)
    raise ConfigError(
        "--compare: this machine does not know the model's base; leave it out, or run it on the founder's"
    )


def _read_json(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise ModelError(f"{path} can't be read ({error}); export the model again") from error
