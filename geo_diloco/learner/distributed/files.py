"""Access to rank 0's run folder. Nodes that do not mount it work on copies."""

from __future__ import annotations

import os
import shutil
import socket
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from geo_diloco import system
from geo_diloco.errors import RunDirError
from geo_diloco.learner.checkpoint.store import WaitForShards, seal_file
from geo_diloco.learner.checkpoint.tensorfile import TensorSpans
from geo_diloco.learner.distributed.calls import RankCalls
from geo_diloco.learner.distributed.group import new_gloo_group
from geo_diloco.learner.distributed.readers import Readers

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


class _Route(NamedTuple):
    file: str
    num_bytes: int
    ranks: list[int]
    """The ranks through which the bytes pass, beginning with rank 0."""


class _FilePart(NamedTuple):
    """Bytes that some nodes append to their copy of a file."""

    file: str
    receivers: list[int]
    content: bytes | range
    """The bytes, or their place in rank 0's file."""

    @property
    def route(self) -> _Route:
        return _Route(self.file, len(self.content), [0, *self.receivers])


class RankFiles:
    """The constructor, `distribute` and `collect` are collective."""

    def __init__(self, calls: RankCalls, root: Path, own_root: Path) -> None:
        """`root` is rank 0's folder. A rank that does not see it there tries `own_root`, or keeps copies in that.

        Raises RunDirError on every rank after a disk error.
        """
        self._calls, self._group = calls, calls.group
        self._root, self._own_root = root, own_root
        self._background = new_gloo_group()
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
        self._receiver_of = {rank: places.index(places[rank]) for rank in self.remote_ranks}
        """For each of those, the rank that writes the copies on its node."""
        self._receivers = sorted(set(self._receiver_of.values()))
        if self._group.is_leader:
            (root / _PROBE).unlink(missing_ok=True)

    def distribute(self, folder: Path, name: str, find_readers: Callable[[], Readers] = dict) -> Path:
        """Return where this rank can read a folder of rank 0. A copy replaces the previous one of that name.

        Rank 0 calls `find_readers`, and a copy lacks the tensors that no rank of its node reads. Rank 0 sends each byte
        once, and the nodes that need it pass it on while they receive the next, so more nodes take no longer.

        Raises RunDirError on every rank after a disk error.
        """
        own = self._own_path(folder, name)
        held = _HeldError()
        if self._receivers:
            parts: list[_FilePart] = []
            with held.catching(Exception):
                if self._group.is_leader:
                    parts = list(self._parts_of(folder, find_readers()))
                elif self._group.rank in self._receivers:
                    _make_empty(own)
            routes = self._group.broadcast([part.route for part in parts])
            if self._group.is_leader:
                _send_parts(folder, parts, self._group.process_group, held)
            else:
                _receive_and_pass_on(own, routes, self._group.process_group, held)
            self._group.broadcast()  # the other ranks wait here, without a timeout
        self._raise_on_all(held)
        return own

    def _parts_of(self, folder: Path, readers: Readers) -> Iterator[_FilePart]:
        divided = {file for file, _ in readers}
        for path in _files_in(folder):
            name = path.relative_to(folder).as_posix()
            if name not in divided:
                yield _FilePart(name, self._receivers, range(path.stat().st_size))
                continue
            file = TensorSpans(path)
            nodes = {
                tensor: self._receivers_for(readers.get((name, tensor), self.remote_ranks)) for tensor in file.spans
            }
            for node in self._receivers:
                yield _FilePart(name, [node], file.header_of(tensor for tensor in nodes if node in nodes[tensor]))
            yield from (_FilePart(name, nodes[tensor], span) for tensor, span in file.spans.items() if nodes[tensor])

    def _receivers_for(self, ranks: Iterable[int]) -> list[int]:
        return sorted({self._receiver_of[rank] for rank in ranks if rank in self._receiver_of})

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
    system.make_private_folder(folder)


def _send_parts(folder: Path, parts: list[_FilePart], group: dist.ProcessGroup, held: _HeldError) -> None:
    for part in parts:
        for start in range(0, len(part.content), CHUNK_BYTES):
            content = part.content[start : start + CHUNK_BYTES]
            chunk = bytearray(len(content))
            if isinstance(content, bytes):
                chunk[:] = content
            else:
                with held.catching(), (folder / part.file).open("rb") as file:
                    file.seek(content.start)
                    if file.readinto(chunk) < len(chunk):
                        raise OSError(f"{part.file} has become shorter")
            dist.send(_as_tensor(chunk), part.receivers[0], group)


def _receive_and_pass_on(folder: Path, routes: list[_Route], group: dist.ProcessGroup, held: _HeldError) -> None:
    """All ranks take the routes in the same order, and those only lead to higher ranks, so none waits in a circle."""
    rank = group.rank()
    passing: dist.Work | None = None
    for route in (each for each in routes if rank in each.ranks):
        place = route.ranks.index(rank)
        _append(folder / route.file, b"", held)
        for start in range(0, route.num_bytes, CHUNK_BYTES):
            chunk = bytearray(min(CHUNK_BYTES, route.num_bytes - start))
            dist.recv(_as_tensor(chunk), route.ranks[place - 1], group)
            if rank != route.ranks[-1]:
                if passing is not None:
                    passing.wait()
                passing = dist.isend(_as_tensor(chunk), route.ranks[place + 1], group)
            _append(folder / route.file, chunk, held)
    if passing is not None:
        passing.wait()


def _as_tensor(chunk: bytearray) -> torch.Tensor:
    return torch.frombuffer(chunk, dtype=torch.uint8)


def _append(path: Path, chunk: bytes | bytearray, held: _HeldError) -> None:
    with held.catching():
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            file.write(chunk)


def _files_in(folder: Path) -> Iterator[Path]:
    return filter(Path.is_file, sorted(folder.rglob("*")))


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
        _append(folder / name, chunk, held)


def _chunks(folder: Path) -> Iterator[tuple[Path, bytes]]:
    for path in _files_in(folder):
        with path.open("rb") as file:
            yield path.relative_to(folder), file.read(CHUNK_BYTES)  # also for an empty file
            while chunk := file.read(CHUNK_BYTES):
                yield path.relative_to(folder), chunk
