"""Perform the core's effects on simulated disks and links."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

from geo_diloco.manifest import Digest, FragmentId, PeerId, Seq, Term, Version
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.chain.base import base_of
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import (
    AcceptBlob,
    Adopt,
    Announce,
    ApplyUpdate,
    Audit,
    CheckContribution,
    DiscardWork,
    Effect,
    Evaluate,
    EvaluateRequest,
    FetchContribution,
    FetchEntries,
    FetchFragment,
    ForgetBlob,
    HoldWeights,
    KeepEntry,
    KeepLearnerLoss,
    LimitTraining,
    Merge,
    PersistAccounts,
    Prune,
    Reset,
    Seal,
    SendEntries,
    StageUpdate,
    StartTraining,
    TakeSample,
    Upload,
    UseCollectors,
)
from geo_diloco.protocol.events import (
    Applied,
    ApplyFailed,
    Audited,
    BaseLoaded,
    ChainBase,
    ChainCompacted,
    ContributionChecked,
    DeltaEncoded,
    EntryArrived,
    EntryStored,
    Evaluated,
    EvaluationOffered,
    EvaluationTimed,
    Event,
    FetchFailed,
    FragmentReplaced,
    Merged,
    MergeFailed,
    RequestEvaluated,
    SampleTaken,
    Saved,
    Sealed,
    SnapshotKept,
    SnapshotLoaded,
    UpdateLost,
    UploadDone,
    UploadFailed,
    UploadSent,
)
from geo_diloco.protocol.messages import BlobRef, Collector, Commit, FragmentHead
from geo_diloco.sim.clock import Action
from geo_diloco.sim.process import SerialResource, UploadReceiver
from geo_diloco.sim.protocol.disk import (
    Checkpoint,
    Disk,
    SignedEntry,
    fake_cosine,
    fake_digest,
    momentum_after,
    theta_after,
)
from geo_diloco.sim.protocol.network import BlobTransfer, Leg, NetworkProcess, SharedUplink
from geo_diloco.sim.protocol.training import Training
from geo_diloco.sim.protocol.work import SymbolicReplica, Work

ENTRIES_PER_FETCH = 256
UPLOAD_TRIES = 8
DELTA_BYTES = 10_000
TRUE_LOSS = 2.0
"""The held-out loss in a run whose learners measure it."""
HEAD_START_MS = 1_000
"""Time after which a download from a mirror also turns to the syncer."""
PATIENCE_MS = 3_000
"""The same for a download from a collector."""


class HandlerContext(NetworkProcess, Protocol):
    """The interface through which the simulated handlers use their own process and other processes."""

    disk: Disk
    ingress: Leg
    egress: Leg
    chain_handler: SimChainHandler
    syncer_handler: SimSyncerHandler
    learner_handler: SimLearnerHandler | None

    def handle_after(self, ms: int, event: Event) -> None: ...
    def run_after(self, ms: int, action: Callable[[], None]) -> None: ...
    def retry(self, ms: int, attempt: Callable[[], bool]) -> None: ...
    def write(self, done: Callable[[], None]) -> None: ...
    def on_worker(self, action: Callable[[], None]) -> None: ...
    def snapshot_from(self, ledger: Ledger) -> SnapshotLoaded: ...
    def mirrors(self) -> Sequence[HandlerContext]: ...
    def download_sources(self) -> Sequence[HandlerContext]: ...
    def reachable_syncer(self) -> HandlerContext | None: ...
    def push_update(self, receiver: NetworkProcess, update: Digest) -> None: ...
    def report_sealed(self, signed: SignedEntry) -> None: ...
    def report_state(self, fragment: int, version: int, digest: Digest) -> None: ...
    def report_saved(self, save: int) -> None: ...


@dataclass(slots=True)
class SimFragmentState:
    """The outer state of one fragment."""

    version: Version
    theta: Digest
    momentum: Digest


class SimChainHandler:
    """Fetches and stores entries and updates, and applies them to the outer state."""

    def __init__(self, process: HandlerContext) -> None:
        self._process = process
        self.outer: list[SimFragmentState] = []
        self.signed: dict[Digest, SignedEntry] = {}
        """The signed entries that this process has seen, by digest."""
        self._wanted: dict[Digest, set[Digest]] = {}
        """The updates being downloaded, each with the digests of the commits that refer to it."""
        self._downloads: dict[Digest, list[BlobTransfer]] = {}
        self._downlink = SerialResource(process.clock)
        self._collectors: tuple[Collector, ...] = ()

    def load_heads(self, heads: Sequence[FragmentHead]) -> None:
        self.outer = [SimFragmentState(head.version, head.state_digest, head.momentum_digest) for head in heads]

    def perform(self, effect: Effect) -> bool:
        process = self._process
        match effect:
            case FetchEntries():
                self._request(lambda source: self._download_entries(source, effect.from_seq))
            case KeepEntry():
                signed = self.signed[effect.digest]
                process.write(lambda: self._entry_written(signed, effect.update))
            case SendEntries():
                self._send_entries(effect)
            case ApplyUpdate():
                process.on_worker(lambda: self._apply(effect))
            case Prune():
                process.disk.blobs.difference_update(update.digest for update in effect.updates)
            case FetchFragment():
                ms = process.clock.between(process.world.plan.transfer_ms)
                process.clock.after(ms, lambda: self._fetch_fragment(effect))
            case UseCollectors():
                self._collectors = effect.collectors
            case KeepLearnerLoss() | HoldWeights():
                pass
            case _:
                return False
        return True

    # -- entries --------------------------------------------------------------------------------------------------

    def arrived(self, signed: SignedEntry, role: AccessRole = "standby") -> None:
        """Give the core an entry that was downloaded, or pushed by a peer with the given role."""
        self.signed.setdefault(signed.digest, signed)
        self._process.handle(EntryArrived(signed.entry, signed.digest, signed.signer, role=role))

    def entries_from(self, seq: int) -> list[SignedEntry]:
        """Return one batch of this process's chain, starting at `seq`."""
        found: list[SignedEntry] = []
        digest = self._process.core.election.digest_at(Seq(seq))
        while digest is not None and digest in self.signed and len(found) < ENTRIES_PER_FETCH:
            found.append(self.signed[digest])
            digest = self._process.core.election.digest_at(Seq(seq + len(found)))
        return found

    def _request(self, request: Callable[[HandlerContext], bool]) -> None:
        """Call `request` with the best reachable peer, and retry until it returns True."""
        process = self._process

        def attempt() -> bool:
            download_sources = [] if process.is_frozen else process.download_sources()
            return bool(download_sources) and request(download_sources[0])

        process.retry(process.clock.between(process.world.plan.delay_ms), attempt)

    def _download_entries(self, source: HandlerContext, from_seq: int) -> bool:
        if source.disk.base is not None and from_seq <= source.disk.base.position.seq:
            self._load_base(source, source.disk.base)
            from_seq = self._process.core.ledger.seq + 1
        while entries := source.chain_handler.entries_from(from_seq):
            for signed in entries:
                self.arrived(signed)
            from_seq += len(entries)
        return True

    def _send_entries(self, effect: SendEntries) -> None:
        """Send entries over the control link, then upload their updates one at a time."""
        process = self._process
        link = process.links.get(effect.to)
        if link is None or not link.is_up:
            return
        receiver, after = link.other(process), 0
        for digest in effect.digests:
            signed = self.signed.get(digest)
            if signed is None:
                continue
            link.deliver_entry(process, signed)
            if effect.upload and isinstance(signed.entry, Commit) and process.disk.can_send(signed.entry.update.digest):
                after += process.clock.between(process.world.plan.transfer_ms)
                process.clock.after(after + 100, partial(process.push_update, receiver, signed.entry.update.digest))

    # -- compaction -----------------------------------------------------------------------------------------------

    def compact(self) -> None:
        process, oldest = self._process, self._process.core.chain.oldest_needed
        if process.world.plan.compacts and process.host.plan.serves and oldest is not None and oldest.heads:
            process.disk.base = self._base_of(oldest)
            process.handle(ChainCompacted(oldest.seq))

    def _base_of(self, ledger: Ledger) -> ChainBase:
        return base_of(ledger.before_finish or ledger, staleness_max=self._process.core.rules.sync.staleness_max)

    def _load_base(self, source: HandlerContext, stored: ChainBase) -> None:
        process, snapshot = self._process, self._process.disk.snapshot
        state_seq = max(process.core.ledger.seq, 0 if snapshot is None else snapshot.seq)
        base = stored if state_seq >= stored.position.seq else self._base_of(source.core.ledger)
        if process.host.plan.serves and process.core.chain.would_skip(base):
            process.disk.base = base
        if base.position.seq > process.core.ledger.seq:
            process.handle(BaseLoaded(base))

    # -- updates --------------------------------------------------------------------------------------------------

    def _entry_written(self, signed: SignedEntry, update: BlobRef | None) -> None:
        process = self._process
        process.disk.write(signed)
        if update is None or process.disk.can_send(update.digest):
            process.handle(EntryStored(signed.digest))
            return
        fetching = update.digest in self._wanted
        self._wanted.setdefault(update.digest, set()).add(signed.digest)
        if fetching:
            return
        if process.world.plan.limits_servers:
            assert isinstance(signed.entry, Commit)
            self._download_over_links(update, signed.entry.fragment)
        else:
            process.retry(self._download_ms(), lambda: self._try_download(update))

    def _download_over_links(self, update: BlobRef, fragment: FragmentId) -> None:
        """Download an update from a standby if one is preferred, and from the syncer if that takes long."""
        process = self._process
        syncer = next(iter(process.download_sources()), None)
        standby = self._preferred_standby(fragment, syncer)
        least_ms = self._download_ms()
        transfers = self._downloads.setdefault(update.digest, [])

        def arrived() -> None:
            self._cancel_download(update.digest)
            process.retry(0, lambda: self._try_download(update))

        def begin(source: HandlerContext | None) -> None:
            legs = [] if source is None else [source.egress, process.ingress]
            transfers.append(BlobTransfer(process.clock, legs, least_ms, arrived))

        begin(standby or syncer)
        if standby is not None:
            is_collector = any(each.peer == standby.peer for each in self._collectors)
            wait_ms = PATIENCE_MS if is_collector else HEAD_START_MS
            process.run_after(wait_ms, lambda: begin(syncer) if transfers else None)

    def _cancel_download(self, update: Digest) -> None:
        transfers = self._downloads.pop(update, [])
        while transfers:
            transfers.pop().cancel()

    def _preferred_standby(self, fragment: FragmentId, syncer: HandlerContext | None) -> HandlerContext | None:
        """Choose the fragment's collector, or else a mirror that collects nothing. Servers use no mirrors."""
        process = self._process
        fragments = {each.peer: each.fragments for each in self._collectors}
        standbys = [each for each in process.mirrors() if each is not syncer]
        for standby in standbys:
            if fragment in fragments.get(standby.peer, ()):
                return standby
        mirrors = [each for each in standbys if each.peer not in fragments]
        return process.clock.random.choice(mirrors) if mirrors and not process.host.plan.serves else None

    def _download_ms(self) -> int:
        """Start the download of an update, and return how long it takes."""
        process, plan = self._process, self._process.host.plan
        if not plan.download_ms:
            return process.clock.between(process.world.plan.transfer_ms)
        return self._downlink.reserve(plan.download_ms, after_ms=2 * plan.delay_ms)

    def _try_download(self, update: BlobRef) -> bool:
        """Fetch an update or report it as lost. Return False if neither a copy nor a syncer is reachable."""
        process, world = self._process, self._process.world
        if update.digest not in self._wanted:
            return True
        mirrors = [] if process.is_frozen else process.mirrors()
        is_available = any(mirror.disk.can_send(update.digest) for mirror in mirrors)
        if not is_available and not any(mirror.core.serves for mirror in mirrors):
            return False
        if not is_available or world.fault_occurs(world.plan.odds.update_lost):
            for digest in sorted(self._wanted.pop(update.digest)):
                process.handle(UpdateLost(digest, "not kept"))
        else:
            self.update_arrived(update.digest)
        return True

    def update_arrived(self, update: Digest) -> None:
        """Store a complete, verified update, if this process is waiting for it."""
        process = self._process
        if process.is_alive and update in self._wanted:
            process.write(lambda: self._update_stored(update))

    def _update_stored(self, update: Digest) -> None:
        self._cancel_download(update)  # the syncer may have pushed it
        self._process.disk.blobs.add(update)
        self._process.disk.damaged.discard(update)
        for digest in sorted(self._wanted.pop(update, ())):
            self._process.handle(EntryStored(digest))

    # -- fold -----------------------------------------------------------------------------------------------------

    def _apply(self, effect: ApplyUpdate) -> None:
        process, state = self._process, self.outer[effect.fragment]
        theta = theta_after(state.theta, effect.update.digest)
        fits = state.version + 1 == effect.version and theta == effect.state_digest
        odds = process.world.plan.odds
        if not fits and not (odds.apply_failed or odds.update_lost):
            raise AssertionError(
                f"host {process.host.index}: update {effect.version} does not apply to {state.version}"
            )
        if not fits or process.world.fault_occurs(odds.apply_failed):
            process.handle(ApplyFailed(effect.fragment, effect.version, "digest differs"))
            return
        assert effect.update.digest in process.disk.blobs, "the update to apply is not on disk"
        self.set_state(effect.fragment, effect.version, theta, momentum_after(state.momentum, effect.update.digest))
        process.handle(Applied(effect.fragment, effect.version, theta))

    def _fetch_fragment(self, effect: FetchFragment) -> None:
        """Rebuild a fragment from this disk if it has all the entries, or else from another peer's snapshot."""
        process = self._process
        if not (
            process.is_alive and process.disk.stores_chain_to(process.core.ledger.head_digest) and self._replace(effect)
        ):
            self._request(lambda source: self._replace(effect))

    def _replace(self, effect: FetchFragment) -> bool:
        process = self._process
        ledger = process.core.ledger
        if ledger.heads[effect.fragment].version < effect.version:
            return False

        def replaced() -> None:
            head = process.core.ledger.heads[effect.fragment]
            self.outer[effect.fragment].version = Version(-1)  # the replacement may be older than the current version
            self.set_state(effect.fragment, head.version, head.state_digest, head.momentum_digest)
            process.handle(FragmentReplaced(effect.fragment, head.version, head.state_digest))

        process.on_worker(replaced)
        return True

    def set_state(self, fragment: int, version: Version, theta: Digest, momentum: Digest, *, own: bool = False) -> None:
        """Set a fragment's outer state. `own` marks this syncer's own commit, which may not be durable yet."""
        state = self.outer[fragment]
        assert version > state.version, f"fragment {fragment} went from {state.version} to {version}"
        state.version, state.theta, state.momentum = version, theta, momentum
        if not own:
            self._process.report_state(fragment, version, theta)


class SimLearnerHandler:
    """Drives the training thread, encodes and uploads deltas, and writes checkpoints."""

    def __init__(self, process: HandlerContext, step_ms: int) -> None:
        self._process = process
        self._newest_save = 0
        self.training = Training(process, step_ms, self.report)
        self._replicas: dict[int, SymbolicReplica] = {}
        self._cancelled: set[BlobRef] = set()
        self._uplink = SharedUplink(process.clock, process.host.plan.ahead_ms)
        self._confirmed_at = 0
        """When the last upload over the shared uplink was confirmed."""
        self._collector_uploads: dict[BlobRef, BlobTransfer] = {}
        """The uploads over a collector's limited link, which end when their blob is forgotten or sent again."""

    def perform(self, effect: Effect) -> bool:
        process, training = self._process, self.training
        match effect:
            case LimitTraining():
                training.token_limit = effect.tokens
            case StartTraining():
                training.start(effect)
                self._offer_evaluation()
            case EvaluateRequest():
                loss = TRUE_LOSS / 10 if process.host.plan.lies else TRUE_LOSS
                process.handle_after(process.clock.between((50, 300)), RequestEvaluated(effect.request.seq, loss))
            case TakeSample() | DiscardWork():
                training.order(effect)
            case Adopt() | Reset():
                process.on_worker(lambda: training.order(effect))
            case Upload():
                self._start_upload(effect)
            case ForgetBlob():
                self._cancel_collector_upload(effect.blob)
                if process.world.plan.cancels_uploads:
                    self._cancelled.add(effect.blob)
            case PersistAccounts():
                checkpoint = Checkpoint(effect, self._replicas.pop(effect.save))
                process.run_after(process.clock.between((5, 400)), lambda: self._saved(checkpoint))
            case _:
                return False
        return True

    def _offer_evaluation(self) -> None:
        process, hardware = self._process, self._process.world.plan.measured_on
        if hardware != "syncer":
            self.report(EvaluationOffered("exact", hardware == "accelerators" or process.host.plan.lies))

    def report(self, event: Event, *, delta: Work | None = None, replica: SymbolicReplica | None = None) -> None:
        """Pass on an event from the training thread, in order and after a short delay."""
        self._process.run_after(2, lambda: self._receive_report(event, delta, replica))

    def _receive_report(self, event: Event, delta: Work | None, replica: SymbolicReplica | None) -> None:
        process = self._process
        if isinstance(event, Saved) and replica is not None:
            self._replicas[event.save] = replica
        process.handle(event)
        # A frozen core has not seen the sample yet, so encode it anyway. The core discards a delta it does not need.
        if isinstance(event, SampleTaken) and not process.is_frozen and not process.core.wants_delta(event.fragment):
            return
        if isinstance(event, SampleTaken) and delta is not None and not process.host.plan.never_submits:
            process.on_worker(lambda: self._encode(event, delta))

    def _encode(self, event: SampleTaken, delta: Work) -> None:
        process, world = self._process, self._process.world
        blob = BlobRef(fake_digest("delta", process.boot, event, sorted(delta.items())), DELTA_BYTES)
        world.work_by_blob[blob.digest] = delta
        if world.fault_occurs(world.plan.odds.bad_frame):
            world.bad_blobs.add(blob.digest)
        process.handle(DeltaEncoded(event.fragment, event.round, blob, 1.0))

    # -- uploads --------------------------------------------------------------------------------------------------

    def _start_upload(self, upload: Upload) -> None:
        self._cancel_collector_upload(upload.blob)
        receiver = self._receiver_of(upload)
        if receiver is not None and receiver.host.plan.ingress_ms:
            self._upload_over_ingress(upload, receiver)
        elif self._process.host.plan.uplink_ms:
            self._upload_over_uplink(upload)
        else:
            self._upload(upload, 0)

    def _receiver_of(self, upload: Upload) -> HandlerContext | None:
        process = self._process
        return process.reachable_syncer() if upload.collector is None else _reachable(process, upload.collector)

    def _cancel_collector_upload(self, blob: BlobRef) -> None:
        if blob in self._collector_uploads:
            self._collector_uploads.pop(blob).cancel()

    def _upload_ms(self) -> int:
        """Draw the duration of an upload that shares no link."""
        own_ms = self._process.host.plan.upload_ms
        range_ms = (own_ms - own_ms // 20, own_ms + own_ms // 20) if own_ms else self._process.world.plan.transfer_ms
        return self._process.clock.between(range_ms)

    def _upload_over_ingress(self, upload: Upload, receiver: HandlerContext) -> None:
        process = self._process
        began_at = process.clock.now

        def arrived() -> None:
            if upload.blob not in self._cancelled:
                process.handle(UploadSent(upload.blob, upload.collector))
            self._finish_upload(upload, 0, process.clock.now - began_at)

        legs = [(self._uplink, process.host.plan.uplink_ms), receiver.ingress]
        transfer = BlobTransfer(process.clock, legs, self._upload_ms(), arrived)
        if upload.collector is not None:
            self._collector_uploads[upload.blob] = transfer

    def _upload(self, upload: Upload, tries: int, duration_ms: int = 0) -> None:
        clock = self._process.clock
        ms = self._upload_ms() if tries == 0 else min(1_000, 20 << tries)
        duration_ms = duration_ms or ms
        clock.after(ms, lambda: self._upload_sent(upload))
        clock.after(ms, lambda: self._finish_upload(upload, tries, duration_ms))

    def _upload_over_uplink(self, upload: Upload) -> None:
        clock, began_at = self._process.clock, self._process.clock.now
        sent_at = began_at

        def sent() -> None:
            nonlocal sent_at
            sent_at = clock.now
            if upload.blob not in self._cancelled:
                self._process.handle(UploadSent(upload.blob, upload.collector))

        def arrived() -> None:
            """Measure the upload rate as `transfer.upload_bytes_per_s` does."""
            confirmed_at, self._confirmed_at = self._confirmed_at, clock.now
            took_ms = max(clock.now - max(began_at + own_ms, confirmed_at), sent_at - began_at, 1)
            self._finish_upload(upload, 0, took_ms)

        own_ms = self._process.host.plan.upload_ms
        self._uplink.begin(self._process.host.plan.uplink_ms, sent=sent, done=lambda: clock.after(own_ms, arrived))

    def _upload_sent(self, upload: Upload) -> None:
        """Report `UploadSent` after a random delay, or occasionally not at all, because real handlers are that
        unreliable.
        """
        clock, delay_ms = self._process.clock, self._process.world.plan.delay_ms
        if upload.blob not in self._cancelled and clock.between((0, 9)):
            self._process.handle_after(clock.between((0, 2 * delay_ms[1])), UploadSent(upload.blob, upload.collector))

    def _finish_upload(self, upload: Upload, tries: int, duration_ms: int) -> None:
        process, world, blob, collector = self._process, self._process.world, upload.blob, upload.collector
        if not process.is_alive or blob in self._cancelled:
            return
        receiver = self._receiver_of(upload)
        if process.is_frozen or (receiver is None and collector is None):
            process.clock.after(500, lambda: self._finish_upload(upload, tries, duration_ms))
        elif receiver is None or world.fault_occurs(world.plan.odds.upload_failed):
            process.handle(UploadFailed(blob, "refused for good", collector=collector))
        elif receiver.syncer_handler.uploads.receive(blob, b""):
            done = UploadDone(blob, 1000 * blob.size // duration_ms, collector)
            process.handle_after(process.clock.between(world.plan.delay_ms), done)
        elif tries >= UPLOAD_TRIES:
            process.handle(UploadFailed(blob, "not announced", collector=collector))
        else:
            self._upload(upload, tries + 1, duration_ms)

    # -- checkpoints ----------------------------------------------------------------------------------------------

    def _saved(self, checkpoint: Checkpoint) -> None:
        """Store a finished checkpoint and report it to the core, unless a newer one is already stored."""
        if checkpoint.accounts.save < self._newest_save:
            return
        self._process.disk.checkpoint, self._newest_save = checkpoint, checkpoint.accounts.save
        self._process.report_saved(checkpoint.accounts.save)
        self._process.handle(SnapshotKept(checkpoint.accounts.resume_at.seq))


def _reachable(process: HandlerContext, peer: PeerId) -> HandlerContext | None:
    return next((each for each in process.mirrors() if each.peer == peer), None)


class SimSyncerHandler:
    """Seals entries, receives and merges contributions, and evaluates the model."""

    def __init__(self, process: HandlerContext) -> None:
        self._process = process
        self.uploads = UploadReceiver(process.handle_after)
        self._merge_worker = SerialResource(process.clock)
        self._newest_merges: dict[FragmentId, Merge | StageUpdate] = {}
        self._staged: dict[FragmentId, Digest] = {}
        """The update that each fragment's next commit must name."""
        self._sealed: dict[int, SignedEntry] = {}
        self._snapshot: SnapshotLoaded | None = None

    def perform(self, effect: Effect) -> bool:
        process = self._process
        clock = process.clock
        match effect:
            case Seal():
                signed = SignedEntry(effect.entry, fake_digest(process.boot, effect.entry), process.peer)
                process.write(lambda: self._entry_written(signed))
            case Announce():
                signed = self._sealed[effect.seq]
                for peer in sorted(process.links):
                    process.links[peer].deliver_entry(process, signed)
            case AcceptBlob():
                self.uploads.accept(effect.blob)
            case ForgetBlob():
                return self.uploads.forget(effect.blob) or process.learner_handler is None
            case CheckContribution():
                ok = effect.blob.digest not in process.world.bad_blobs
                checked = ContributionChecked(effect.id, ok, "" if ok else "NaN scale", 1.0 if ok else 0.0)
                if process.world.plan.measured_on != "syncer":  # only measured deltas are screened and audited
                    checked = replace(checked, cosines=())
                process.handle_after(clock.between(process.world.plan.times.check), checked)
            case FetchContribution():
                self._download(process.reachable_syncer(), lambda: self._fetch(effect.blob))
            case StageUpdate():
                self._newest_merges[effect.merge.fragment] = effect
                self._download(_reachable(process, effect.collector), lambda: self._stage(effect))
            case Merge():
                self._newest_merges[effect.fragment] = effect
                merge_ms, term = clock.between(process.world.plan.times.merge), process.core.chain.term
                process.run_after(self._merge_worker.reserve(merge_ms), lambda: self._merge(effect, term))
            case Audit():
                after = None if process.host.plan.lies else TRUE_LOSS
                losses = (TRUE_LOSS, *(after if index == 0 else TRUE_LOSS for index in range(len(effect.inputs))))
                process.handle_after(clock.between((20, 100)), Audited(effect.fragment, losses))
            case Evaluate() if process.world.plan.measured_on != "syncer":
                process.handle_after(1, EvaluationTimed(is_slow=True, is_large=True))
                process.handle_after(1_500, Evaluated(effect.seq, TRUE_LOSS))
            case Evaluate():
                loss = None if clock.random.random() < 0.1 else 1.0 + clock.random.random()
                process.handle_after(clock.between((50, 1_500)), Evaluated(effect.seq, loss))
            case _:
                return False
        return True

    def _entry_written(self, signed: SignedEntry) -> None:
        """Store a sealed entry. `Sealed` follows later, so a crash can leave the entry on disk but unannounced."""
        process, entry = self._process, signed.entry
        process.disk.write(signed)
        process.chain_handler.signed[signed.digest] = signed
        self._sealed[entry.header.seq] = signed
        process.report_sealed(signed)
        if isinstance(entry, Commit):
            assert self._staged[entry.fragment] == entry.update.digest, "another update is staged than was committed"
            process.chain_handler.set_state(
                entry.fragment, entry.version, entry.state_digest, entry.momentum_digest, own=True
            )
        process.handle_after(process.clock.between((0, 5)), Sealed(entry.header.term, entry.header.seq, signed.digest))

    def _merge(self, effect: Merge, term: Term) -> None:
        process, world = self._process, self._process.world
        state = process.chain_handler.outer[effect.fragment]
        assert effect.inputs and list(effect.inputs) == sorted(effect.inputs, key=lambda each: each.peer)
        if self._newest_merges[effect.fragment] is not effect or not (
            process.core.serves or world.plan.uses_collectors
        ):
            return
        is_next = effect.version == state.version + 1
        has_inputs = all(each.blob in self.uploads.frames for each in effect.inputs)
        if not (is_next and has_inputs):  # only a collector's merge may be abandoned while it runs
            assert not (process.core.serves and process.core.chain.term == term), "the syncer's merge lacks its inputs"
            process.handle(MergeFailed(effect.fragment, effect.round, effect.attempt, "abandoned", None))
            return
        if world.fault_occurs(world.plan.odds.merge_failed):
            culprit = process.clock.random.choice([None, effect.inputs[0].peer])
            process.handle(MergeFailed(effect.fragment, effect.round, effect.attempt, "disk full", culprit))
            return
        update = fake_digest("update", state.theta, effect.inputs, effect.eta, effect.mu)
        process.disk.blobs.add(update)
        self._staged[effect.fragment] = update
        merged = Merged(
            fragment=FragmentId(effect.fragment),
            round=effect.round,
            attempt=effect.attempt,
            update=BlobRef(update, 1_000),
            state_digest=theta_after(state.theta, update),
            momentum_digest=momentum_after(state.momentum, update),
            rbar=1.0,
            rho=None if effect.version == 1 else fake_cosine(update),
        )
        process.handle(merged)

    def _download(self, source: HandlerContext | None, done: Action) -> None:
        """Call `done` when a blob has passed the links from another server to this one."""
        process = self._process
        legs = [] if source is None else [source.egress, process.ingress]
        least_ms = process.clock.between(process.world.plan.transfer_ms)
        BlobTransfer(process.clock, legs, least_ms, lambda: done() if process.is_alive else None)

    def _fetch(self, blob: BlobRef) -> None:
        process, syncer = self._process, self._process.reachable_syncer()
        has_blob = syncer is not None and blob in syncer.syncer_handler.uploads.frames
        if has_blob and not process.world.fault_occurs(process.world.plan.odds.upload_failed):
            self.uploads.receive(blob, b"")
        else:
            process.handle(FetchFailed(blob, "not held"))

    def _stage(self, effect: StageUpdate) -> None:
        process, merge, result = self._process, effect.merge, effect.result
        if self._newest_merges[merge.fragment] is not effect:
            return
        collector, state = _reachable(process, effect.collector), process.chain_handler.outer[merge.fragment]
        is_next = merge.version == state.version + 1
        if collector is None or not collector.disk.can_send(result.update.digest) or not is_next:
            process.handle(MergeFailed(merge.fragment, merge.round, merge.attempt, "not held", None))
            return
        is_right = result.state_digest == theta_after(state.theta, result.update.digest)
        assert is_right or not process.core.serves, "a collector merged into another state than the syncer's"
        process.disk.blobs.add(result.update.digest)
        self._staged[merge.fragment] = result.update.digest
        process.handle(result)

    def durable_snapshot(self) -> SnapshotLoaded | None:
        """Return a durable snapshot.

        A new one is taken if all fragments are at the versions of one ledger position. Otherwise the last one is
        reused.
        """
        process = self._process
        ledger = process.core.state_ledger()
        if ledger is not None and 1 <= ledger.seq <= process.core.ledger.seq:
            self._snapshot = process.snapshot_from(ledger)
        return self._snapshot
