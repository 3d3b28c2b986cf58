"""Parse and validate run manifests, from a user's TOML or a peer's canonical JSON.

`manifest.RunManifest` defines the fields; this module defines their allowed values and combinations. The pydantic
models are generated from the dataclasses, so names, types and defaults are declared once, and both inputs get the same
checks. The limits are not annotations of the dataclasses, because `--help` would then have to import pydantic.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from importlib import resources
from pathlib import Path
from string import Template
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, create_model

from geo_diloco.common.confinement import check_name, why_not_on_windows
from geo_diloco.config.validation import FILE_BYTES_MAX, named, parse_toml, read_toml, sentence, shown
from geo_diloco.errors import ManifestError
from geo_diloco.manifest import (
    APP_FORMS,
    CHAT_REVISION,
    CODEC_CHOICES_MAX,
    FORMAT_VERSION,
    ROW_CONDITION,
    SOURCES_MAX,
    TOKEN_IDS_MAX,
    WEIGHT_MAX,
    AboutSpec,
    AdaptiveSpec,
    Asset,
    ChatSpec,
    CodecSpec,
    DataSpec,
    ElectionSpec,
    EvalSpec,
    InnerSpec,
    LoraSpec,
    ModelSpec,
    OuterSpec,
    PeerId,
    RowSpec,
    RunManifest,
    ScriptSpec,
    SourceSpec,
    StopSpec,
    SyncSpec,
    keys_naming_code,
    stored_form,
)
from geo_diloco.manifest.codec_defaults import with_codec_defaults
from geo_diloco.manifest.codecs import CODEC_NAMES_TEXT, DENSITY_MAX, DENSITY_MIN
from geo_diloco.manifest.templates import PATH_KEYS_MAX, SYNTAX, parse_template
from geo_diloco.migrations.plans import with_plan_fields
from geo_diloco.protocol.amendments import AMENDABLE

_COUNT_MAX = 1 << 62
_SEED = {"ge": 0, "le": (1 << 63) - 1}
_SHARE = {"ge": 0.0, "le": 1.0}
_NOT_EMPTY = {"min_length": 1, "max_length": 4096}
_ASSET_NAME = r"^[a-z]{1,20}(/[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}){1,2}$"
_STORES_ANY_NAME = sys.platform not in ("win32", "darwin")
SET_BY_START = ("founder", "nonce", "wire_version", "assets", "tls", "token_key", "plans_for_usual_fleet")
CHOICE_FILES_MAX = 7
LABELS_MAX = 4096
DESCRIPTIONS_MAX = 1024
_TEMPLATES = ("system", "prompt", "answer", "text")
_PATHS = ("each", "best", "text_field", "prompt_field", "answer_field")
_NAME_LISTS = ("option_fields", "context_fields", "untrained_if", "end_tokens")
_LINK = {"pattern": r"^(https?://[^\s<>]{1,300})?$", "description": "a URL that begins with https:// or http://"}
_METRIC = {"max_length": 100, "description": 'a logged name of up to 100 characters, such as "reward"'}
_SOURCE_LIMITS: dict[str, dict[str, Any]] = {
    **dict.fromkeys(("source", "text_field", "messages_field", "prompt_field", "answer_field"), _NOT_EMPTY),
    "encoding": {"min_length": 1, "max_length": 40},
    "keep_rows": {"strict": False, "max_length": 64, "description": 'a list of conditions such as "label=true"'},
    "exclude": {"strict": False, "max_length": 4096, "description": "a list of up to 4,096 paths within the source"},
    "ignored_fields": {"strict": False, "max_length": 64, "description": "a list of up to 64 field names"},
    "rows": {
        "strict": False,
        "max_length": DESCRIPTIONS_MAX,
        "description": "tables [[data.rows]] with the keys that docs/reference/rows.md lists",
    },
}

_LIMITS: dict[type, dict[str, dict[str, Any]]] = {
    ModelSpec: {
        "factory": {"pattern": r"^[A-Za-z_][\w.]*:[A-Za-z_]\w*$", "description": 'text of the form "module:function"'},
        "pretrained": _NOT_EMPTY,
        "revision": _NOT_EMPTY,
        "architecture": {"pattern": r"^[A-Za-z]\w{0,99}$", "description": "the name of a class in transformers"},
        "labels": {"strict": False, "max_length": LABELS_MAX, "description": f"a list of up to {LABELS_MAX} names"},
        "stored_vocab_size": {"ge": 1, "le": _COUNT_MAX},
        "seed": _SEED,
    },
    LoraSpec: {
        "rank": {"ge": 1, "le": 1024},
        "alpha": {"gt": 0.0, "le": 1e6},
        "dropout": {"ge": 0.0, "lt": 1.0},
        "target_modules": {
            "strict": False,
            "max_length": 64,
            "description": 'a list of up to 64 module names such as "q_proj"; leave it out for all linear layers',
        },
        "token_ids": {"strict": False, "max_length": TOKEN_IDS_MAX, "description": "a list of token ids"},
        "adapter": _NOT_EMPTY,
        "adapter_revision": _NOT_EMPTY,
    },
    ChatSpec: {
        "template": _NOT_EMPTY,
        "packing": {"description": "true or false"},
        "revision": {"ge": 0, "le": CHAT_REVISION},
    },
    RowSpec: {
        **{key: {"min_length": 1, "max_length": 1 << 16} for key in _TEMPLATES},
        **dict.fromkeys(_PATHS, _NOT_EMPTY),
        **{key: {"strict": False, "max_length": 64} for key in _NAME_LISTS},
        "files": {"strict": False},
    },
    SourceSpec: {**_SOURCE_LIMITS, "weight": {"ge": 0.0, "le": WEIGHT_MAX}},
    DataSpec: {
        "accept": {"strict": False, "max_length": 16, "description": "a list of the names in docs/guides/data.md"},
        **_SOURCE_LIMITS,
        "bos": {"description": "true or false"},
        "end_token": {"ge": 0, "lt": 1 << 29, "description": "a token id"},
        "mix": {
            "strict": False,
            "max_length": SOURCES_MAX,
            "description": f"up to {SOURCES_MAX} tables [[data.mix]], each with a source and a weight from 0 to 1e6",
        },
        "tokenizer": _NOT_EMPTY,
        "sequence_length": {"ge": 2, "le": 1 << 20},
        "num_shares": {"ge": 1, "le": 100_000},
        "leased_shares": {"ge": 0, "le": 100_000},
        "test_source": _NOT_EMPTY,
        "heldout_share": {"gt": 0.0, "le": 0.5},
        "seed": _SEED,
    },
    InnerSpec: {
        "betas": {"strict": False, "description": "two numbers, each at least 0 and below 1"},
        "weight_decay": {"ge": 0.0, "le": 10.0},
        "gradient_clip": {"ge": 0.0, "le": 1e6},
        "warmup_steps": {"ge": 0, "le": 10_000_000},
        "final_share": _SHARE,
        "z_loss": _SHARE,
    },
    SyncSpec: {
        "num_fragments": {"ge": 1, "le": 1024},
        "split_above": {"ge": 0, "le": _COUNT_MAX},
        "buffers": {"description": 'a list of buffer names such as "running_mean"; leave it out to detect them'},
        "overlap_steps": {"ge": 0, "le": 1_000_000},
        "staleness_max": {"ge": 0, "le": 10_000},
        "kappa": _SHARE,
        "carry_cap": {"gt": 0.0, "le": 1e6},
        "rounds_in_flight_max": {"ge": 1, "le": 1024},
    },
    AboutSpec: {
        "description": {"max_length": 1000},
        "owner": {"max_length": 200},
        "data": {"max_length": 1000},
        "license": {"pattern": r"^[\w.+-]{0,64}$", "description": 'an identifier such as "apache-2.0"'},
        "link": _LINK,
        "model_url": _LINK,
    },
    ScriptSpec: {"maximize": _METRIC, "minimize": _METRIC, "epochs": {"ge": 0.0, "le": 10_000}},
    EvalSpec: {"questions": {"ge": 1, "le": 100_000}},
    OuterSpec: {"gain_max": {"ge": 0.0, "le": 1e6}},
    CodecSpec: {"block": {"ge": 16, "le": 4096}, "density": {"ge": DENSITY_MIN, "le": DENSITY_MAX}},
    ElectionSpec: {"lease_seconds": {"ge": 1.0, "le": 300.0}, "electors": {"ge": 1, "le": 7}},
}
"""The limits of the settings that can't be amended. The others are declared in `Changes`."""
_STRICT = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False, protected_namespaces=())


def _limits_of(spec: type) -> dict[str, Mapping[str, Any]]:
    amendable = {name: each.limits for name, each in AMENDABLE.items() if _SECTIONS.get(each.section) is spec}
    return {**_LIMITS.get(spec, {}), **{name: limits for name, limits in amendable.items() if limits}}


def _section(spec: type) -> type[BaseModel]:
    """Build the strict pydantic model for one of the manifest's dataclasses."""
    types = typing.get_type_hints(spec)
    if spec is ModelSpec:
        types["lora"] = _section(LoraSpec)
        types["frozen"] = typing.Annotated[tuple[str, ...], Field(strict=False, max_length=256)] | None
    if spec is DataSpec:
        types["chat"] = _section(ChatSpec)
        types["mix"] = tuple[_section(SourceSpec), ...]  # type: ignore[misc]
    if spec in (DataSpec, SourceSpec):
        types["rows"] = tuple[_section(RowSpec), ...]  # type: ignore[misc]
    if spec is EvalSpec:
        prompt = typing.Annotated[str, Field(min_length=1, max_length=2000)]
        types["prompts"] = typing.Annotated[tuple[prompt, ...], Field(strict=False, max_length=8)]
        types["choices"] = typing.Annotated[tuple[prompt, ...], Field(strict=False, max_length=CHOICE_FILES_MAX)]
    if spec is AdaptiveSpec:
        types["betas"] = typing.Annotated[tuple[float, float], Field(strict=False)] | None
    if spec is SyncSpec:
        types["buffers"] = typing.Annotated[tuple[str, ...], Field(strict=False)] | None
    limits = _limits_of(spec)
    fields: dict[str, Any] = {}
    for field in dataclasses.fields(spec):
        limit = limits.get(field.name, {})
        if field.default_factory is not dataclasses.MISSING:
            fields[field.name] = (types[field.name], Field(default_factory=field.default_factory, **limit))
        else:
            fields[field.name] = (types[field.name], Field(default=field.default, **limit))
    return create_model(spec.__name__, __config__=_STRICT, **fields)


_SECTIONS: dict[str, type] = {
    "model": ModelSpec,
    "data": DataSpec,
    "inner": InnerSpec,
    "sync": SyncSpec,
    "outer": OuterSpec,
    "stop": StopSpec,
    "evaluation": EvalSpec,
    "election": ElectionSpec,
}
_LEGS = ("up", "up_choices", "down")
_NAME: dict[str, Any] = {
    "pattern": r"^\S[^\x00-\x1f\x7f]{0,79}$",
    "description": "one line of 1 to 80 printable characters",
}


def _file_model() -> type[BaseModel]:
    """Build the pydantic model for a whole manifest file."""
    codec = _section(CodecSpec)
    leg = (codec, Field(default_factory=codec))
    codec_list: Any = tuple[codec, ...]  # type: ignore[valid-type]
    description = f'up to {CODEC_CHOICES_MAX} codecs such as {{ name = "int8", block = 64 }}: {CODEC_NAMES_TEXT}'
    choices = (codec_list, Field(default=(), strict=False, max_length=CODEC_CHOICES_MAX, description=description))
    legs = create_model("Legs", __config__=_STRICT, up=leg, up_choices=choices, down=leg)
    fields: dict[str, Any] = {
        "name": (str, Field(default="run", **_NAME)),
        "admission": (Literal["open", "token"], RunManifest.admission),
    }
    for key, spec in _SECTIONS.items():
        model = _section(spec)
        fields[key] = (model, Field(default_factory=model))
    fields["about"] = (_section(AboutSpec), None)
    fields["adaptive"] = (_section(AdaptiveSpec) | None, None)
    fields["script"] = (_section(ScriptSpec), None)
    fields["codec"] = (legs, Field(default_factory=legs))
    return create_model("Manifest", __config__=_STRICT, **fields)


_Manifest = _file_model()


def load_manifest(path: Path) -> RunManifest:
    """Read and validate a manifest file.

    Args:
        path: A TOML file, such as the one that `geo-diloco init` writes.

    Returns:
        The manifest, with defaults for the keys that the file omits. `found` adds the founder's key and the nonce.

    Raises:
        ManifestError: If the file is unreadable or invalid. The message names the key and its allowed values.

    Example:
        ```python
        manifest = geo_diloco.load_manifest(Path("run.toml"))
        print(manifest.sync.interval_steps)
        ```
    """
    return _from_toml(read_toml(path, ManifestError), str(path))


def manifest_from_toml(text: str, *, source: str = "manifest") -> RunManifest:
    """Parse and validate a manifest from TOML text. Error messages refer to the text as `source`."""
    return _from_toml(parse_toml(text, source, ManifestError), source)


def _from_toml(values: Mapping[str, Any], source: str) -> RunManifest:
    manifest = _from_values(values, source=source, founded=False)
    return with_codec_defaults(RunManifest(), manifest, set(_dotted_keys(values)))


def _dotted_keys(values: Mapping[str, Any]) -> Iterator[str]:
    for key, value in values.items():
        yield key
        if isinstance(value, Mapping):
            yield from (f"{key}.{inner}" for inner in _dotted_keys(value))


def manifest_from_bytes(canonical: bytes, *, is_new: bool = False) -> RunManifest:
    """Parse and validate the manifest of a founded run, from a peer or from disk. Raises ManifestError.

    The bytes must be canonical, so that the run id is the hash of exactly what was parsed. Asset names must be
    portable in a run that `is_new`, and in any run on Windows and macOS.
    """
    source = "the run's manifest"
    if len(canonical) > FILE_BYTES_MAX:
        raise ManifestError(
            f"{source}: the manifest has {len(canonical)} bytes, but at most {FILE_BYTES_MAX} are allowed"
        )
    try:
        values = json.loads(canonical)
    except (ValueError, RecursionError) as exc:
        raise ManifestError(f"{source}: not JSON ({type(exc).__name__}); fetch it again, or from another peer") from exc
    if not isinstance(values, dict):
        raise ManifestError(f"{source}: expected a JSON object, found a {type(values).__name__}")
    version = values.pop("wire_version", None)
    if version != FORMAT_VERSION or isinstance(version, bool):
        raise ManifestError(
            f"{source}: wire_version = {shown(version)}; this software speaks {FORMAT_VERSION}: "
            "install the release of geo_diloco that the founder runs"
        )
    identity = {key: values.pop(key, None) for key in ("founder", "nonce")}
    for key, num_digits in (("founder", 64), ("nonce", 32)):
        value = identity[key]
        if not isinstance(value, str) or not re.fullmatch(rf"[0-9a-f]{{{num_digits}}}", value):
            raise ManifestError(f"{source}: {key} = {shown(value)}; allowed are {num_digits} hexadecimal digits")
    legs = {leg: values.pop(f"codec_{leg}") for leg in _LEGS if f"codec_{leg}" in values}
    assets = _assets_from(values.pop("assets", []), source)
    if is_new or not _STORES_ANY_NAME:
        _check_portable(assets, source)
    tls, token_key = values.pop("tls", False) is True, values.pop("token_key", "")
    if not isinstance(token_key, str) or not re.fullmatch(r"([0-9a-f]{64})?", token_key):
        raise ManifestError(f"{source}: token_key = {shown(token_key)}; allowed are 64 hexadecimal digits")
    plans_for_usual_fleet = values.pop("plans_for_usual_fleet", False) is True
    manifest = dataclasses.replace(_from_values(values | {"codec": legs}, source=source, founded=True), assets=assets)
    manifest = dataclasses.replace(manifest, founder=PeerId(str(identity["founder"])), nonce=str(identity["nonce"]))
    manifest = dataclasses.replace(manifest, tls=tls, token_key=token_key, plans_for_usual_fleet=plans_for_usual_fleet)
    if manifest.canonical_bytes() != canonical:
        raise ManifestError(f"{source}: not in canonical form; fetch it again, or from another peer")
    return with_plan_fields(manifest)


class _Asset(BaseModel):
    model_config = _STRICT

    name: Annotated[str, Field(pattern=_ASSET_NAME), AfterValidator(check_name)]
    digest: str = Field(pattern=r"^[0-9a-f]{64}$")
    size: int = Field(ge=0, le=1 << 40)


class _Assets(BaseModel):
    assets: list[_Asset] = Field(max_length=256)


def _assets_from(values: object, source: str) -> tuple[Asset, ...]:
    try:
        return tuple(_spec_from(each, Asset) for each in _Assets.model_validate({"assets": values}).assets)
    except ValidationError as exc:
        raise ManifestError(f"{source}: assets = {shown(values)}; allowed are up to 256 plain file names") from exc


def _check_portable(assets: tuple[Asset, ...], source: str) -> None:
    """Raise ManifestError unless Windows and macOS can store every asset and its folders under their own names."""
    spellings: dict[str, str] = {}
    for asset in assets:
        parts = asset.name.split("/")
        for depth, part in enumerate(parts, start=1):
            path = "/".join(parts[:depth])
            first = spellings.setdefault(path.lower(), path)
            problem = why_not_on_windows(part)
            if problem is None and first != path:
                problem = f"differs from assets/{first} only in case, which Windows and macOS ignore"
            if problem is None:
                continue
            raise ManifestError(
                f"{source}: assets/{path} {problem}", remedy="the run's owner must rename it and start a new run"
            )


def changed_manifest(base: RunManifest, changes: Mapping[str, Any], *, source: str) -> RunManifest:
    """Return `base` with `changes` applied and validated. Raises ManifestError, which names `source`.

    `changes` is nested by section like a manifest file, except that `[codec.up]` is written `codec_up`.
    """
    values = stored_form(dataclasses.replace(base, data=dataclasses.replace(base.data, leased_shares=0)))
    for section, given in changes.items():
        if section in ("codec_up", "codec_down") and given.get("name", "sparse") != "sparse":
            values[section].pop("density", None)
        values[section] = values.get(section, {}) | given if isinstance(given, Mapping) else given
    for key in SET_BY_START:
        values.pop(key, None)
    legs = {leg: values.pop(f"codec_{leg}") for leg in _LEGS}
    changed = _from_values(values | {"codec": legs}, source=source, founded=bool(base.founder))
    return with_codec_defaults(base, changed, {key.replace("codec_", "codec.") for key in _dotted_keys(changes)})


def manifest_template() -> str:
    """Return the text of a commented example manifest, for the demo's byte-level Llama."""
    return template_text(RunManifest())


def template_text(manifest: RunManifest) -> str:
    """Return the text of the example manifest, with this one's name and admission."""
    template = resources.files("geo_diloco.config").joinpath("run_template.toml").read_text(encoding="utf-8")
    return Template(template).substitute(name=json.dumps(manifest.name), admission=json.dumps(manifest.admission))


def _from_values(values: Mapping[str, Any], *, source: str, founded: bool) -> RunManifest:
    for key in SET_BY_START:
        if key in values:
            raise ManifestError(f"{source}: {key} = {shown(values[key])}; remove this key, because `start` sets it")
    try:
        parsed: Any = _Manifest.model_validate(dict(values))
    except ValidationError as exc:
        raise ManifestError(f"{source}: {sentence(exc, _Manifest)}") from exc
    except RecursionError as exc:
        raise ManifestError(f"{source}: nested too deeply; allowed are a few levels") from exc
    _adapt_defaults(parsed)
    sections = {key: _spec_from(getattr(parsed, key), spec) for key, spec in _SECTIONS.items()}
    manifest = RunManifest(
        name=parsed.name,
        admission=parsed.admission,
        codec_up=_spec_from(parsed.codec.up, CodecSpec),
        codec_up_choices=tuple(_spec_from(each, CodecSpec) for each in parsed.codec.up_choices),
        codec_down=_spec_from(parsed.codec.down, CodecSpec),
        about=parsed.about and _spec_from(parsed.about, AboutSpec),
        adaptive=parsed.adaptive and _spec_from(parsed.adaptive, AdaptiveSpec),
        script=parsed.script and _spec_from(parsed.script, ScriptSpec),
        **sections,
    )
    for key, value, allowed in _conflicts(manifest, founded=founded):
        raise ManifestError(f"{source}: {named(key)} = {shown(value)}; allowed is {allowed}")
    return manifest


def _adapt_defaults(parsed: Any) -> None:
    """Adjust the defaults of omitted keys, so that they do not conflict with the values that the user gave."""

    def default(section: BaseModel, key: str, value: object) -> None:
        if key not in section.model_fields_set:
            setattr(section, key, value)

    data, sync = parsed.data, parsed.sync
    default(data, "tokenizer", parsed.model.pretrained or data.tokenizer)
    if parsed.script is not None:
        default(data, "own", "script")
        default(parsed.inner, "schedule", "constant")
        default(parsed.inner, "warmup_steps", 0)
    positions = (parsed.model.config or {}).get("max_position_embeddings")
    if isinstance(positions, int) and positions >= 2:
        default(data, "sequence_length", min(data.sequence_length, positions))
    # A grace window that is sized by the overlap lasts at most one step, so distant learners miss it.
    default(sync, "overlap_steps", min(sync.overlap_steps, sync.interval_steps - 1) if sync.lockstep else 0)
    if sync.lockstep:
        default(sync, "num_fragments", min(sync.num_fragments, sync.interval_steps))


def _spec_from(parsed: BaseModel, spec: type) -> Any:
    values = {field.name: getattr(parsed, field.name) for field in dataclasses.fields(spec)}
    if values.get("lora") is not None:
        values["lora"] = _spec_from(values["lora"], LoraSpec)
    if "rows" in values:
        values["rows"] = tuple(_spec_from(each, RowSpec) for each in values["rows"])
    if spec is DataSpec:
        values["chat"] = values["chat"] and _spec_from(values["chat"], ChatSpec)
        values["mix"] = tuple(_spec_from(each, SourceSpec) for each in values["mix"])
    return spec(**values)


def _conflicts(manifest: RunManifest, *, founded: bool) -> Iterator[tuple[str, Any, str]]:
    """Yield (key, value, what is allowed) for each value that conflicts with another setting."""
    if not manifest.name.isprintable():  # it will be in the invite, and on other people's terminals
        yield "name", manifest.name, "one line of 1 to 80 printable characters"
    yield from _model_conflicts(manifest, founded=founded)
    yield from _data_conflicts(manifest, founded=founded)
    yield from _script_conflicts(manifest)
    for i, beta in enumerate(manifest.inner.betas):
        if not 0 <= beta < 1:
            yield f"inner.betas[{i}]", beta, "a number that is at least 0 and below 1"
    if manifest.inner.schedule_by == "own" and not manifest.stop.tokens:
        yield "inner.schedule_by", manifest.inner.schedule_by, '"own" only with a token budget: set stop.tokens'
    sync = manifest.sync
    if sync.overlap_steps >= sync.interval_steps:
        yield "sync.overlap_steps", sync.overlap_steps, f"less than sync.interval_steps ({sync.interval_steps})"
    if sync.lockstep and sync.num_fragments > sync.interval_steps:
        wanted = f"at most sync.interval_steps ({sync.interval_steps}) in lockstep, which syncs one fragment per step"
        yield "sync.num_fragments", sync.num_fragments, wanted
    if 0 < manifest.outer.gain_max < 1:
        yield "outer.gain_max", manifest.outer.gain_max, "0 (no limit), or a number of at least 1"
    if manifest.election.electors % 2 == 0:
        yield (
            "election.electors",
            manifest.election.electors,
            "1, 3, 5 or 7: an even number tolerates no additional failure",
        )
    if manifest.codec_up_choices and sync.lockstep:
        yield (
            "codec.up_choices",
            [c.name for c in manifest.codec_up_choices],
            "nothing in lockstep, which must not depend on link speed",
        )
    legs = [
        ("up", manifest.codec_up),
        *((f"up_choices[{i}]", each) for i, each in enumerate(manifest.codec_up_choices)),
    ]
    for leg, codec in (*legs, ("down", manifest.codec_down)):
        if codec.block & (codec.block - 1):
            yield f"codec.{leg}.block", codec.block, "a power of two from 16 to 4096"
        if codec.name != "sparse" and codec.density != CodecSpec.density:
            yield f"codec.{leg}.density", codec.density, 'nothing without name = "sparse"'


def _script_conflicts(manifest: RunManifest) -> Iterator[tuple[str, Any, str]]:
    model = manifest.model
    script = manifest.script
    for key in ("architecture", "labels"):
        if getattr(model, key) and (script is None or model.pretrained is None):
            yield f"model.{key}", getattr(model, key), "nothing without [script] and model.pretrained"
    are_names = all(0 < len(label) <= 200 and label.isprintable() for label in model.labels)
    if not are_names or len(set(model.labels)) < len(model.labels):
        yield "model.labels", list(model.labels), "a list of different names, each of 1 to 200 printable characters"
    if script is None:
        return
    if script.maximize and script.minimize:
        yield "script.minimize", script.minimize, "nothing beside script.maximize"
    for key, name in (("maximize", script.maximize), ("minimize", script.minimize)):
        if not name.isprintable() or name != name.strip():
            yield f"script.{key}", name, 'the name of a metric that the script logs, such as "reward"'
    if manifest.data.own != "script":
        yield "data.own", manifest.data.own, '"script" in a run with [script]'
    unused = {
        "data.chat": manifest.data.chat,
        "data.mask_documents": manifest.data.mask_documents,
        "inner.z_loss": manifest.inner.z_loss,
        "evaluation.prompts": manifest.evaluation.prompts,
        "model.from_scratch": model.from_scratch,
        "model.continues_pretraining": model.continues_pretraining,
    }
    for key, value in unused.items():
        if value:
            yield key, stored_form(value), "nothing in a run with [script]"


def _data_conflicts(manifest: RunManifest, *, founded: bool) -> Iterator[tuple[str, Any, str]]:
    data = manifest.data
    if manifest.evaluation.choices and (data.own or manifest.model.factory):
        allowed = "nothing with data.own or model.factory; score an export with `geo-diloco evaluate`"
        yield "evaluation.choices", list(manifest.evaluation.choices), allowed
    if data.leased_shares and not founded:
        yield "data.leased_shares", data.leased_shares, "nothing: `start` writes it"
    if manifest.sync.lockstep and (data.chat or data.mix):
        yield "sync.lockstep", True, "false with [data.chat] or [[data.mix]]"
    if data.mask_documents and data.chat:
        yield "data.mask_documents", True, "nothing beside [data.chat], whose examples are always kept apart"
    if data.own and (data.source != "stdlib" or data.mix or data.serve or manifest.sync.lockstep):
        yield "data.own", data.own, "nothing beside data.source, data.serve, [[data.mix]] or sync.lockstep"
    if data.chat and data.source == "stdlib" and not (data.mix or data.own):
        yield "data.source", data.source, "instruction data, or no [data.chat]"
    for key in (each.name for each in dataclasses.fields(SourceSpec) if data.mix and each.name != "weight"):
        if getattr(data, key) != getattr(DataSpec, key):
            yield f"data.{key}", getattr(data, key), "nothing beside [[data.mix]]; set it in each source's table"
    if data.mix and not any(each.weight for each in data.mix):
        yield "data.mix[0].weight", 0, "0 only while another source has a weight above 0"
    for i, each in enumerate(data.mix):
        if each.source in ("", "stdlib"):
            yield f"data.mix[{i}].source", each.source, "a file, folder, glob or URL"
    for i, part in enumerate(data.parts()):
        for condition in part.keep_rows or ():
            if not re.fullmatch(ROW_CONDITION, condition):
                key = f"data.mix[{i}].keep_rows" if data.mix else "data.keep_rows"
                yield key, condition, 'conditions such as "label=true" or "score>=4", with =, !=, <, <=, > or >='
        if part.messages_field and (part.prompt_field or part.answer_field):
            key = f"data.mix[{i}].messages_field" if data.mix else "data.messages_field"
            yield key, part.messages_field, "nothing beside prompt_field or answer_field"
        for described in part.rows:
            for name, allowed in row_conflicts(described):
                key = f"data.mix[{i}].rows.{name}" if data.mix else f"data.rows.{name}"
                yield key, getattr(described, name), allowed


def row_conflicts(rows: RowSpec, name: Callable[[str], str] = str) -> Iterator[tuple[str, str]]:
    """Yield each key of a description whose value can't be used, with what is allowed. `name` spells other keys."""
    for key in _TEMPLATES:
        try:
            parse_template(getattr(rows, key) or "")
        except ValueError as error:
            yield key, f"{SYNTAX}, but {error}"
    for key in _PATHS:
        if (getattr(rows, key) or "").count(".") >= PATH_KEYS_MAX:
            yield key, f"a path of at most {PATH_KEYS_MAX} parts"
    for key, conditions in (("answer_if", filter(None, [rows.answer_if])), ("untrained_if", rows.untrained_if)):
        if not all(re.fullmatch(ROW_CONDITION, each) for each in conditions):
            yield key, 'a field, a comparison and a value, such as "author=Ada"'
    if rows.messages_form in APP_FORMS and rows.answer_if is None:
        yield "messages_form", f"this only with {name('answer_if')}"
    if "" in rows.end_tokens:
        yield "end_tokens", "tokens that are not empty"
    given = {key for key, value in vars(rows).items() if value is not None}
    contents = [key for key in ("prompt", "prompt_field", "messages_field", "text", "text_field") if key in given]
    if len(contents) > 1:
        yield contents[1], f"either this or {name(contents[0])}"
    if "system" in given and not rows.is_chat:
        yield "system", "this only for conversations, not for plain text"
    partners = {"prompt": "answer", "answer": "prompt", "prompt_field": "answer_field", "answer_field": "prompt_field"}
    for key, needed in (*partners.items(), ("answer_if", "each"), ("answer_if", "answer")):
        if key in given and needed not in given:
            yield key, f"this only with {name(needed)}"
    content = f"{name('prompt')} and {name('answer')}, {name('text')} or {name('messages_field')}"
    if not contents:
        yield from ((key, f"this only with {content}") for key in ("each", "best") if key in given)
    if not contents and "system" not in given:
        yield "prompt", f"a description with {content}"


def _model_conflicts(manifest: RunManifest, *, founded: bool) -> Iterator[tuple[str, Any, str]]:
    model = manifest.model
    given = [key for key in ("config", "factory", "pretrained") if getattr(model, key) is not None]
    # `start` keeps the config of a pretrained model beside it, for peers that don't have its folder.
    if len(given) != 1 and not (founded and given == ["config", "pretrained"]):
        yield "model", given, 'exactly one of "config", "factory", "pretrained"'
    if model.factory_arguments and model.factory is None:
        yield "model.factory_arguments", dict(model.factory_arguments), "nothing without model.factory"
    for key in ("revision", "from_scratch", "continues_pretraining"):
        if getattr(model, key) and model.pretrained is None:
            yield f"model.{key}", getattr(model, key), "nothing without model.pretrained"
    for key in ("stored_vocab_size", "stored_format"):
        if getattr(model, key) and not founded:
            yield f"model.{key}", getattr(model, key), "nothing: `start` writes it"
    if model.lora is not None:
        if model.pretrained is None or model.from_scratch:
            yield "model.lora", stored_form(model.lora), "nothing without the weights of model.pretrained"
        for i, name in enumerate(model.lora.target_modules):
            if not re.fullmatch(r"[A-Za-z0-9_.]{1,200}", name):
                yield f"model.lora.target_modules[{i}]", name, 'a module name such as "q_proj", not a pattern'
    for key in ("config", "factory_arguments"):
        for bad_key, value in _non_json_values(getattr(model, key), f"model.{key}"):
            yield bad_key, value, "text, finite numbers, true, false, lists and tables, not nested deeper than 16"
            return
    config = model.config
    if config is None:
        return
    if not isinstance(config.get("model_type"), str):
        yield "model.config.model_type", config.get("model_type"), 'the name of an architecture, such as "llama"'
    for key in keys_naming_code(config):
        value = config
        for part in key.split("."):  # a name may itself contain a dot
            value = value.get(part, "...") if isinstance(value, Mapping) else "..."
        yield f"model.config.{key}", value, "nothing: code that comes with a model is never run or fetched"
    if manifest.script is not None:
        return
    vocabulary, positions = config.get("vocab_size"), config.get("max_position_embeddings")
    is_surely_text = manifest.data.source == "stdlib" and not (manifest.data.mix or manifest.data.own)
    if is_surely_text and manifest.data.tokenizer == "bytes" and isinstance(vocabulary, int) and vocabulary < 256:
        yield "model.config.vocab_size", vocabulary, 'at least 256 with data.tokenizer = "bytes"'
    if isinstance(positions, int) and positions < manifest.data.sequence_length:
        wanted = f"at most model.config.max_position_embeddings ({positions})"
        yield "data.sequence_length", manifest.data.sequence_length, wanted


def _non_json_values(value: Any, key: str, depth: int = 0) -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and value of everything that JSON cannot represent, such as TOML dates."""
    if depth > 16:
        yield key, "..."
    elif isinstance(value, Mapping):
        for name, item in value.items():
            yield from _non_json_values(item, f"{key}.{name}", depth + 1)
    elif isinstance(value, list):
        for i, item in enumerate(value):
            yield from _non_json_values(item, f"{key}[{i}]", depth + 1)
    elif isinstance(value, float):
        if not math.isfinite(value):
            yield key, value
    elif value is not None and not isinstance(value, str | int):
        yield key, value
