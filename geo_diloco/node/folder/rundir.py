"""Defines the files of a run directory and locks it for one process.

A founder's folder holds the run. Other peers take one of several slots, so learners on one machine get separate
identities. Both locks here belong to the kernel, which releases them however the process ends.
"""

from __future__ import annotations

import contextlib
import errno
import fnmatch
import hashlib
import json
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from geo_diloco import system
from geo_diloco.common.rotation import closed_segments
from geo_diloco.config import default_root, manifest_from_bytes
from geo_diloco.config.peer import make_own_folder, other_disk_remedy
from geo_diloco.errors import ManifestError, RemoteProtocolError, RunDirError
from geo_diloco.manifest import PeerId, RunId, RunManifest, run_id_from_bytes
from geo_diloco.protocol.messages import Snapshot
from geo_diloco.runtime.storage.disk import atomic_write, remove_drafts
from geo_diloco.runtime.storage.scratch import ScratchSpace
from geo_diloco.runtime.wire.signed import Signed, open_snapshot
from geo_diloco.system.name_lock import NameLock, NameTaken


class IdentityLock(NameLock):
    """Prevents two processes on this machine from using one peer identity.

    The folder lock does not cover copies of the folder. Two processes with one key could vote twice, and a founder that
    is the only elector would fork its run. Duplicates that this lock cannot see are detected over the network, for
    example by `PeerLocator`.
    """

    def __init__(self, peer: PeerId, root: Path) -> None:
        """Raises RunDirError if another process of this user has the identity. `root` is this peer's folder."""
        try:
            super().__init__(f"geo-diloco {peer}")
        except NameTaken as holder:
            who = f"process {holder.pid}" if holder.pid else "another process"
            raise RunDirError(
                f"run directory {root} and the folder of {who} are copies of each other, and that process already uses "
                "their identity; stop it first, or join as another peer with a new, empty --run-dir"
            ) from None


STANDBY_FOLDER = "standby"
"""The folder, inside a learner's, of the standby that runs beside it."""
SLOTS_MAX = 256
PEER_FILES = (
    *("abandoned", "access.json", "access.lock", "backup-location", "chain-base.jsonl", "credential", "*.damaged"),
    *("data-consent", "description.json", "dht.key", "evaluators.json", "extension.json", "heldout.json"),
    *("invite-learner.txt", "invites.json", "lock", "log.[0-9]*.jsonl", "own-files-*.json.zst", "restored"),
    *("group.txt", "names.json", "samples.json", "saved-model.json", STANDBY_FOLDER, "tape.[0-9]*.jsonl"),
    *("disk-allowance", "places.json", "setbacks.json", "people.jsonl", "hidden-names", "public-location"),
    *("history.json", "dashboard-listen", "page-is-open", "public-group"),
    *("relays.signed", "chain-archive.jsonl", "corpus-copy-[0-9]", "corpus-copy-[0-9][0-9]"),
)
"""The files that a peer writes besides those in `RunDir`. Any other file belongs to the user."""
MEMBER_RUN_PREFIX = "group-run-"
_MEMBER_FILES = (
    *("group-bases", "group-invite.txt", "group-member.key", "group-quota*.json", "group-run-*", "group-settings.toml"),
)
"""The files of a group's member, which outlast each run."""
_IGNORE_FILE = ".gitignore"
_IGNORE_HEADER = b"# Written by geo-diloco, to keep this peer's keys and state out of git.\n"
_held: dict[int, RunDir] = {}
"""The folders that this process holds, by the descriptor of their lock."""


@dataclass
class RunDir:
    """The paths in a peer's folder, and the locks held on it until `release`."""

    root: Path
    _lock_fd: int = field(default=-1, repr=False)
    _identity_lock: IdentityLock | None = field(default=None, repr=False)
    scratch: ScratchSpace | None = field(default=None, repr=False)
    """The unnamed files in which this process keeps a state that does not fit in memory."""

    @property
    def manifest(self) -> Path:
        return self.root / "manifest.json"

    @property
    def origin(self) -> Path:
        """The digest of the manifest as the owner gave it, before founding completed it."""
        return self.root / "founded-from"

    @property
    def key(self) -> Path:
        return self.root / "key.pem"

    @property
    def identity_key(self) -> Path:
        """The private key of a peer that did not found the run."""
        return self.root / "identity.key"

    @property
    def chain(self) -> Path:
        return self.root / "chain.jsonl"

    @property
    def blobs(self) -> Path:
        return self.root / "blobs"

    @property
    def assets(self) -> Path:
        """The files that the manifest lists by digest, under their names."""
        return self.root / "assets"

    @property
    def cache(self) -> Path:
        """Downloaded and tokenised data, which can be deleted while the peer is stopped."""
        return self.root / "cache"

    def own_files(self, part: int) -> Path:
        """How this peer reads the files of its `--data-dir` that replace one of the run's sources."""
        return self.root / f"own-files-{part}.json.zst"

    @property
    def state(self) -> Path:
        return self.root / "state"

    @property
    def snapshots(self) -> Path:
        """The best and periodic weights, for `rollback` and `export --snapshot`."""
        return self.root / "snapshots"

    @property
    def joined(self) -> Path:
        """The signed snapshot that this peer joined with. Its blobs are kept as the starting point of a replay."""
        return self.root / "joined.json"

    @property
    def joining(self) -> Path:
        """The signed snapshot that this peer is downloading. It is removed once the peer has joined."""
        return self.root / "joining.json"

    @property
    def checkpoint(self) -> Path:
        return self.root / "checkpoint"

    @property
    def tape(self) -> Path:
        return self.root / "tape.jsonl"

    @property
    def log(self) -> Path:
        return self.root / "log.jsonl"

    @property
    def layout(self) -> Path:
        return self.root / "layout.json"

    @property
    def token(self) -> Path:
        return self.root / "token"

    @property
    def invite(self) -> Path:
        return self.root / "invite.txt"

    @property
    def ports(self) -> Path:
        """The ports on which this peer last listened."""
        return self.root / "ports.json"

    @property
    def addresses(self) -> Path:
        """The addresses and limits that the user gave, kept for the next start."""
        return self.root / "addresses.json"

    @property
    def contacts(self) -> Path:
        """The recent addresses of other peers."""
        return self.root / "contacts.json"

    @property
    def quota(self) -> Path:
        """Today's blob traffic, for the daily quota."""
        return self.root / "quota.json"

    @property
    def summary(self) -> Path:
        return self.root / "summary.json"

    @property
    def vote(self) -> Path:
        """This elector's last vote. It must survive restarts, and must not be included in a copy of the folder."""
        return self.root / "vote.json"

    @property
    def directory(self) -> Path:
        """The files of the DHT daemon, p2pd."""
        return self.root / "dht"

    def named_paths(self) -> list[Path]:
        return [getattr(self, name) for name, each in vars(RunDir).items() if isinstance(each, property)]

    def check_kinds(self) -> None:
        """Raise RunDirError if a path has the wrong file type. Reading from a pipe would block forever."""
        folders = (self.blobs, self.assets, self.cache, self.state, self.snapshots, self.checkpoint, self.directory)
        for path in self.named_paths():
            if _is_other_than(stat.S_IFDIR if path in folders else stat.S_IFREG, path):
                wanted = "folder" if path in folders else "file"
                raise RunDirError(f"{path} is not a {wanted}", remedy="restore the original or move this one away")
        within = (Path(at, name) for folder in folders for at, _, names in os.walk(folder) for name in names)
        for path in within:
            if _is_other_than(stat.S_IFREG, path):
                raise RunDirError(f"{path} is neither a file nor a folder", remedy="move it away")

    def num_bytes(self) -> int:
        """Return the total size of this peer's files, skipping unreadable ones. May be slow."""
        parts = (self.chain, self.tape, self.log, self.blobs, self.assets, self.cache, self.state, self.checkpoint)
        rotated = (*closed_segments(self.tape).values(), *closed_segments(self.log).values())
        unnamed = 0 if self.scratch is None else self.scratch.num_bytes
        return unnamed + sum(_num_bytes(part) for part in (*parts, self.snapshots, *rotated))

    def lock_identity(self, peer: PeerId) -> None:
        """Lock the identity until `release`. Raises RunDirError if a process with a copy of this folder has it."""
        if self._identity_lock is None:
            self._identity_lock = IdentityLock(peer, self.root)

    def record_socket(self, path: Path) -> None:
        """Write the path of this process's command socket into the lock file."""
        with contextlib.suppress(OSError):
            os.ftruncate(self._lock_fd, 0)
            system.pwrite(self._lock_fd, os.fsencode(path), 0)

    def release(self) -> None:
        if self._identity_lock is not None:
            self._identity_lock.end()
            self._identity_lock = None
        if self._lock_fd >= 0:
            _held.pop(self._lock_fd, None)
            os.close(self._lock_fd)
            self._lock_fd = -1


def quota_path(folder: RunDir) -> Path:
    """Return the file with today's traffic. That of a group's member is outside the folder, and outlasts the run."""
    for run in (folder.root, folder.root.parent):
        if run.name.startswith(MEMBER_RUN_PREFIX):
            return run.with_name("-".join(("group-quota", *folder.root.relative_to(run).parts)) + ".json")
    return folder.quota


def serving_folder(root: Path) -> RunDir:
    """Return the folder of the founder or standby that `root` stands for, or else `root` itself.

    A standby that also trains is two peers, and the user knows only the learner's folder. If one folder was used both
    with and without training, the standby that listened last counts.
    """
    own, inner = RunDir(root), RunDir(root / STANDBY_FOLDER)
    with contextlib.suppress(OSError, RunDirError):
        if inner.manifest.exists() and not own.key.exists() and read_manifest(inner) == read_manifest(own):
            is_replaced = own.ports.exists() and own.ports.stat().st_mtime > inner.ports.stat().st_mtime
            return own if is_replaced else inner
    return own


def read_manifest(run_dir: RunDir) -> RunManifest:
    """Read a run directory's manifest. Raises RunDirError if it is missing or damaged."""
    run_dir.check_kinds()
    try:
        return manifest_from_bytes(run_dir.manifest.read_bytes())
    except OSError as exc:
        raise RunDirError(f"{run_dir.root} is not a run directory: no manifest.json") from exc
    except ManifestError as exc:
        hint = "if it is damaged, copy it from any other peer's folder"
        raise RunDirError(f"{run_dir.manifest}: {exc} ({hint})") from exc


def _is_other_than(kind: int, path: Path) -> bool:
    """Return whether the path exists with a file type other than `kind`.

    This uses a single `stat` call, because a running peer may rename or delete the file at any time.
    """
    try:
        return stat.S_IFMT(path.stat().st_mode) != kind
    except OSError as exc:
        if exc.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return False
        raise


def _num_bytes(path: Path) -> int:
    try:
        if not path.is_dir():
            return path.stat().st_size
        return sum(_num_bytes(each) for each in path.iterdir())
    except OSError:  # deleted meanwhile, or never created
        return 0


def joined_snapshot(run_dir: RunDir) -> Snapshot | None:
    """Return the snapshot that this peer joined with and verified then, or None."""
    try:
        return open_snapshot(Signed.from_line(run_dir.joined.read_bytes()))
    except (OSError, RemoteProtocolError):
        return None


def disk_failure(root: Path, failure: OSError) -> RunDirError:
    """Convert an OSError in a peer's folder into a RunDirError with advice."""
    reason = failure.strerror or str(failure) or type(failure).__name__
    where = f" ({failure.filename})" if failure.filename and str(failure.filename) != str(root) else ""
    is_full = failure.errno in (errno.ENOSPC, errno.EDQUOT)
    hint = "free some space and retry" if is_full else "make it writable"
    problem = f"run directory {root}: {reason.lower()}{where}"
    return RunDirError(problem, remedy=f"{hint}, or {other_disk_remedy(root)}")


@contextlib.contextmanager
def disk_failures(root: Path) -> Iterator[None]:
    """Convert OSError into RunDirError within the block, except for network errors."""
    try:
        yield
    except (TimeoutError, ConnectionError):
        raise
    except OSError as exc:
        raise disk_failure(root, exc) from exc


def hold(root: Path) -> RunDir:
    """Create the folder if necessary and lock it. Raises RunDirError if it is in use or not writable."""
    try:
        make_own_folder(root)
        RunDir(root).check_kinds()
        handle = system.open_descriptor(root / "lock", os.O_RDWR | os.O_CREAT, 0o644)
    except OSError as exc:
        raise RunDirError(
            f"run directory {root}: {exc.strerror or exc}; give a folder you can write to with `join --run-dir` "
            "or `start --run-dir` (run_dir= in a script), or move the default folders by setting XDG_STATE_HOME"
        ) from exc
    try:
        system.lock(handle)
    except OSError as exc:
        os.close(handle)
        if not isinstance(exc, BlockingIOError | PermissionError):
            reason = exc.strerror or str(exc)
            raise RunDirError(f"run directory {root} can't be locked: {reason}; give a folder on another disk") from exc
        if any(each.root.resolve() == root.resolve() for each in list(_held.values())):
            raise RunDirError(
                f"run directory {root} is in use by another peer of this process; call close() on that peer first, or "
                "give this one another run_dir"
            ) from exc
        raise RunDirError(f"run directory {root} is in use by another process; stop it or wait for it to exit") from exc
    run_dir = _held[handle] = RunDir(root, handle)
    for folder in (root, run_dir.state):
        with contextlib.suppress(OSError):
            remove_drafts(folder)
    with contextlib.suppress(OSError):
        _keep_out_of_git(run_dir)
    return run_dir


def _keep_out_of_git(folder: RunDir) -> None:
    """Write a .gitignore unless there is one. In a folder that the user shares with us, it names only our files."""
    path = folder.root / _IGNORE_FILE
    if os.path.lexists(path):
        return
    ours = sorted({_IGNORE_FILE, *PEER_FILES, *_MEMBER_FILES, *(each.name for each in folder.named_paths())})
    names = set(os.listdir(folder.root))
    names.difference_update(*(fnmatch.filter(names, pattern) for pattern in ours))
    is_shared = bool(names) or folder.root.samefile(os.curdir)
    patterns = [f"/{name}" for name in ours] if is_shared else ["*"]
    atomic_write(path, _IGNORE_HEADER + "".join(f"{each}\n" for each in patterns).encode())


def own_ignore_file(folder: RunDir) -> Path | None:
    """Return the folder's .gitignore if `hold` wrote it, and None if it is the user's."""
    path = folder.root / _IGNORE_FILE
    return path if path.is_file() and path.read_bytes().startswith(_IGNORE_HEADER) else None


def origin_digest(manifest: RunManifest) -> bytes:
    """Return what `RunDir.origin` holds for a run that is founded from this manifest."""
    return hashlib.sha256(manifest.canonical_bytes()).hexdigest().encode()


def export_command(root: str | Path, *, has_adapter: bool) -> str:
    """Return the command that exports a model which works by itself."""
    return f"geo-diloco export {system.quote(str(root))} --to my-model{' --merge' if has_adapter else ''}"


def wait_until_free(roots: Iterable[Path], limit_s: float, on_wait: Callable[[], None]) -> None:
    """Wait up to `limit_s` for other processes to release these folders. `hold` reports any remaining problem."""
    deadline = time.monotonic() + limit_s
    for root in roots:
        while is_held(root) and time.monotonic() < deadline:
            on_wait()
            time.sleep(0.2)


def is_held(root: Path) -> bool:
    try:
        with (root / "lock").open("r+b") as lock:
            system.lock(lock.fileno())
    except OSError as exc:
        return isinstance(exc, BlockingIOError)
    return False


def check_joinable_folder(folder: RunDir, run: RunId) -> None:
    """Raise RunDirError if the folder belongs to a founder or to another run, which joining would overwrite."""
    folder.check_kinds()
    if folder.key.exists():
        raise RunDirError(f"{folder.root} is a founder's folder", remedy="give this peer one of its own")
    try:
        manifest = folder.manifest.read_bytes()
        json.loads(manifest)
    except FileNotFoundError:
        return
    except OSError as exc:
        raise disk_failure(folder.root, exc) from exc
    except (ValueError, RecursionError):
        return  # a damaged manifest is downloaded again
    held = run_id_from_bytes(manifest)
    if held != run:
        raise RunDirError(
            f"{folder.root} holds run {held[:12]}, the invite is for {run[:12]}",
            remedy=f"give another --run-dir (if it is the invite's run after all, {folder.manifest.name} there is "
            "damaged: remove that file)",
        )


def hold_slot(run: RunId, run_dir: Path | None, *, is_standby: bool = False) -> RunDir:
    """Lock the folder asked for, or else a free slot of the run, preferring one that this role has used before.

    Raises RunDirError if it is in use, or is the folder of a founder or of another run.
    """
    if run_dir is not None:
        check_joinable_folder(RunDir(run_dir), run)
        return hold(run_dir)
    failures = []
    slots = [RunDir(default_root(run) / f"peer-{number}") for number in range(1, SLOTS_MAX + 1)]
    for slot in sorted(slots, key=lambda each: not os.path.exists(each.ports if is_standby else each.checkpoint)):
        try:
            return hold(slot.root)
        except RunDirError as exc:
            failures.append(exc)
    raise failures[0]
