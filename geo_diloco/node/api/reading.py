"""Reads a `Peer`'s batches on the script's thread, from the loaders in `node/loader`."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress

from torch import Tensor

from geo_diloco.config import PeerConfig
from geo_diloco.data.chat.batch import Batch, as_batch
from geo_diloco.data.chat.splitting import StepSplitter
from geo_diloco.data.streaming import DataSource
from geo_diloco.data.tokens import TokenStream
from geo_diloco.errors import BlobError, UserError
from geo_diloco.learner.integrations.rows import RowSource
from geo_diloco.learner.port import RunSchedule
from geo_diloco.learner.step import Learner
from geo_diloco.learner.step_size import SEQUENCE_PARTS, StepSizer, step_clock
from geo_diloco.node.api.session import PeerSession
from geo_diloco.node.api.sidecar import learner_settings
from geo_diloco.node.control.limits import UsageLimits
from geo_diloco.node.folder.rundir import STANDBY_FOLDER, RunDir
from geo_diloco.node.handlers.learner import LearnerHandler
from geo_diloco.node.loader.ahead import read_ahead
from geo_diloco.node.loader.batches import LeasedBatches, SequenceSource
from geo_diloco.node.loader.data import PeerData
from geo_diloco.node.resources.batch_limit import BatchLimit
from geo_diloco.protocol.effects import StartTraining
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.assets import read_only_blobs
from geo_diloco.runtime.storage.store import BlobStore


class PeerReader:
    """Opens the data on first use, and closes it when the session ends. Its batches are not yet divided among ranks."""

    def __init__(self, session: PeerSession, config: PeerConfig) -> None:
        join = session.joined.join
        self._session = session
        self._manifest = join.manifest
        self._downloader = join.downloader()
        self._standby_blobs = read_only_blobs(RunDir(session.run_dir.root / STANDBY_FOLDER).assets)
        self._downloads = BlobStore(session.run_dir.cache / "downloads")
        self._downloads.sweep(())
        self._downloading: set[BlobRef] = set()
        self._has_downloaded = False
        self._download_ended = threading.Condition()
        self._config = config
        self._data = self._data_for(config)
        own = learner_settings(config) if config.can_serve else config
        self._batch_limit = BatchLimit(self._manifest, own, UsageLimits(own, session.run_dir).has_room, session.log)
        self.smallest_step = 1
        """The sequences below which a step does not follow the run's plan."""
        self._source: DataSource | None = None
        self._leased: LeasedBatches | None = None
        self._rows: RowSource | None = None
        self._stream: TokenStream | None = None
        """The data of a run without leased shares."""
        self._stream_allotment: StartTraining | None = None
        session.before_leaving(self._close)

    def use_settings(self, config: PeerConfig) -> None:
        """Apply `config` to the data that is opened from now on."""
        self._config = config
        self._data = self._data_for(config)

    def check(self) -> None:
        """Raise DataError if the training data is missing or unreadable."""
        if self._manifest.data.leased_shares:
            self._open_source()
        else:
            self._data.check()

    def heldout(self, count: int | None = None) -> list[Batch]:
        return self._data.heldout(count)

    def batches(self, learner: Learner | None, *, adaptive: bool = False) -> Iterator[Tensor]:
        """Yield sequences as [batch, sequence] until the peer is asked to stop."""
        if learner is None:
            raise UserError(
                "call peer.learner(model, optimizer) before peer.data() or peer.batches(): only learners get data"
            )
        sizer = self._step_sizer(learner, parts=1) if adaptive else None

        def read(schedule: RunSchedule) -> Tensor:
            if sizer is None or schedule.batch_size is None:
                return self._sequences(self._batch_limit.rows(schedule.full_batch_size))
            return self._sequences(sizer.next_size(schedule.batch_size))

        yield from self._until_stopped(read)

    @property
    def can_split(self) -> bool:
        """Whether a step may be a part of a sequence."""
        chat = self._manifest.data.chat
        return self._manifest.rules().keeps_quality and chat is not None and bool(chat.packing)

    def split_batches(self, learner: Learner) -> Iterator[Batch]:
        """Yield steps of the planned number of tokens until the peer is asked to stop. Requires `can_split`."""
        spec = self._manifest.data
        sizer = self._step_sizer(learner, parts=SEQUENCE_PARTS)
        splitter = StepSplitter(lambda: self._sequences(1), spec.sequence_length)

        def read(schedule: RunSchedule) -> Batch:
            planned = _planned_parts(schedule, spec.sequence_length)
            full_size = SEQUENCE_PARTS * self._batch_limit.rows(schedule.full_batch_size)
            size = full_size if planned is None else sizer.next_size(planned)
            sequences, rest = divmod(size, SEQUENCE_PARTS)
            if not rest:
                sizer.size_scale = sizer.count_scale = 1.0
                return as_batch(self._sequences(sequences), spec)
            wanted = max(1, round(size * spec.sequence_length / SEQUENCE_PARTS))
            batch, held = splitter.take(wanted)
            sizer.size_scale = wanted / held
            sizer.count_scale = batch.numel() / held
            return batch

        return self._until_stopped(read)

    def _until_stopped[B](self, read: Callable[[RunSchedule], B]) -> Iterator[B]:
        while (handler := self._handler) is not None and handler.allotment is not None:
            try:
                with self._session.signals.raising():  # reading a share may take long
                    batch = read(handler.mailbox.schedule)
            except SystemExit:
                return
            yield batch

    def take_rows(self, num_rows: int, count: int) -> list[int]:
        """Return the indices of the next `count` rows of a script's own data set."""
        if self._rows is None or self._leased is None:
            self._rows = RowSource(num_rows, self._manifest.data)
            self._leased = self._lease(self._rows)
        if num_rows != self._rows.num_rows:
            raise UserError(
                f"the run divides one data set, of {self._rows.num_rows:,} rows, but this one has {num_rows:,}; "
                "concatenate them before training"
            )
        try:
            return self._leased.next_batch(self._session.check, count).flatten().tolist()
        except SystemExit:  # the peer is leaving, and the loader must still complete its batch
            return random.choices(range(num_rows), k=count)

    def cursor(self) -> int:
        """Return the position in the share of a run without leased shares."""
        if self._stream is not None:
            return self._stream.cursor
        node = self._session.node
        handler = None if node is None else node.learner
        return 0 if handler is None or handler.allotment is None else handler.allotment.cursor

    @property
    def _handler(self) -> LearnerHandler | None:
        node = self._session.joined.node
        return None if node is None else node.learner

    def _sequences(self, size: int | None) -> Tensor:
        if self._manifest.data.leased_shares:
            if self._leased is None:
                has_room = UsageLimits(self._config, self._session.run_dir).has_room
                self._leased = self._lease(read_ahead(self._open_source(), self._config, self._session.log, has_room))
            return self._leased.next_batch(self._session.check, size)
        allotment = None if self._handler is None else self._handler.allotment
        assert allotment is not None
        if self._stream is None or allotment is not self._stream_allotment:
            self._stream = self._data.looping_stream(
                share=allotment.share, cursor=allotment.cursor, pass_number=allotment.pass_number
            )
            self._stream_allotment = allotment
        return self._stream.next_batch(size)

    def _step_sizer(self, learner: Learner, *, parts: int) -> StepSizer:
        """Return a sizer whose sizes count `parts` for each sequence."""

        def on_floor(planned: int, used: int) -> None:
            taken = f"taking steps of {used / parts:g} sequences"
            text = f"{taken}, since the planned {planned / parts:g} would leave this device partly idle"
            self._session.log.note("plan", text)

        clock = step_clock(next(learner.model.parameters()).device)
        floor = 1 if self.smallest_step == 1 else parts * self.smallest_step
        sizer = StepSizer(parts * self._manifest.data.batch_size, clock, on_floor, floor=floor, parts=parts)
        learner._follow_step_size(sizer)
        return sizer

    def _lease(self, source: SequenceSource) -> LeasedBatches:
        session = self._session
        node = session.joined.node
        assert node is not None
        return session.thread.wait(LeasedBatches.open(node.driver, source, self._manifest.data, session.log))

    def _data_for(self, config: PeerConfig) -> PeerData:
        return PeerData(self._manifest, self._session.run_dir, config, self._session.log, self._fetch_chunk)

    def _open_source(self) -> DataSource:
        if self._source is None:
            self._source = self._data.open()
        return self._source

    def _fetch_chunk(self, ref: BlobRef) -> bytes:
        """Return a chunk of a served corpus, from the disk if this learner's standby has it. Thread-safe."""
        with suppress(BlobError):
            return self._standby_blobs.get(ref)
        return self._download_chunk(ref)

    def _download_chunk(self, ref: BlobRef) -> bytes:
        """Only the chunk's tokens are cached."""
        with self._download_ended:  # chunks with the same content share one file
            self._download_ended.wait_for(lambda: ref not in self._downloading)
            self._downloading.add(ref)
            is_first = not self._has_downloaded
            self._has_downloaded = True
        try:
            if is_first:  # the later ones are read ahead
                download = self._downloader.fetch_with_progress(ref, self._downloads, "the first part of the corpus")
            else:
                download = self._downloader.fetch(ref, self._downloads, "the corpus")
            self._session.thread.wait(download, check=self._data.check_open)
            try:
                return self._downloads.get(ref)
            finally:
                self._downloads.delete(ref)
        finally:
            with self._download_ended:
                self._downloading.remove(ref)
                self._download_ended.notify_all()

    def _close(self) -> None:
        if self._source is not None:
            self._data.cancel()
        if self._leased is not None:
            self._leased.close()
        if self._source is not None:
            self._source.close()


def _planned_parts(schedule: RunSchedule, length: int) -> int | None:
    """Return the planned step in parts of a sequence. More than one sequence is rounded to whole ones."""
    if schedule.step_tokens is not None and schedule.step_tokens < length:
        return max(1, round(SEQUENCE_PARTS * schedule.step_tokens / length))
    return schedule.batch_size and SEQUENCE_PARTS * schedule.batch_size
