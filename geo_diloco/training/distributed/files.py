"""Access to rank 0's run folder. Nodes that do not mount it work on copies."""

from __future__ import annotations

import shutil
import socket
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import torch.distributed as dist

from geo_diloco.errors import RunDirError
from geo_diloco.training.distributed.calls import RankCalls

T = TypeVar("T")
CHUNK_BYTES = 8 << 20
_PROBE = "ranks.probe"


class RankFiles:
    """The constructor, `distribute` and `collect` are collective. Disk errors raise RunDirError on every rank."""

    def __init__(self, calls: RankCalls, root: Path, own_root: Path) -> None:
        """`root` is rank 0's folder. `own_root` is where this rank looks for it, and otherwise keeps its copies."""
        self._calls, self._group = calls, calls.group
        self._root, self._own_root = root, own_root
        self._error: OSError | None = None
        token, host = self._group.broadcast((uuid.uuid4().bytes, socket.gethostname()))
        if self._group.is_leader:
            with self._deferring():
                (root / _PROBE).write_bytes(token)
        self._raise_deferred()
        is_mounted = False
        with suppress(OSError):
            is_mounted = (own_root / _PROBE).read_bytes() == token
        name = uuid.uuid5(uuid.NAMESPACE_URL, f"{host} {root} {socket.gethostname()}").hex[:12]
        self._copies = None if is_mounted else own_root / f"copies-{name}"
        places = self._group.all_gather(self._copies and (self._copies, self._group.rank - self._group.local_rank))
        self.remote_ranks = [rank for rank, place in enumerate(places) if place is not None]
        self._receivers = [rank for rank in self.remote_ranks if places.index(places[rank]) == rank]
        if self._group.is_leader:
            (root / _PROBE).unlink(missing_ok=True)

    def distribute(self, folder: Path, name: str) -> Path:
        """Return where this rank can read a folder of rank 0. A copy replaces the previous one of that name."""
        own = self._own_path(folder, name)
        if self._group.is_leader:
            self._send(folder, self._receivers)
        elif self._group.rank in self._receivers:
            self._make_empty(own)
            self._receive(own, 0)
        self._raise_deferred()
        return own

    def collect(self, folder: Path, write: Callable[[Path], T]) -> T:
        """Let every rank add files to a folder of rank 0. If `write` raises, it must do so on all ranks."""
        own = self._own_path(folder, f"draft-{self._group.rank}")
        try:
            if self._copies is not None:
                self._make_empty(own)
            self._raise_deferred()
            result = write(own)
            if self._copies is not None:
                self._send(own, [0])
            elif self._group.is_leader:
                for rank in self.remote_ranks:
                    self._receive(folder, rank)
            self._raise_deferred()
            return result
        finally:
            if self._copies is not None:
                shutil.rmtree(own, ignore_errors=True)

    def close(self) -> None:
        self.remove_copy(".")

    def remove_copy(self, name: str) -> None:
        if self._copies is not None and self._group.rank in self._receivers:
            shutil.rmtree(self._copies / name, ignore_errors=True)

    def _own_path(self, folder: Path, name: str) -> Path:
        return self._own_root / folder.relative_to(self._root) if self._copies is None else self._copies / name

    def _make_empty(self, folder: Path) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        with self._deferring():
            folder.mkdir(parents=True)

    def _send(self, folder: Path, ranks: list[int]) -> None:
        for rank in ranks:
            with self._deferring():
                for name, chunk in _chunks(folder):
                    dist.send_object_list([name, chunk], rank, self._group.process_group)
            dist.send_object_list([None, None], rank, self._group.process_group)

    def _receive(self, folder: Path, rank: int) -> None:
        while True:
            message: list[Any] = [None, None]
            dist.recv_object_list(message, rank, self._group.process_group)
            name, chunk = message
            if name is None:
                return
            with self._deferring():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                with (folder / name).open("ab") as file:
                    file.write(chunk)

    @contextmanager
    def _deferring(self) -> Iterator[None]:
        """Hold back a disk error until the transfer is over, so that no rank is left waiting."""
        try:
            yield
        except OSError as error:
            self._error = self._error or error

    def _raise_deferred(self) -> None:
        error, self._error = self._error, None

        def check() -> None:
            if error is not None:
                where = f"{self._own_root} on {socket.gethostname()}"
                raise RunDirError(f"cannot use {where}: {error}; free some space or give another --run-dir")

        self._calls.gather("a file transfer", check)


def _chunks(folder: Path) -> Iterator[tuple[Path, bytes]]:
    for path in filter(Path.is_file, sorted(folder.rglob("*"))):
        with path.open("rb") as file:
            yield path.relative_to(folder), file.read(CHUNK_BYTES)  # also for an empty file
            while chunk := file.read(CHUNK_BYTES):
                yield path.relative_to(folder), chunk
