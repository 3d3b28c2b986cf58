"""Track the liveness, speed and static data share of each peer that the syncer knows.

A learner is *live* while it is connected and reports new inner steps. Rounds wait only for live learners. Delivery
times are moving averages with weight 0.2, as in the Decoupled DiLoCo paper. A learner keeps its share during a short
absence. After a long one, the share is reassigned from its last merged cursor.

The set of live learners is updated incrementally. A peer is checked when it sends something, and all peers only when
one of them may have timed out. `take_changed` lists the peers whose state in a round may have changed.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from statistics import median_high
from typing import NamedTuple

from geo_diloco.manifest import BootId, FragmentId, MonoMs, PeerId, Seq
from geo_diloco.protocol.chain.plausibility import Pace
from geo_diloco.protocol.messages import (
    Activity,
    Allotment,
    Backlog,
    Commit,
    EvaluationOffer,
    Hello,
    Progress,
    TrainingLimit,
)
from geo_diloco.protocol.plan import DeclaredWork
from geo_diloco.protocol.reasons import Reason, Text
from geo_diloco.protocol.schedule import MICRO, live_for_ms, moving_average
from geo_diloco.protocol.status import LearnerStatus
from geo_diloco.protocol.syncer.cadence import SLOW_FACTOR, Cadence, is_slow
from geo_diloco.protocol.syncer.standings import Standings

AWAY_MS = 60_000
"""How long a disconnected learner keeps its share."""
DEPARTED_MAX = 256
"""The number of disconnected peers that are remembered."""
HOST_CHARACTERS_MAX = 200
CURSOR_MAX = 2**50
PASSES_MAX = 2**20
"""The largest accepted pass number. Passes are sent to other learners, so they must stay far below the wire's limit."""
NEVER = MonoMs(2**62)
RATE_WINDOW_MS = 15_000
"""The tokens per second in `status` are averaged over one to two of these windows."""
SCORES_MAX = 256
NORM_METRIC = "grad_norm"
"""The name under which a script reports its gradient norm. Trainers log it by themselves."""
MERGES_MAX = 256
"""How many of a learner's merges since its last report are remembered."""


def transfer_ms(num_bytes: float, rates: Sequence[int]) -> float:
    """Return the median time for a transfer at the learners' rates in bytes per second. A rate of 0 is unknown."""
    return median_high([1000 * num_bytes / rate for rate in rates if rate > 0] or [0.0])


class RecentMerge(NamedTuple):
    seq: Seq
    fragment: FragmentId
    tokens: int


@dataclass(slots=True)
class Member:
    """One other peer, as the syncer sees it."""

    peer: PeerId
    boot: BootId
    host: str
    trains: bool
    connected: bool
    last_seen_at: MonoMs
    """The time of the last `Hello`, or of the last `Progress` with a new step or activity."""
    disconnected_at: MonoMs | None = None
    returned_at: MonoMs | None = None
    """The time of the last `Hello`, if the learner had trained before it."""
    step: int = 0
    tokens: int = 0
    step_time_us: int = 0
    previous_step_time_us: int = 0
    upload_bytes_per_s: int = 0
    download_bytes_per_s: int = 0
    loss: float | None = None
    learning_rate: float | None = None
    gradient_norm: float | None = None
    heldout: tuple[float, float] | None = None
    rate_windows: tuple[tuple[MonoMs, int], ...] = ()
    """The time and token count at the start of the current rate window and of the previous one."""
    uplink: Text = ""
    keeps_up: bool = True
    """Whether the learner's uplink is fast enough to join every round."""
    delivery_ms: int | None = None
    """The moving average of the time from opening a round to a valid contribution, including late ones."""
    sample_to_delivery_ms: int | None = None
    """The moving average of the time from `Sampled` to a valid contribution."""
    sampled: dict[FragmentId, tuple[MonoMs, MonoMs]] = field(default_factory=dict)
    """For each fragment with a sample that is not valid yet: when its round opened, and when `Sampled` arrived."""
    allotment: Allotment | None = None
    said_goodbye: bool = False
    is_volunteer: bool | None = None
    """None if its hello does not say."""
    activity: Activity = "training"
    is_disk_full: bool = False
    batch: int = 0
    """The learner's tokens per step between its last two reports; 0 if unknown."""
    delivered_step: int = 0
    """The learner's step at its last delivery, or at its first `Hello`."""
    missed_rounds: int = 0
    """The rounds that have waited for the learner in vain since its last delivery."""
    is_demoted: bool = False
    """Whether the learner delayed a round without delivering. Its claimed speed is then ignored until it delivers."""
    limit: TrainingLimit | None = None
    """The last limit that was sent over the current connection."""
    limit_sent_at: MonoMs = MonoMs(0)
    backlog: Backlog | None = None
    """The last backlog that was reported over the current connection."""
    merges: deque[RecentMerge] = field(default_factory=lambda: deque(maxlen=MERGES_MAX))
    """The learner's merged work that `backlog` may still include."""
    missed_closing: bool = False
    """Whether a closing round waited for the learner in vain. Its backlog is then ignored until it delivers."""
    evaluates: EvaluationOffer = "none"
    is_accelerated: bool = False
    answers_after_step: int = -1
    """The step after which the learner has measured the first loss, and so generates the report's first answers."""
    missed_audit: bool = False
    is_evaluating: bool = False
    """Whether the learner owes an answer to an `EvaluationRequest` on this connection. It takes no steps meanwhile."""
    missed_evaluation: bool = False
    """Whether its last request timed out."""
    workload: DeclaredWork | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    """The latest value of each metric that the learner's script reports."""
    new_scores: deque[float] = field(default_factory=lambda: deque(maxlen=SCORES_MAX))
    """The learner's values of the selected metric since the chain last recorded it."""
    score: float | None = None
    """The mean of the values that were last taken from `new_scores`."""

    @property
    def is_waiting(self) -> bool:
        """Whether the learner stands at its limit."""
        return self.backlog is not None and self.backlog.is_waiting

    @property
    def owed(self) -> tuple[FragmentId, ...] | None:
        """The fragments for which a stopped learner has work, or None if it has not reported that it stopped."""
        return None if self.backlog is None else self.backlog.fragments

    @property
    def pace(self) -> Pace:
        """The learner's speed. Lifetime counts are only a fallback, since a restart may skip steps or change the batch
        size.
        """
        return Pace(1, self.batch, self.step_time_us) if self.batch else Pace(self.step, self.tokens, self.step_time_us)

    @property
    def is_active(self) -> bool:
        return self.trains and self.activity == "training"

    def update_rate_windows(self, now: MonoMs) -> None:
        """Start a new rate window if the current one is full."""
        if not self.rate_windows or now - self.rate_windows[0][0] >= RATE_WINDOW_MS:
            self.rate_windows = ((now, self.tokens), *self.rate_windows[:1])

    def tokens_per_s(self, now: MonoMs) -> int | None:
        """Return the recent token rate, or None if the learner has not reported for long enough."""
        if not self.rate_windows or now - self.rate_windows[-1][0] < RATE_WINDOW_MS // 3:
            return None
        at, tokens = self.rate_windows[-1]
        return 1000 * (self.tokens - tokens) // (now - at)

    def status(self, doing: Reason, now: MonoMs) -> LearnerStatus:
        return LearnerStatus(
            peer=self.peer,
            host=self.host,
            connected=self.connected,
            step=self.step,
            tokens=self.tokens,
            step_time_us=self.step_time_us,
            tokens_per_s=self.tokens_per_s(now),
            loss=self.loss,
            upload_bytes_per_s=self.upload_bytes_per_s,
            share=None if self.allotment is None else self.allotment.share,
            doing=doing,
            uplink=self.uplink,
            heldout=self.heldout,
            step_tokens=self.batch,
            said_goodbye=self.said_goodbye,
            idle_ms=now - self.last_seen_at,
            learning_rate=self.learning_rate,
            gradient_norm=self.metrics.get(NORM_METRIC, self.gradient_norm),
        )

    @property
    def live_until(self) -> MonoMs:
        """The time until which the learner stays live without another report. One at its limit has none to make."""
        return NEVER if self.is_waiting else MonoMs(self.last_seen_at + live_for_ms(self.step_time_us))

    def live(self, now: MonoMs) -> bool:
        return self.connected and self.is_active and now <= self.live_until


@dataclass(slots=True)
class _Share:
    holders: set[PeerId] = field(default_factory=set)
    passes: int = 0
    """How often the share was assigned while another learner held it. Each pass reads it in a different order."""
    merged_cursor: int = 0
    """The position up to which work on the share is merged, counting only holders with pass number 0."""


class Membership:
    """The peers that have joined in this term. `all`, `connected` and `live` return them sorted by id."""

    def __init__(self, num_shares: int, *, checks_claims: bool = False, cadence: Cadence | None = None) -> None:
        """Start without members.

        If `cadence` is None, as for old tapes, the median learner sets the pace and none is slow.
        """
        self.cadence = cadence
        self.standings = Standings()
        self._checks_claims = checks_claims
        self._members: dict[PeerId, Member] = {}
        self._disconnected: dict[PeerId, Member] = {}
        """The disconnected members."""
        self._away: dict[PeerId, Member] = {}
        """The disconnected members that may still return to their share, in order of disconnection."""
        self._live: dict[PeerId, int] = {}
        """The step time of each live learner, as entered in `_step_times_us`."""
        self._step_times_us: list[int] = []
        """The sorted step times of the live learners; 0 for a learner that has reported none."""
        self._next_expiry = NEVER
        """The earliest time at which a live learner can time out."""
        self._changed: dict[PeerId, None] = {}
        self._rate_changed: dict[PeerId, None] = {}
        self._shares = [_Share() for _ in range(num_shares)]
        self._waiting: set[PeerId] = set()
        """The connected learners that stand at their limit."""

    def __len__(self) -> int:
        return len(self._members)

    @property
    def num_waiting(self) -> int:
        return len(self._waiting)

    @property
    def num_connected_learners(self) -> int:
        return sum(each.connected and each.is_active for each in self._members.values())

    def __getitem__(self, peer: PeerId) -> Member:
        return self._members[peer]

    def get(self, peer: PeerId) -> Member | None:
        return self._members.get(peer)

    def all(self) -> list[Member]:
        return [self._members[peer] for peer in sorted(self._members)]

    def connected(self) -> list[Member]:
        return [member for member in self.all() if member.connected]

    def live(self, now: MonoMs) -> list[Member]:
        self.expire_silent(now)
        return [self._members[peer] for peer in sorted(self._live)]

    def num_live(self, now: MonoMs) -> int:
        self.expire_silent(now)
        return len(self._live)

    def num_loading(self, now: MonoMs) -> int:
        """Return how many connected learners are not live because they have yet to report a step."""
        learners = (each for each in self._members.values() if each.connected and each.is_active)
        return sum(each.step_time_us == 0 and not each.live(now) for each in learners)

    def live_peers(self) -> list[PeerId]:
        """Return the learners that were live at the last update, unsorted."""
        return list(self._live)

    def live_member(self, peer: PeerId) -> Member | None:
        """Return the member if it was a live learner at the last update."""
        return self._members[peer] if peer in self._live else None

    def median_us(self, *, reported_only: bool) -> int | None:
        """Return the upper median step time of the live learners. `reported_only` skips unknown step times."""
        first = bisect_right(self._step_times_us, 0) if reported_only else 0
        num = len(self._step_times_us) - first
        return self._step_times_us[first + num // 2] if num else None

    def pace_us(self) -> int | None:
        """Return the step time by which rounds are scheduled.

        Suspect learners affect it only if no other learner trains.
        """
        step_us = None if self.cadence is None else self.cadence.step_us
        return self.median_us(reported_only=True) if step_us is None else step_us

    def grace_step_us(self) -> int | None:
        """Return the median step time of the learners that the grace window waits for."""
        if self.cadence is None or self.cadence.step_us is None:
            return self.median_us(reported_only=False)
        first, end = (bisect_right(self._step_times_us, us) for us in (0, SLOW_FACTOR * self.cadence.step_us))
        return self._step_times_us[(first + end) // 2] if first < end else self.cadence.step_us

    def is_awaited(self, peer: PeerId) -> bool:
        """Return whether rounds wait for a learner.

        They do not wait for one that is slow, starting, paused or leaving, nor for a suspect while other learners
        train.
        """
        member = self._members.get(peer)
        if self.cadence is None or member is None:
            return True
        if self.cadence.step_us is not None and self.standings.is_suspect(peer):
            return False
        return member.is_active and not is_slow(member.step_time_us, self.cadence.step_us)

    def standing_changed(self, peer: PeerId, now: MonoMs) -> None:
        if peer in self._members:
            self._recount(self._members[peer], now)
            self._changed[peer] = None

    def set_demoted(self, member: Member, is_demoted: bool, now: MonoMs) -> None:
        if member.is_demoted != is_demoted:
            member.is_demoted = is_demoted
            self._recount(member, now)

    def take_changed(self) -> list[PeerId]:
        """Return the learners whose liveness, speed or delivery times have changed since the last call."""
        changed, self._changed = self._changed, {}
        return list(changed)

    def num_known_learners(self) -> int:
        """Return how many learners were training at their last report and have not said `Goodbye`."""
        return sum(member.is_active and not member.said_goodbye for member in self._members.values())

    def volunteers_among(self, peers: Iterable[PeerId]) -> set[PeerId]:
        """Return the peers that may come and go.

        A learner that has yet to find this syncer is taken to be like most of those that have said.
        """
        learners = (each for each in self._members.values() if each.trains)
        said = {each.peer: each.is_volunteer for each in learners if each.is_volunteer is not None}
        are_most_volunteers = 2 * sum(said.values()) > len(said)
        return {peer for peer in peers if said.get(peer, are_most_volunteers)}

    def learners_gone_at(self) -> MonoMs | None:
        """Return from when no learner is expected back, or None while one is connected."""
        learners = [each for each in self._members.values() if each.trains]
        if any(each.connected for each in learners):
            return None
        lost = (each.disconnected_at or 0 for each in learners if not each.said_goodbye)
        return MonoMs(max((at + AWAY_MS for at in lost), default=0))

    def take_rate_changed(self) -> list[PeerId]:
        """Return the peers that have reported progress, or whose liveness has changed, since the last call."""
        paced, self._rate_changed = self._rate_changed, {}
        return list(paced)

    def hello(self, peer: PeerId, boot: BootId, hello: Hello, now: MonoMs) -> Member:
        """Admit a new or returning peer. Idempotent."""
        known = self._members.get(peer)
        if known is None or known.boot != boot:
            allotment = self._valid_claim(hello.holds) if known is None else known.allotment
            host = hello.host[:HOST_CHARACTERS_MAX]
            known = Member(peer, boot, host, hello.trains, True, now, allotment=allotment)
            known.delivered_step = hello.step
            known.is_volunteer = hello.is_volunteer
            self._members[peer] = known
        known.connected, known.disconnected_at, known.last_seen_at, known.said_goodbye = True, None, now, False
        known.returned_at = now if hello.step > 0 else None
        known.activity = "training"  # a paused learner says so again after every Welcome
        known.limit = known.backlog = None
        known.is_evaluating = False
        known.step, known.tokens = max(known.step, hello.step), max(known.tokens, hello.tokens)
        if known.trains:
            known.allotment = self._allot(known)
        self._disconnected.pop(peer, None)
        self._away.pop(peer, None)
        self._recount(known, now)
        self._changed[peer] = None
        return known

    def progress(self, peer: PeerId, progress: Progress, now: MonoMs) -> None:
        member = self._members[peer]
        if progress.step < member.step:
            return
        if progress.step > member.step or member.step_time_us == 0:
            member.last_seen_at = now
            member.previous_step_time_us = member.step_time_us
        member.evaluates = progress.evaluates if member.trains else "none"
        member.is_accelerated = progress.is_accelerated and member.trains
        member.is_disk_full = progress.is_disk_full
        was_waiting = member.is_waiting
        member.backlog = progress.backlog if member.trains else None
        if member.is_waiting != was_waiting:
            member.last_seen_at = now
        while member.merges and (member.backlog is None or member.merges[0].seq <= member.backlog.seq):
            member.merges.popleft()
        if member.activity != progress.activity:
            member.activity, member.last_seen_at, member.rate_windows = progress.activity, now, ()
            member.sampled.clear()
            self._changed[peer] = None
        if self.cadence is not None and progress.step > member.step:
            member.batch = max(0, progress.tokens - member.tokens) // (progress.step - member.step)
        member.step, member.tokens = progress.step, progress.tokens
        if progress.step_time_us > 0 or self.cadence is None:
            member.step_time_us = min(max(progress.step_time_us, 1), 3_600 * MICRO)
        member.upload_bytes_per_s = progress.upload_bytes_per_s
        member.download_bytes_per_s = progress.download_bytes_per_s
        member.learning_rate = progress.learning_rate
        member.gradient_norm = progress.gradient_norm
        member.loss, member.uplink = progress.loss, progress.uplink
        if isinstance(member.uplink, str):
            member.uplink = member.uplink[:HOST_CHARACTERS_MAX]
        if progress.heldout is not None:  # the first loss outlives a restart of the learner
            member.heldout = (member.heldout or progress.heldout)[0], progress.heldout[1]
        member.update_rate_windows(now)
        if member.keeps_up != (progress.turn <= 1):
            member.keeps_up = progress.turn <= 1
            self._changed[peer] = None
        self._recount(member, now)

    def sampled(self, peer: PeerId, fragment: FragmentId, *, opened_at: MonoMs, now: MonoMs) -> None:
        self._members[peer].sampled[fragment] = (opened_at, now)

    def delivered(self, peer: PeerId, fragment: FragmentId, now: MonoMs) -> None:
        """Update a learner's delivery times for a valid contribution, unless it was sampled in an earlier term."""
        member = self._members.get(peer)
        if member is not None:
            member.delivered_step = member.step
            member.missed_rounds = 0
            member.missed_closing = False
            self.set_demoted(member, False, now)
        times = None if member is None else member.sampled.pop(fragment, None)
        if member is not None and times is not None:
            member.delivery_ms = moving_average(member.delivery_ms, now - times[0])
            member.sample_to_delivery_ms = moving_average(member.sample_to_delivery_ms, now - times[1])
            self._changed[peer] = None

    def committed(self, entry: Commit) -> None:
        """Record the merged work that the participants' backlogs still include."""
        for each in entry.participants:
            if (member := self._members.get(each.peer)) is not None and member.trains:
                member.merges.append(RecentMerge(entry.header.seq, entry.fragment, each.tokens_unmerged))

    def disconnected(self, peer: PeerId, now: MonoMs) -> None:
        member = self._members.get(peer)
        if member is not None and member.connected:
            member.connected, member.disconnected_at = False, now
            self._disconnected[peer] = self._away[peer] = member
            self._recount(member, now)

    def left(self, peer: PeerId, now: MonoMs) -> None:
        """Disconnect a peer that said `Goodbye` or was excluded, and free its share at once."""
        self.disconnected(peer, now)
        self._members[peer].said_goodbye = True
        self._release_share(peer)

    def expire_absent(self, now: MonoMs) -> list[PeerId]:
        """Free the shares of long absent peers, and return the peers whose unfinished uploads will not arrive.

        Beyond `DEPARTED_MAX` disconnected peers, the oldest are forgotten, so that peers that come and go cannot
        exhaust memory.
        """
        if not self._away and len(self._disconnected) <= DEPARTED_MAX:
            return []
        expired = list(takewhile(lambda each: now - (each.disconnected_at or 0) >= AWAY_MS, self._away.values()))
        forgotten: list[Member] = []
        if len(self._disconnected) > DEPARTED_MAX:
            by_age = sorted(self._disconnected.values(), key=lambda each: (each.last_seen_at, each.peer))
            forgotten = by_age[: len(by_age) - DEPARTED_MAX]
        for member in [*expired, *forgotten]:
            self._release_share(member.peer)
        for member in forgotten:
            del self._members[member.peer], self._disconnected[member.peer]
        return sorted({member.peer for member in [*expired, *forgotten]})

    def next_share_expiry(self) -> MonoMs | None:
        """Return when the next disconnected learner loses its share, if any will."""
        times = (
            each.disconnected_at for each in self._away.values() if each.disconnected_at is not None and each.allotment
        )
        first = next(times, None)
        return None if first is None else MonoMs(first + AWAY_MS)

    # -- who is live ----------------------------------------------------------------------------------------------

    def _recount(self, member: Member, now: MonoMs) -> None:
        """Update the live set, the step times and the cadence after a change to one member."""
        peer, counted = member.peer, self._live.get(member.peer)
        self._rate_changed[peer] = None
        self._waiting.discard(peer)
        if member.connected and member.is_waiting:
            self._waiting.add(peer)
        step_time_us = member.step_time_us if member.live(now) else None
        if step_time_us is not None:
            self._next_expiry = min(self._next_expiry, member.live_until)
        if self.cadence is not None:
            has_vote = step_time_us and not self.standings.is_suspect(peer)
            self._update_cadence(self.cadence, member, member.pace if has_vote else None)
        if step_time_us == counted:
            return
        self._changed[peer] = None
        if counted is not None:
            del self._step_times_us[bisect_left(self._step_times_us, counted)]
            del self._live[peer]
        if step_time_us is not None:
            insort(self._step_times_us, step_time_us)
            self._live[peer] = step_time_us

    def _update_cadence(self, cadence: Cadence, member: Member, pace: Pace | None) -> None:
        before = cadence.step_us
        cadence.update(
            member.peer, pace, is_demoted=member.is_demoted, is_new=not self.standings.has_record(member.peer)
        )
        cadence.refresh()
        if cadence.step_us != before:
            for peer, each in self._members.items():
                has_crossed = is_slow(each.step_time_us, before) != is_slow(each.step_time_us, cadence.step_us)
                if has_crossed or (None in (before, cadence.step_us) and self.standings.is_suspect(peer)):
                    self._changed[peer] = None

    def expire_silent(self, now: MonoMs) -> None:
        """Remove the learners that have timed out from the live set."""
        if now <= self._next_expiry:
            return
        self._next_expiry = NEVER
        for peer in list(self._live):
            self._recount(self._members[peer], now)

    # -- shares ---------------------------------------------------------------------------------------------------

    def _valid_claim(self, holds: Allotment | None) -> Allotment | None:
        """Return the allotment that a peer claims to hold, or None if the claim is impossible or outdated."""
        if holds is None or holds.num_shares != len(self._shares) or not 0 <= holds.share < len(self._shares):
            return None
        others = (self._members[peer].allotment for peer in self._shares[holds.share].holders)
        cursors = (each.cursor for each in others if each and each.pass_number == holds.pass_number)
        if self._checks_claims and any(cursor >= holds.cursor for cursor in cursors):
            return None  # from an old checkpoint: another learner has continued the share
        possible = 0 <= holds.cursor <= CURSOR_MAX and 0 <= holds.pass_number <= PASSES_MAX
        return holds if possible else None

    def _allot(self, member: Member) -> Allotment:
        held = member.allotment
        if held is not None and 0 <= held.share < len(self._shares):
            self._shares[held.share].holders.add(member.peer)
            self._shares[held.share].passes = max(self._shares[held.share].passes, held.pass_number)
            return held
        index = min(range(len(self._shares)), key=lambda i: (len(self._shares[i].holders), self._shares[i].passes, i))
        share = self._shares[index]
        if share.holders:
            share.passes += 1
        share.holders.add(member.peer)
        cursor = share.merged_cursor if share.passes == 0 else 0
        return Allotment(share=index, num_shares=len(self._shares), cursor=cursor, pass_number=share.passes)

    def _release_share(self, peer: PeerId) -> None:
        member = self._members[peer]
        member.disconnected_at = None
        self._away.pop(peer, None)
        if member.allotment is not None:
            self._shares[member.allotment.share].holders.discard(peer)
            member.allotment = None

    def merged(self, peer: PeerId, cursor: int) -> None:
        """Record that a peer's share is merged up to `cursor`. The share's next holder starts there."""
        member = self._members.get(peer)
        if member is None or member.allotment is None or cursor > CURSOR_MAX:
            return
        share = self._shares[member.allotment.share]
        if member.allotment.pass_number == 0:
            share.merged_cursor = max(share.merged_cursor, cursor)
        member.allotment = replace(member.allotment, cursor=max(member.allotment.cursor, cursor))
