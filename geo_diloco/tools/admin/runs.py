"""List this machine's runs, find one by its name, and delete its folders."""

from __future__ import annotations

import os
import re
import shutil
from collections import defaultdict
from collections.abc import Collection
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from geo_diloco import system
from geo_diloco.common.observability import printable
from geo_diloco.config import default_root
from geo_diloco.errors import RunDirError
from geo_diloco.manifest import RunId
from geo_diloco.node.folder.registry import export_record, exported_commit, known_folders
from geo_diloco.node.folder.rundir import (
    PEER_FILES,
    STANDBY_FOLDER,
    RunDir,
    disk_failures,
    hold,
    is_held,
    own_ignore_file,
    read_manifest,
    serving_folder,
)
from geo_diloco.protocol.messages import Commit, Reform, ending_of
from geo_diloco.runtime.storage.chain import read_log, winning_chain

ROLES = ("founder", "standby", "learner", "follower")
"""The roles of peer folders, most preferred first."""
ID_PREFIX_MIN = 6
_NUMBER = re.compile(r"-run([0-9]{1,9})$")


@dataclass(frozen=True)
class PeerFolder:
    path: Path
    role: str
    is_running: bool


@dataclass(frozen=True)
class LocalRun:
    """A run of which this machine holds at least one folder."""

    run: RunId
    name: str
    folders: tuple[PeerFolder, ...]

    @property
    def is_running(self) -> bool:
        return any(each.is_running for each in self.folders)

    def position(self) -> tuple[bool, float, int]:
        """Return whether the run is finished, its progress and its commits, from the most advanced folder."""
        return max(map(_position, self.folders))[2:]

    def most_advanced(self) -> LocalRun:
        """Return the run with only the folders whose chains reach furthest, which the founder's may not."""
        positions = {each: _position(each)[:2] for each in self.folders}
        furthest = max(positions.values())
        return replace(self, folders=tuple(each for each in self.folders if positions[each] == furthest))

    def summary(self) -> dict[str, Any]:
        is_finished, progress, commits = self.position()
        return {
            "run": self.run,
            "name": self.name,
            "roles": list(dict.fromkeys(each.role for each in self.folders)),
            "state": "finished" if is_finished else "running" if self.is_running else "stopped",
            "progress": progress,
            "commits": commits,
            "bytes": _size(self.folders),
            "folders": [str(each.path) for each in self.folders],
        }

    def has_name(self, name: str) -> bool:
        """Return whether this is the run's name, or that name without the number that `init` gave it."""
        return name in (self.name, _NUMBER.sub("", self.name))

    def losses(self) -> list[str]:
        """Describe what removing the run would permanently destroy."""
        commits, exported = self.position()[2], exported_commit(self.run)
        key = ["the owner's key, without which nobody can amend, extend or restore the run"]
        model = (
            "a model that was never exported here"
            if exported < 0
            else f"training since the export of commit {exported}"
        )
        return key * (self.folders[0].role == "founder") + [model] * (commits > max(0, exported))


def local_runs(*more: Path) -> list[LocalRun]:
    """Return this machine's runs, by name. Folders that can't be read are left out."""
    folders: defaultdict[tuple[str, RunId], list[PeerFolder]] = defaultdict(list)
    paths = {*known_folders(), *(each.resolve() for each in more)}
    for path in sorted(each for each in paths if each.name != STANDBY_FOLDER or each.parent not in paths):
        with suppress(RunDirError, OSError):
            manifest = read_manifest(RunDir(path))
            folders[manifest.name, manifest.run_id()].append(PeerFolder(path, _role(RunDir(path)), is_held(path)))
    return [
        LocalRun(run, name, tuple(sorted(found, key=lambda each: (ROLES.index(each.role), not each.is_running))))
        for (name, run), found in sorted(folders.items())
    ]


def distinct_name(name: str) -> str:
    """Return the name with the next number among this machine's runs."""
    numbers = [0]
    for path in known_folders():
        with suppress(RunDirError, OSError):
            if found := re.fullmatch(rf"{re.escape(name)}{_NUMBER.pattern}", read_manifest(RunDir(path)).name):
                numbers.append(int(found[1]))
    return f"{name}-run{max(numbers) + 1}"


def find_run(name: str | None, *, prefer_running: bool = True) -> LocalRun:
    """Return the run with this name or id prefix, or the only run. Raises RunDirError."""
    runs = found = local_runs()
    if name is not None:
        found = [each for each in runs if each.has_name(name)]
        found = found or [each for each in runs if len(name) >= ID_PREFIX_MIN and each.run.startswith(name)]
    if prefer_running and len(running := [each for each in found if each.is_running]) == 1:
        return running[0]
    if len(found) == 1:
        return found[0]
    choices = ", ".join(f"{each.run[:8]} ({printable(each.name)})" for each in (found or runs)[:10])
    if found:
        raise RunDirError(f"{len(found)} runs on this machine match; give the id of one: {choices}")
    what = "this machine has no run" if name is None else f"{name[:60]!r} is no folder, invite or name of a run here"
    raise RunDirError(
        f"{what}; give {f'one of {choices}' if runs else 'a folder, or an invite if the command takes one'}"
    )


def folder_of(run: LocalRun, roles: Collection[str] = ROLES) -> Path:
    """Return the run's preferred folder among those of these roles. Raises RunDirError.

    A learner's folder also has the role of a standby inside it.
    """
    for each in run.folders:
        if each.role in roles or _role(serving_folder(each.path)) in roles:
            return each.path
    raise RunDirError(f"run {run.run[:8]} has no {' or '.join(roles)} on this machine; run the command on one that has")


def check_stopped(run: LocalRun) -> None:
    if running := [each for each in run.folders if each.is_running]:
        commands = " and ".join(f"`geo-diloco leave {system.quote(str(each.path))}`" for each in running)
        raise RunDirError(f"run {run.run[:8]} is running on this machine; stop it first with {commands}")


def remove_run(run: LocalRun) -> list[Path]:
    """Delete the run's folders. Return those that stay because they also hold files of the user's."""
    check_stopped(run)
    with ExitStack() as locks:
        folders = [hold(each.path) for each in run.folders]
        for folder in folders:
            locks.callback(folder.release)
        for folder in folders:
            with disk_failures(folder.root):
                for path in _own_paths(folder):
                    shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else system.remove(path)
    for path in (*(folder.root for folder in reversed(folders)), default_root(run.run)):
        with suppress(OSError):
            if not any(path.glob("peer-*")):
                (path / "data-consent").unlink(missing_ok=True)
                RunDir(path).contacts.unlink(missing_ok=True)
            path.rmdir()
    export_record(run.run).unlink(missing_ok=True)
    return [folder.root for folder in folders if folder.root.exists()]


def _own_paths(folder: RunDir) -> list[Path]:
    """List the files that the peer wrote. The manifest comes last, so that an interrupted removal can be repeated."""
    paths = {*folder.named_paths(), *(path for pattern in PEER_FILES for path in folder.root.glob(pattern))}
    if ignore_file := own_ignore_file(folder):
        paths.add(ignore_file)
    return sorted(paths, key=lambda path: path == folder.manifest)


def _role(folder: RunDir) -> str:
    if folder.key.exists():
        return "founder"
    return "learner" if folder.checkpoint.is_dir() else "standby" if folder.ports.exists() else "follower"


def _position(folder: PeerFolder) -> tuple[int, int, bool, float, int]:
    """Return the folder's last reform and entry number, for ranking, followed by the values of `LocalRun.position`."""
    try:
        entries = [entry for _, entry in winning_chain(read_log(RunDir(folder.path).chain))]
    except (RunDirError, OSError):
        entries = []
    commits = [each for each in entries if isinstance(each, Commit)]
    lineage = max((each.lineage for each in entries if isinstance(each, Reform)), default=0)
    is_finished, versions = ending_of(entries) is not None, {each.fragment: each.version for each in commits}
    progress = 1.0 if is_finished else commits[-1].progress if commits else 0.0
    return lineage, entries[-1].header.seq if entries else -1, is_finished, progress, sum(versions.values())


def _size(folders: Collection[PeerFolder]) -> int:
    """Count each file once, although assets are hard links and a founder's folder may contain its learners'."""
    sizes = {}
    for at, _, names in (each for folder in folders for each in os.walk(folder.path)):
        for name in names:
            with suppress(OSError):
                found = os.lstat(os.path.join(at, name))
                sizes[found.st_dev, found.st_ino] = found.st_size
    return sum(sizes.values())
