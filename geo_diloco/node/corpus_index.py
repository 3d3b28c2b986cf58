"""Read the assets that list a run's files, and say how they are cut into chunks."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from geo_diloco.manifest import RunManifest
from geo_diloco.node.machine.memory import available_memory
from geo_diloco.training.data.index import CorpusIndex, FileList
from geo_diloco.training.data.origins import ChunkOrigins

INDEX_ASSET = "data/index.json.zst"
FILES_ASSET = "data/files.json.zst"
SPANS_ASSET = "data/spans-{part}.zst"


def asset_name(asset: str, part: int) -> str:
    """Return the name of an asset for one source of a mixture."""
    return asset.replace(".json", f"-{part}.json") if part else asset


def read_index(manifest: RunManifest, assets: Path, part: int = 0) -> CorpusIndex | None:
    """Return the index of a source; None for the built-in corpus and for runs founded without one."""
    if not {asset_name(INDEX_ASSET, part), asset_name(FILES_ASSET, part)} <= {asset.name for asset in manifest.assets}:
        return None
    return CorpusIndex.from_bytes((assets / asset_name(INDEX_ASSET, part)).read_bytes(), available_memory())


def read_files(assets: Path, part: int = 0) -> FileList:
    return FileList.from_bytes((assets / asset_name(FILES_ASSET, part)).read_bytes(), available_memory())


def read_origins(manifest: RunManifest, assets: Path, part: int, index: CorpusIndex) -> ChunkOrigins:
    def read_counts() -> bytes | None:
        name = SPANS_ASSET.format(part=part)
        return (assets / name).read_bytes() if any(asset.name == name for asset in manifest.assets) else None

    return ChunkOrigins(manifest.data, part, index, partial(read_files, assets, part), read_counts)


def all_origins(manifest: RunManifest, assets: Path) -> list[ChunkOrigins]:
    """Return the origins of every source, or none if the run has no list of its files."""
    indexes = enumerate(read_index(manifest, assets, part) for part in range(len(manifest.data.parts())))
    return [read_origins(manifest, assets, part, index) for part, index in indexes if index is not None]
