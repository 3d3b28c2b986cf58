"""Carry the record of a model's earlier runs, and of their people, from one export to the next."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, Field, NonNegativeInt, TypeAdapter

from geo_diloco.common.model_names import is_hub_name
from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec

STAGES_FILE = "stages.json"
_ASSET = f"model/{STAGES_FILE}"
_BYTES_MAX = 64 << 20

Person = tuple[Annotated[str, Field(pattern="^[0-9a-f]{1,64}$")], str, NonNegativeInt, NonNegativeInt]
"""An id, a name, tokens and machines."""


class Stage(BaseModel, frozen=True):
    name: str
    run: str
    method: str
    amount: str
    data: str
    people: list[Person]
    is_open: bool = False
    """Whether anybody could read the run, and so its people's names."""


_STAGES = TypeAdapter(list[Stage])


def store_stages(spec: ModelSpec, assets: Path, *, is_open: bool) -> None:
    """If the run begins with the weights of a local export, add that one's record to the assets. Raises ModelError.

    Anybody can download the assets of a run that `is_open`, so the people of a private stage then have no names.
    """
    if spec.pretrained is None or spec.from_scratch or is_hub_name(spec.pretrained):
        return
    path = Path(spec.pretrained).expanduser() / STAGES_FILE
    if path.is_file():
        stages = [_unnamed(each) if is_open and not each.is_open else each for each in _read(path)]
        (assets / _ASSET).parent.mkdir(parents=True, exist_ok=True)
        (assets / _ASSET).write_bytes(_STAGES.dump_json(stages))


def _unnamed(stage: Stage) -> Stage:
    return stage.model_copy(update={"people": [(each[0], "", *each[2:]) for each in stage.people]})


def earlier_stages(assets: Path) -> list[Stage]:
    """Raises ModelError."""
    return _read(assets / _ASSET) if (assets / _ASSET).exists() else []


def _read(path: Path) -> list[Stage]:
    try:
        with path.open("rb") as file:
            return _STAGES.validate_json(file.read(_BYTES_MAX))
    except ValueError as error:
        problem = f"{path} is not the record of earlier runs that an export writes"
        raise ModelError(problem, remedy="export that model again, or remove the file") from error


def write_stages(folder: Path, stages: list[Stage]) -> None:
    names = {person: name for person, name, _, _ in everybody_in(each.people for each in stages)}
    renamed = [
        stage.model_copy(update={"people": [(each[0], names[each[0]], *each[2:]) for each in stage.people]})
        for stage in stages
    ]
    (folder / STAGES_FILE).write_bytes(_STAGES.dump_json(renamed) + b"\n")


def everybody_in(stages: Iterable[Iterable[Person]], hidden: Collection[str] | None = None) -> list[Person]:
    """Add up each id's tokens, the most first. A person has their last name, unless their id is `hidden`.

    If it is not known who is, a missing name in a later stage may be a hidden one, so it replaces the earlier name.
    """
    people: dict[str, Person] = {}
    for person, name, tokens, machines in (each for stage in stages for each in stage):
        _, name_before, tokens_before, machines_before = people.get(person, (person, "", 0, 0))
        if hidden is not None:
            name = "" if person in hidden else name or name_before
        people[person] = person, name, tokens_before + tokens, max(machines_before, machines)
    return sorted(people.values(), key=lambda each: (-each[2], each[0]))
