"""Parse the arms of a comparison: a training method and its settings.

    decoupled:quorum=1,kappa=0,codec_up=int8        diloco:H=48        data-parallel:learning_rate=3e-3

Keys are manifest settings, or the paper's symbols for them, and omitted settings are the demo's. Each arm is validated
as a run manifest, so it cannot use settings that a real run would refuse. Two keys are not manifest settings: `links`
multiplies all link rates (`inf` also removes their delay), and `faults=off` ignores the fault plan.
"""

from __future__ import annotations

import math
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, get_args

from geo_diloco.config import changed_manifest
from geo_diloco.config.validation import nearest, shown
from geo_diloco.errors import ConfigError, ManifestError
from geo_diloco.manifest import EvalSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.models.digits import digits_missing
from geo_diloco.planning.recipes.presets import ModelName, preset_manifest

ArmKind = Literal["decoupled", "diloco", "data-parallel", "elastic-data-parallel"]
DEFAULT_ARMS = ("decoupled", "diloco", "data-parallel")

_INNER = {key: ("inner", key) for key in ("learning_rate", "schedule", "schedule_by", "warmup_steps", "final_share")}
_BETAS = ("beta1", "beta2")
"""Separate keys for the manifest's pair `betas`."""
_INNER |= {key: ("inner", key) for key in (*_BETAS, "optimizer")}
_INNER |= {"batch_size": ("data", "batch_size"), "sequences": ("evaluation", "sequences")}
_OUTER = {"eta": ("outer", "eta"), "mu": ("outer", "mu"), "interval_steps": ("sync", "interval_steps")}
_SYNC_KEYS = (
    "num_fragments",
    "overlap_steps",
    "quorum",
    "grace",
    "grace_gamma",
    "staleness_max",
    "kappa",
    "carry_cap",
    "late_form",
    "merge",
    "merge_embeddings",
    "token_weights",
    "weigh_absent",
    "defences",
    "rounds_in_flight_max",
)
_CODEC_KEYS = {
    "codec_up": ("codec_up", "name"),
    "codec_down": ("codec_down", "name"),
    "block_up": ("codec_up", "block"),
    "block_down": ("codec_down", "block"),
    "density_up": ("codec_up", "density"),
    "density_down": ("codec_down", "density"),
}
_MOMENTUM_LIMIT = {"gain_max": ("outer", "gain_max")}
_KEYS: dict[ArmKind, dict[str, tuple[str, str]]] = {
    "data-parallel": _INNER,
    "elastic-data-parallel": _INNER,
    "diloco": _INNER | _OUTER,
    "decoupled": _INNER | _OUTER | _MOMENTUM_LIMIT | {key: ("sync", key) for key in _SYNC_KEYS} | _CODEC_KEYS,
}
"""For each kind of arm, the allowed keys and their manifest section and field."""
TEXT_MAX = 1000
_LINKS = "links"
_LINKS_RANGE = (1e-6, 1e6)
_SYMBOLS = {
    "H": "interval_steps",
    "K": "quorum",
    "cap": "carry_cap",
    "P": "num_fragments",
    "S_max": "staleness_max",
    "gamma": "grace_gamma",
    "lr": "learning_rate",
    "tau": "overlap_steps",
}
_ARM_SECTION = "arm"
"""The section for the settings that are not part of the manifest: `links` and `faults`."""
_SWITCH = {"on": True, "off": False}


@dataclass(frozen=True, kw_only=True)
class Arm:
    """A training method with its settings. `text` is the `--arm` argument as given."""

    text: str
    kind: ArmKind
    manifest: RunManifest
    links: float = 1.0
    """Factor on the fleet's link rates."""
    under_faults: bool = True
    """Whether the fault plan applies to this arm."""

    def seeded(self, seed: int) -> RunManifest:
        """Return the manifest with `seed` choosing the initial weights, the data order and the held-out documents."""
        model, data = replace(self.manifest.model, seed=seed), replace(self.manifest.data, seed=seed)
        return replace(self.manifest, model=model, data=data)


def base_manifest(
    *, num_learners: int, tokens: int, lockstep: bool, model: ModelName = "dense", seconds: float | None = None
) -> RunManifest:
    """Return the model's preset manifest, with a budget and at least one data share per learner.

    `tokens` is rounded to a whole number of inner steps of all learners. `seconds` sets a budget of virtual time
    instead. Raises `ConfigError` if the model's training data is not installed.
    """
    if model == "vit" and (missing := digits_missing()):
        raise ConfigError(f"--model vit: {missing}")
    preset = preset_manifest(model)
    tokens_per_step = preset.rules().tokens_per_step * num_learners
    stop = StopSpec(tokens=max(1, round(tokens / tokens_per_step)) * tokens_per_step)
    sync = preset.sync
    if lockstep:
        sync = replace(sync, lockstep=True, quorum=num_learners, overlap_steps=SyncSpec.overlap_steps)
    return replace(
        preset,
        name="simulated",
        sync=sync,
        data=replace(preset.data, num_shares=max(preset.data.num_shares, num_learners)),
        stop=stop if seconds is None else StopSpec(minutes=seconds / 60),
        evaluation=EvalSpec(every_seconds=0.0, sequences=preset.evaluation.sequences),
    )


def arms_from(texts: Sequence[str], base: RunManifest, *, num_learners: int) -> tuple[Arm, ...]:
    """Parse `--arm` arguments. Raise a `ConfigError` that names the arm and the allowed values if one is invalid."""
    for text in texts:
        if len(text) > TEXT_MAX:
            raise ConfigError(f"--arm {text[:60]}...: {len(text)} characters; the limit is {TEXT_MAX}")
        if texts.count(text) > 1:
            raise ConfigError(f"--arm {text}: given {texts.count(text)} times; give it once, with several seeds")
    return tuple(_arm(text, base, num_learners) for text in texts)


def with_ideal_arm(arms: tuple[Arm, ...], base: RunManifest) -> tuple[Arm, ...]:
    """Append data-parallel training on an ideal network, with the first arm's optimizer, unless an arm already is."""
    if any(arm.kind == "data-parallel" and arm.links == math.inf for arm in arms):
        return arms
    settings = arms[0].text.partition(":")[2].split(",")
    shared = [each for each in settings if _SYMBOLS.get(key := each.partition("=")[0], key) in _INNER]
    return (*arms, _arm(f"data-parallel:{','.join([*shared, 'links=inf', 'faults=off'])}", base, base.sync.quorum))


def _arm(text: str, base: RunManifest, num_learners: int) -> Arm:
    name, _, settings = text.partition(":")
    kinds: dict[str, ArmKind] = {kind: kind for kind in get_args(ArmKind)}
    if name not in kinds:
        near = nearest(name, kinds)
        hint = f"did you mean {near}?" if near else f"allowed are {', '.join(kinds)}"
        raise ConfigError(f"--arm {text}: {shown(name)} is no known arm; {hint}")
    kind = kinds[name]
    changes: dict[str, dict[str, Any]] = {}
    for setting in settings.split(",") if settings else []:
        section, key, value = _setting(setting, text, kind)
        if key in changes.setdefault(section, {}):
            raise ConfigError(f"--arm {text}: {key} is given twice; give it once")
        changes[section][key] = value
    arm_settings = changes.pop(_ARM_SECTION, {})
    links, under_faults = _links(arm_settings, text), arm_settings.get("faults", True)
    if not isinstance(under_faults, bool):
        raise ConfigError(f"--arm {text}: faults = {shown(under_faults)}; allowed is on or off")
    inner = changes.get("inner", {})
    if set(_BETAS) & set(inner):
        inner["betas"] = [inner.pop(key, given) for key, given in zip(_BETAS, base.inner.betas, strict=True)]
    try:
        manifest = changed_manifest(base, changes, source=f"--arm {text}")
    except ManifestError as exc:
        raise ConfigError(str(exc)) from exc
    _check_quorum(manifest, text, num_learners)
    return Arm(text=text, kind=kind, manifest=manifest, links=links, under_faults=under_faults)


def _links(given: dict[str, Any], text: str) -> float:
    links = given.get(_LINKS, 1.0)
    low, high = _LINKS_RANGE
    is_number = isinstance(links, int | float) and not isinstance(links, bool)
    if not is_number or not (low <= links <= high or links == math.inf):
        raise ConfigError(f"--arm {text}: links = {shown(links)}; allowed is a number from {low:g} to {high:g}, or inf")
    return float(links)


def _setting(setting: str, text: str, kind: ArmKind) -> tuple[str, str, Any]:
    """Parse `key=value` into a manifest section, a field name and a value."""
    written, equals, value = setting.partition("=")
    known = _KEYS[kind] | {key: (_ARM_SECTION, key) for key in (_LINKS, "faults")}
    key = _SYMBOLS.get(written, written)
    if not equals:
        raise ConfigError(f"--arm {text}: {shown(setting)} is not a setting; write key=value, separated by commas")
    if key not in known:
        near = nearest(written, known)
        hint = f"did you mean {near}?" if near else f"allowed are {', '.join(sorted(known))}"
        raise ConfigError(f"--arm {text}: {shown(written)} is no known key of {kind}; {hint}")
    section, name = known[key]
    return section, name, _value(value)


def _value(text: str) -> Any:
    """Parse a TOML value. `on` and `off` are booleans, and anything else that is not TOML is a string."""
    if text in _SWITCH:
        return _SWITCH[text]
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except (ValueError, RecursionError):  # a number of thousands of digits is a plain ValueError
        return text


def _check_quorum(manifest: RunManifest, text: str, num_learners: int) -> None:
    quorum = manifest.sync.quorum
    if quorum > num_learners:
        raise ConfigError(
            f"--arm {text}: quorum = {quorum}; allowed is a whole number from 1 to {num_learners}, all learners"
        )
    if manifest.sync.lockstep and quorum != num_learners:
        raise ConfigError(
            f"--arm {text}: quorum = {quorum}; allowed is {num_learners} in lockstep, where a learner that "
            "missed a round would wait forever"
        )
