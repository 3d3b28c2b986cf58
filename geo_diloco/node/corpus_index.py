"""Read the assets that list a run's files, and say how they are cut into chunks."""

from __future__ import annotations

import glob
from functools import partial
from pathlib import Path, PurePath

from geo_diloco.data.index import CorpusIndex, FileList
from geo_diloco.data.local import source_name
from geo_diloco.data.origins import ChunkOrigins
from geo_diloco.data.sources import is_remote
from geo_diloco.manifest import RunManifest
from geo_diloco.node.machine.memory import available_memory

INDEX_ASSET = "data/index.json.zst"
FILES_ASSET = "data/files.json.zst"
SPANS_ASSET = "data/spans-{part}.zst"


def asset_name(asset: str, part: int) -> str:
    """Return the name of an asset for one source of a mixture."""
    return asset.replace(".json", f"-{part}.json") if part else asset


def _is_indexed(manifest: RunManifest, part: int) -> bool:
    return {asset_name(INDEX_ASSET, part), asset_name(FILES_ASSET, part)} <= {asset.name for asset in manifest.assets}


def read_index(manifest: RunManifest, assets: Path, part: int = 0) -> CorpusIndex | None:
    """Return the index of a source; None for the built-in corpus and for runs founded without one."""
    if not _is_indexed(manifest, part):
        return None
    return CorpusIndex.from_bytes((assets / asset_name(INDEX_ASSET, part)).read_bytes(), available_memory())


def read_files(assets: Path, part: int = 0) -> FileList:
    return FileList.from_bytes((assets / asset_name(FILES_ASSET, part)).read_bytes(), available_memory())


def source_names(manifest: RunManifest, assets: Path) -> list[str]:
    """Return the name of each source, the same on every machine. No path of the manifest is looked up."""

    def is_file(part: int, source: str) -> bool:
        is_ambiguous = glob.has_magic(source) and "*" not in source and not is_remote(source)  # as `talk [2].txt` is
        if not (is_ambiguous and _is_indexed(manifest, part)):
            return False
        return {name for name, _ in read_files(assets, part).sizes} == {PurePath(source).name}

    sources = [each.source for each in manifest.data.parts()]
    return [source_name(source, is_file=is_file(part, source)) for part, source in enumerate(sources)]


def read_origins(manifest: RunManifest, assets: Path, part: int, index: CorpusIndex) -> ChunkOrigins:
    def read_counts() -> bytes | None:
        name = SPANS_ASSET.format(part=part)
        return (assets / name).read_bytes() if any(asset.name == name for asset in manifest.assets) else None

    read_names = partial(source_names, manifest, assets)
    return ChunkOrigins(manifest.data, part, index, partial(read_files, assets, part), read_counts, read_names)


def all_origins(manifest: RunManifest, assets: Path) -> list[ChunkOrigins]:
    """Return the origins of every source, or none if the run has no list of its files."""
    indexes = enumerate(read_index(manifest, assets, part) for part in range(len(manifest.data.parts())))
    return [read_origins(manifest, assets, part, index) for part, index in indexes if index is not None]
