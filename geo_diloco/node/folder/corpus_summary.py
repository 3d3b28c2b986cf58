"""The asset that says how large a run's corpus is. A stored run may have none."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, Field

from geo_diloco.manifest import RunManifest

SUMMARY_ASSET = "data/summary.json"
_BYTES_MAX = 1 << 16


class CorpusSummary(BaseModel):
    sequences: list[Annotated[int, Field(ge=0, le=1 << 60)]] = []
    """Estimated training sequences of each source. Empty if the founder had no corpus."""
    epoch_tokens: Annotated[int, Field(ge=0, le=1 << 80)] = 0
    left_out: list[int] = []
    """The `record_key` of each held-out record that repeats a training record, and is therefore not measured."""
    repeated_answers: Annotated[float, Field(ge=0, le=1)] = 0.0
    """The share of the measured conversations whose last answer a training row has too."""
    file_digests: list[str] = []
    """The `files_digest` of each source, or "" for one that is remote. A stored summary may have fewer."""
    leads_in_order: bool = False
    """Whether the shares of a mixture's leading source are not shuffled, even if a learner's own data replaces it."""
    reading_revision: int = 0
    """The `READING_REVISION` of the founder."""


def has_summary(manifest: RunManifest) -> bool:
    return any(asset.name == SUMMARY_ASSET for asset in manifest.assets)


def read_summary(assets: Path) -> CorpusSummary:
    """Return an empty summary if there is no readable one."""
    with suppress(OSError, ValueError, RecursionError), (assets / SUMMARY_ASSET).open("rb") as file:
        return CorpusSummary.model_validate(json.loads(file.read(_BYTES_MAX)))
    return CorpusSummary()


def write_summary(assets: Path, summary: CorpusSummary) -> None:
    (assets / SUMMARY_ASSET).parent.mkdir(parents=True, exist_ok=True)
    (assets / SUMMARY_ASSET).write_text(summary.model_dump_json(), "utf-8")
