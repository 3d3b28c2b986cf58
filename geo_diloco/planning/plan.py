"""Check a request, and choose the manifest that suits it."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from geo_diloco import config
from geo_diloco.common.model_names import refuse_gguf
from geo_diloco.config.manifests import template_text
from geo_diloco.config.quantities import bytes_per_s, num_tokens, parse_flag
from geo_diloco.config.validation import shown
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import AboutSpec, LoraSpec, RunManifest, StopSpec
from geo_diloco.planning.data_keys import data_keys
from geo_diloco.planning.recipes.manifest_text import run_name, script_manifest_text, script_run_text
from geo_diloco.planning.request import RunRequest, given_with, option_flag
from geo_diloco.protocol.chain.plausibility import BATCH_FACTOR

if TYPE_CHECKING:
    from geo_diloco.data.index import FileList
    from geo_diloco.data.sources.advice import DataAdvice
    from geo_diloco.planning.recipes.capacity import ServerPlan
    from geo_diloco.planning.recipes.recipe import Recipe

LEARNERS_MAX = 10_000
SIZE_RANGE = (10**6, 8 * 10**9)
_RANGES = {
    "epochs": (1e-6, 10_000),
    "learning_rate": (1e-9, 10),
    "sequence_length": (2, 1 << 20),
    "lora_rank": (1, 1024),
    "gpus": (1, BATCH_FACTOR),
}
_NOT_FOR_SCRIPTS = (
    *("data", "own_data", "from_scratch", "learning_rate", "device", "sequence_length"),
    *("learners", "syncer_link", "uplink", "step_seconds", "gpus", "tokens", "schedule"),
)


@dataclass(frozen=True, kw_only=True)
class RunPlan:
    """A manifest, and what it was chosen for."""

    manifest: RunManifest
    """With its model resolved, which `text` only names."""
    to_toml: Callable[[RunManifest], str]
    parameters: int = 0
    """Of a script's or a factory's model."""
    measures_itself: bool = False
    """Whether a factory's model has held-out figures of its own."""
    recipe: Recipe | None = None
    """Present if the built-in loop trains the run, and the request `needs_recipe`."""
    servers: ServerPlan | None = None
    """Present with `recipe`. It has the founder alone, unless a number of learners needs more."""

    @property
    def text(self) -> str:
        """The manifest as commented TOML."""
        return self.to_toml(self.manifest)

    def as_written(self) -> RunManifest:
        """Return the manifest that `start` reads from `text`. Raises ManifestError."""
        return config.manifest_from_toml(self.text, source="init")


def check_request(request: RunRequest) -> None:
    """Refuse options that do not go together, before anything slow is loaded. Raises ConfigError."""
    if sum(map(bool, (request.model, request.size, request.from_run, request.factory))) > 1:
        raise ConfigError("--model, --size, --from and --factory each name the model; give one of them")
    _check_size(request)
    if request.model:
        refuse_gguf(request.model)
    given_with("--from", from_run=request.from_run, snapshot=request.snapshot)
    _check_script(request)
    data_keys(request)
    for name, (low, high) in _RANGES.items():
        value = getattr(request, name)
        if value is not None and not low <= value <= high:
            given = shown(value) if isinstance(value, int) else f"{value:g}"
            raise ConfigError(f"{option_flag(name)} {given}: give a number from {low:g} to {high:,}")
    _model_keys(request)
    _check_fleet(request)
    _tokens_of(request)
    has_data = request.data or request.own_data or request.epochs or request.tokens or request.sequence_length
    has_settings = request.device or request.schedule
    if request.choices and (request.own_data or not request.needs_recipe):
        raise ConfigError("--choices needs a run on a corpus; add --data, or score an export with `evaluate`")
    if request.factory and not request.script and (has_data or request.describes_fleet or has_settings):
        raise ConfigError(
            "--factory: your script has the data and device; of the other flags, only --learning-rate applies"
        )


def plan_run(
    request: RunRequest,
    note: Callable[[str], None] = lambda text: None,
    advice: DataAdvice | None = None,
    earlier: RunManifest | None = None,
    distinct_name: Callable[[str], str] = str,
) -> RunPlan:
    """Plan the run of a request whose `from_run` has been replaced by that run's model. Raises UserError.

    `note` gets what the user should know of the model and the data, and `advice` the doubts about the data.
    `earlier` has the settings of the run that `from_run` named. `distinct_name` sets the run's name apart from others.
    """
    check_request(request)
    if request.script:
        plan = _script_plan(request, note)
    elif request.factory:
        plan = _factory_plan(request.factory, request.learning_rate)
    elif request.needs_recipe:
        plan = _recipe_plan(request, note, advice, earlier)
    else:
        plan = RunPlan(manifest=config.manifest_from_toml(config.manifest_template()), to_toml=template_text)
    manifest = replace(plan.manifest, name=distinct_name(_name_of(plan.manifest, earlier)))
    files = request.choices or (earlier.evaluation.choices if earlier is not None else ())
    if files and plan.recipe is not None and not manifest.data.own:
        from geo_diloco.planning.recipes.questions import with_questions

        manifest = replace(manifest, evaluation=with_questions(manifest.evaluation, files, plan.recipe, note))
    about = AboutSpec() if request.public and request.needs_recipe else None
    if earlier is not None and (told := earlier.about) is not None:
        about = replace(told, data="")  # the card lists the earlier stage with its own data
    plan = replace(plan, manifest=replace(manifest, about=about, admission="open" if request.public else "token"))
    _check_rank(request, plan.as_written())  # nothing may be written that `start` would refuse
    return plan


def _name_of(manifest: RunManifest, earlier: RunManifest | None) -> str:
    """Name a later stage after the earlier one, without that one's number among this machine's runs."""
    if earlier is None:
        return manifest.name
    return re.sub(r"-run[0-9]+$", "", earlier.name)[:60] + ("-next" if manifest.data.chat is None else "-chat")


def mbit_of(request: RunRequest, name: str) -> float | None:
    """Return the option `uplink` or `syncer_link` in Mbit/s. Raises ConfigError."""
    rate = getattr(request, name)
    return None if rate is None else 8 * parse_flag(option_flag(name), rate, bytes_per_s) / 1e6


def parameters_of(request: RunRequest) -> int:
    """Return the option `size`. Raises ConfigError."""
    parameters = parse_flag("--size", request.size or "", num_tokens)
    if not SIZE_RANGE[0] <= parameters <= SIZE_RANGE[1]:
        raise ConfigError(f"--size {request.size}: give a number of parameters from 1M to 8B, such as 100M")
    return parameters


def _check_size(request: RunRequest) -> None:
    given_with("--size", size=request.size, tokenizer=request.tokenizer)
    if request.size is None:
        return
    parameters_of(request)
    for name in ("lora", "lora_rank", "revision", "script"):
        if getattr(request, name):
            raise ConfigError(f"{option_flag(name)} does not apply with --size, which makes a new model; leave it out")
    if not (request.data or request.tokenizer):
        raise ConfigError("--size trains a tokenizer on the corpus; add --data, or name one with --tokenizer")


def sources_of(request: RunRequest) -> list[FileList]:
    """List enough of the data to train a tokenizer on, for a request that names a model. Raises UserError."""
    from geo_diloco.data.sources.advice import DataAdvice
    from geo_diloco.models.pretrained import resolve_manifest
    from geo_diloco.planning.recipes.recipe import list_sources

    changes = {"model": _model_keys(request), "data": data_keys(request) | {"tokenizer": request.model}}
    manifest = resolve_manifest(config.changed_manifest(RunManifest(), changes, source="init"))
    return list_sources(manifest, lambda text: None, DataAdvice(wants_sample=True))[1]


def _tokens_of(request: RunRequest) -> int | None:
    if request.tokens is None:
        return None
    if request.epochs is not None:
        raise ConfigError("--tokens and --epochs each set the length of the run; give one of them")
    return parse_flag("--tokens", request.tokens, num_tokens)


def _check_script(request: RunRequest) -> None:
    metrics = {"maximize": request.maximize, "minimize": request.minimize}
    given_with("--script", script=request.script or None, **metrics, labels=request.labels)
    if None not in metrics.values():
        raise ConfigError("--maximize and --minimize each name the run's metric; give one of them")
    if "" in metrics.values():
        raise ConfigError("the metric's name is empty; give one that the script logs, such as reward")
    if not request.script:
        return
    for name in _NOT_FOR_SCRIPTS:
        if getattr(request, name):
            raise ConfigError(
                f"{option_flag(name)} does not apply with --script, which leaves training to you; leave it out"
            )


def _check_fleet(request: RunRequest) -> None:
    if request.learners is not None and not 1 <= request.learners <= LEARNERS_MAX:
        raise ConfigError(f"--learners {shown(request.learners)}: wanted a number from 1 to {LEARNERS_MAX}")
    if request.gpus and request.device == "cpu":
        raise ConfigError("--gpus and --device cpu describe different learners; give one of them")
    mbit_of(request, "syncer_link")
    mbit_of(request, "uplink")
    if request.step_seconds is None:
        return
    if not request.describes_fleet:
        raise ConfigError(
            "--step-seconds has no meaning without --uplink, --learners, --gpus or --syncer-link; add one of them"
        )
    if not 0.001 <= request.step_seconds <= 3600:
        raise ConfigError(f"--step-seconds {request.step_seconds:g}: give a number from 0.001 to 3600")


def _model_keys(request: RunRequest) -> dict[str, object]:
    if request.from_scratch and not (request.model or request.from_run or request.size):
        raise ConfigError("--from-scratch needs an architecture; add --model, or --size for a new one")
    return given_with(
        "--model",
        pretrained=request.from_run or request.model or request.size,
        from_scratch=request.from_scratch or None,
        revision=request.revision,
        lora=_lora_keys(request),
        labels=None if request.labels is None else [label.strip() for label in request.labels.split(",")],
    )


def _lora_keys(request: RunRequest) -> dict[str, float] | None:
    """A rank implies adapters, whose scale stays that of the default rank."""
    if request.lora_rank is None:
        return {} if request.lora else None
    return {"rank": request.lora_rank, "alpha": request.lora_rank * LoraSpec.alpha / LoraSpec.rank}


def _check_rank(request: RunRequest, manifest: RunManifest) -> None:
    lora = manifest.model.lora
    if lora is not None and request.lora_rank not in (None, lora.rank):
        raise ConfigError(
            f"--lora-rank {request.lora_rank}: the run continues an adapter of rank {lora.rank}",
            remedy="leave it out, or begin with that adapter's merged model",
        )


def _script_plan(request: RunRequest, note: Callable[[str], None]) -> RunPlan:
    model = {"factory": request.factory} if request.factory else _model_keys(request)
    if not model:
        raise ConfigError("--script needs a model; add --model, --from or --factory")
    script = {"maximize": request.maximize or "", "minimize": request.minimize or "", "epochs": request.epochs or 0.0}
    changes = {"model": model, "data": {"own": "script"}, "script": script}
    asked = config.changed_manifest(RunManifest(), changes, source="init")

    from geo_diloco.planning.recipes.recipe import script_recipe

    manifest, parameters = script_recipe(asked, note)
    named = replace(manifest, name=run_name(manifest.model))
    return RunPlan(manifest=named, to_toml=script_run_text, parameters=parameters)


def _factory_plan(factory: str, learning_rate: float | None) -> RunPlan:
    from geo_diloco.planning.recipes.recipe import factory_recipe

    manifest, parameters, measures = factory_recipe(factory, learning_rate)
    return RunPlan(manifest=manifest, to_toml=script_manifest_text, parameters=parameters, measures_itself=measures)


def _recipe_plan(
    request: RunRequest, note: Callable[[str], None], advice: DataAdvice | None, earlier: RunManifest | None
) -> RunPlan:
    from geo_diloco.planning.recipes.presets import demo_model_config
    from geo_diloco.planning.recipes.recipe import RecipeOptions, make_recipe

    changes = {"model": _model_keys(request) or {"config": demo_model_config()}, "data": data_keys(request)}
    asked = config.changed_manifest(RunManifest(), changes, source="init")
    wishes = RecipeOptions(
        epochs=request.epochs,
        tokens=_tokens_of(request),
        gpus=request.gpus,
        learning_rate=request.learning_rate,
        sequence_length=request.sequence_length,
        has_weights=bool(request.weight),
        own_data=request.own_data,
        learners=request.learners or 1,
        schedule=request.schedule,
        earlier=earlier,
    )
    on_gpu = request.device == "cuda" or bool(request.gpus)
    recipe = make_recipe(asked.model, asked.data, on_gpu=on_gpu, note=note, wishes=wishes, advice=advice)
    if wishes.tokens is not None and not recipe.steps_per_learner:
        raise ConfigError(
            f"--tokens {request.tokens}: that is less than one step of each learner",
            remedy="give the whole count, or add a unit, as in 20M or 100B",
        )
    return _plan_of(_servers_of(recipe, request))


def _plan_of(servers: ServerPlan) -> RunPlan:
    from geo_diloco.planning.recipes.recipe import to_toml

    recipe = servers.recipe
    manifest = replace(recipe.adaptive_manifest(), name=run_name(recipe.manifest.model))
    if recipe.is_endless:
        manifest = replace(manifest, stop=StopSpec())
    return RunPlan(manifest=manifest, to_toml=partial(to_toml, recipe), recipe=recipe, servers=servers)


def _servers_of(recipe: Recipe, request: RunRequest) -> ServerPlan:
    """Fit the codecs, the interval and the fragments to the learners' uplinks, and then to the servers."""
    from geo_diloco.models.builder import run_layout
    from geo_diloco.planning.recipes.capacity import ServerPlan, fit_fragments, fit_servers, fit_uplink

    seconds = request.step_seconds or recipe.guess_step_seconds()
    if uplink_mbit := mbit_of(request, "uplink"):
        recipe = fit_uplink(recipe, uplink_mbit, seconds)
    if request.describes_fleet:
        recipe = fit_fragments(recipe, uplink_mbit or math.inf, seconds)
    link_mbit = mbit_of(request, "syncer_link") or math.inf
    alone = ServerPlan(recipe=recipe, layout=run_layout(recipe.manifest), step_seconds=seconds, link_mbit=link_mbit)
    return fit_servers(alone) if request.learners and not alone.is_brief else alone
