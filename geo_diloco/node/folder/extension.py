"""The request that `extend` leaves in a founder's folder for its next start."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import TypeAdapter, ValidationError

from geo_diloco.errors import RunDirError
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.amendments import Changes, Stretch
from geo_diloco.runtime.storage.disk import atomic_write

EXTENSION_FILE = "extension.json"


@dataclass(frozen=True)
class Extension:
    """An amendment that is still to be signed."""

    number: int
    changes: Changes
    stretch: Stretch
    first_share: int = 0


def write_extension(folder: RunDir, extension: Extension) -> None:
    atomic_write(folder.root / EXTENSION_FILE, TypeAdapter(Extension).dump_json(extension))


def read_extension(folder: RunDir) -> Extension | None:
    path = folder.root / EXTENSION_FILE
    try:
        return TypeAdapter(Extension).validate_json(path.read_bytes())
    except FileNotFoundError:
        return None
    except ValidationError as exc:
        raise RunDirError(f"{path} is damaged; remove it, and repeat `geo-diloco extend`") from exc
