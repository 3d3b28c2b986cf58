"""Record whether this machine may read the paths and URLs that a run's manifest names.

A manifest comes from someone else. It is trusted on the machine that founded the run, and on one that trained from
those paths before consent was recorded. Training with `--data-dir` or with a script's own loader grants nothing.
"""

from __future__ import annotations

from contextlib import suppress

from geo_diloco.common.confinement import LentFolder
from geo_diloco.config import PeerConfig, default_root
from geo_diloco.config.peer import make_own_folder
from geo_diloco.manifest import RunId
from geo_diloco.node.folder.finished import folders_of
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.storage.disk import atomic_write

_FILE = "data-consent"
_YES, _NO = b"yes\n", b"no\n"
_MEMBER_FILE = "member"


def record_founder(run: RunId) -> None:
    """Let the founder's other peers on this machine trust the manifest, wherever their folders are."""
    with suppress(OSError):
        make_own_folder(default_root(run))
        atomic_write(default_root(run) / _FILE, _YES)


def record_learner(folder: RunDir) -> None:
    """Record whether the folder trusts the manifest. Call this before its first checkpoint is written."""
    if not (folder.root / _FILE).exists():
        atomic_write(folder.root / _FILE, _YES if _trusts(folder) else _NO)


def record_member(folder: RunDir) -> None:
    """Mark the folder of a group's member, whose user has chosen `--data-dir` without knowing this run."""
    if not is_member(folder):
        atomic_write(folder.root / _MEMBER_FILE, b"")


def is_member(folder: RunDir) -> bool:
    return (folder.root / _MEMBER_FILE).exists()


def lent_folder(config: PeerConfig, folder: RunDir) -> LentFolder | None:
    """Return what `--data-dir` lends. A founder follows links, since its user has written the manifest."""
    if config.data_dir is None:
        return None
    return LentFolder(config.data_dir, follows_links=config.follow_links or folder.key.exists())


def is_trusted(run: RunId, folder: RunDir) -> bool:
    return any(_trusts(each) for each in (folder, *folders_of(run)))


def _trusts(folder: RunDir) -> bool:
    try:
        return folder.key.exists() or (folder.root / _FILE).read_bytes() == _YES
    except FileNotFoundError:
        # The first checkpoint is written before any data is read.
        return any(path.name != "save-00000001" for path in folder.checkpoint.glob("save-*"))
