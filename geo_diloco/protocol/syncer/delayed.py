"""Find the learners whose work is only delayed, although rounds do not wait for it.

A merge must leave room for them. Otherwise each learner's delta for the same stretch of training would count in full,
and Theta would move several times as far as any learner has.
"""

from __future__ import annotations

from collections.abc import Iterable

from geo_diloco.manifest import FragmentId, MonoMs, PeerId
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.syncer.membership import Membership

BEHIND_SWEEPS = 2
"""A learner that misses this many sweeps is behind. One that is merely late delivers to every other sweep."""
RECONNECT_MS = 15_000
"""For how long after one learner has reconnected the others are expected to follow."""


class DelayedLearners:
    """Remembers whose work was merged in the last `BEHIND_SWEEPS`. Merely claiming to train reserves nothing."""

    def __init__(self, ledger: Ledger, membership: Membership) -> None:
        self._ledger = ledger
        self._membership = membership
        self._commits_left: dict[PeerId, int] = {}

    def merged(self, peers: Iterable[PeerId]) -> None:
        """Record a commit's participants, or those of the last term's last commits."""
        self._commits_left = {peer: left - 1 for peer, left in self._commits_left.items() if left > 1}
        self._commits_left.update(dict.fromkeys(peers, BEHIND_SWEEPS * len(self._ledger.heads)))

    def beside(self, taken: set[PeerId], fragment: FragmentId, now: MonoMs) -> set[PeerId]:
        """Return the learners that a merge of `taken` lacks, and that are likely to deliver the fragment later."""
        recent = self._commits_left.keys()
        follows_outage = any(self._has_just_connected(peer, now) for peer in recent & taken)
        return {peer for peer in recent - taken if self._may_deliver(peer, fragment, follows_outage=follows_outage)}

    def _has_just_connected(self, peer: PeerId, now: MonoMs) -> bool:
        member = self._membership.get(peer)
        return member is not None and member.returned_at is not None and now - member.returned_at < RECONNECT_MS

    def _may_deliver(self, peer: PeerId, fragment: FragmentId, *, follows_outage: bool) -> bool:
        if self._membership.standings.is_suspect(peer):
            return False
        member = self._membership.get(peer)
        if member is None:
            return follows_outage
        if not member.connected:
            return follows_outage and not member.said_goodbye
        has_unmerged_steps = member.step > self._ledger.merged_until.get((peer, fragment), 0)
        return member.is_active or has_unmerged_steps
