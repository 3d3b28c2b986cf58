"""Open, lock, sync, replace and delete files. Every function raises OSError.

Windows refuses to rename or delete a file that someone has open, unless it was opened as this module does. It never
replaces an open file. Other readers, such as virus scanners, hold files only briefly, so the functions here wait.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Literal

if sys.platform == "win32":
    from geo_diloco.system.windows import files as windows
else:
    import fcntl
    import resource


BUSY_S = 5.0
"""How long to wait on Windows for another program to close a file."""
_RETRY_S = 0.02
_UNSUPPORTED = (errno.EINVAL, errno.ENOTTY, errno.ENOTSUP, errno.EOPNOTSUPP)
# From <sys/fcntl.h> of macOS.
_F_PREALLOCATE = 42
_F_ALLOCATEALL = 4
_F_PEOFPOSMODE = 3


def open_descriptor(path: Path | str, flags: int, mode: int = 0o666) -> int:
    """Open a binary file like `os.open`. With the mode 0o600, a new file is private from its first moment."""
    if sys.platform == "win32":
        return windows.open_shared(os.fspath(path), flags, is_private=not mode & 0o077)
    return os.open(path, flags, mode)


def open_file(path: Path, mode: Literal["rb", "r+b", "a+b"] = "rb", buffering: int = -1) -> BinaryIO:
    """Open a file that stays usable if it is renamed or deleted meanwhile."""
    if sys.platform == "win32":
        return open(path, mode, buffering, opener=open_descriptor)
    return path.open(mode, buffering)


def read_file(path: Path, size: int = -1) -> bytes:
    """Read up to `size` bytes of a file that someone may be replacing, during which Windows refuses to open it."""
    with _when_closed(lambda: open_file(path)) as file:
        return file.read(size)


def make_private(path: Path) -> None:
    """Let only this user access a file or folder."""
    if sys.platform == "win32":
        windows.make_private(os.fspath(path))
    else:
        path.chmod(0o700 if path.is_dir() else 0o600)


def make_private_folder(folder: Path) -> None:
    """Create a folder that only this user can access, or close an existing one that is the user's own.

    A folder is left as it is if it, or anything directly in it, belongs to somebody else, or if it is sticky like /tmp.
    So is one on a file system without permissions.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with suppress(OSError):
        if sys.platform == "win32" or _is_open_and_owned_by(os.geteuid(), folder):
            make_private(folder)


def _is_open_and_owned_by(user: int, folder: Path) -> bool:
    facts = folder.stat()
    if not facts.st_mode & 0o077 or facts.st_mode & stat.S_ISVTX:
        return False
    owners = {facts.st_uid}
    for entry in folder.iterdir():
        with suppress(FileNotFoundError):
            owners.add(entry.lstat().st_uid)
    return owners == {user}


def lock(handle: int, *, waits: bool = False) -> None:
    """Lock a file until it is closed, however the process ends. Raises BlockingIOError if it has another holder."""
    if sys.platform == "win32":
        while not windows.try_lock(handle):
            if not waits:
                raise BlockingIOError(errno.EAGAIN, "the file is locked")
            time.sleep(_RETRY_S)
    else:
        fcntl.flock(handle, fcntl.LOCK_EX if waits else fcntl.LOCK_EX | fcntl.LOCK_NB)


def pread(handle: int, size: int, offset: int) -> bytes:
    """Read at an offset. This may move the file's position, so threads must not share the descriptor."""
    if sys.platform == "win32":
        os.lseek(handle, offset, os.SEEK_SET)
        return os.read(handle, size)
    return os.pread(handle, size, offset)


def pwrite(handle: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of `data` at an offset. This may move the file's position, like `pread`."""
    view = memoryview(data)
    while view:
        if sys.platform == "win32":
            os.lseek(handle, offset, os.SEEK_SET)
            written = os.write(handle, view)
        else:
            written = os.pwrite(handle, view, offset)
        offset += written
        view = view[written:]


def allocate(handle: int, size: int) -> None:
    """Fill an empty file with zeros, and reserve their disk space if the file system can."""
    try:
        if sys.platform == "darwin":
            fcntl.fcntl(handle, _F_PREALLOCATE, struct.pack("Iiqqq", _F_ALLOCATEALL, _F_PEOFPOSMODE, 0, size, 0))
        elif sys.platform != "win32":  # where extending a file reserves the space
            os.posix_fallocate(handle, 0, size)
    except OSError as exc:
        if exc.errno not in _UNSUPPORTED:
            raise
    os.ftruncate(handle, size)


def sync(handle: int) -> None:
    """Make the content of a file that is open for writing survive a power failure."""
    if sys.platform == "darwin":  # where fsync stops at the drive's cache
        try:
            fcntl.fcntl(handle, fcntl.F_FULLFSYNC)
            return
        except OSError as exc:
            if exc.errno not in _UNSUPPORTED:
                raise
    os.fsync(handle)


def sync_file(path: Path) -> None:
    handle = open_descriptor(path, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY)
    try:
        sync(handle)
    finally:
        os.close(handle)


def sync_folder(folder: Path) -> None:
    """Make the files that were created or renamed in a folder survive a power failure."""
    if sys.platform == "win32":
        with suppress(OSError):  # only some of its file systems can
            windows.flush_folder(os.fspath(folder))
    else:
        sync_file(folder)


def replace(source: Path, target: Path) -> None:
    """Replace a file atomically. The caller must not have `target` open."""
    _when_closed(lambda: os.replace(source, target))


def rename(source: Path, target: Path) -> None:
    """Give a file or folder an unused name. The caller must have no file in that folder open."""
    _when_closed(lambda: source.rename(target))


def remove(path: Path) -> None:
    """Delete a file if it exists. Its name is free at once, even while `open_file` has it open."""
    with suppress(FileNotFoundError):
        if sys.platform == "win32":  # where a deleted file may keep its name until it is closed
            hidden = path.with_name(f".{os.urandom(8).hex()}.tmp")
            rename(path, hidden)
            path = hidden
        _when_closed(path.unlink)


def _when_closed[T](operation: Callable[[], T]) -> T:
    if sys.platform == "win32":
        for _ in range(round(BUSY_S / _RETRY_S)):
            with suppress(PermissionError):
                return operation()
            time.sleep(_RETRY_S)
    return operation()


def link_folder(link: Path, folder: Path) -> None:
    """Create a link for `linked_folder`."""
    if sys.platform == "win32":  # where a symbolic link needs a privilege
        with link.open("xb") as file:
            file.write(os.fsencode(folder))
    else:
        link.symlink_to(folder)


def linked_folder(link: Path) -> Path:
    """Return the target of a link, which may no longer exist."""
    if sys.platform == "win32":
        with suppress(OSError, ValueError):
            return Path(os.fsdecode(link.read_bytes()))
    return link.resolve()


def raise_file_limit(wanted: int) -> int:
    """Raise the limit on open files to `wanted` if the system allows it, and return the resulting limit.

    A shell's default limit is often only 1024. Windows has none for sockets and mappings.
    """
    if sys.platform != "win32":
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        target = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        if soft != resource.RLIM_INFINITY and soft < target:
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
                soft = target
        return wanted if soft == resource.RLIM_INFINITY else soft
    return wanted
