"""Handles a learner's effects: sends orders to the training thread, and encodes and uploads its deltas.

Orders for a fragment arrive in the order that the state machine issued them. A contribution's blob is kept for two
checkpoints after it is decided: a process that resumes from an older checkpoint needs it to subtract the merged work.
"""

from __future__ import annotations

import asyncio
import json
import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from functools import partial

from torch import Tensor

from geo_diloco.common.retry import Backoff, cancel_all
from geo_diloco.common.wording import text_of
from geo_diloco.errors import BlobError, ExcludedError, RefusedError, RemoteProtocolError, RunDirError, TransferError
from geo_diloco.learner.checkpoint.store import KEPT, SPARING_SWEEPS
from geo_diloco.learner.port import (
    AdoptOrder,
    CatchUpOrder,
    DiscardOrder,
    ResetOrder,
    RunSchedule,
    SampleOrder,
)
from geo_diloco.learner.replica import Merge
from geo_diloco.learner.reports import Report
from geo_diloco.manifest import CodecSpec, Digest, FragmentId, PeerId, Seq
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.rundir import joined_snapshot
from geo_diloco.node.handlers.follower import FollowerHandler
from geo_diloco.node.handlers.mailbox import Mailbox
from geo_diloco.node.handlers.requested_audits import RequestedAudits
from geo_diloco.node.resources.disk import failure_cause
from geo_diloco.numerics.codecs.fragment import decode_fragment, encode_fragment
from geo_diloco.numerics.merge import quick_norm
from geo_diloco.protocol.effects import (
    Adopt,
    Audit,
    DiscardWork,
    EvaluateRequest,
    ForgetBlob,
    LimitTraining,
    PersistAccounts,
    RefusedForGood,
    Reset,
    RunFinished,
    StartTraining,
    TakeSample,
    Upload,
)
from geo_diloco.protocol.events import (
    DeltaEncoded,
    SampleTaken,
    Saved,
    SnapshotKept,
    StepDone,
    UploadDone,
    UploadFailed,
    UploadSent,
)
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.net.client import TransferRefused
from geo_diloco.runtime.net.control import check_peer_at
from geo_diloco.runtime.transfer.sources import SourcePool, SyncerChangedError
from geo_diloco.tape import to_json


class _CachedMerge:
    """Loads a merge once, on whichever thread asks first."""

    def __init__(self, load: Callable[[], Merge | None]) -> None:
        self._load = load
        self._lock = threading.Lock()
        self._is_loaded = False
        self._merge: Merge | None = None

    def __call__(self) -> Merge | None:
        with self._lock:
            if not self._is_loaded:
                self._merge, self._is_loaded = self._load(), True
            return self._merge


class LearnerHandler:
    """Interprets a learner's effects and receives its training thread's reports. Runs on the event loop."""

    def __init__(
        self,
        ctx: NodeContext,
        driver: Driver,
        sources: SourcePool,
        follower: FollowerHandler,
        connection: Callable[[], int],
    ) -> None:
        """`connection` returns a number that changes with every control connection, or 0 while there is none."""
        self._ctx, self._driver, self._sources, self._follower = ctx, driver, sources, follower
        self._connection = connection
        self.mailbox = Mailbox(asyncio.get_running_loop(), self.receive, ctx.run_dir.checkpoint, ctx.log)
        self.mailbox.checkpoints_max = ctx.checkpoints_max
        driver.before_event = self.mailbox.deliver_held_step
        self.started = asyncio.Event()
        """Set once the learner may train or was refused, or the run is finished."""
        self.finished = asyncio.Event()
        self.allotment: StartTraining | None = None
        self.on_report: Callable[[], None] = lambda: None
        self._saves: dict[int, Report] = {}
        self._prefetched: weakref.WeakSet[_CachedMerge] = weakref.WeakSet()
        """The one contribution, at most, that is decoded ahead of its adoption. The others stay on disk."""
        self.trained = (0, 0)
        """The steps and tokens trained, including those before a restart."""
        self.tokens_merged: Counter[int] = Counter()
        """The tokens merged for each fragment, including those before a restart."""
        self._num_save_attempts = 0
        self._adoptions_unsaved = 0
        self._pinned: deque[set[Digest]] = deque(maxlen=1 if ctx.spares_disk else KEPT)
        """The contributions that each checkpoint on disk needs."""
        self._saved = asyncio.Condition()
        self._newest_saved = 0
        self._not_saved: tuple[int, str] = (0, "")
        """The number and message of the last failed checkpoint. An exception would keep its tensors alive."""
        self._not_uploaded: set[BlobRef] = set()
        """Contributions whose upload has not been attempted, so the receiver has no part of them."""
        self._collector_uploads: dict[BlobRef, asyncio.Future[int]] = {}
        self._upload_error: tuple[object, ...] = ()
        """The kind of the last upload failure that was logged as a warning. Empty after a successful upload."""
        self._forgotten: deque[tuple[int, BlobRef]] = deque()
        self._shared_plan: FleetPlan | None = None
        loaded = ctx.loaded
        self._last_schedule_inputs = (
            (0, 0.0, ()) if loaded is None else (loaded.lineage, loaded.progress, loaded.amended)
        )

    def interpreters(self) -> Mapping[type, Interpreter]:
        start = self._driver.start
        return {
            StartTraining: self._start_training,
            TakeSample: lambda effect: self.mailbox.post(SampleOrder(effect.fragment, effect.round)),
            LimitTraining: lambda effect: self.mailbox.set_token_limit(effect.tokens),
            EvaluateRequest: lambda effect: self.mailbox.set_evaluation_request(effect.request),
            Audit: RequestedAudits(self._ctx, self._driver, self._sources, self.mailbox).start,
            Upload: self._start_upload,
            Adopt: self._adopt,
            Reset: self._adopt,
            DiscardWork: lambda effect: self.mailbox.post(DiscardOrder(effect.fragment)),
            PersistAccounts: lambda effect: start(self._persist(effect, dict(self.tokens_merged)), name="save"),
            ForgetBlob: self._forget,
            RunFinished: self._run_finished,
            RefusedForGood: self._refuse,
        }

    # ---- orders

    def _start_training(self, effect: StartTraining) -> None:
        self.allotment = effect
        self._share_schedule()
        self.started.set()

    def _adopt(self, effect: Adopt | Reset) -> None:
        theta = self._follower.theta(effect.fragment, effect.version)
        if self._ctx.manifest.sync.lockstep:  # each version is adopted at its own step, and the run waits for that
            self._driver.start(self._adopt_in_lockstep(effect, theta), name="adopt")
            return
        load: Callable[[], Merge | None] = partial(self._load_merge, effect)
        if isinstance(effect, Adopt) and effect.participant is not None and not self._prefetched:
            load = cached = _CachedMerge(load)
            self._prefetched.add(cached)
            self._driver.start(self._prefetch(cached), name="decode")
        self.mailbox.post(CatchUpOrder(effect.fragment, theta, [(effect.version, load)]))
        self._adoptions_unsaved += 1
        if self._ctx.spares_disk and self._adoptions_unsaved >= SPARING_SWEEPS * self._ctx.layout.num_fragments:
            self.mailbox.wants_save = True

    async def _prefetch(self, merge: _CachedMerge) -> None:
        await self._ctx.worker.call(merge)

    async def _adopt_in_lockstep(self, effect: Adopt | Reset, theta: Tensor) -> None:
        merge = await self._ctx.worker.call(self._load_merge, effect)
        target = effect.fragment, effect.version, theta
        self.mailbox.post(ResetOrder(*target) if merge is None else AdoptOrder(*target, *merge))

    def _load_merge(self, effect: Adopt | Reset) -> Merge | None:
        """Return what an adoption needs, or None if the fragment must be reset. Thread-safe."""
        if isinstance(effect, Reset):
            return None
        if effect.participant is None:
            return None, effect.rbar
        try:
            return self._decode(effect.participant, effect.fragment), effect.rbar
        except BlobError as exc:
            # The merged work can't be subtracted from the replica, so keeping any carry would count it twice.
            self._ctx.log.note(
                "adopt", f"own contribution is missing; resetting the fragment: {exc}", level="warning", cause=exc
            )
            return None

    def _decode(self, blob: BlobRef, fragment: FragmentId) -> Tensor:
        frame = self._ctx.store.recent.get(blob) or self._ctx.store.get(blob)
        return decode_fragment(frame, self._ctx.outer.layout, fragment)

    def _run_finished(self, effect: RunFinished) -> None:
        async def finish() -> None:
            await self._ctx.worker.call(lambda: None)  # waits for the adoptions that are already queued
            self.mailbox.finish(text_of(effect.reason), is_final=True)
            self.finished.set()
            self.started.set()

        self._driver.start(finish(), name="finish")

    def _refuse(self, effect: RefusedForGood) -> None:
        if effect.reason.get("refusal") == "excluded":
            advice = "Check this learner's learning rate, data and hardware before it joins again."
            self.mailbox.fail(ExcludedError(f"{text_of(effect.reason.get('reason'))}. {advice}"))
        else:
            self.mailbox.fail(RefusedError(text_of(effect.reason)))
        self.started.set()

    # ---- reports

    def receive(self, report: Report) -> None:
        """Handle a report from the training thread. Reports arrive in order."""
        event = report.event
        if isinstance(event, Saved):
            self._saves[event.save] = report
            self._adoptions_unsaved = 0
            self.mailbox.wants_save = False
        elif isinstance(event, StepDone):
            self.trained = event.step, event.tokens
        self._driver.feed(event)
        if (
            isinstance(event, SampleTaken)
            and report.delta is not None
            and self._driver.core.wants_delta(event.fragment)
        ):
            spec = self._driver.core.codec_for(event.fragment)
            self._driver.start(self._encode(event, report.delta, spec), name="encode")
        self.on_report()
        self._share_schedule()

    def _share_schedule(self) -> None:
        """Pass the run's progress and learning-rate schedule to the training thread.

        An extension is recognised as a reform with an amendment that lowers the run's progress.
        """
        core, schedule = self._driver.core, self.mailbox.schedule
        ledger, (lineage, progress, amended) = core.ledger, self._last_schedule_inputs
        has_changed = ledger.amended != amended or ledger.lineage != lineage or ledger.plan != self._shared_plan
        if has_changed or schedule.learning_rate is None:
            is_extended = ledger.lineage > lineage and ledger.amended != amended and ledger.progress < progress
            extensions = schedule.extensions + is_extended
            self.mailbox.schedule = RunSchedule.of(core.rules, ledger.plan, core.peer, extensions)
            self._shared_plan = ledger.plan
        self._last_schedule_inputs = ledger.lineage, ledger.progress, ledger.amended
        self.mailbox.set_progress(ledger.progress)

    async def _encode(self, event: SampleTaken, delta: Tensor, spec: CodecSpec) -> None:
        ctx, layout = self._ctx, self._ctx.outer.layout

        def encode() -> tuple[BlobRef, float]:
            frame = encode_fragment(delta, spec, layout, event.fragment)
            blob = ctx.store.put(frame, syncs=False)  # a checkpoint that needs it syncs it
            ctx.store.recent.add(blob, frame)
            return blob, quick_norm(layout.split(event.fragment, delta)[0])

        backoff = Backoff()
        while True:
            try:
                blob, norm = await ctx.worker.call(encode)
                break
            except BlobError as exc:
                ctx.log.note("contribution", f"can't be stored, retrying: {exc}", level="warning", cause=exc)
                await backoff.wait()
        self._not_uploaded.add(blob)
        self._driver.feed(DeltaEncoded(event.fragment, event.round, blob, norm))

    def _start_upload(self, effect: Upload) -> None:
        self._cancel_collector_upload(effect.blob)
        if effect.collector is None:
            self._driver.start(self._upload(effect), name="upload")
            return
        upload = self._collector_uploads[effect.blob] = asyncio.ensure_future(self._send_to(effect.collector, effect))
        self._driver.start(self._report_collector_upload(effect, upload), name="upload")

    def _cancel_collector_upload(self, blob: BlobRef) -> None:
        if (upload := self._collector_uploads.pop(blob, None)) is not None:
            upload.cancel()

    async def _send_to(self, collector: PeerId, effect: Upload) -> int:
        blob, is_new = effect.blob, effect.blob in self._not_uploaded
        self._not_uploaded.discard(blob)
        url = self._sources.collector_url(collector, effect.collect_at)
        if not self._ctx.access.is_standby(collector):  # it has not shown its credential yet
            try:
                await check_peer_at(url, self._ctx.run, collector, access=self._ctx.access)
            except (RefusedError, RemoteProtocolError) as exc:
                raise TransferError(str(exc)) from exc
        return await self._sources.upload(
            blob, url, is_new=is_new, on_sent=lambda: self._driver.feed(UploadSent(blob, collector))
        )

    async def _report_collector_upload(self, effect: Upload, upload: asyncio.Future[int]) -> None:
        """Report the result of one attempt, unless it was cancelled. After a failure, the core turns to the syncer."""
        try:
            await asyncio.wait({upload})
        finally:
            upload.cancel()
            if self._collector_uploads.get(effect.blob) is upload:
                del self._collector_uploads[effect.blob]
        if upload.cancelled():
            return
        try:
            self._driver.feed(UploadDone(effect.blob, upload.result(), effect.collector))
        except TransferError as exc:
            cause = "not_announced" if exc.status == 404 else failure_cause(exc)
            self._driver.feed(UploadFailed(effect.blob, str(exc), cause, effect.collector))

    async def _upload(self, effect: Upload) -> None:
        """Retry an upload to the syncer until it succeeds or is refused.

        A refusal is ignored if the control connection changed meanwhile, because the syncer may have missed the
        announcement.
        """
        ctx, blob = self._ctx, effect.blob
        backoff = Backoff()
        while True:
            connection = self._connection()
            is_new = blob in self._not_uploaded
            self._not_uploaded.discard(blob)
            try:
                rate = await self._send_to_syncer(blob, is_new=is_new)
            except TransferRefused as exc:
                if connection == self._connection() != 0 or not ctx.store.has(blob):
                    is_unannounced = exc.method == "HEAD" and exc.status == 404  # expected after a restart
                    hint = " (unannounced)" if is_unannounced else ""  # a response to HEAD has no body to explain it
                    cause = "not_announced" if is_unannounced else failure_cause(exc)
                    self._driver.feed(UploadFailed(blob, f"{exc}{hint}", cause))
                    return
            except TransferError as exc:
                self._log_upload_error(exc)
            else:
                self._upload_error = ()
                ctx.log.forget("upload")
                merged = UploadFailed(blob, "it is already merged", "not_announced")
                self._driver.feed(merged if rate is None else UploadDone(blob, rate))
                return
            await backoff.wait()

    async def _send_to_syncer(self, blob: BlobRef, *, is_new: bool) -> int | None:
        """Upload a blob and return the rate, or None if an earlier upload turns out to be merged.

        A new syncer does not take what its predecessor merged. The upload would wait for that, and block all others.
        """
        upload = self._sources.upload(blob, "", is_new=is_new, on_sent=lambda: self._driver.feed(UploadSent(blob)))
        if is_new:
            return await upload
        uploading = asyncio.ensure_future(upload)
        merged = asyncio.ensure_future(self._driver.wait_until(lambda: self._driver.core.is_merged(blob)))
        try:
            await asyncio.wait({uploading, merged}, return_when=asyncio.FIRST_COMPLETED)
            return uploading.result() if uploading.done() else None
        finally:
            await cancel_all([uploading, merged])

    def _log_upload_error(self, error: TransferError) -> None:
        """Warn once for each kind of failure. The messages differ, because each names its own blob."""
        kind = type(error), error.method, error.status, type(error.__cause__), getattr(error.__cause__, "errno", None)
        text = f"a contribution could not be uploaded, retrying: {error}"
        if self._connection() == 0 or isinstance(error, SyncerChangedError):  # the log already explains these
            self._ctx.log.note("upload", text, level="debug")
        elif kind != self._upload_error:
            self._upload_error = kind
            self._ctx.log.note("upload", text, level="warning", cause=error)

    # ---- checkpoints

    def restore(self, accounts: PersistAccounts, accounts_json: str) -> None:
        """Continue from the checkpoint that this process loaded."""
        self.trained = accounts.step, accounts.tokens
        self._pinned.append(blobs_to_keep(set(), accounts))
        self.tokens_merged.update({int(p): n for p, n in json.loads(accounts_json).get("merged", {}).items()})

    async def _sync_contributions(self, digests: Collection[Digest]) -> None:
        """A failure does not stop the checkpoint, which can be resumed by resetting these contributions' fragments."""
        try:
            await asyncio.to_thread(self._ctx.store.sync, digests)
        except BlobError as exc:
            text = f"unmerged work may not survive a crash of this machine: {exc}"
            self._ctx.log.note("contribution", text, level="warning", cause=exc)

    async def _persist(self, effect: PersistAccounts, merged: dict[int, int]) -> None:
        report = self._saves.pop(effect.save)
        assert report.finish_save is not None
        accounts = {"peer": self._driver.core.peer, "merged": merged} | to_json(effect)
        accounts_json = json.dumps(accounts, separators=(",", ":"))
        is_written, was_failing = False, self._not_saved[0] > self._newest_saved
        needed = blobs_to_keep(set(), effect)
        try:
            await self._sync_contributions(needed)
            await asyncio.to_thread(report.finish_save, accounts_json)
            is_written = True
            self._pinned.append(needed)
            if self._ctx.spares_disk:
                await self._delete_contained(effect.resume_at.seq)
        except RunDirError as exc:
            if not was_failing:
                outcome = "; keeping the previous one" * (self._ctx.checkpoints_max > 1)
                self._ctx.log.note("save", f"checkpoint failed{outcome}: {exc}", level="warning", cause=exc)
            async with self._saved:
                self._not_saved = effect.save, str(exc)
                self._saved.notify_all()
            return
        finally:
            self.mailbox.save_ended(is_written=is_written)
            self._delete_forgotten()
        if was_failing:
            self._ctx.log.note("save", "checkpoints are being written again")
        self._driver.feed(SnapshotKept(effect.resume_at.seq))
        async with self._saved:
            self._newest_saved = max(self._newest_saved, effect.save)
            self._saved.notify_all()

    async def _delete_contained(self, seq: Seq) -> None:
        """Delete the first download and the updates that a checkpoint at `seq` contains."""
        ctx = self._ctx
        digests = ctx.chain.newest_updates(0, after=Seq(-1)) - ctx.chain.newest_updates(0, after=seq)

        def delete() -> None:
            joined = joined_snapshot(ctx.run_dir)
            ctx.run_dir.joined.unlink(missing_ok=True)
            for blob in (*(joined.theta if joined else ()), *(BlobRef(digest, 0) for digest in digests)):
                ctx.store.delete(blob)
            if ctx.store.quota is not None:
                ctx.store.quota.refresh()

        try:
            await asyncio.to_thread(delete)
        except (BlobError, OSError) as exc:
            ctx.log.note("prune", f"old updates could not be deleted: {exc}", level="warning", cause=exc)

    async def wait_saved(self, save: int) -> None:
        """Wait until checkpoint `save` or a later one is on disk. Raises RunDirError if writing it fails."""
        async with self._saved:
            await self._saved.wait_for(lambda: max(self._newest_saved, self._not_saved[0]) >= save)
        if self._newest_saved < save:
            raise RunDirError(self._not_saved[1])

    def _forget(self, effect: ForgetBlob) -> None:
        self._not_uploaded.discard(effect.blob)
        self._cancel_collector_upload(effect.blob)
        self._forgotten.append((self._num_save_attempts, effect.blob))

    def _delete_forgotten(self) -> None:
        """Delete the contributions that no checkpoint needs. Also runs after a failed checkpoint, to free space."""
        self._num_save_attempts += 1
        kept = 0 if self._ctx.spares_disk else KEPT
        for _ in range(len(self._forgotten)):
            attempt, blob = self._forgotten.popleft()
            if attempt + kept >= self._num_save_attempts or any(blob.digest in each for each in self._pinned):
                self._forgotten.append((attempt, blob))
            else:
                self._ctx.store.delete(blob)


def blobs_to_keep(digests: set[Digest], accounts: PersistAccounts | None) -> set[Digest]:
    """Return the digests that a learner keeps at startup: `digests`, and its undecided contributions."""
    undecided = [] if accounts is None else [each.undecided for each in accounts.accounts if each.undecided is not None]
    return digests | {each.contribution.blob.digest for each in undecided}
