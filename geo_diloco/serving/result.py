"""Export the model of a `finetune` command once it is trained, and add its report when that is known."""

from __future__ import annotations

import gc
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from geo_diloco import system
from geo_diloco.common.observability import EventLog
from geo_diloco.errors import GeoDilocoError
from geo_diloco.models.base_weights import stored_precision
from geo_diloco.node.folder.rundir import RunDir, disk_failures, read_manifest
from geo_diloco.serving.crew import LEARNER_FOLDER
from geo_diloco.serving.pending import SavedModel
from geo_diloco.system.temporary import temporary_folder
from geo_diloco.tools.admin.export import ExportChoices, add_results, newest_weights, write_export


class _LogWithoutReport(EventLog):
    """The command prints the whole report itself."""

    def note(self, topic: str, text: str, **details: Any) -> None:
        if topic != "report":
            super().note(topic, text, **details)


class ModelSaver:
    """Writes a model that works by itself, in the precision of its base."""

    def __init__(self, choose_target: Callable[[], Path], say: Callable[[str], None]) -> None:
        """`choose_target` returns a free folder, or the one that has this run's model already."""
        self._choose_target = choose_target
        self._say = say
        self._tried_commits = -1

    def save_early(self, root: Path, commits: int) -> None:
        """Export the run in `root`, if it has these commits by now. `finish` repeats an attempt that fails."""
        with suppress(GeoDilocoError):  # the founder and the learner still hold their memory
            if commits > self._tried_commits and (weights := newest_weights(root)).commit >= commits:
                self._tried_commits = weights.commit
                self._say(f"saved the model in {self._save(root)}; its report follows, and Ctrl-C keeps the model")

    def finish(self, root: Path) -> Path:
        """Complete the export of a finished run, delete the files of the own learner, and return the model's folder."""
        gc.collect()  # the founder's copy of the model
        to = self._save(root)
        with disk_failures(to):
            add_results(root, to, _log())
        shutil.rmtree(root / LEARNER_FOLDER, ignore_errors=True)
        return to

    def _save(self, root: Path) -> Path:
        to = self._choose_target()
        saved = SavedModel.read(root)
        if saved is None or not saved.is_in(to):
            SavedModel(to).write(root)  # so that the folder is recognised after an interruption at any moment
            SavedModel(to, _export(root, to)).write(root)
        elif saved.digests != tuple(newest_weights(root).digests):  # after a rollback, late work or a longer budget
            SavedModel(to).write(root)
            SavedModel(to, _export_over(root, to)).write(root)
        return to


def _export(root: Path, to: Path) -> tuple[str, ...]:
    """Return the digests of the exported weights."""
    model = read_manifest(RunDir(root)).model
    dtype = str(stored_precision(model)).removeprefix("torch.")
    choices = ExportChoices(dtype, merge=model.lora is not None)
    return tuple(write_export(root, to, choices, (), _log(), with_results=False).digests)


def _export_over(root: Path, to: Path) -> tuple[str, ...]:
    with disk_failures(to), temporary_folder(".export-", to) as scratch:
        digests = _export(root, scratch / "model")
        for path in [each for each in (scratch / "model").iterdir() if each.is_file()]:
            system.replace(path, to / path.name)
    return digests


def _log() -> EventLog:
    return _LogWithoutReport(level="warning", stream=sys.stderr)
