"""Read, check and digest the chunks of a corpus, in this process or in workers, which run this module."""

from __future__ import annotations

import os
import queue
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, NamedTuple

from pydantic import TypeAdapter

from geo_diloco.data.chunks import compress, content_digest, decode_chunk, plain_frame
from geo_diloco.data.index import CHUNK_BYTES, Chunk, ChunkReader, CorpusIndex, FileList
from geo_diloco.data.repeats import RepeatFinder, Repeats
from geo_diloco.data.sources import Location
from geo_diloco.runtime.storage.pieces import blob_ref
from geo_diloco.system.processes import start_detached

BATCH_CHUNKS = 16


class ScanTask(NamedTuple):
    start: int
    stop: int
    is_heldout: bool
    """Held-out ranges are read only to report errors and empty rows."""


class Scanned(NamedTuple):
    task: ScanTask
    chunk: Chunk | None
    """None if the range is held out, or if long or empty rows leave it empty."""
    empty_rows: int
    repeats: Repeats
    span_records: tuple[int, ...] = ()


@dataclass(frozen=True)
class ScanJob:
    files: FileList
    plan: CorpusIndex
    seed: int
    vocabulary: int | None
    is_served: bool
    blobs: Path | None
    """The folder for the chunks, unless they are not served, or are served from the corpus's files."""


SCANNED = TypeAdapter(Scanned)
_JOB = TypeAdapter(ScanJob)
_BATCH = TypeAdapter(list[ScanTask])


@dataclass(frozen=True)
class ChunkScanner:
    job: ScanJob
    reader: ChunkReader
    repeats: RepeatFinder

    def scan(self, task: ScanTask) -> Scanned:
        """Raises DataError or OSError."""
        order = self.reader.heldout if task.is_heldout else self.reader.train
        order.num_empty = 0
        data = self.reader.read(Chunk(task.start, task.stop), heldout=task.is_heldout, vocabulary=self.job.vocabulary)
        if task.is_heldout or not data:
            return Scanned(task, None, order.num_empty, Repeats((), ()))
        chunk = Chunk(task.start, task.stop, *self._digest(data))
        return Scanned(task, chunk, order.num_empty, self.repeats.find(data), tuple(self.reader.span_records))

    def _digest(self, data: bytes) -> tuple[str, int]:
        if not self.job.is_served:
            return content_digest(data), len(data)
        blob = plain_frame(data) if self.job.blobs is None else compress(data)
        ref = blob_ref(blob)
        if self.job.blobs is not None:
            (self.job.blobs / ref.digest).write_bytes(blob)
        return ref.digest, ref.size


def scan_all(scanner: ChunkScanner, tasks: Sequence[ScanTask], processes: int) -> Generator[Scanned]:
    """Yield each task's result, in any order. Closing the generator ends the workers.

    This process repeats what a worker leaves undone. So it raises the error of a bad row, and survives a killed worker.
    """
    batches = deque(_batches(scanner.reader, tasks))
    working = min(processes, len(batches))
    if working > 1:
        results: queue.SimpleQueue[Scanned | deque[ScanTask]] = queue.SimpleQueue()
        job = _JOB.dump_json(scanner.job)
        with ExitStack() as stack:
            for _ in range(working):
                stack.callback(_Worker(job, batches, results).close)
            while working:
                with suppress(queue.Empty):
                    result = results.get(timeout=1.0)  # on Windows, Ctrl-C does not end an endless wait
                    if isinstance(result, Scanned):
                        yield result
                    else:
                        working -= 1
                        yield from map(scanner.scan, result)
    for batch in batches:
        yield from map(scanner.scan, batch)


def _batches(reader: ChunkReader, tasks: Sequence[ScanTask]) -> Iterator[deque[ScanTask]]:
    """Cut near the starts of blocks, because a compressed file or a row group is read from its beginning."""
    batch: deque[ScanTask] = deque()
    for task in tasks:
        if len(batch) >= BATCH_CHUNKS:
            order = reader.heldout if task.is_heldout else reader.train
            if task.start - order.block_start(task.start) <= max(CHUNK_BYTES, task.stop - task.start):
                yield batch
                batch = deque()
        batch.append(task)
    yield batch


class _Worker:
    """A process, and the thread that gives it batches. Its last result is the tasks that it took and left undone.

    `multiprocessing` would import the user's script again in each worker, and PyTorch with it.
    """

    def __init__(
        self,
        job: bytes,
        batches: deque[deque[ScanTask]],
        results: queue.SimpleQueue[Scanned | deque[ScanTask]],
    ) -> None:
        self._batches = batches
        self._results = results
        self._process = start_detached(
            [sys.executable, "-P", "-c", f"import {__name__} as scan; scan.work()"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "OMP_NUM_THREADS": "1"},
        )
        self._thread = threading.Thread(target=self._feed, args=(job,), daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._thread.join()

    def _feed(self, job: bytes) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        batch: deque[ScanTask] = deque()
        try:
            with suppress(OSError, ValueError), self._process.stdin, self._process.stdout:
                _send(job, self._process.stdin)
                while batch := self._take():
                    _send(_BATCH.dump_json(list(batch)), self._process.stdin)
                    while batch:
                        self._results.put(SCANNED.validate_json(self._process.stdout.readline()))
                        batch.popleft()
        finally:
            self._results.put(batch)

    def _take(self) -> deque[ScanTask]:
        try:
            return self._batches.popleft()
        except IndexError:
            return deque()


def _send(line: bytes, pipe: IO[bytes]) -> None:
    pipe.write(line + b"\n")
    pipe.flush()


def work() -> None:
    """Scan batches until a pipe closes. A worker whose parent has died therefore ends with its current chunk."""
    job = _JOB.validate_json(sys.stdin.buffer.readline())
    plan = job.plan
    location = Location(job.files.root)
    reader = ChunkReader(
        job.files, location, block_bytes=plan.block_bytes, seed=job.seed, heldout_below=plan.heldout_below
    )
    scanner = ChunkScanner(job, reader, RepeatFinder(decode_chunk(reader.read(plan.heldout, heldout=True))))
    for line in sys.stdin.buffer:
        for task in _BATCH.validate_json(line):
            _send(SCANNED.dump_json(scanner.scan(task)), sys.stdout.buffer)
