"""The asset with the guessed descriptions of a run's rows. A stored run may have none.

They stand outside the signed settings. The manifest pins them by their digest.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from pydantic import TypeAdapter

from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec, RowSpec, RunManifest

ROWS_ASSET = "data/rows.json"
_BYTES_MAX = 4 << 20
_BY_SOURCE = TypeAdapter(list[tuple[RowSpec, ...]])


def store_guesses(manifest: RunManifest, assets: Path, guesses: list[tuple[RowSpec, ...]]) -> RunManifest:
    """Write each source's guessed descriptions, and return the manifest with only those that the user wrote."""
    parts = manifest.data.parts()
    stated = [part.rows if not all(each.guessed for each in part.rows) else () for part in parts]
    stored = [() if part.own_rows else own for part, own in zip(parts, guesses, strict=True)]
    (assets / ROWS_ASSET).parent.mkdir(parents=True, exist_ok=True)
    (assets / ROWS_ASSET).write_bytes(_BY_SOURCE.dump_json(stored, exclude_defaults=True))
    return replace(manifest, data=manifest.data.with_rows(stated))


def has_descriptions(manifest: RunManifest) -> bool:
    return any(asset.name == ROWS_ASSET for asset in manifest.assets)


def described_source(manifest: RunManifest, assets: Path, part: int) -> DataSpec:
    """Return a source of a founded run with all descriptions of its rows. Raises DataError."""
    spec = manifest.data.parts()[part]
    try:
        with (assets / ROWS_ASSET).open("rb") as file:
            guesses = _BY_SOURCE.validate_json(file.read(_BYTES_MAX))[part]
    except (OSError, ValueError, IndexError) as error:
        raise DataError("the run's description of its rows can't be read; install the founder's release") from error
    return replace(spec, rows=tuple(dict.fromkeys((*spec.rows, *guesses))))
