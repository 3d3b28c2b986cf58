"""Write a run's statuses as TensorBoard event files. The step of every scalar is the number of merged tokens."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from pathlib import Path

from geo_diloco.errors import ConfigError
from geo_diloco.runtime.wire.status import RunStatus, SiteCurve

STEP_MAX = (1 << 63) - 1
SITES_MAX = 64


class TensorBoardLog:
    """Writes a run's statuses to a TensorBoard log folder, skipping steps that are already logged there.

    A restore or reform starts a new subfolder, because it may lower the token count that serves as the step. Each
    site has a folder in that one. Raises ConfigError if the folder can't be written or TensorBoard is not installed.
    """

    def __init__(self, logdir: Path) -> None:
        try:
            import tensorboard.summary.writer.record_writer  # noqa: F401
        except ImportError as exc:
            raise ConfigError(
                f"TensorBoard logs need the tensorboard extra ({exc}); install it with `pip install tensorboard`"
            ) from exc
        self._logdir = logdir
        self._files: dict[Path, _EventFile] = {}
        try:
            logdir.mkdir(parents=True, exist_ok=True)
        except OSError as exc:
            raise self._error(exc) from exc

    def write(self, status: RunStatus) -> None:
        run = re.sub("[^0-9a-z]", "_", status.run[:8]) or "run"  # a status is untrusted
        folder = self._logdir / (f"{run}-lineage{status.lineage}" if status.lineage else run)
        sites = {folder / _folder_name(each): each for each in status.sites[:SITES_MAX]}
        try:
            self._files = {each: self._files.get(each) or _EventFile(each) for each in (folder, *sites)}
            _write_run(self._files[folder], status)
            for site_folder, site in sites.items():
                _write_site(self._files[site_folder], site)
        except OSError as exc:
            raise self._error(exc) from exc

    def _error(self, exc: OSError) -> ConfigError:
        return ConfigError(f"--logdir {self._logdir}: {exc.strerror or exc}; give a writable folder with free space")


class _EventFile:
    """A new file in a folder, which TensorBoard shows as one run."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self._last_steps = _last_steps(folder)
        self._path = folder / f"events.out.tfevents.{time.time_ns()}"

    def append(self, step: int, scalars: Mapping[str, float | None]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.record_writer import RecordWriter

        known = {tag: value for tag, value in scalars.items() if value is not None}
        new = {tag: value for tag, value in known.items() if self._last_steps.get(tag, -1) < step <= STEP_MAX}
        if not new:
            return
        values = [{"tag": tag, "simple_value": value} for tag, value in new.items()]
        with self._path.open("ab") as file:
            writer = RecordWriter(file)
            if not file.tell():
                writer.write(Event(wall_time=time.time(), file_version="brain.Event:2").SerializeToString())
            writer.write(Event(wall_time=time.time(), step=step, summary={"value": values}).SerializeToString())
        self._last_steps |= dict.fromkeys(new, step)


def _write_run(file: _EventFile, status: RunStatus) -> None:
    for _, _, tokens, loss in status.curve:
        file.append(tokens, {"loss/heldout": loss})
    if (reported := status.reported) is not None:
        for _, _, tokens, value in reported.curve:
            file.append(tokens, {f"reported/{reported.selected}": value})
    for tokens, _, rate in status.training if not status.is_script_run else ():
        file.append(tokens, {"run/learning_rate": rate})
    file.append(status.tokens_total, _scalars(status))
    if status.finished:  # `amend` can end a run at a step that is already logged
        file.append(status.tokens_total + 1, {"run/progress": 1.0})


def _write_site(file: _EventFile, site: SiteCurve) -> None:
    """All sites have the same tags, so that TensorBoard draws their curves in one chart."""
    for row in site.rows:
        scalars = {
            "site/loss": row.loss,
            "site/tokens_per_second": row.tokens_per_s,
            "site/learning_rate": row.learning_rate,
            "site/gradient_norm": row.gradient_norm,
        }
        file.append(row.tokens, scalars)


def _folder_name(site: SiteCurve) -> str:
    """The prefix avoids the names that Windows reserves."""
    return "-".join(["site", *re.findall(r"\w+", site.name[-48:])])


def _last_steps(folder: Path) -> dict[str, int]:
    """Return the last logged step of each TensorBoard tag. A damaged file is read as far as it is intact."""
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    files = (path for path in sorted(folder.glob("events.out.tfevents.*")) if path.is_file())
    events = (event for path in files for event in LegacyEventFileLoader(str(path)).Load())
    return {value.tag: event.step for event in events for value in event.summary.value}


def _scalars(status: RunStatus) -> dict[str, float | None]:
    learners = [each for each in status.learners if each.is_reporting]
    losses = [each.loss for each in learners if each.loss is not None]
    scalars: dict[str, float | None] = {
        "loss/train": sum(losses) / len(losses) if losses else None,
        "run/commits": status.commits,
        "run/progress": status.progress,
        "run/term": status.term,
        "run/tokens_per_second": status.activity.tokens_per_s,
        "run/learners": len(learners) if status.role == "syncer" and not status.finished else None,
    }
    selected = status.reported.selected if status.reported else ""
    scalars |= {f"reported/{name}": value for name, value in status.reported_values.items() if name != selected}
    for last in status.rounds[-1:]:
        scalars["round/participants"] = last.participants
        scalars["round/quorum_wait_seconds"] = last.quorum_wait_ms / 1000
        scalars["round/grace_seconds"] = last.grace_ms / 1000
    return scalars
