"""Export the model of a `finetune` command."""

from __future__ import annotations

import gc
import shutil
import sys
from pathlib import Path
from typing import Any

from geo_diloco.common.observability import EventLog
from geo_diloco.groups.runs.crew import LEARNER_FOLDER
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.tools.admin.export import ExportChoices, write_export
from geo_diloco.training.models.base_weights import stored_precision


class _LogWithoutReport(EventLog):
    """The command prints the whole report itself."""

    def note(self, topic: str, text: str, **details: Any) -> None:
        if topic != "report":
            super().note(topic, text, **details)


def export_result(folder: Path, to: Path) -> None:
    """Write a model that works by itself, in the precision of its base, and delete the files of the own learner."""
    gc.collect()  # the founder's copy of the model
    model = read_manifest(RunDir(folder)).model
    dtype = str(stored_precision(model)).removeprefix("torch.")
    log = _LogWithoutReport(level="warning", stream=sys.stderr)
    write_export(folder, to, ExportChoices(dtype, merge=model.lora is not None), (), log)
    shutil.rmtree(folder / LEARNER_FOLDER, ignore_errors=True)
