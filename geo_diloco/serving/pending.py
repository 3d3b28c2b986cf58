"""Remember which run an unfinished command has founded, and for which group, so that the same command resumes it."""

from __future__ import annotations

import glob
import hashlib
import json
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path

from geo_diloco.config import state_root
from geo_diloco.config.peer import make_own_folder
from geo_diloco.node.folder.rundir import RunDir, disk_failures, read_manifest
from geo_diloco.planning.data_keys import source_path
from geo_diloco.planning.request import RunRequest
from geo_diloco.runtime.storage.disk import atomic_write

FILES_MAX = 10_000
READ_BYTES_MAX = 256 << 20
"""Files are compared by their content up to this total, and then by their sizes and times."""
_GROUP_FILE = "group.txt"
_SAVED_FILE = "saved-model.json"
_ALWAYS_COMPARED = (
    *("model", "data", "lora", "from_scratch", "revision", "text_field", "encoding", "token_dtype", "learners"),
    *("syncer_link", "uplink", "step_seconds", "weight", "epochs", "learning_rate", "sequence_length"),
    *("messages_field", "prompt_field", "answer_field", "chat_template", "train_on", "keep_rows", "ignore_field"),
    *("each", "best", "answer_if", "system", "prompt", "answer", "text", "test_data"),
)
"""The options that every stored fingerprint covers. Others count only if they are given, so that those still match."""


@dataclass(frozen=True)
class SavedModel:
    """Where `finetune` has exported a run. The founder's folder, `root`, stores this."""

    folder: Path
    digests: tuple[str, ...] = ()
    """Of the exported fragments. Empty while they are being written."""

    @classmethod
    def read(cls, root: Path) -> SavedModel | None:
        """Return None unless that folder still has a model of this run."""
        with suppress(OSError, ValueError, KeyError, TypeError):
            stored = json.loads((root / _SAVED_FILE).read_bytes())
            folder = Path(stored["folder"])
            if json.loads((folder / "geo_diloco.json").read_bytes())["run"] == read_manifest(RunDir(root)).run_id():
                return cls(Path(folder.name) if folder.parent == Path.cwd() else folder, tuple(stored["digests"]))
        return None

    def write(self, root: Path) -> None:
        stored = {"folder": str(self.folder.absolute()), "digests": self.digests}
        with disk_failures(root):
            atomic_write(root / _SAVED_FILE, json.dumps(stored).encode())

    def is_in(self, folder: Path) -> bool:
        return os.path.realpath(folder) == os.path.realpath(self.folder)


class PendingRun:
    """Commands are the same if their options are, and the local files that they name."""

    def __init__(
        self, options: Mapping[str, object], sources: Iterable[str], command: str = "", subject: Iterable[str] = ()
    ) -> None:
        """`command` resumes the run. It is told to other commands with the same `subject`, a part of the sources."""
        sources = list(sources)
        files = {each: list(_file_facts(each)) for each in sources}
        folder = state_root() / "finetunes"
        with disk_failures(folder):
            make_own_folder(folder)
        self._pointer = folder / _digest([options, [files[each] for each in sources]])
        self.lock = self._pointer.with_suffix(".lock")
        self._command = command
        self._command_file = self._pointer.with_suffix(f".{_digest([(each, files[each]) for each in subject])}")

    @classmethod
    def of_finetune(cls, request: RunRequest, group: str | None, command: str = "") -> PendingRun:
        options = {name: value for name, value in asdict(request).items() if value or name in _ALWAYS_COMPARED}
        subject = [str(request.model), *(source_path(each) for each in request.data or () if each)]
        others = filter(None, [request.test_data and source_path(request.test_data), request.chat_template])
        return cls(options | {"group": group}, [*subject, *others], command, subject)

    @classmethod
    def of_start(cls, source: Path, group: str, run_dir: Path | None) -> PendingRun:
        """`source` is a manifest, or the folder of a run."""
        if source.is_file():
            return cls({"start": run_dir and run_dir.resolve(), "group": group}, [str(source)])
        pending = cls({"start": source.resolve()}, [])
        pending.begin(source)
        return pending

    def folder(self) -> Path | None:
        """Return the founder's folder, unless there is none or the user has removed it."""
        return _folder_at(self._pointer)

    def saved_model(self) -> SavedModel | None:
        """Return the export that still waits for its report."""
        root = self.folder()
        return None if root is None else SavedModel.read(root)

    def similar_command(self) -> str | None:
        """Return the command of the latest unfinished run that has the same subject and other options."""
        found = []
        for file in self._pointer.parent.glob(f"*{self._command_file.suffix}"):
            if file != self._command_file and _folder_at(file.with_suffix("")) is not None:
                with suppress(OSError):
                    found.append((file.stat().st_mtime_ns, os.fsdecode(file.read_bytes())))
        return max(found)[1] if found else None

    def begin(self, root: Path) -> None:
        with disk_failures(self._pointer.parent):
            atomic_write(self._pointer, os.fsencode(root))
            if self._command:
                atomic_write(self._command_file, os.fsencode(self._command))

    def end(self) -> None:
        self._pointer.unlink(missing_ok=True)
        self._command_file.unlink(missing_ok=True)
        self.lock.unlink(missing_ok=True)


def resuming_command(root: Path) -> str | None:
    """Return the `finetune` command of the unfinished run in this founder's folder, if it has one."""
    for file in (state_root() / "finetunes").glob("*.*"):
        folder = None if file.suffix == ".lock" else _folder_at(file.with_suffix(""))
        with suppress(OSError):
            if folder is not None and folder.samefile(root):
                return os.fsdecode(file.read_bytes())
    return None


def record_group(root: Path, group: str) -> None:
    with disk_failures(root):
        atomic_write(root / _GROUP_FILE, group.encode())


def group_of(root: Path) -> str | None:
    """Return the group that the run in this founder's folder was last served to."""
    with suppress(OSError, ValueError):
        return (root / _GROUP_FILE).read_text("ascii").strip()
    return None


def _folder_at(pointer: Path) -> Path | None:
    with suppress(OSError):
        root = Path(os.fsdecode(pointer.read_bytes()))
        return root if RunDir(root).manifest.exists() else None
    return None


def _digest(facts: object) -> str:
    return hashlib.sha256(json.dumps(facts, sort_keys=True, default=str).encode()).hexdigest()[:32]


def _file_facts(source: str) -> Iterator[object]:
    read_bytes = 0
    for path in sorted(islice(_files_of(os.path.expanduser(source)), FILES_MAX)):
        with suppress(OSError):
            found = path.stat()
            read_bytes += found.st_size
            if read_bytes > READ_BYTES_MAX:
                yield path.name, found.st_size, found.st_mtime_ns
                continue
            with path.open("rb") as file:
                yield path.name, hashlib.file_digest(file, "sha256").hexdigest()


def _files_of(source: str) -> Iterator[Path]:
    for name in [source] if os.path.exists(source) else glob.iglob(source, recursive=True):
        paths = Path(name).rglob("*") if os.path.isdir(name) else [Path(name)]
        yield from filter(Path.is_file, paths)
