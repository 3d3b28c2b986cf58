"""Fleet files, which describe a model, its sync settings, the current machines and possible volunteers.

[model]
parameters = 1e9           # the parameters that are synchronised
tokens_per_step = 8192     # of one learner's inner step

[sync]                     # each key has the manifest's default
interval_steps = 24
fragments = 24
overlap_steps = 0
quorum = 1
codec = "int4"

[[machine]]                # in the run today
name = "desk"
step_s = 1.5               # one inner step
up_mbit = 40.0
down_mbit = 200.0
rtt_ms = 40.0              # to the syncer and back
fails_every_hours = 500.0  # while it is on, on average
back_after_minutes = 10.0  # from a failure until it starts again
on_from = 0.0              # hours of the day between which it is on; equal: all day
on_until = 0.0
count = 1

[[volunteer]]              # machines that might join, with the same keys
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from geo_diloco.config.validation import named, read_toml, sentence, shown
from geo_diloco.errors import ConfigError
from geo_diloco.manifest.codecs import DEFAULT_CODEC, CodecName

MACHINES_MAX = 1000
"""The most machines that a fleet file may describe, volunteers included. An entry with `count = N` is N machines."""

_STRICT = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, strict=True)
"""Strict validation, so that `step_s = true` is not read as one second."""


class FleetModel(BaseModel):
    model_config = _STRICT

    parameters: float = Field(ge=1, le=1e15)
    tokens_per_step: int = Field(ge=1, le=10**9)


class FleetSync(BaseModel):
    model_config = _STRICT

    interval_steps: int = Field(default=24, ge=1, le=100_000)
    fragments: int = Field(default=24, ge=1, le=10_000)
    overlap_steps: int = Field(default=0, ge=0, le=100_000)
    quorum: int = Field(default=1, ge=1, le=MACHINES_MAX)
    codec: CodecName = DEFAULT_CODEC


def _check_printable(name: str) -> str:
    """Refuse control characters, because names are printed without escaping."""
    if not name.isprintable():
        raise ValueError("contains unprintable characters")
    return name


class FleetMachine(BaseModel):
    model_config = _STRICT

    name: Annotated[str, AfterValidator(_check_printable)] = Field(
        min_length=1, max_length=60, description="text of 1 to 60 characters, on one line"
    )
    step_s: float = Field(ge=1e-3, le=1e5)
    up_mbit: float = Field(ge=1e-3, le=1e7)
    down_mbit: float = Field(ge=1e-3, le=1e7)
    rtt_ms: float = Field(default=40.0, ge=0.0, le=10_000.0)
    fails_every_hours: float = Field(default=1000.0, ge=0.05, le=1e6)
    back_after_minutes: float = Field(default=10.0, ge=0.0, le=1e6)
    on_from: float = Field(default=0.0, ge=0.0, lt=24.0)
    on_until: float = Field(default=0.0, ge=0.0, lt=24.0)
    count: int = Field(default=1, ge=1, le=MACHINES_MAX)


class FleetFile(BaseModel):
    """The validated contents of a fleet file."""

    model_config = _STRICT

    model: FleetModel
    sync: FleetSync = FleetSync()
    machines: tuple[FleetMachine, ...]
    volunteers: tuple[FleetMachine, ...] = ()


def load_fleet(path: Path) -> FleetFile:
    """Read and validate a fleet file. Raises ConfigError."""
    values = read_toml(path, ConfigError, example="see examples/fleet.toml in the source tree")
    model = _section(path, values.pop("model", {}), "model", FleetModel)
    sync = _section(path, values.pop("sync", {}), "sync", FleetSync)
    if "overlap_steps" in sync.model_fields_set and sync.overlap_steps >= sync.interval_steps:
        raise ConfigError(
            f"{path}: overlap_steps = {sync.overlap_steps}; allowed is less than interval_steps = {sync.interval_steps}"
        )
    machines = _tables(path, values.pop("machine", []), "machine")
    volunteers = _tables(path, values.pop("volunteer", []), "volunteer")
    for key in values:
        raise ConfigError(
            f"{path}: {named(key)} is no known key; allowed are [model], [sync], [[machine]] and [[volunteer]]"
        )
    if not machines:
        raise ConfigError(
            f"{path}: no machines; write each as a [[machine]] table with name, step_s, up_mbit, down_mbit"
        )
    number = sum(each.count for each in (*machines, *volunteers))
    if number > MACHINES_MAX:
        raise ConfigError(f"{path}: {number} machines; allowed are {MACHINES_MAX} together")
    if sync.quorum > sum(each.count for each in machines):
        raise ConfigError(f"{path}: quorum = {sync.quorum}: more than there are machines; no round would ever close")
    return FleetFile(model=model, sync=sync, machines=machines, volunteers=volunteers)


def _section[Section: BaseModel](path: Path, value: Any, name: str, kind: type[Section]) -> Section:
    if not isinstance(value, dict):
        raise ConfigError(f"{path}: {name} = {shown(value)}; expected a table with {', '.join(kind.model_fields)}")
    try:
        return kind.model_validate(value)
    except ValidationError as exc:
        errors = exc.errors(include_url=False)
        if all(error["type"] == "missing" for error in errors):
            needed = ", ".join(str(error["loc"][0]) for error in errors)
            raise ConfigError(f"{path}: {name} has no {needed}; write it into the table") from exc
        raise ConfigError(f"{path}: {name}: {sentence(exc, kind)}") from exc


def _tables(path: Path, value: Any, name: str) -> tuple[FleetMachine, ...]:
    if not isinstance(value, list):
        raise ConfigError(f"{path}: {name} is not a list; write each as a [[{name}]] table")
    return tuple(_section(path, table, f"{name} {i}", FleetMachine) for i, table in enumerate(value, 1))
