"""Log a run's statuses for TensorBoard or W&B. The step of every value is the number of merged tokens."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from textwrap import indent
from typing import Any

from geo_diloco.errors import ConfigError
from geo_diloco.runtime.wire.status import RunStatus, SiteCurve

STEP_MAX = (1 << 63) - 1
SITES_MAX = 64
SCORES_MAX = 32
PROMPTS_MAX = 8
_Values = Mapping[str, float | str]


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
        self._files: dict[Path, _Series] = {}
        try:
            logdir.mkdir(parents=True, exist_ok=True)
        except OSError as exc:
            raise self._error(exc) from exc

    def write(self, status: RunStatus) -> None:
        run = _short_id(status)
        folder = self._logdir / (f"{run}-lineage{status.lineage}" if status.lineage else run)
        sites = {folder / _folder_name(each): each for each in status.sites[:SITES_MAX]}
        try:
            self._files = {each: self._files.get(each) or _event_file(each) for each in (folder, *sites)}
            _write_run(self._files[folder], status)
            for site_folder, site in sites.items():
                _write_site(self._files[site_folder], site)
        except OSError as exc:
            raise self._error(exc) from exc

    def close(self) -> None:
        """No file stays open."""

    def _error(self, exc: OSError) -> ConfigError:
        return ConfigError(f"--logdir {self._logdir}: {exc.strerror or exc}; give a writable folder with free space")


class WandbLog:
    """Sends a run's statuses to a new W&B run, which begins with the curves so far. Raises ConfigError."""

    def __init__(self, project: str, logdir: Path) -> None:
        try:
            import wandb  # noqa: F401
        except ImportError as exc:
            raise ConfigError(f"--wandb needs the wandb extra ({exc}); install it with `pip install wandb`") from exc
        self._entity, _, self._project = project.rpartition("/")
        self._logdir = logdir
        self._run: Any = None
        self._series: dict[str, _Series] = {}

    def write(self, status: RunStatus) -> None:
        lineage = f"lineage{status.lineage}/" if status.lineage else ""
        sites = {f"{lineage}{_folder_name(each)}/": each for each in status.sites[:SITES_MAX]}
        prefixes = (lineage, *sites)
        self._series = {each: self._series.get(each) or _Series(partial(self._log, each), {}) for each in prefixes}
        with self._reporting():
            self._run = self._run or self._begin(status)
            _write_run(self._series[lineage], status)
            for prefix, site in sites.items():
                _write_site(self._series[prefix], site)

    def close(self) -> None:
        """Wait until the client has sent everything."""
        if self._run is not None:
            with self._reporting():
                self._run.finish()

    def _begin(self, status: RunStatus) -> Any:
        """The client must not record this command's arguments, which may hold an invite."""
        import wandb

        settings = wandb.Settings(console="off", save_code=False, x_disable_meta=True, x_disable_stats=True)
        run = wandb.init(
            entity=self._entity or None,
            project=self._project,
            name=status.name[:80],
            group=_short_id(status),
            dir=self._logdir,
            settings=settings,
        )
        run.define_metric("*", step_metric="tokens")
        return run

    def _log(self, prefix: str, step: int, values: _Values) -> None:
        import wandb

        row: dict[str, Any] = {"tokens": step}
        for tag, value in values.items():
            row[prefix + tag] = wandb.Table(["tokens", "text"], [[step, value]]) if isinstance(value, str) else value
        self._run.log(row)

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        from wandb.errors import Error

        try:
            yield
        except (Error, OSError) as exc:
            remedy = "check the project's name and run `wandb login`, or set WANDB_MODE=offline"
            raise ConfigError(f"--wandb: {exc}", remedy=remedy) from exc


class _Series:
    """The curves of the run or of a site. Each tag gets a step only once."""

    def __init__(self, emit: Callable[[int, _Values], None], last_steps: dict[str, int]) -> None:
        self._emit = emit
        self._last_steps = last_steps

    def append(self, step: int, values: Mapping[str, float | str | None]) -> None:
        known = {tag: value for tag, value in values.items() if value is not None}
        new = {tag: value for tag, value in known.items() if self._last_steps.get(tag, -1) < step <= STEP_MAX}
        if new:
            self._emit(step, new)
            self._last_steps |= dict.fromkeys(new, step)


def _event_file(folder: Path) -> _Series:
    """Begin a new file in a folder, which TensorBoard shows as one run."""
    folder.mkdir(exist_ok=True)
    return _Series(partial(_write_event, folder / f"events.out.tfevents.{time.time_ns()}"), _last_steps(folder))


def _write_event(path: Path, step: int, values: _Values) -> None:
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.summary.writer.record_writer import RecordWriter

    summary = {"value": [{"tag": tag, **_event_fields(value)} for tag, value in values.items()]}
    with path.open("ab") as file:
        writer = RecordWriter(file)
        if not file.tell():
            writer.write(Event(wall_time=time.time(), file_version="brain.Event:2").SerializeToString())
        writer.write(Event(wall_time=time.time(), step=step, summary=summary).SerializeToString())


def _event_fields(value: float | str) -> dict[str, Any]:
    """TensorBoard reads text as Markdown, so it is indented as a block of code."""
    if not isinstance(value, str):
        return {"simple_value": value}
    text = indent(value, "    ").encode("utf-8", "replace")
    metadata = {"plugin_data": {"plugin_name": "text"}}
    return {"tensor": {"dtype": "DT_STRING", "string_val": [text]}, "metadata": metadata}


def _short_id(status: RunStatus) -> str:
    return re.sub("[^0-9a-z]", "_", status.run[:8]) or "run"  # a status is untrusted


def _write_samples(file: _Series, status: RunStatus) -> None:
    """Scores and answers are logged at the step of the loss that was measured with them, once that is recorded."""
    rows: list[tuple[int, Mapping[str, float | str]]] = []
    for commits, scores in status.scores:
        rows.append((commits, {f"scores/{name[:64]}": value for name, value in list(scores.items())[:SCORES_MAX]}))
    for each in status.answers:
        pairs = enumerate(zip(status.prompts[:PROMPTS_MAX], each.texts, strict=False), 1)
        rows.append((each.commits, {f"answers/{number}": f"{prompt}\n\n{text}" for number, (prompt, text) in pairs}))
    for commits, values in rows:
        step = next((row.tokens for row in status.curve if row.commits >= commits), None)
        if step is not None:
            file.append(step, values)


def _write_run(file: _Series, status: RunStatus) -> None:
    for _, _, tokens, loss in status.curve:
        file.append(tokens, {"loss/heldout": loss})
    _write_samples(file, status)
    if (reported := status.reported) is not None:
        for _, _, tokens, value in reported.curve:
            file.append(tokens, {f"reported/{reported.selected}": value})
    for tokens, _, rate in status.training if not status.is_script_run else ():
        file.append(tokens, {"run/learning_rate": rate})
    file.append(status.tokens_total, _scalars(status))
    if status.finished:  # `amend` can end a run at a step that is already logged
        file.append(status.tokens_total + 1, {"run/progress": 1.0})


def _write_site(file: _Series, site: SiteCurve) -> None:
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
