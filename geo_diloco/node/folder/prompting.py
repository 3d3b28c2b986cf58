"""The asset that says how a chat run's model is asked. A stored run may have none."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from geo_diloco.data.chat.prompting import Prompting, stated_prompting
from geo_diloco.errors import DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.folder.row_descriptions import described_source

PROMPTING_ASSET = "model/prompting.json"
"""It is among the model's files, which are all that an export from an invite downloads."""


def write_prompting(assets: Path, prompting: Prompting) -> None:
    (assets / PROMPTING_ASSET).parent.mkdir(parents=True, exist_ok=True)
    (assets / PROMPTING_ASSET).write_text(prompting.model_dump_json(exclude_defaults=True), "utf-8")


def read_prompting(manifest: RunManifest, assets: Path) -> Prompting:
    """Without a readable asset, return what the run's descriptions of its rows say."""
    if manifest.data.chat is None:
        return Prompting()
    with suppress(OSError, ValueError):
        return Prompting.model_validate_json((assets / PROMPTING_ASSET).read_bytes())
    enable_thinking = False if manifest.data.chat.skips_empty_reasoning else None
    return _described_prompting(manifest, assets).model_copy(update={"enable_thinking": enable_thinking})


def _described_prompting(manifest: RunManifest, assets: Path) -> Prompting:
    sources = manifest.data.parts()
    with suppress(DataError, ValueError):
        return stated_prompting([described_source(manifest, assets, part) for part in range(len(sources))])
    return stated_prompting(sources)
