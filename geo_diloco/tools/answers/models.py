"""Open an export, an adapter, a hub model or a run, with its base if that is wanted."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from geo_diloco.common.model_names import is_hub_name
from geo_diloco.common.observability import EventLog
from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.data.tokenizer_files import has_tokenizer, open_tokenizer
from geo_diloco.devices.accelerators import select_device
from geo_diloco.errors import ConfigError, ModelError, RunDirError
from geo_diloco.learner.loop.builtin import mixed_precision
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.models.base_files import write_tokenizer_files
from geo_diloco.models.base_weights import is_large_base, stored_precision
from geo_diloco.models.builder import build_model, make_config
from geo_diloco.models.conversation import ChatModel, fit_embeddings, load_placed, with_adapter
from geo_diloco.models.frozen import Placement
from geo_diloco.models.hub import find_file, with_config
from geo_diloco.models.initial_adapter import base_of_adapter
from geo_diloco.node.folder.prompting import read_prompting
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.node.machine.hardware import likely_device
from geo_diloco.node.resources.fitting import fit_generation
from geo_diloco.node.startup.consent import is_trusted
from geo_diloco.tools.admin.export import ExportChoices, weights_of, write_export
from geo_diloco.tools.admin.runs import find_run
from geo_diloco.tools.admin.weights import StoredWeights

ADAPTER_CONFIG = "adapter_config.json"
_FROM_FACTORY = "this model is built by a factory function, and `chat` and `evaluate` do not run such models"


@dataclass(frozen=True)
class FoundModel:
    """A model whose weights are not loaded yet."""

    prompting: Prompting
    names: tuple[str, ...]
    opener: Callable[..., dict[str, ChatModel]]
    context: int | None = None
    """The length of the sequences on which it was pretrained, if that is known."""

    def load(self, system: str | None = None, *, needs_tokenizer: bool = True) -> dict[str, ChatModel]:
        """Return the "model", after its "base" if that is wanted. `system` replaces the trained system turn."""
        prompting = self.prompting if system is None else self.prompting.model_copy(update={"system": system})
        models = self.opener(needs_tokenizer=needs_tokenizer)
        return {name: replace(models[name], prompting=prompting) for name in self.names}


class ChatOpener:
    """Loads models onto one device. `scratch` is an empty folder that must outlive them."""

    def __init__(self, device: str, scratch: Path, log: EventLog) -> None:
        self._device = likely_device(device)
        select_device(self._device)
        self._scratch = scratch
        self._log = log

    def find(self, source: str, *, with_base: bool) -> FoundModel:
        """Find out what a source is, and how it was asked in training. Raises UserError."""
        folder = Path(os.path.expanduser(source))
        names = ("base", "model") if with_base else ("model",)
        is_invite = bool(re.match(r"\s*(gd\d+-|env:)", source)) or folder.is_file()
        if is_invite or RunDir(folder).manifest.exists():
            weights = weights_of(source, RunDir(self._scratch / "download"), self._log)
            manifest = read_manifest(weights.folder)
            prompting = read_prompting(manifest, weights.folder.assets)
            context = manifest.data.sequence_length if manifest.model.is_pretraining else None
            return FoundModel(prompting, names, partial(self._open_run, weights, with_base=with_base), context)
        if (folder / ADAPTER_CONFIG).exists():
            return FoundModel(_prompting_of(source), names, lambda **_: self._open_adapter(folder))
        if (folder / "config.json").exists() or (not folder.exists() and is_hub_name(source) and "/" in source):
            opener = partial(self._open_whole, source, with_base=with_base)
            return FoundModel(_prompting_of(source), names, opener, _trained_context(source))
        if (folder / "geo_diloco.json").exists() and "factory" in _read_json(folder / "geo_diloco.json"):
            raise ModelError(_FROM_FACTORY, remedy=f"load it in Python, as {folder / 'README.md'} shows")
        raise ConfigError(f"{source[:200]} is no model, adapter or run; `geo-diloco runs` lists this machine's runs")

    def _open_run(self, weights: StoredWeights, *, with_base: bool, needs_tokenizer: bool) -> dict[str, ChatModel]:
        manifest = read_manifest(weights.folder)
        spec = manifest.model
        is_generative = spec.architecture is None or spec.architecture.endswith(("ForCausalLM", "LMHeadModel"))
        lacks_tokenizer = needs_tokenizer and manifest.data.tokenizer == "bytes"
        if spec.factory is not None:
            raise ModelError(_FROM_FACTORY, remedy="`export` it, and load it in Python as the export's README.md shows")
        if not is_generative or lacks_tokenizer:
            raise ModelError("this run's model is no language model with a tokenizer; `export` it, and read its README")
        if not weights.is_final:
            self._log.note("model", f"this is the model so far (commit {weights.commit}); the run may not be finished")
        if spec.lora is None or spec.lora.adapter is not None or spec.architecture is not None:
            dtype = (
                str(stored_precision(spec)).removeprefix("torch.")
                if is_large_base(weights.folder.assets)
                else "float32"
            )
            exported = self._scratch / "model"
            choices = ExportChoices(dtype, merge=spec.lora is not None)
            write_export(weights.folder.root, exported, choices, (), EventLog(), is_kept=False)
            run = manifest, weights.folder
            return self._open_whole(str(exported), with_base=with_base, needs_tokenizer=needs_tokenizer, run=run)
        placement, is_compact = self._fit(spec)
        model: Any = build_model(spec, assets=weights.folder.assets, placement=placement).to(self._device)
        weights.load_into(model)
        model.get_base_model().generation_config = model.generation_config
        if placement.dtype == torch.float32 and not is_compact:
            model.float()
        write_tokenizer_files(manifest, weights.folder.assets, self._scratch)
        return _with_and_without_adapter(_with_autocast(model.eval(), open_tokenizer(str(self._scratch)), placement))

    def _open_adapter(self, folder: Path) -> dict[str, ChatModel]:
        config = _read_json(folder / ADAPTER_CONFIG)
        base = ModelSpec(pretrained=base_of_adapter(str(folder), config), revision=config.get("revision"))
        tokenizer = open_tokenizer(str(folder)) if has_tokenizer(folder) else _tokenizer_of(base)
        base = with_config(base)
        chat = self._load(base, tokenizer)
        model = with_adapter(chat.model, folder, len(tokenizer), make_config(base.config or {}))
        return _with_and_without_adapter(replace(chat, model=model))

    def _open_whole(
        self, name: str, *, with_base: bool, needs_tokenizer: bool, run: tuple[RunManifest, RunDir] | None = None
    ) -> dict[str, ChatModel]:
        spec = ModelSpec(pretrained=name)
        base = _base_of(name, run) if with_base else None
        folder = Path(os.path.expanduser(name))
        reads_bytes = not needs_tokenizer and folder.is_dir() and not has_tokenizer(folder)
        model = self._load(spec, None if reads_bytes else _tokenizer_of(with_config(spec)))
        if base is None:
            return {"model": model}
        initial = self._load(base, model.tokenizer)
        if model.tokenizer is not None:
            fit_embeddings(initial.model, len(model.tokenizer))
        initial.model.generation_config = model.model.generation_config
        return {"base": initial, "model": model}

    def _load(self, spec: ModelSpec, tokenizer: Any) -> ChatModel:
        spec = with_config(spec)
        placement, is_compact = self._fit(spec)
        model = load_placed(spec, placement, is_compact=is_compact)
        return _with_autocast(model, tokenizer, placement) if is_compact else ChatModel(model, tokenizer)

    def _fit(self, spec: ModelSpec) -> tuple[Placement, bool]:
        plan = fit_generation(spec, self._device)
        self._log.note("fit", f"on {self._device}: {plan}")
        return plan.placement, plan.is_compact


def _with_autocast(model: Any, tokenizer: Any, placement: Placement) -> ChatModel:
    return ChatModel(model, tokenizer, precision=partial(mixed_precision, placement.device, placement.dtype))


def _with_and_without_adapter(chat: ChatModel) -> dict[str, ChatModel]:
    return {"base": replace(chat, context=chat.model.disable_adapter), "model": chat}


def _tokenizer_of(spec: ModelSpec) -> Any:
    return open_tokenizer(str(spec.pretrained), spec.revision)


def _facts_of(name: str) -> dict[str, Any]:
    """Return the content of an export's `geo_diloco.json`, also on the hub. Other models have none."""
    path = find_file(ModelSpec(pretrained=name), "geo_diloco.json")
    return {} if path is None else _read_json(path)


def _trained_context(name: str) -> int | None:
    context = _facts_of(name).get("trained_context")
    return context if isinstance(context, int) and context > 1 else None


def _run_of(facts: dict[str, Any]) -> tuple[RunManifest, RunDir] | None:
    with suppress(RunDirError):
        if "run" in facts:
            folder = RunDir(find_run(str(facts["run"])).folders[0].path)
            return read_manifest(folder), folder
    return None


def _prompting_of(name: str) -> Prompting:
    """Return how an export was asked in training. If its facts do not say, only its run knows."""
    facts = _facts_of(name)
    if "prompting" not in facts and (run := _run_of(facts)) is not None:
        return read_prompting(run[0], run[1].assets)
    try:
        return Prompting.of_facts(facts)
    except ValueError as error:
        problem = f'{name}: "prompting" in geo_diloco.json is malformed'
        raise ModelError(problem, remedy="remove that key, or export the model again") from error


def _base_of(name: str, run: tuple[RunManifest, RunDir] | None) -> ModelSpec:
    """Return the model that an export began with. An export names only one on the hub, and its run names any."""
    facts = _facts_of(name)
    if "base_model" in facts:
        return ModelSpec(pretrained=str(facts["base_model"]), revision=facts.get("base_revision"))
    run = run or _run_of(facts)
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
