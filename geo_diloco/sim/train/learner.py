"""Perform a simulated learner's effects: downloads, outer updates, uploads and checkpoints.

This replaces the sockets and threads of `node/handlers/learner.py` and `node/handlers/follower.py` with the virtual
clock. Tensors, frames and checkpoints are real. A simulated learner is never an elector, and stores no chain.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from geo_diloco.common.wording import text_of
from geo_diloco.learner.checkpoint.store import LearnerCheckpoint
from geo_diloco.learner.port import AdoptOrder, DiscardOrder, ResetOrder, RunSchedule, SampleOrder
from geo_diloco.learner.reports import Report
from geo_diloco.manifest import CodecSpec, FragmentId, PeerId
from geo_diloco.numerics.codecs.fragment import decode_fragment, encode_fragment
from geo_diloco.numerics.fragments import bytes_from_vector
from geo_diloco.protocol.effects import (
    Adopt,
    ApplyUpdate,
    DiscardWork,
    Effect,
    FetchEntries,
    FetchFragment,
    ForgetBlob,
    KeepEntry,
    LimitTraining,
    PersistAccounts,
    ReadyToLeave,
    RefusedForGood,
    Reset,
    RunFinished,
    SeekSyncer,
    StartTraining,
    TakeSample,
    TokensDropped,
    TokensMerged,
    Upload,
)
from geo_diloco.protocol.events import (
    Applied,
    ChainLoaded,
    Connected,
    DeltaEncoded,
    EntryStored,
    Event,
    FragmentReplaced,
    Resumed,
    SampleTaken,
    Saved,
    SnapshotLoaded,
    StepDone,
    StopRequested,
    UploadDone,
    UploadFailed,
    UploadSent,
)
from geo_diloco.protocol.identity import HelloInfo, LocalPeer
from geo_diloco.protocol.messages import BlobRef, FragmentHead
from geo_diloco.protocol.schedule import POOLED_DOWNLOADS
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.pieces import blob_ref
from geo_diloco.sim.process import SerialResource
from geo_diloco.sim.train.disk import SavedCheckpoint, SimLearnerDisk, checkpoint_from
from geo_diloco.sim.train.fleet import TrainingMachine
from geo_diloco.sim.train.syncer import SyncerProcess
from geo_diloco.sim.train.training import TrainingLoop, TrainingLoopInputs
from geo_diloco.sim.train.world import (
    RETRY_MS,
    WORK_MS,
    SimControlLink,
    TrainingProcess,
    TrainingWorld,
)

SNAPSHOT_RETRY_MS = 10
"""Pause between two attempts to copy a fragment while the syncer is sealing an entry."""
SAVE_MS = 50
"""Time to write a checkpoint."""
SAVE_EVERY_S = 10.0


@dataclass(frozen=True, kw_only=True)
class SimLearnerParts:
    """The parts of a learner that outlive its processes."""

    peer: PeerId
    machine: TrainingMachine
    syncer: SyncerProcess
    model: nn.Module
    disk: SimLearnerDisk


class SimLearnerProcess(TrainingProcess):
    """A learner's process, from its start to its crash or the end of the run."""

    def __init__(self, world: TrainingWorld, parts: SimLearnerParts) -> None:
        super().__init__(world, parts.peer, "learner", hello=HelloInfo(host="learner"), seat=LocalPeer())
        self._parts = parts
        self._syncer = parts.syncer
        self.machine = parts.machine
        self._disk = parts.disk
        self._outer = OuterState(world.layout, with_momentum=False, with_residual=False)
        self._training: TrainingLoop | None = None
        self._saves: dict[int, LearnerCheckpoint] = {}
        self._updates: dict[BlobRef, bytes] = {}
        """The updates that are downloaded but not yet applied."""
        self._worker, self._downlink = SerialResource(self.clock), SerialResource(self.clock)
        self._downloads: deque[tuple[int, int]] = deque(maxlen=POOLED_DOWNLOADS)
        """The bytes and milliseconds of the last downloads."""
        self._downloaded_at = 0

    # ---- start and end

    def start(self, *, founding: bool = False) -> None:
        """Resume from the learner's checkpoint if it has one, or else download the syncer's snapshot.

        With `founding`, the download takes no time, because the learner had the initial weights before the run began.
        """
        saved = self._disk.saved
        if saved is None:
            self._request(2 * self.machine.delay_ms, lambda: self._start_from_snapshot(founding=founding))
            return
        accounts = saved.accounts
        theta = [bytes_from_vector(saved.state.tensors[f"anchor.{p}"]) for p in self._fragments]
        self._begin(accounts.resume_at, theta, saved.state)
        self.handle(Resumed(accounts.step, accounts.tokens, accounts.accounts, *self._disk.lost_since(saved)))
        self.clock.after(2 * self.machine.delay_ms, self._connect)

    def _start_from_snapshot(self, *, founding: bool) -> bool:
        snapshot = self._syncer.snapshot()
        if snapshot is None:
            return False
        theta = [self._syncer.theta(p) for p in self._fragments]

        def begin() -> None:
            self._begin(snapshot, theta, None)
            self._connect()

        if founding:
            begin()
        else:
            self._download(sum(len(each) for each in theta), begin)
        return True

    @property
    def _fragments(self) -> list[FragmentId]:
        return [FragmentId(p) for p in range(self.world.layout.num_fragments)]

    def _begin(self, snapshot: SnapshotLoaded, theta: list[bytes], checkpoint: LearnerCheckpoint | None) -> None:
        """Load a snapshot's weights, create the training loop and start the core, without any stored entries."""
        for fragment in self._fragments:
            self._load(fragment, snapshot.heads[fragment], theta[fragment])
        start = TrainingLoopInputs(
            model=self._parts.model,
            theta=[self._outer.theta(fragment) for fragment in self._fragments],
            checkpoint=checkpoint,
            machine=self.machine,
            save_every_s=SAVE_EVERY_S if self._disk.keeps_checkpoints else 0.0,
            receive=self._receive,
            progress=lambda: self.core.ledger.progress,
            schedule=lambda: RunSchedule.of(self.core.rules, self.core.ledger.plan, self.peer),
            seed=int(self.boot[:8], 16) ^ self.world.manifest.data.seed,
        )
        self._training = TrainingLoop(self.world, start)
        self.handle(snapshot)
        self.handle(ChainLoaded())

    def _load(self, fragment: FragmentId, head: FragmentHead, theta: bytes) -> None:
        self._outer.load_fragment(
            fragment,
            head.version,
            theta=theta,
            momentum=None,
            state_digest=head.state_digest,
            momentum_digest=head.momentum_digest,
        )

    def crash(self) -> None:
        """Kill the process. Its disk survives."""
        if not self.is_alive:
            return
        self.is_alive = False
        if self._training is not None:
            self._training.stop()
        self.disconnect(noticed_ms=self.machine.delay_ms)

    def leave(self) -> None:
        """Stop gracefully: submit the sampled work, then send `Goodbye`."""
        self.handle(StopRequested("the token budget is spent"))

    def freeze(self) -> None:
        super().freeze()
        if self._training is not None:
            self._training.freeze()

    def thaw(self) -> None:
        super().thaw()
        if self._training is not None:
            self._training.thaw()

    @property
    def is_outside_boundary(self) -> bool:
        return self._training is None or self._training.is_outside_boundary

    @property
    def num_steps(self) -> int:
        return 0 if self._training is None else self._training.num_steps

    # ---- connections

    def _connect(self) -> None:
        """Connect to the founder, which is the only possible syncer, and retry while it is unreachable."""
        if not self.is_alive or self.links or not self.core.seeks:
            return
        if self._is_offline:
            self.clock.after(RETRY_MS, self._connect)
            return
        link = SimControlLink(self.clock, self, self._syncer, lambda: self.machine.delay_ms)
        self.links[self._syncer.peer] = self._syncer.links[self.peer] = link
        self._syncer.handle(Connected(self.peer))
        self.handle(Connected(self._syncer.peer, seeking=True))

    def _reconnect(self) -> None:
        self.links.clear()
        self.clock.after(RETRY_MS, self._connect)

    def link_lost(self, link: SimControlLink, peer: PeerId) -> None:
        if self.links.get(peer) is link:
            super().link_lost(link, peer)
            self._reconnect()

    @property
    def _is_offline(self) -> bool:
        return self.is_frozen or self.peer in self.world.cut

    def disconnect(self, *, noticed_ms: int) -> None:
        """Break the link to the syncer. Both ends notice after `noticed_ms`."""
        for link in self.links.values():
            link.sever(noticed_ms, noticed_ms)

    def handle(self, event: Event) -> None:
        if self.is_alive and not self.is_frozen and isinstance(event, StepDone):
            self._disk.steps_reported, self._disk.tokens_reported = event.step, event.tokens
        super().handle(event)

    def _request(self, after_ms: int, attempt: Callable[[], bool]) -> None:
        """Call `attempt` after `after_ms`, and retry until the syncer is reachable and `attempt` returns True."""
        self.retry(after_ms, lambda: not self._is_offline and attempt())

    def _download(self, num_bytes: int, arrived: Callable[[], None]) -> None:
        """Download from the syncer, after all earlier downloads, and then call `arrived`."""

        def attempt() -> bool:
            arrived()
            return True

        delay_ms = self.machine.delay_ms
        own_ms = self._downlink.reserve(self.machine.down_ms(num_bytes), after_ms=delay_ms)
        first_byte_at = self.clock.now + delay_ms

        def carried() -> None:
            self._downloads.append((num_bytes, self.clock.now - max(first_byte_at, self._downloaded_at)))
            self._downloaded_at = self.clock.now
            self._request(delay_ms, attempt)

        self._syncer.uplink.carry(num_bytes, own_ms, carried)

    def _download_bytes_per_s(self) -> int:
        """Return the link's rate as a real learner measures it: without round trips and the wait in its own queue."""
        num_bytes = sum(size for size, _ in self._downloads)
        return 1000 * num_bytes // max(1, sum(ms for _, ms in self._downloads))

    # ---- effects

    def perform(self, effect: Effect) -> None:
        match effect:
            case SeekSyncer():
                self._reconnect()
            case FetchEntries():
                self._request(2 * self.machine.delay_ms, lambda: self._receive_entries(effect.from_seq))
            case KeepEntry():
                self._keep_entry(effect)
            case ApplyUpdate():
                self._on_worker(lambda: self._apply(effect))
            case FetchFragment():
                size = 4 * self.world.layout.num_elements[effect.fragment]
                self._download(size, lambda: self._replace_fragment(effect.fragment))
            case RefusedForGood():
                assert effect.reason.get("refusal") == "excluded", effect.reason
                self.crash()
            case LimitTraining():
                pass  # the world's budget ends the training
            case ReadyToLeave() | TokensMerged() | TokensDropped():
                pass
            case _:
                self._perform_learner_effect(effect)

    def _perform_learner_effect(self, effect: Effect) -> None:
        training = self._training
        assert training is not None
        match effect:
            case StartTraining():
                training.begin(effect)
            case TakeSample():
                training.post(SampleOrder(effect.fragment, effect.round))
            case Adopt():
                own_delta = None if effect.participant is None else self._decode(effect.participant, effect.fragment)
                theta_N = self._theta(effect)
                training.post(AdoptOrder(effect.fragment, effect.version, theta_N, own_delta, effect.rbar))
            case Reset():
                training.post(ResetOrder(effect.fragment, effect.version, self._theta(effect)))
            case DiscardWork():
                training.post(DiscardOrder(effect.fragment))
            case Upload():
                self._upload(effect.blob)
            case ForgetBlob():
                self._disk.forget(effect.blob)
            case PersistAccounts():
                saved = SavedCheckpoint(effect, self._saves.pop(effect.save))
                self.run_after(SAVE_MS, lambda: self._disk.save(saved))
            case RunFinished():
                training.finish(text_of(effect.reason))
            case _:
                super().perform(effect)

    def _theta(self, effect: Adopt | Reset) -> Tensor:
        """Return the fragment's current weights for the learner to adopt.

        They have the effect's version, because the core orders an adoption as soon as that version is applied.
        """
        assert self._outer.version(effect.fragment) == effect.version
        return self._outer.theta(effect.fragment)

    def _decode(self, blob: BlobRef, fragment: FragmentId) -> Tensor:
        return decode_fragment(self._disk.contributions[blob], self.world.layout, fragment)

    # ---- following

    def _receive_entries(self, from_seq: int) -> bool:
        for event in self._syncer.entries(from_seq):
            self.handle(event)
        return True

    def _keep_entry(self, effect: KeepEntry) -> None:
        """Download an entry's update. There is no fsync, because a simulated learner is not an elector."""
        update = effect.update
        if update is None:
            self.handle_after(0, EntryStored(effect.digest))
            return

        def arrived() -> None:
            self._updates[update] = self._syncer.updates[update]
            self.handle(EntryStored(effect.digest, link_bytes_per_s=self._download_bytes_per_s()))

        self._download(update.size, arrived)

    def _on_worker(self, action: Callable[[], None]) -> None:
        """Queue an action on the simulated worker thread."""
        self.run_after(self._worker.reserve(WORK_MS), action)

    def _apply(self, effect: ApplyUpdate) -> None:
        self._outer.apply(effect, self._updates.pop(effect.update))
        self.handle(Applied(effect.fragment, effect.version, effect.state_digest))

    def _replace_fragment(self, fragment: FragmentId) -> None:
        """Replace a fragment with the syncer's copy, once this learner knows that its version is durable."""
        snapshot = self._syncer.snapshot()
        if snapshot is None:
            self.clock.after(SNAPSHOT_RETRY_MS, lambda: self._replace_fragment(fragment))
            return
        head, theta = snapshot.heads[fragment], self._syncer.theta(fragment)

        def replace() -> None:
            if self.core.ledger.heads[fragment].version < head.version:
                self.clock.after(SNAPSHOT_RETRY_MS, lambda: self._on_worker(replace))
                return
            self._load(fragment, head, theta)
            self.handle(FragmentReplaced(fragment, head.version, head.state_digest))

        self._on_worker(replace)

    # ---- reports, contributions, checkpoints

    def _receive(self, report: Report) -> None:
        if not self.is_alive:
            return
        event = report.event
        if isinstance(event, Saved):
            self._saves[event.save] = checkpoint_from(report)
        self.handle(event)
        if isinstance(event, SampleTaken) and report.delta is not None:
            assert self._training is not None
            delta_N = self._training.behaviour.delta_to_send(report.delta, self._training.generator)
            spec = self.core.codec_for(event.fragment)
            self._on_worker(lambda: self._encode(event, delta_N, spec))

    def _encode(self, event: SampleTaken, delta_N: Tensor, spec: CodecSpec) -> None:
        layout = self.world.layout
        frame = encode_fragment(delta_N, spec, layout, event.fragment)
        blob = blob_ref(frame)
        self._disk.contributions[blob] = frame
        norm = float(torch.linalg.vector_norm(layout.split(event.fragment, delta_N)[0], dtype=torch.float64))
        self.handle(DeltaEncoded(event.fragment, event.round, blob, norm))

    def _upload(self, blob: BlobRef) -> None:
        began_at = self.clock.now

        def deliver(bytes_per_s: int) -> bool:
            frame = self._disk.contributions.get(blob)
            if frame is not None and self._syncer.uploads.receive(blob, frame):
                self.handle_after(self.machine.delay_ms, UploadDone(blob, bytes_per_s))
            else:
                self.handle_after(self.machine.delay_ms, UploadFailed(blob, "not announced"))
            return True

        def sent() -> None:
            bytes_per_s = 1000 * blob.size // max(1, self.clock.now - began_at)
            self.handle(UploadSent(blob))
            self._request(self.machine.delay_ms, lambda: deliver(bytes_per_s))

        self._syncer.downlink.carry(blob.size, self.machine.up_ms(blob.size), sent)
