"""Write and read a learner's checkpoints.

A checkpoint is taken between two inner steps. It holds the weights, optimizer state, anchors, random state and the
protocol's token accounts of that moment, so a restarted learner continues exactly where it stopped. Each checkpoint is
a folder that appears atomically, by rename, and the previous one is kept in case of disk damage. Tensors are stored as
safetensors and the rest as JSON, so reading a checkpoint never runs code.

A learner with several ranks keeps only its anchors in the main tensor file; see `shard_files.py` for the rest.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from blake3 import blake3
from safetensors import SafetensorError
from torch import Tensor

from geo_diloco import system
from geo_diloco.errors import RunDirError
from geo_diloco.learner.checkpoint.shard_files import ShardIndex
from geo_diloco.learner.checkpoint.tensorfile import TensorFile, write_tensors

KEPT = 2
"""The number of checkpoints kept: the newest, and one to fall back on."""
CHECKPOINTS_MAX = KEPT + 1
"""The most that are on disk at once, with the one that is being written. A learner that spares its disk has fewer."""
SPARING_SWEEPS = 3
"""Such a learner saves a checkpoint at the latest after so many sweeps, so that it can delete their updates."""
COPY_BYTES_MAX = 64 << 20
"""State up to this size is copied and written in the background. Larger state is written from the live tensors."""
_BLAKE3 = "blake3:"
"""The prefix of a BLAKE3 digest. A digest without it is BLAKE2b."""
_PREFIX = "save-"
MAIN_FILE = "state.safetensors"
_EXTRA, _ACCOUNTS = "extra.json", "accounts.json"
_DIGESTS = "digests.json"
"""The file with the digests of the other files, which detect corruption on disk."""

WaitForShards = Callable[[], Mapping[str, str]]
"""Blocks until no rank writes any more, and returns the digest of each file. Raises OSError if one has failed."""
WriteShards = Callable[[Path], WaitForShards]
"""Makes every rank begin to write its state into a draft folder. Raises RunDirError."""


@dataclass(frozen=True, kw_only=True, eq=False)
class LearnerCheckpoint:
    """A checkpoint that has been read but not yet loaded into the model."""

    save: int
    """The checkpoint's sequence number."""
    step: int
    tokens: int
    cursor: int
    """The learner's position in its share of the data."""
    tensors: Mapping[str, Tensor]
    extra: Mapping[str, Any]
    accounts_json: str
    """The protocol's token accounts for this learner, as opaque JSON."""
    anchors: Sequence[Tensor] = ()
    """The anchors, if they are already in memory and can be shared."""
    path: Path | None = None
    """The checkpoint's folder, or None in a simulator."""
    shards: ShardIndex | None = None
    """The index of the ranks' files, if several ranks wrote the checkpoint."""


def save_learner(folder: Path, tensors: Mapping[str, Tensor], extra: Mapping[str, Any], accounts_json: str) -> Path:
    """Write a checkpoint to `folder/save-<extra["save"]>`, delete the oldest, and return the path.

    Call it from one thread at a time, and do not modify the tensors meanwhile. Raises RunDirError if the write fails;
    earlier checkpoints then stay.
    """
    return _publish(_write_draft(folder, tensors), extra, accounts_json)


def begin_save(
    folder: Path, tensors: Mapping[str, Tensor], extra: Mapping[str, Any], write_shards: WriteShards | None = None
) -> Callable[[str], Path]:
    """Do the part of `save_learner` that needs the live tensors, and return the rest for a background thread.

    Large state goes straight to the page cache, which the system can reclaim when memory is short. The returned
    function takes `accounts_json`, hashes and syncs the files, and raises the RunDirError of either part.
    """
    if write_shards is None and sum(tensor.nbytes for tensor in tensors.values()) <= COPY_BYTES_MAX:
        return partial(save_learner, folder, copy_state(tensors), extra)
    try:
        if write_shards is None:
            return partial(_publish, _write_draft(folder, tensors), extra)
        with _new_draft(folder) as draft:
            return partial(_publish_shards, draft, write_shards(draft), copy_state(tensors), extra)
    except RunDirError as error:
        # Keep the text and the errno, but not the traceback, which would keep the tensors alive.
        problem, number = str(error), getattr(error.__cause__, "errno", None)

    def fail(accounts_json: str) -> Path:
        raise RunDirError(problem) from (OSError(number, problem) if number else None)

    return fail


def copy_state(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Copy captured state to the CPU. Anchors are immutable, so they are shared."""
    return {name: tensor if name.startswith("anchor.") else _copy(tensor) for name, tensor in tensors.items()}


def remove_checkpoint_drafts(folder: Path) -> None:
    """Delete the unfinished checkpoints that a killed process left behind."""
    for left in folder.glob(f".{_PREFIX}*"):
        shutil.rmtree(left, ignore_errors=True)


def make_room(folder: Path, checkpoints: int) -> None:
    """Delete the oldest checkpoints until there are at most so many, counting the next one."""
    for old in _saved(folder)[::-1][checkpoints - 1 :]:
        with suppress(OSError):
            system.rename(old, folder / f".{old.name}")  # a crash must not leave a part of the only one
    remove_checkpoint_drafts(folder)


def seal_file(path: Path) -> str:
    """Sync a file of a draft, and return its digest."""
    digest = _digest_of(path)
    system.sync_file(path)
    return digest


@contextmanager
def _new_draft(folder: Path) -> Iterator[Path]:
    # Never reuse the name: an NFS client may still resolve it to the previous checkpoint.
    draft = folder / f".{_PREFIX}{uuid.uuid4().hex}"
    remove_checkpoint_drafts(folder)
    with _removed_on_failure(draft):
        draft.mkdir(parents=True)
        yield draft


@contextmanager
def _removed_on_failure(draft: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, RunDirError) as error:
        shutil.rmtree(draft, ignore_errors=True)
        raise RunDirError(f"checkpoint in {draft.parent}: {error}") from error


def _write_draft(folder: Path, tensors: Mapping[str, Tensor]) -> Path:
    with _new_draft(folder) as draft:
        write_tensors(tensors, draft / MAIN_FILE)
    return draft


def _publish_shards(
    draft: Path, wait: WaitForShards, anchors: dict[str, Tensor], extra: Mapping[str, Any], accounts_json: str
) -> Path:
    """Add the anchors while the ranks write their files, and publish the checkpoint once all have succeeded."""
    with _removed_on_failure(draft):
        try:
            write_tensors(anchors, draft / MAIN_FILE)
            anchors.clear()  # frees those that an adoption has replaced
            digest = seal_file(draft / MAIN_FILE)
        finally:
            shard_digests = wait()  # also after a failure, so that no rank stages two checkpoints at once
    return _publish(draft, {**extra, "sharded": True}, accounts_json, {MAIN_FILE: digest, **shard_digests})


def _publish(draft: Path, extra: Mapping[str, Any], accounts_json: str, sealed: dict[str, str] | None = None) -> Path:
    """`sealed` has the digests of the files that the draft holds so far, if they are known."""
    folder = draft.parent
    final = folder / f"{_PREFIX}{int(extra['save']):08d}"
    try:
        (draft / _EXTRA).write_text(json.dumps(dict(extra), sort_keys=True), "utf-8")
        (draft / _ACCOUNTS).write_text(accounts_json, "utf-8")
        digests = dict(sealed or {MAIN_FILE: _digest_of(draft / MAIN_FILE)})
        digests |= {name: _digest_of(draft / name) for name in (_EXTRA, _ACCOUNTS)}
        (draft / _DIGESTS).write_text(json.dumps(digests), "utf-8")
        for name in (*digests, _DIGESTS):
            system.sync_file(draft / name)
        system.sync_folder(draft)
        if final.exists():
            shutil.rmtree(final)
        system.rename(draft, final)
        system.sync_folder(folder)
    except OSError as error:
        shutil.rmtree(draft, ignore_errors=True)
        raise RunDirError(f"checkpoint {final}: {error}") from error
    for old in _saved(folder)[:-KEPT]:
        shutil.rmtree(old, ignore_errors=True)
    return final


def load_learner(folder: Path, warn: Callable[[str], None] = lambda text: None) -> LearnerCheckpoint | None:
    """Return the newest readable checkpoint, or None if there is none. Calls `warn` if a newer one is damaged.

    Raises RunDirError if there are checkpoints and none can be read.
    """
    saved = _saved(folder)
    problem = ""
    for path in reversed(saved):
        try:
            checkpoint = _load(path)
        except (OSError, ValueError, KeyError, TypeError, AttributeError, SafetensorError) as error:
            problem = problem or f"{path}: {type(error).__name__}: {error}"
            continue
        if problem:
            warn(f"the newest checkpoint is damaged ({problem}); using {path.name}, from step {checkpoint.step}")
        return checkpoint
    if saved:
        raise RunDirError(f"no checkpoint in {folder} can be read ({problem}); remove that folder to start afresh")
    return None


def _digest_of(path: Path, *, like: str = _BLAKE3) -> str:
    with path.open("rb") as file:
        if not like.startswith(_BLAKE3):
            return hashlib.file_digest(file, "blake2b").hexdigest()
        hasher = blake3()
        while chunk := file.read(1 << 20):
            hasher.update(chunk)
        return _BLAKE3 + hasher.hexdigest()


def _load(path: Path) -> LearnerCheckpoint:
    for name, digest in json.loads((path / _DIGESTS).read_text("utf-8")).items():
        if _digest_of(path / name, like=str(digest)) != digest:
            raise ValueError(f"{name} was damaged on disk")
    return open_checkpoint(path)


def open_checkpoint(path: Path) -> LearnerCheckpoint:
    """Open a checkpoint whose digests `load_learner` has checked, possibly on another rank."""
    extra = json.loads((path / _EXTRA).read_text("utf-8"))
    return LearnerCheckpoint(
        save=int(extra["save"]),
        step=int(extra["step"]),
        tokens=int(extra["tokens"]),
        cursor=int(extra["cursor"]),
        tensors=TensorFile(path / MAIN_FILE),
        extra=extra,
        accounts_json=(path / _ACCOUNTS).read_text("utf-8"),
        path=path.absolute(),
        shards=ShardIndex.read(path) if extra.get("sharded") else None,
    )


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", copy=True).contiguous()


def _saved(folder: Path) -> list[Path]:
    return sorted(folder.glob(f"{_PREFIX}*")) if folder.is_dir() else []
