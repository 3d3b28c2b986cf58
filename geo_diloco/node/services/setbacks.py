"""Add up a run's outages, so that its last lines and its model card can name them."""

from __future__ import annotations

from geo_diloco.manifest import MonoMs
from geo_diloco.protocol.reasons import PAUSED_CODES, Why
from geo_diloco.protocol.status import LearnerStatus, PeerStatus
from geo_diloco.runtime.wire.status import SetbacksInfo

OUTAGE_MS = 15_000
"""A shorter gap is an ordinary reconnection, or the time between two observations."""
_SYNCER = "syncer"
_QUORUM = "quorum"
_OUT_OF_TOUCH = (Why.AWAY.name, Why.SILENT.name)


class SetbackMeter:
    """Call `observe` every few seconds. Gaps count once, however many peers they affect.

    The syncer and each site are missed. Volunteers are missed only while nothing can be merged without them.
    """

    def __init__(self, earlier: SetbacksInfo | None) -> None:
        """`earlier` is what this peer had seen when it last left."""
        self._outage_ms = 0 if earlier is None else round(1000 * earlier.outage_s)
        self._counted_until = MonoMs(0)
        self._seen_at: dict[str, MonoMs] = {}
        """When the syncer, a quorum of learners, and each site that should be training were last in touch."""
        self._last_quorum: set[str] = set()
        """The learners that were in touch when there last were enough for a merge."""
        self._left_at: dict[str, int] = {}
        """The last step of each learner that has not trained since it was away. It is silent while it catches up."""

    def observe(
        self, learners: tuple[LearnerStatus, ...], now: MonoMs, *, has_syncer: bool, is_over: bool, quorum: int = 1
    ) -> None:
        """At the run's end, the gaps of those that have not returned count too."""
        expected = list(filter(_should_train, learners))
        present: set[str] = {each.peer for each in expected if each.doing.code not in _OUT_OF_TOUCH}
        in_touch = {_SYNCER: has_syncer}
        in_touch |= {each.peer: each.peer in present for each in expected if not each.is_volunteer}
        self._note_absences(learners)
        if len(present) >= quorum:
            self._last_quorum = present - self._left_at.keys()
            in_touch[_QUORUM] = True
        elif any(each.peer in self._last_quorum for each in expected if each.peer not in present):
            in_touch[_QUORUM] = False  # it was lost, and did not end because learners paused or said goodbye
        ended = [self._seen_at[peer] for peer in in_touch if peer in self._seen_at and (in_touch[peer] or is_over)]
        if ended and now - min(ended) >= OUTAGE_MS:
            self._outage_ms += now - max(min(ended), self._counted_until)
            self._counted_until = now
        kept = {peer: self._seen_at[peer] for peer in in_touch if peer in self._seen_at}
        self._seen_at = kept | {peer: now for peer, is_seen in in_touch.items() if is_seen}

    def _note_absences(self, learners: tuple[LearnerStatus, ...]) -> None:
        earlier = self._left_at
        self._left_at = {each.peer: each.step for each in learners if not each.connected}
        for each in learners:
            if each.step <= earlier.get(each.peer, -1):
                self._left_at[each.peer] = earlier[each.peer]

    def info(self, status: PeerStatus) -> SetbacksInfo | None:
        missing = status.missing_work
        if not self._outage_ms and missing is None:
            return None
        return SetbacksInfo(
            outage_s=self._outage_ms / 1000,
            missing_share=0.0 if missing is None else missing.share,
            missing_learners=0 if missing is None else missing.learners,
        )


def _should_train(learner: LearnerStatus) -> bool:
    has_stopped = learner.said_goodbye or learner.doing.code in (*PAUSED_CODES, Why.LEAVING.name, Why.EXCLUDED.name)
    return learner.step > 0 and not has_stopped
