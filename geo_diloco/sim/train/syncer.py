"""Perform the simulated syncer's effects, with real merges.

The syncer is the founder and the only elector, so each entry is durable once it is sealed. As in
`node/handlers/syncer.py`, an entry is on disk before `Sealed`, a vote is on disk before `VotePersisted`, and a merge's
result becomes visible only with its commit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torch import Tensor

from geo_diloco.manifest import Digest, FragmentId, PeerId
from geo_diloco.numerics.fragments import fragment_digest
from geo_diloco.protocol.effects import (
    AcceptBlob,
    Announce,
    Audit,
    CheckContribution,
    Effect,
    Evaluate,
    ForgetBlob,
    Merge,
    RunFinished,
    Seal,
    Send,
)
from geo_diloco.protocol.events import (
    Audited,
    ContributionChecked,
    EntryArrived,
    Evaluated,
    FoundRun,
    MergeFailed,
    Sealed,
    SnapshotLoaded,
)
from geo_diloco.protocol.identity import HelloInfo, LocalPeer
from geo_diloco.protocol.messages import BlobRef, Commit, Decision, Entry
from geo_diloco.runtime.outer_state import MergeError, OuterState
from geo_diloco.runtime.storage.pieces import blob_ref
from geo_diloco.sim.process import UploadReceiver
from geo_diloco.sim.train.shared_link import SharedLink
from geo_diloco.sim.train.world import FSYNC_MS, WORK_MS, TrainingProcess, TrainingWorld, entry_digest


@dataclass(frozen=True, slots=True)
class SealedEntry:
    """A chain entry and its digest."""

    entry: Entry
    digest: Digest


class SyncerProcess(TrainingProcess):
    """The founder's process. It never fails: the protocol simulator covers failover."""

    def __init__(
        self,
        world: TrainingWorld,
        theta_0: Sequence[Tensor],
        measure: Callable[[OuterState], float | None],
        audit: Callable[[Audit, list[bytes]], tuple[float | None, ...]] = lambda *_: (),
    ) -> None:
        hello = HelloInfo(host="syncer", address="syncer:1")
        seat = LocalPeer(may_serve=True, may_elect=True, fresh_enrolment="the syncer's disk", machine="syncer")
        super().__init__(world, world.manifest.founder, "follower", hello=hello, seat=seat)
        sync = world.manifest.sync
        kept = sync.staleness_max if sync.late_form == "paper" else 0
        self.outer = OuterState(world.layout, with_momentum=True, with_residual=True, updates_kept=kept)
        for p, theta_N in enumerate(theta_0):
            self.outer.start_fragment(FragmentId(p), theta_N)
        self.chain: list[SealedEntry] = []
        self.updates: dict[BlobRef, bytes] = {}
        self.last_commit_at = 0
        self.rejected: Counter[PeerId] = Counter()
        self._measure, self._audit = measure, audit
        self.outer.sketch_seed = world.manifest.model.seed
        self.uploads = UploadReceiver(self.handle_after)
        self.uplink = SharedLink(self.clock, world.fleet.syncer_mbit)
        self.downlink = SharedLink(self.clock, world.fleet.syncer_mbit)

    def start(self) -> None:
        fragments = [FragmentId(p) for p in range(self.world.layout.num_fragments)]
        self.handle(
            FoundRun(
                state_digests=tuple(fragment_digest(self.outer.theta(p)) for p in fragments),
                momentum_digests=tuple(fragment_digest(self.outer.momentum(p)) for p in fragments),
                num_elements=self.world.layout.num_elements,
                layout_digest=self.world.layout.digest,
            )
        )

    # ---- effects

    def perform(self, effect: Effect) -> None:
        match effect:
            case Send(message=Decision(verdict="rejected")):
                self.rejected[effect.to] += 1
                super().perform(effect)
            case Seal():
                self.clock.after(FSYNC_MS, lambda: self._entry_written(effect.entry))
            case Announce():
                event = self._entry_event(self.chain[effect.seq])
                for peer in sorted(self.links):
                    self.links[peer].deliver(self, lambda learner: learner.handle(event))
            case AcceptBlob():
                self.uploads.accept(effect.blob)
            case ForgetBlob():
                self.uploads.forget(effect.blob)
            case CheckContribution():
                self.clock.after(WORK_MS, lambda: self._check(effect))
            case Merge():
                self.clock.after(WORK_MS, lambda: self._merge(effect))
            case Audit():
                losses = self._audit(effect, [self.uploads.frames[each.blob] for each in effect.inputs])
                step_ms = min(machine.step_ms for machine in self.world.fleet.machines)
                forward_ms = step_ms // 3  # a forward pass is about a third of a step
                self.handle_after(len(losses) * forward_ms, Audited(effect.fragment, losses))
            case Evaluate():
                self.handle_after(WORK_MS, Evaluated(effect.seq, self._measure(self.outer)))
            case RunFinished():
                pass
            case _:
                super().perform(effect)

    def _entry_event(self, stored: SealedEntry) -> EntryArrived:
        return EntryArrived(stored.entry, stored.digest, self.peer)

    def _entry_written(self, entry: Entry) -> None:
        stored = SealedEntry(entry, entry_digest(entry))
        self.chain.append(stored)
        if isinstance(entry, Commit):
            self.outer.commit(entry.fragment, entry.version)
            self.last_commit_at = self.clock.now
        self.handle(Sealed(entry.header.term, entry.header.seq, stored.digest))

    def _check(self, effect: CheckContribution) -> None:
        frame = self.uploads.frames.get(effect.blob)
        if frame is None:
            self.handle(ContributionChecked(effect.id, False, "not held any more", 0.0))
        else:
            self.handle(self.outer.check(effect, frame, self.core.codecs_up))

    def _merge(self, effect: Merge) -> None:
        try:
            outcome = self.outer.merge(effect, self.uploads.frames.__getitem__, self.world.manifest)
        except MergeError as exc:
            self.handle(MergeFailed(effect.fragment, effect.round, effect.attempt, exc.reason, exc.culprit))
            return
        update = blob_ref(outcome.frame)
        self.updates[update] = outcome.frame
        self.handle(outcome.answer(effect, update))

    # ---- downloads by learners

    def entries(self, from_seq: int) -> list[EntryArrived]:
        return [self._entry_event(stored) for stored in self.chain[from_seq:]]

    def snapshot(self) -> SnapshotLoaded | None:
        """Return a snapshot that matches `outer`, or None before the first term opens or while an entry is being
        sealed.
        """
        ledger = self.core.state_ledger()
        if ledger is None or ledger.opened is None:
            return None
        assert ledger.seq == self.core.ledger.seq, "the only elector has a sealed entry that is not durable"
        return ledger.snapshot()

    def theta(self, fragment: FragmentId) -> bytes:
        """Return a fragment's current weights, serialized as in a snapshot."""
        return self.outer.fragment_bytes(fragment)[0]
