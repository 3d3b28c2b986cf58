"""Build the index of one source at founding. A large source is scanned on all cores, and with a journal."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

from geo_diloco.common.observability import EventLog, TaskProgress
from geo_diloco.data.chunks import content_digest, decode_chunk
from geo_diloco.data.index import CorpusIndex, FileList, IndexBuilder
from geo_diloco.data.local import files_digest
from geo_diloco.data.repeats import RepeatFinder
from geo_diloco.data.sources import is_remote
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec
from geo_diloco.node.machine.memory import available_memory
from geo_diloco.node.startup.scan import ChunkScanner, ScanJob, Scanned, ScanTask, scan_all
from geo_diloco.node.startup.scan_journal import ScanJournal
from geo_diloco.runtime.cgroups import num_processors
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.version import __version__

TEXT_BYTES_PER_WORKER = 32 << 20
TOKEN_BYTES_PER_WORKER = 512 << 20
"""With less to scan, a worker would not repay its start, nor a journal its files."""
WORKER_MEMORY_BYTES = 512 << 20


class SourceIndexer:
    """Plans a source's chunks when it is created. `scan` completes its attributes. Raises DataError or OSError."""

    def __init__(self, builder: IndexBuilder, heldout_sequences: int, store: AssetStore, log: EventLog) -> None:
        self._builder = builder
        self._store = store
        self._log = log
        self.index = builder.build(heldout_sequences, scan=False)
        self.repeats = RepeatFinder(decode_chunk(builder.heldout_data))
        self.empty_rows = builder.reader.heldout.num_empty
        self.files_digest = ""
        """The digest by which a peer recognises its copy of a local source."""
        self.span_records: list[tuple[int, ...]] = []
        """For each chunk, the records of each of its spans."""

    def scan(
        self,
        files: FileList,
        spec: DataSpec,
        vocabulary: int | None,
        open_journal: Callable[[str], ScanJournal | None] | None,
    ) -> None:
        tasks = [ScanTask(each.start, each.stop, True) for each in self._builder.unmeasured]
        tasks += [
            ScanTask(each.start, each.stop, False) for each in map(self.index.chunk, range(self.index.num_chunks))
        ]
        blobs = self._store.blob_folder if spec.serve and not files.is_token_shards else None
        job = ScanJob(files, self.index, spec.seed, vocabulary, spec.serve, blobs)
        is_kept = _useful_workers(files, tasks) > 0 and not is_remote(files.root)
        journal = open_journal(_journal_key(files, spec, self.index, vocabulary)) if open_journal and is_kept else None
        if journal and blobs:
            job = replace(job, blobs=journal.folder)
        scanner = ChunkScanner(job, self._builder.reader, self.repeats)
        with _digesting(files) as digest:
            results = self._results(scanner, tasks, files, journal, f"checking {spec.source}")
            self.files_digest = digest()
        for result in results:
            self.empty_rows += result.empty_rows
            self.repeats.add(result.repeats)
            if journal and blobs and result.chunk:
                self._store.link(journal.folder / result.chunk.digest)
        self.span_records = [each.span_records for each in results if each.chunk]
        self.index = self._builder.with_chunks(self.index, [each.chunk for each in results if each.chunk])

    def _results(
        self, scanner: ChunkScanner, tasks: list[ScanTask], files: FileList, journal: ScanJournal | None, label: str
    ) -> list[Scanned]:
        done = {each.task: each for each in journal.read(has_blobs=bool(scanner.job.blobs))} if journal else {}
        left = [task for task in tasks if task not in done]
        total = _size(tasks)
        scanned = total - _size(left)
        if done:
            self._log.note("data", f"continuing an interrupted scan, of which {scanned / total:.0%} is done")
        elif journal:
            self._log.note("data", f"if this is interrupted, the same command continues from {journal.folder.parent}")
        shown = files.train_bytes
        progress = TaskProgress(self._log, "data", label, shown, has_bar=True)
        with closing(scan_all(scanner, left, _processes(files, left))) as results:
            for result in results:
                done[result.task] = result
                if journal:
                    journal.add(result)
                scanned += result.task.stop - result.task.start
                progress.update(shown * scanned // total)
        return [done[task] for task in tasks]


def _size(tasks: list[ScanTask]) -> int:
    return sum(task.stop - task.start for task in tasks)


def _useful_workers(files: FileList, tasks: list[ScanTask]) -> int:
    return _size(tasks) // (TOKEN_BYTES_PER_WORKER if files.is_token_shards else TEXT_BYTES_PER_WORKER)


def _processes(files: FileList, tasks: list[ScanTask]) -> int:
    """Each worker would unpack its own copy of a compressed tar archive, and many would exceed a server's limits."""
    has_packed_tar = any(each.tar_span and not each.name.lower().endswith(".tar") for each in files.train)
    if has_packed_tar or is_remote(files.root):
        return 1
    row_groups = (each.weight * each.granule // max(1, each.extent) for each in files.train if each.format == "parquet")
    memory = WORKER_MEMORY_BYTES + max(row_groups, default=0)
    return min(_useful_workers(files, tasks), num_processors(), available_memory() // memory)


def _journal_key(files: FileList, spec: DataSpec, plan: CorpusIndex, vocabulary: int | None) -> str:
    changed = [Path(files.root, name).stat().st_mtime_ns for name, _ in files.sizes]
    inputs = (__version__, files.model_dump_json(), changed, plan.model_dump_json(), spec.seed, spec.serve, vocabulary)
    return content_digest(repr(inputs).encode())


@contextmanager
def _digesting(files: FileList) -> Iterator[Callable[[], str]]:
    """Compute `files_digest` beside the block, and yield a function that waits for it."""
    has_ended = threading.Event()
    threads = max(1, num_processors() // 4)

    def check_wanted(done_bytes: int) -> None:
        if has_ended.is_set():
            raise InterruptedError

    def digest() -> str:
        try:
            return "" if is_remote(files.root) else files_digest(files, Path(files.root), check_wanted, threads=threads)
        except OSError as error:
            raise DataError(f"{files.name} can't be read: {error.strerror or error}") from error

    with ThreadPoolExecutor(1) as pool:
        try:
            yield pool.submit(digest).result
        finally:
            has_ended.set()
