"""Count the learners that have delivered to a round, still can, or are expected to.

Counts are updated only for learners whose state changed, so the cost of an event does not grow with their number.

A learner with a broken uplink, or a dishonest one, can report progress and never deliver. After repeated requests
without a valid contribution it is no longer waited for. A delivery or an absence resets that.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from geo_diloco.manifest import Digest, MonoMs, PeerId, SyncSpec
from geo_diloco.protocol.reasons import Reason
from geo_diloco.protocol.schedule import MICRO
from geo_diloco.protocol.syncer.inbox import InboxItem
from geo_diloco.protocol.syncer.membership import Member
from geo_diloco.protocol.syncer.quorum import QuorumInputs, window_ms

GIVE_UP_INTERVALS = 8
"""The sync intervals (H inner steps at the run's pace) without a delivery after which rounds stop waiting for a
learner.
"""


class StragglerTracker:
    """Finds learners that never deliver. Times are micro-steps of the inner clock."""

    def __init__(self, interval_steps: int) -> None:
        self._limit = GIVE_UP_INTERVALS * interval_steps * MICRO
        self._since: dict[PeerId, int] = {}
        """Since when each learner has been awaited without a delivery, oldest first."""
        self._timed_out: set[PeerId] = set()
        self._changed: dict[PeerId, None] = {}

    def set_interval(self, interval_steps: int) -> None:
        self._limit = GIVE_UP_INTERVALS * interval_steps * MICRO

    def start_waiting(self, peer: PeerId, now: int) -> None:
        """Start a learner's timeout, unless it is already running or has expired."""
        if peer not in self._timed_out:
            self._since.setdefault(peer, now)

    def reset(self, peer: PeerId) -> None:
        """Clear the timeout of a learner that has delivered or is no longer awaited."""
        if self._since.pop(peer, None) is not None or peer in self._timed_out:
            self._timed_out.discard(peer)
            self._changed[peer] = None

    def is_given_up(self, peer: PeerId) -> bool:
        """Return whether a learner had timed out at the last call of `take_changed`."""
        return peer in self._timed_out

    @property
    def next_timeout(self) -> int | None:
        """When the next learner times out, if any is awaited."""
        since = next(iter(self._since.values()), None)
        return None if since is None else since + self._limit

    def take_changed(self, now: int) -> list[PeerId]:
        """Expire the timeouts up to `now`, and return the learners that timed out or were reset since the last call."""
        while (end := self.next_timeout) is not None and end <= now:
            peer = next(iter(self._since))
            del self._since[peer]
            self._timed_out.add(peer)
            self._changed[peer] = None
        changed, self._changed = self._changed, {}
        return list(changed)


NO_ESTIMATE_MS = -1
"""The delivery time of a learner that cannot be predicted yet. Such a learner is always expected."""

DeliveryKind = Literal["fresh", "late", "sampled", "unsampled", "skipping"]
"""A learner's state in a round.

`fresh` and `late`: it has delivered work on the current or an older version. `sampled`: it has sampled or announced,
but not delivered. `unsampled`: it has done neither. `skipping`: it has done neither, and its uplink lets it join only
some rounds. A learner that cannot sample because its older work is undecided has no state.
"""


@dataclass(frozen=True, slots=True)
class DeliveryState:
    """One learner's delivery state in a round."""

    kind: DeliveryKind
    number: int = 0
    """If `kind` is "fresh", the learner's step time in microseconds, or 0 if it is not live.

    For a missing learner, its predicted delivery time in milliseconds after opening.
    """
    is_slow: bool = False
    """Whether the learner uploads too slowly to take part in every round. Set only if `kind` is "fresh"."""
    is_given_up: bool = False
    """Whether the learner is missing and has delivered nothing for `GIVE_UP_INTERVALS`."""
    is_extra: bool = False
    """Whether the work comes from a learner that rounds do not wait for."""

    @property
    def is_missing(self) -> bool:
        """Whether the learner has not delivered and still could."""
        return self.kind not in ("fresh", "late")


def delivery_state_of(
    live: Member | None, item: InboxItem | None, *, base: Digest, sampled_ms: int | None
) -> DeliveryState | None:
    """Return a peer's state in a round, or None if it neither has delivered nor can.

    `live` is the member if it is a live learner, `item` its undecided contribution to the fragment, and `sampled_ms`
    the time from opening to its `Sampled` message.
    """
    fresh = item is not None and item.contribution.id.base == base
    if item is not None and item.ready:
        if not fresh:
            return DeliveryState("late")
        return (
            DeliveryState("fresh", live.step_time_us, not live.keeps_up) if live is not None else DeliveryState("fresh")
        )
    if live is None or (item is not None and not fresh):
        return None
    if sampled_ms is not None and live.sample_to_delivery_ms is not None:
        return DeliveryState("sampled", sampled_ms + live.sample_to_delivery_ms)
    if item is not None or sampled_ms is not None:
        return DeliveryState("sampled", NO_ESTIMATE_MS)
    return DeliveryState(
        "unsampled" if live.keeps_up else "skipping", NO_ESTIMATE_MS if live.delivery_ms is None else live.delivery_ms
    )


@dataclass(frozen=True, slots=True)
class Estimates:
    """Moving averages of the time to the quorum and from closing to commit, in milliseconds; None until measured."""

    quorum_ms: int | None = None
    sync_ms: int | None = None


@dataclass(frozen=True, slots=True)
class RunConditions:
    """The inputs that the quorum decisions of all rounds share. If they change, every round is decided again."""

    live: int
    median_us: int | None
    """Median step time of the learners that rounds wait for."""
    pace: int
    """The inner clock's pace, which determines when a fragment is due again."""
    estimates: Estimates
    ending: Reason | None
    """Why the run is ending, if it is."""
    plain_median_us: int | None = None
    """The median step time of all live learners, which bounds the wait for those that claim to be faster."""


@dataclass(slots=True)
class Tally:
    """Counts one round's learners by delivery state."""

    _states: dict[PeerId, DeliveryState] = field(default_factory=dict)
    _late: int = 0
    _fresh_us: list[int] = field(default_factory=list)
    """The sorted step times of the learners that delivered fresh work."""
    num_slow: int = 0
    """How many of the learners that delivered fresh work have a slow uplink."""
    _given_up: int = 0
    _sampled_ms: list[int] = field(default_factory=list)
    """The sorted predicted delivery times of the learners that have sampled or announced."""
    _skipping_ms: list[int] = field(default_factory=list)
    """The sorted predicted delivery times of the learners that join only some rounds."""
    _unsampled_ms: list[int] = field(default_factory=list)
    """The sorted predicted delivery times of the other missing learners."""
    _extra_fresh: int = 0
    _extra_late: int = 0
    is_forced: bool = False
    """Whether all work counts towards the quorum at once, even that of learners which rounds do not wait for."""

    @property
    def fresh(self) -> int:
        """Fresh contributions that count towards the quorum."""
        return len(self._fresh_us) + (self._extra_fresh if self._counts_extra else 0)

    @property
    def has_extra(self) -> bool:
        return self._extra_fresh + self._extra_late > 0

    def num_awaited(self, *, with_skipping: bool) -> int:
        """Count the missing learners that have not timed out."""
        return max(0, self._missing - self._given_up - (0 if with_skipping else len(self._skipping_ms)))

    def unsampled(self, is_idle: Callable[[PeerId], bool]) -> set[PeerId]:
        """Return the learners that have not sampled. One that skips rounds counts only if its uplink is idle."""
        kinds = {peer: state.kind for peer, state in self._states.items() if not state.is_given_up}
        return {peer for peer, kind in kinds.items() if kind == "unsampled" or (kind == "skipping" and is_idle(peer))}

    @property
    def _missing(self) -> int:
        return len(self._sampled_ms) + len(self._skipping_ms) + len(self._unsampled_ms)

    @property
    def _counts_extra(self) -> bool:
        """Whether the quorum includes work from learners that rounds do not wait for, such as slow ones.

        Normally it does only after the awaited learners have delivered or timed out. If such work could close a round
        by itself, the faster learners' work, which holds most tokens, would arrive late.
        """
        return self.is_forced or (self._missing == self._given_up and len(self._fresh_us) + self._late > 0)

    def update(self, peer: PeerId, state: DeliveryState | None) -> bool:
        """Set a peer's state, and return whether it changed."""
        before = self._states.get(peer)
        if before == state:
            return False
        if before is not None:
            self._count(before, -1)
            del self._states[peer]
        if state is not None:
            self._count(state, 1)
            self._states[peer] = state
        return True

    def _count(self, state: DeliveryState, sign: Literal[1, -1]) -> None:
        self._given_up += sign if state.is_given_up else 0
        match state.kind:
            case "fresh" if state.is_extra:
                self._extra_fresh += sign
            case "late" if state.is_extra:
                self._extra_late += sign
            case "late":
                self._late += sign
            case "sampled":
                _update_sorted(self._sampled_ms, state.number, sign)
            case "fresh":
                _update_sorted(self._fresh_us, state.number, sign)
                self.num_slow += sign if state.is_slow else 0
            case "skipping":
                _update_sorted(self._skipping_ms, state.number, sign)
            case "unsampled":
                _update_sorted(self._unsampled_ms, state.number, sign)

    def quorum_inputs(
        self,
        now: MonoMs,
        conditions: RunConditions,
        *,
        opened_at: MonoMs,
        quorum_at: MonoMs | None,
        due_again_at: MonoMs | None,
        was_due: bool,
        sync: SyncSpec,
    ) -> QuorumInputs:
        """Return the inputs of `quorum.decide`."""
        latest_ms = window_ms(opened_at, quorum_at, due_again_at, sync, was_due=was_due)
        quorum_ms = 0 if quorum_at is None else quorum_at - opened_at
        wait_ms = min(_upload_lag_ms(conditions, sync), 0 if latest_ms is None else latest_ms - quorum_ms)
        return QuorumInputs(
            now=now,
            opened_at=opened_at,
            quorum_at=quorum_at,
            fresh=self.fresh,
            late=self._late + (self._extra_late if self._counts_extra else 0),
            live=conditions.live,
            missing=self._missing,
            given_up=self._given_up,
            expected_missing=self._expected(latest_ms, was_due=was_due),
            slack_ms=_slack_ms(conditions, sync),
            cap_ms=self._fresh_us[-1] // 1000 if self._fresh_us else 0,
            due_again_at=due_again_at,
            was_due=was_due,
            uploading=bisect_right(self._sampled_ms, quorum_ms + wait_ms)
            - bisect_right(self._sampled_ms, NO_ESTIMATE_MS),
            upload_wait_ms=wait_ms,
        )

    def _expected(self, latest_ms: int | None, *, was_due: bool) -> int:
        """Count the missing learners that should deliver by `latest_ms`, or have no estimate.

        Learners that skip rounds count only if uplinks set the pace (`was_due`), because all learners then join the
        oldest open round.
        """
        if latest_ms is None:
            latest_ms = NO_ESTIMATE_MS
        groups = (self._sampled_ms, self._unsampled_ms, *((self._skipping_ms,) if was_due else ()))
        return sum(bisect_right(each, latest_ms) for each in groups)


def _update_sorted(numbers: list[int], number: int, sign: Literal[1, -1]) -> None:
    """Insert a number into a sorted list, or remove it if `sign` is -1."""
    if sign == 1:
        insort(numbers, number)
    else:
        del numbers[bisect_left(numbers, number)]


def _upload_lag_ms(conditions: RunConditions, sync: SyncSpec) -> int:
    """Return how far an adequate uplink can lag behind a fast one: one step until it samples, and H/P steps to send."""
    if conditions.median_us is None:
        return 0
    return (sync.interval_steps + sync.num_fragments) * conditions.median_us // (1000 * sync.num_fragments)


def _slack_ms(conditions: RunConditions, sync: SyncSpec) -> int | None:
    """Return the spare time that a grace window can use (Eq. 3 of arXiv 2604.21428), or None without estimates."""
    quorum_ms, sync_ms = conditions.estimates.quorum_ms, conditions.estimates.sync_ms
    if conditions.median_us is None or quorum_ms is None or sync_ms is None:
        return None
    return sync.overlap_steps * conditions.median_us // 1000 - (quorum_ms + sync_ms)
