"""Keep the answers that a fine-tune's report shows, since the chain holds only losses."""

from __future__ import annotations

from contextlib import suppress

from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.samples import SamplesInfo

SAMPLES_FILE = "samples.json"


def read_samples(folder: RunDir) -> SamplesInfo | None:
    with suppress(OSError, ValueError):
        return SamplesInfo.model_validate_json((folder.root / SAMPLES_FILE).read_bytes())
    return None


def write_samples(folder: RunDir, samples: SamplesInfo) -> None:
    """Raises OSError."""
    atomic_write(folder.root / SAMPLES_FILE, samples.model_dump_json().encode(), syncs=False)
