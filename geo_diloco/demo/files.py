"""Create the demo's folder, and write run manifests as TOML."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass, replace
from pathlib import Path

from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunManifest, StopSpec

"""Manifest fields that `start` fills in."""


@dataclass(frozen=True)
class DemoFiles:
    """The paths in a demo's folder.

    The root is the founder's run folder, so it can be exported, replayed and resumed. It also contains the learners'
    folders and a log for each process.
    """

    root: Path

    @property
    def manifest(self) -> Path:
        return self.root / "run.toml"

    @property
    def logs(self) -> Path:
        return self.root / "logs"

    @property
    def bootstrap(self) -> Path:
        return self.root / "bootstrap"

    def learner(self, number: int) -> Path:
        """Return the folder of learner `number`, counted from 1."""
        return self.root / f"learner-{number}"

    def learner_dirs(self) -> list[Path]:
        found = [path for path in self.root.glob("learner-*") if path.is_dir()]
        return sorted(found, key=lambda path: (len(path.name), path.name))


def create_demo_files(root: Path | None) -> DemoFiles:
    """Create a demo's folder at `root`, or in the user's state directory if it is None.

    Raises ConfigError if `root` is not empty or cannot be written.
    """
    from geo_diloco.config.peer import make_own_folder, state_root

    if root is None:
        base = state_root() / "demos"
        stamp = time.strftime("%Y%m%d-%H%M%S")
        candidates = [base / stamp, *(base / f"{stamp}-{n}" for n in range(2, 100))]
        root = next(path for path in candidates if not path.exists())
    root = Path(os.path.expanduser(root))
    if str(root).startswith("~"):
        raise ConfigError(f"--run-dir {root}: no such user; give a full path")
    files = DemoFiles(root.absolute())
    try:
        files.root.mkdir(parents=True, exist_ok=True)
        if any(files.root.iterdir()):
            raise ConfigError(f"--run-dir {files.root}: is not empty; choose a new or empty folder")
        make_own_folder(files.root)
        files.logs.mkdir()
        files.bootstrap.mkdir()
    except OSError as exc:
        raise ConfigError(f"--run-dir {files.root}: {exc.strerror or exc}; choose a folder you can write to") from exc
    return files


def demo_run(preset: RunManifest, *, minutes: float, num_learners: int) -> RunManifest:
    """Return the preset with the demo's duration and at least one data share per learner."""
    return replace(
        preset,
        stop=StopSpec(minutes=minutes),
        data=replace(preset.data, num_shares=max(preset.data.num_shares, num_learners)),
        evaluation=replace(preset.evaluation, every_seconds=min(preset.evaluation.every_seconds, minutes * 60 / 8)),
    )
