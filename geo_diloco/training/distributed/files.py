"""Access to rank 0's run folder. Nodes that do not mount it work on copies."""

from __future__ import annotations

import os
import shutil
import socket
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch.distributed as dist

from geo_diloco.errors import RunDirError
from geo_diloco.training.checkpoint.store import WaitForShards, seal_file
from geo_diloco.training.distributed.calls import RankCalls
from geo_diloco.training.distributed.group import TIMEOUT

CHUNK_BYTES = 8 << 20
_PROBE = "ranks.probe"


class _HeldError:
    """Holds back the first failure until a transfer is over, so that no rank is left waiting."""

    def __init__(self) -> None:
        self.error: OSError | None = None

    @contextmanager
    def catching(self, kind: type[Exception] = OSError) -> Iterator[None]:
        try:
            yield
        except kind as error:  # its traceback would keep tensors alive
            plain = OSError(str(error) or type(error).__name__)
            plain.errno = getattr(error, "errno", None)
            self.error = self.error or plain


class RankFiles:
    """The constructor, `distribute` and `collect` are collective."""

    def __init__(self, calls: RankCalls, root: Path, own_root: Path) -> None:
        """`root` is rank 0's folder. A rank that does not see it there tries `own_root`, or keeps copies in that.

        Raises RunDirError on every rank after a disk error.
        """
        self._calls, self._group = calls, calls.group
        self._root, self._own_root = root, own_root
        self._background: dist.ProcessGroup = dist.new_group(backend="gloo", timeout=TIMEOUT)
        self._thread = ThreadPoolExecutor(1, "geo_diloco checkpoint")
        token, host = self._group.broadcast((uuid.uuid4().bytes, socket.gethostname()))
        held = _HeldError()
        if self._group.is_leader:
            with held.catching():
                (root / _PROBE).write_bytes(token)
        self._raise_on_all(held)
        if _is_shared(root, token):
            self._own_root = root
        is_mounted = _is_shared(self._own_root, token)
        name = uuid.uuid5(uuid.NAMESPACE_URL, f"{host} {root} {socket.gethostname()}").hex[:12]
        self._copies = None if is_mounted else own_root / f"copies-{name}"
        places = self._group.all_gather(self._copies and (self._copies, self._group.rank - self._group.local_rank))
        self.remote_ranks = [rank for rank, place in enumerate(places) if place is not None]
        self._receivers = [rank for rank in self.remote_ranks if places.index(places[rank]) == rank]
        if self._group.is_leader:
            (root / _PROBE).unlink(missing_ok=True)

    def distribute(self, folder: Path, name: str) -> Path:
        """Return where this rank can read a folder of rank 0. A copy replaces the previous one of that name.

        Raises RunDirError on every rank after a disk error.
        """
        own = self._own_path(folder, name)
        held = _HeldError()
        if self._group.is_leader:
            for rank in self._receivers:
                _send(folder, rank, self._group.process_group, held)
        elif self._group.rank in self._receivers:
            with held.catching():
                _make_empty(own)
            _receive(own, 0, self._group.process_group, held)
        self._raise_on_all(held)
        return own

    def collect(self, folder: Path, write: Callable[[Path], list[str]], *, at_once: bool) -> WaitForShards:
        """Let every rank add files to a folder of rank 0, in the background. Only rank 0 waits for the outcome.

        `write` returns the names of its files. With `at_once` it runs before this call returns.
        """
        own = self._own_path(folder, f"draft-{self._group.rank}")
        held = _HeldError()
        names: list[str] = []

        def write_own() -> None:
            with held.catching(Exception):
                if self._copies is not None:
                    _make_empty(own)
                names.extend(write(own))

        def complete() -> dict[str, str]:
            digests = {}
            if not at_once:
                write_own()
            with held.catching():
                digests = {name: seal_file(own / name) for name in names}
            try:
                return self._hand_in(own, digests, held)
            except RuntimeError as error:
                raise OSError("lost contact with another rank before it had written its part") from error

        if at_once:
            write_own()
        return self._thread.submit(complete).result

    def _hand_in(self, own: Path, digests: dict[str, str], held: _HeldError) -> dict[str, str]:
        """Give rank 0 the files that it cannot see. There, return all ranks' digests or raise their first error."""
        if self._copies is not None:
            _send(own, 0, self._background, held)
            shutil.rmtree(own, ignore_errors=True)
        elif self._group.is_leader:
            for rank in self.remote_ranks:
                _receive(own, rank, self._background, held)
        failure = held.error and (held.error.errno, str(held.error))
        outcomes: list[Any] = [None] * self._group.size if self._group.is_leader else []
        dist.gather_object((digests, failure), outcomes or None, dst=0, group=self._background)
        for rank, (written, problem) in enumerate(outcomes):
            if problem is not None:
                number, text = problem
                error = OSError(f"rank {rank}: {text}")
                error.errno = number
                raise error
            digests |= written
        return digests

    def close(self) -> None:
        self._thread.shutdown(wait=False)
        self.remove_copy(".")

    def remove_copy(self, name: str) -> None:
        if self._copies is not None and self._group.rank in self._receivers:
            shutil.rmtree(self._copies / name, ignore_errors=True)

    def _own_path(self, folder: Path, name: str) -> Path:
        return self._own_root / folder.relative_to(self._root) if self._copies is None else self._copies / name

    def _raise_on_all(self, held: _HeldError) -> None:
        def check() -> None:
            if held.error is not None:
                where = f"{self._own_root} on {socket.gethostname()}"
                raise RunDirError(f"cannot use {where}: {held.error}; free some space or give another --run-dir")

        self._calls.gather("a file transfer", check)


def _is_shared(folder: Path, token: bytes) -> bool:
    try:
        return (folder / _PROBE).read_bytes() == token and os.access(folder, os.W_OK)
    except OSError:
        return False


def _make_empty(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)


def _send(folder: Path, rank: int, group: dist.ProcessGroup, held: _HeldError) -> None:
    with held.catching():
        for name, chunk in _chunks(folder):
            dist.send_object_list([name, chunk], rank, group)
    dist.send_object_list([None, None], rank, group)


def _receive(folder: Path, rank: int, group: dist.ProcessGroup, held: _HeldError) -> None:
    while True:
        message: list[Any] = [None, None]
        dist.recv_object_list(message, rank, group)
        name, chunk = message
        if name is None:
            return
        with held.catching():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            with (folder / name).open("ab") as file:
                file.write(chunk)


def _chunks(folder: Path) -> Iterator[tuple[Path, bytes]]:
    for path in filter(Path.is_file, sorted(folder.rglob("*"))):
        with path.open("rb") as file:
            yield path.relative_to(folder), file.read(CHUNK_BYTES)  # also for an empty file
            while chunk := file.read(CHUNK_BYTES):
                yield path.relative_to(folder), chunk
