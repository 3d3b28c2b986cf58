"""Admit contributions and hold them until they are committed or refused.

A contribution is announced, arrives, and is ready once its frame is valid. It belongs to a fragment, so one that misses
its round waits for the next. Each learner has at most one undecided contribution per fragment.

Admission checks only the claims. A contribution names its base by digest, since versions are ambiguous, is consumed at
most once per (peer, fragment, base), and must not cover steps that were already merged.

The inbox decides on the contributions to all fragments, including those whose blobs are held by a collector.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from geo_diloco.manifest import FragmentId, PeerId, SyncSpec
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import AcceptBlob, CheckContribution, Effect, ForgetBlob, Send
from geo_diloco.protocol.events import BlobArrived, ContributionChecked
from geo_diloco.protocol.messages import (
    BlobRef,
    Commit,
    Contribution,
    ContributionId,
    Decision,
    DeltaReport,
    DropDelta,
    ExpectDelta,
    Message,
    Verdict,
)
from geo_diloco.protocol.reasons import Reason, Text, Why

COUNT_MAX = 2**50
"""The largest accepted step, token or cursor count. It keeps weights finite and sums within the wire's limit."""


@dataclass(frozen=True, slots=True)
class Admission:
    """The result of `admit`. The verdict `known` means that the contribution is already merged or in the inbox."""

    verdict: Literal["fresh", "late", "known", "refused"]
    reason: Text


def blob_size_max(num_elements: int) -> int:
    """Return the largest valid size of an encoded delta, in bytes: incompressible float32 values plus frame headers."""
    return 4 * num_elements + num_elements // 64 + 65_536


def admit(
    contribution: Contribution, sender: PeerId, *, ledger: Ledger, held: Contribution | None, sync: SyncSpec
) -> Admission:
    """Check an announced contribution against the ledger. `held` is the sender's undecided one for that fragment, if
    any.
    """
    if (malformed := _why_malformed(contribution, sender, ledger)) is not None:
        return Admission("refused", malformed)
    claim = contribution.id
    consumed = ledger.is_consumed(claim)
    if consumed is not None:
        if consumed:
            return Admission("known", Why.ALREADY_MERGED())
        return Admission("refused", Why.BASE_CONSUMED())
    base_version = ledger.bases[claim.fragment].get(claim.base)
    if base_version is None:
        return Admission("refused", Why.BASE_UNKNOWN())
    if base_version != contribution.base_version:
        return Admission("refused", Why.BASE_VERSION_WRONG(base_version, contribution.base_version))
    behind = ledger.heads[claim.fragment].version - base_version
    if behind > sync.staleness_max:
        return Admission("refused", Why.BASE_TOO_OLD(behind, sync.staleness_max))
    if contribution.first_step < ledger.merged_until.get((claim.peer, claim.fragment), 0):
        return Admission("refused", Why.STEPS_OVERLAP())
    if held is not None:
        if _same(held, contribution):
            return Admission("known", Why.ALREADY_HELD())
        return Admission("refused", Why.OTHER_UNDECIDED())
    return Admission("fresh" if behind == 0 else "late", Why.ADMITTED(behind))


def _why_malformed(contribution: Contribution, sender: PeerId, ledger: Ledger) -> Reason | None:
    claim = contribution.id
    if claim.peer != sender:
        return Why.SENDER_WRONG()
    if not 0 <= claim.fragment < len(ledger.heads):
        return Why.FRAGMENT_UNKNOWN(claim.fragment, len(ledger.heads))
    if not 0 <= contribution.first_step < claim.last_step:
        return Why.STEP_RANGE_INVALID(contribution.first_step, claim.last_step)
    if not 1 <= contribution.steps <= claim.last_step:
        return Why.STEP_COUNT_INVALID(contribution.steps, claim.last_step)
    largest = max(claim.last_step, contribution.tokens_unmerged, abs(contribution.cursor))
    if largest > COUNT_MAX:
        return Why.COUNT_TOO_LARGE(largest, COUNT_MAX)
    if not 1 <= contribution.tokens <= contribution.tokens_unmerged:
        return Why.TOKEN_COUNT_INVALID(contribution.tokens, contribution.tokens_unmerged)
    size_max = blob_size_max(ledger.num_elements[claim.fragment])
    if not 1 <= contribution.blob.size <= size_max:
        return Why.SIZE_INVALID(contribution.blob.size, size_max)
    return None


@dataclass(slots=True, eq=False)
class InboxItem:
    """An undecided contribution at the syncer."""

    contribution: Contribution
    arrived: bool = False
    """Whether the blob has reached the server that merges its fragment."""
    is_local: bool = False
    """Whether the blob is on the syncer's disk."""
    ready: bool = False
    norm: float = 0.0
    notified_late: bool = False
    merging: bool = False
    """Whether a running merge includes this contribution."""


class Inbox:
    """Holds undecided contributions by fragment and peer, iterated in sorted order."""

    def __init__(self, ledger: Ledger, sync: SyncSpec) -> None:
        self._ledger = ledger
        self._sync = sync
        self._held: dict[FragmentId, dict[PeerId, InboxItem]] = {}
        self._by_blob: dict[BlobRef, list[InboxItem]] = {}
        """The same items by blob. Several learners may have sent identical bytes."""
        self._changed: dict[tuple[FragmentId, PeerId], None] = {}
        self.collector_of: dict[FragmentId, PeerId] = {}
        """The collector of each fragment that has one. Change it only with `move`."""

    def begin(self) -> None:
        """Create an empty inbox for each fragment, once the ledger is loaded."""
        self._held = {FragmentId(p): {} for p in range(len(self._ledger.heads))}

    def of_fragment(self, fragment: FragmentId) -> dict[PeerId, InboxItem]:
        return self._held[fragment]

    def of_peer(self, peer: PeerId) -> list[InboxItem]:
        return [self._held[fragment][peer] for fragment in sorted(self._held) if peer in self._held[fragment]]

    def ready(self) -> list[InboxItem]:
        """Return the valid contributions to all fragments."""
        return [item for items in self._held.values() for item in items.values() if item.ready]

    def uploading(self, peer: PeerId) -> FragmentId | None:
        """Return the first fragment for which the peer has announced a blob that has not arrived, if any."""
        return next((item.contribution.id.fragment for item in self.of_peer(peer) if not item.arrived), None)

    def merged_or_merging(self, peer: PeerId) -> tuple[int, ...]:
        """Return, for each fragment, the peer's last inner step that is merged or being merged."""
        until = [self._ledger.merged_until.get((peer, fragment), 0) for fragment in sorted(self._held)]
        for item in self.of_peer(peer):
            claim = item.contribution.id
            if item.merging:
                until[claim.fragment] = max(until[claim.fragment], claim.last_step)
        return tuple(until)

    def take_changed(self) -> list[tuple[FragmentId, PeerId]]:
        """Return the fragments and peers whose contribution was added, validated or removed since the last call."""
        changed, self._changed = self._changed, {}
        return list(changed)

    def announced(self, sender: PeerId, contribution: Contribution) -> list[Effect]:
        """Admit or refuse an announced contribution. A repeated announcement is answered from its current state.

        A learner announces a new contribution only when it knows that the previous one is decided. If the previous one
        is still here, a repeated announcement crossed its refusal and its blob will never arrive, so the new one
        replaces it.
        """
        items = self._held.get(contribution.id.fragment, {})
        item = items.get(sender)
        replaced: list[Effect] = []
        if item is not None and not _same(item.contribution, contribution) and not item.merging:
            admission = admit(contribution, sender, ledger=self._ledger, held=None, sync=self._sync)
            if admission.verdict in ("fresh", "late"):
                replaced, item = self.remove(item), None
        return replaced + self._admit(sender, contribution, items, item)

    def _admit(
        self, sender: PeerId, contribution: Contribution, items: dict[PeerId, InboxItem], item: InboxItem | None
    ) -> list[Effect]:
        held = None if item is None else item.contribution
        admission = admit(contribution, sender, ledger=self._ledger, held=held, sync=self._sync)
        if admission.verdict == "refused":
            return [self._decide(contribution.id, sender, "refused", admission.reason)]
        if admission.verdict == "known":
            if item is None or not _same(item.contribution, contribution):
                return []
            if item.ready:
                return [self._decide(contribution.id, sender, "held", Why.ALREADY_HELD())]
            return [] if item.arrived else [AcceptBlob(sender, contribution.blob), *self._expect(item)]
        items[sender] = InboxItem(contribution, notified_late=admission.verdict == "late")
        self._by_blob.setdefault(contribution.blob, []).append(items[sender])
        self._changed[contribution.id.fragment, sender] = None
        return [AcceptBlob(sender, contribution.blob), *self._expect(items[sender])]

    def arrived(self, event: BlobArrived) -> list[Effect]:
        items = self._by_blob.get(event.blob, ())
        effects: list[Effect] = []
        for item in sorted(items, key=lambda item: (item.contribution.id.fragment, item.contribution.id.peer)):
            was_local, item.is_local = item.is_local, True
            if not (was_local or item.arrived):
                effects += self._request_check(item)
        return effects

    def _request_check(self, item: InboxItem) -> list[Effect]:
        if item.contribution.id.fragment in self.collector_of or not item.is_local:
            return self._expect(item)
        item.arrived = True
        return [CheckContribution(item.contribution.id, item.contribution.blob)]

    def _expect(self, item: InboxItem) -> list[Effect]:
        claim = item.contribution.id
        return self._to_collector(claim, ExpectDelta(id=claim, blob=item.contribution.blob, fetch=item.is_local))

    def _to_collector(self, claim: ContributionId, message: Message) -> list[Effect]:
        collector = self.collector_of.get(claim.fragment)
        return [] if collector is None else [Send(collector, self._ledger.branch, self._ledger.term, message)]

    def move(self, fragment: FragmentId, collector: PeerId | None) -> list[Effect]:
        """Hand a fragment to a collector, or with None to the syncer. Its contributions must arrive there again."""
        items = [self._held[fragment][peer] for peer in sorted(self._held[fragment])]
        claims = [item.contribution.id for item in items]
        effects = [effect for claim in claims for effect in self._to_collector(claim, DropDelta(id=claim))]
        self.collector_of.pop(fragment, None)
        if collector is not None:
            self.collector_of[fragment] = collector
        for item in items:
            if not item.merging:
                item.arrived = item.ready = False
                self._changed[fragment, item.contribution.id.peer] = None
                effects += self._request_check(item)
        return effects

    def repeat_requests(self) -> list[Effect]:
        """Ask the collectors again for the checks that they have not reported, in case a message was lost."""
        items = [self._held[p][peer] for p in sorted(self.collector_of) for peer in sorted(self._held[p])]
        return [effect for item in items if not item.arrived for effect in self._expect(item)]

    def awaiting(self, sender: PeerId, report: DeltaReport) -> InboxItem | None:
        """Return the contribution that awaits this report from its collector, if any."""
        claim = report.result.id
        item = self._held[claim.fragment].get(claim.peer) if self.collector_of.get(claim.fragment) == sender else None
        is_awaited = item is not None and (item.contribution.id, item.contribution.blob) == (claim, report.blob)
        return item if item is not None and is_awaited and not item.arrived else None

    def checked(self, event: ContributionChecked) -> tuple[InboxItem | None, list[Effect]]:
        """Record the result of validation. Return the item if it became ready, and the effects."""
        item = self._held.get(event.id.fragment, {}).get(event.id.peer)
        if item is None or item.contribution.id != event.id or not item.arrived or item.ready:
            return None, []
        if not event.ok:
            return None, self.refuse(item, Why.FRAME_INVALID(event.reason))
        item.ready, item.norm = True, event.norm
        self._changed[event.id.fragment, event.id.peer] = None
        return item, [self._decide(event.id, event.id.peer, "held", Why.HELD())]

    def keep_late(self, entry: Commit) -> list[Effect]:
        """Keep the contributions that missed this commit for the next round, and refuse those whose base is now too
        old.
        """
        effects: list[Effect] = []
        for peer in sorted(self._held[entry.fragment]):
            item = self._held[entry.fragment][peer]
            behind = entry.version - item.contribution.base_version
            if behind > self._sync.staleness_max:
                effects += self.refuse(item, Why.BECAME_TOO_OLD(behind))
            elif not item.notified_late:
                item.notified_late = True
                reason = Why.KEPT_LATE(entry.round)
                effects.append(self._decide(item.contribution.id, peer, "kept_late", reason))
        return effects

    def drop_forgotten(self, peer: PeerId, undecided: tuple[ContributionId, ...]) -> list[Effect]:
        """Remove a peer's contributions that its `Hello` does not list, because it restarted from an earlier
        checkpoint.

        The peer could not subtract them from its carry, so merging them would count the same inner steps twice.
        """
        forgotten = [item for item in self.of_peer(peer) if item.contribution.id not in undecided]
        return [effect for item in forgotten if not item.merging for effect in self.remove(item)]

    def left(self, peer: PeerId) -> list[Effect]:
        """Remove the unfinished uploads of a peer that has left. Its complete contributions stay.

        So do its uploads to a collector, whose report may still be on its way. They are dropped when they become stale.
        """
        own = (item for item in self.of_peer(peer) if item.contribution.id.fragment not in self.collector_of)
        unfinished = [item for item in own if not item.arrived]
        return [effect for item in unfinished for effect in self.remove(item)]

    def refuse(self, item: InboxItem, reason: Text, verdict: Verdict = "refused") -> list[Effect]:
        claim = item.contribution.id
        return [*self.remove(item), self._decide(claim, claim.peer, verdict, reason)]

    def clear(self) -> list[Effect]:
        """Remove all contributions, at the end of the term."""
        items = [self._held[fragment][peer] for fragment in sorted(self._held) for peer in sorted(self._held[fragment])]
        return [effect for item in items for effect in self.remove(item)]

    def remove(self, item: InboxItem) -> list[Effect]:
        claim, blob = item.contribution.id, item.contribution.blob
        del self._held[claim.fragment][claim.peer]
        self._changed[claim.fragment, claim.peer] = None
        self._by_blob[blob].remove(item)
        dropped = self._to_collector(claim, DropDelta(id=claim))
        if self._by_blob[blob]:
            return dropped
        del self._by_blob[blob]
        return [ForgetBlob(blob), *dropped]

    def _decide(self, claim: ContributionId, to: PeerId, verdict: Verdict, reason: Text) -> Send:
        decision = Decision(id=claim, verdict=verdict, reason=reason)
        return Send(to, self._ledger.branch, self._ledger.term, decision)

    def check_invariants(self) -> None:
        for fragment, items in self._held.items():
            for peer, item in items.items():
                assert (item.contribution.id.peer, item.contribution.id.fragment) == (peer, fragment)
                assert item.arrived or not item.ready
                assert item in self._by_blob[item.contribution.blob]


def _same(one: Contribution, other: Contribution) -> bool:
    """Compare id and blob. Step numbers lost in a crash are reused, so an id may return with different bytes."""
    return (one.id, one.blob) == (other.id, other.blob)
