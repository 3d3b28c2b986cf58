"""Describe what a run on this machine trained, and with what result, so that runs can be compared."""

from __future__ import annotations

from contextlib import suppress
from pathlib import PurePosixPath
from typing import Any

from geo_diloco.errors import RunDirError
from geo_diloco.manifest import RunManifest
from geo_diloco.monitoring.outlook import exact_scores
from geo_diloco.monitoring.report import report_of
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.finished import ended_status
from geo_diloco.node.folder.rundir import RunDir, read_manifest, serving_folder
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.runs import LocalRun
from geo_diloco.tools.admin.stopped import stopped_status


def run_results(run: LocalRun) -> dict[str, Any]:
    """Return the keys that `geo-diloco runs --json` adds to a run's summary. A value that is unknown is None."""
    folder = RunDir(run.folders[0].path)
    manifest = read_manifest(folder)
    status = _status(run)
    report = report_of(status)
    epoch_tokens = read_summary(folder.assets).epoch_tokens
    planned_epochs = manifest.stop.tokens / epoch_tokens if manifest.stop.tokens and epoch_tokens else None
    selected = status.reported.selected if status.reported else ""
    exact = next((each for each in reversed(exact_scores(status)) if each.commit), None)
    return {
        "created_at": folder.manifest.stat().st_mtime,
        "data": _data_names(manifest),
        "lora_rank": manifest.model.lora and manifest.model.lora.rank,
        "epochs": (status.epoch if status.finished else planned_epochs) or None,
        "learning_rate": None if manifest.data.own == "script" else manifest.inner.learning_rate,
        "heldout_loss": status.current_loss,
        "exact_match": exact and exact.share,
        "exact_match_rows": exact and exact.rows,
        "reported": {name: value for name, value in status.reported_values.items() if name == selected},
        "heldout_rows": status.samples.rows_id if report and status.samples else None,
        "verdict": report and report.verdict,
    }


def _status(run: LocalRun) -> RunStatus:
    folders = [serving_folder(each.path) for each in run.folders]
    with suppress(RunDirError, OSError):
        return ended_status(run.run, folders) or stopped_status(folders[0]) or RunStatus()
    return RunStatus()


def _data_names(manifest: RunManifest) -> list[str]:
    if manifest.data.own is not None:
        return ["the learners' own"]
    sources = (part.source.partition("?")[0].replace("\\", "/") for part in manifest.data.parts())
    return [PurePosixPath(source).name or source for source in sources]
