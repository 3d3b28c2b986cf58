"""Recompute from scratch, slowly and simply, what the syncer updates incrementally.

This is the reference for `membership`, `tally` and `open_rounds`. It reads the same members, contributions and rounds.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from statistics import median_low

from geo_diloco.manifest import FragmentId, MonoMs, PeerId, SyncSpec
from geo_diloco.protocol.chain import plausibility
from geo_diloco.protocol.schedule import LIVE_MS, LIVE_STEPS, MICRO
from geo_diloco.protocol.syncer.cadence import Cadence, is_slow
from geo_diloco.protocol.syncer.inbox import InboxItem
from geo_diloco.protocol.syncer.machine import SyncerMachine
from geo_diloco.protocol.syncer.membership import AWAY_MS, Member, Membership
from geo_diloco.protocol.syncer.open_rounds import OpenRounds
from geo_diloco.protocol.syncer.quorum import QuorumDecision, QuorumInputs
from geo_diloco.protocol.syncer.rounds import Round
from geo_diloco.protocol.syncer.tally import GIVE_UP_INTERVALS, Estimates, Tally, delivery_state_of


def live(members: list[Member], now: MonoMs) -> list[Member]:
    def patience_ms(member: Member) -> int:
        return max(LIVE_MS, LIVE_STEPS * member.step_time_us // 1000)

    return [each for each in members if each.connected and each.trains and now - each.last_seen_at <= patience_ms(each)]


def next_share_expiry(members: list[Member]) -> int | None:
    return min(
        (each.disconnected_at + AWAY_MS for each in members if each.disconnected_at is not None and each.allotment),
        default=None,
    )


def slower_median(numbers: list[int]) -> int | None:
    return sorted(numbers)[len(numbers) // 2] if numbers else None


def pace(step_us: int | None) -> int:
    return 0 if step_us is None else max(1, 1000 * MICRO // step_us)


def tokens_per_second(live: list[Member], tokens_per_step: int) -> int:
    paces = [each.pace for each in live if each.step > 0 and each.step_time_us > 0]
    return median_low([plausibility.tokens_per_second(pace, tokens_per_step) or 0 for pace in paces]) if paces else 0


@dataclass
class Naive:
    """The reference model of one syncer. Call `update` after every event."""

    syncer: SyncerMachine
    quorum_at: dict[int, MonoMs | None] = field(default_factory=dict)
    """When each round reached its quorum, by round number."""
    awaited: dict[PeerId, int] = field(default_factory=dict)
    """The inner clock's reading since which each learner has been awaited without a delivery."""
    delivered: list[InboxItem] = field(default_factory=list)
    """Every contribution that has been valid in this term."""

    @property
    def _sync(self) -> SyncSpec:
        return self.syncer._rules.sync

    @property
    def _rounds(self) -> OpenRounds:
        return self.syncer._rounds

    @property
    def _membership(self) -> Membership:
        return self.syncer._membership

    def live(self, now: MonoMs) -> list[Member]:
        return live(self._membership.all(), now)

    def pace_us(self) -> int | None:
        cadence = Cadence(self.syncer._rules.tokens_per_step)
        for each in self.live(self.syncer._now):
            cadence.update(each.peer, each.pace if each.step_time_us else None, is_demoted=each.is_demoted)
        cadence.refresh()
        return cadence.step_us

    def awaited_peers(self) -> set[PeerId]:
        pace_us, members = self.pace_us(), self._membership.all()
        return {each.peer for each in members if each.is_active and not is_slow(each.step_time_us, pace_us)}

    def update(self, now: MonoMs) -> None:
        """Record which learners have delivered, are away or are awaited."""
        awaited = self.awaited_peers()
        live_members = {each.peer: each for each in self.live(now) if each.peer in awaited}
        for held in self._held().values():
            for peer, item in held.items():
                if item.ready and not any(item is each for each in self.delivered):
                    self.delivered.append(item)
                    self.awaited.pop(peer, None)
        self.awaited = {peer: since for peer, since in self.awaited.items() if peer in live_members}
        for round_ in self._rounds._rounds.values():
            for member in live_members.values():
                if _could_deliver(member, round_, self._held()[round_.fragment]):
                    self.awaited.setdefault(member.peer, self._rounds._clock.micro_steps)

    def _held(self) -> dict[FragmentId, dict[PeerId, InboxItem]]:
        fragments = [FragmentId(p) for p in range(len(self.syncer.ledger.heads))]
        return {fragment: self.syncer._inbox.of_fragment(fragment) for fragment in fragments}

    def given_up(self, peer: PeerId) -> bool:
        since = self.awaited.get(peer)
        return since is not None and self._end(since) <= self._rounds._clock.micro_steps

    def _end(self, since: int) -> int:
        return since + GIVE_UP_INTERVALS * self._sync.interval_steps * MICRO

    def quorum_inputs(self, round_: Round, now: MonoMs) -> QuorumInputs:
        held, live_members = self.syncer._inbox.of_fragment(round_.fragment), self.live(now)
        ready = {peer: item for peer, item in held.items() if item.ready}
        awaited = self.awaited_peers()
        missing = [each for each in live_members if each.peer in awaited and _could_deliver(each, round_, held)]
        is_complete = awaited & ready.keys() and all(self.given_up(each.peer) for each in missing)
        if not is_complete and not round_.tally.is_forced:
            ready = {peer: item for peer, item in ready.items() if peer in awaited}
        fresh = [peer for peer, item in ready.items() if item.contribution.id.base == round_.base]
        due_again_ms = self._rounds._clock.ms_until(round_.due_again)
        due_again_at = None if due_again_ms is None else MonoMs(now + due_again_ms)
        quorum_at = self._quorum_at(round_, len(fresh), now)
        quorum_ms = 0 if quorum_at is None else quorum_at - round_.opened_at
        step_times_us = {each.peer: each.step_time_us for each in live_members}
        median_us = slower_median([us for peer, us in step_times_us.items() if peer in awaited])
        wait_ms = self._upload_wait_ms(round_, median_us, due_again_at, quorum_ms)
        sending = [each for each in missing if each.peer in round_.sampled and each.sample_to_delivery_ms is not None]
        return QuorumInputs(
            now=now,
            opened_at=round_.opened_at,
            quorum_at=quorum_at,
            fresh=len(fresh),
            late=len(ready) - len(fresh),
            live=len(live_members),
            missing=len(missing),
            given_up=sum(self.given_up(each.peer) for each in missing),
            expected_missing=sum(
                _expected(each, round_, held, due_again_at, self._sync, quorum_ms) for each in missing
            ),
            slack_ms=_slack_ms(median_us, self._rounds._estimates, self._sync),
            cap_ms=max((step_times_us.get(peer, 0) for peer in fresh if peer in awaited), default=0) // 1000,
            due_again_at=due_again_at,
            was_due=round_.was_due,
            uploading=sum(
                round_.sampled[each.peer] + each.sample_to_delivery_ms <= quorum_ms + wait_ms for each in sending
            ),
            upload_wait_ms=wait_ms,
        )

    def _upload_wait_ms(self, round_: Round, median_us: int | None, due_again_at: MonoMs | None, quorum_ms: int) -> int:
        sync = self._sync
        if median_us is None or due_again_at is None:
            return 0
        left_ms = quorum_ms if round_.was_due else max(0, due_again_at - round_.opened_at - quorum_ms)
        turn_us = median_us + sync.interval_steps * median_us // sync.num_fragments
        return min(turn_us // 1000, int(sync.grace_gamma * left_ms))

    def tally(self, round_: Round) -> Tally:
        """Build a round's tally from the state of every peer."""
        tally, held = Tally(), self.syncer._inbox.of_fragment(round_.fragment)
        tally.is_forced, awaited = round_.tally.is_forced, self.awaited_peers()
        members = {each.peer: each for each in self._membership.all()}
        for peer in sorted(members.keys() | held.keys()):
            live = self._membership.live_member(peer)
            state = delivery_state_of(live, held.get(peer), base=round_.base, sampled_ms=round_.sampled.get(peer))
            if state is not None and peer not in awaited:
                state = None if state.is_missing else replace(state, is_extra=True)
            if state is not None and state.is_missing:
                state = replace(state, is_given_up=self.given_up(peer))
            tally.update(peer, state)
        return tally

    def _quorum_at(self, round_: Round, fresh: int, now: MonoMs) -> MonoMs | None:
        closing = round_.closing
        if (
            closing is not None
            and sum(item.contribution.id.base == round_.base for item in closing.taken) >= self._sync.quorum
        ):
            # Perhaps it was not seen waiting with its quorum: it closed within the event that brought the last of it.
            self.quorum_at[round_.number] = self.quorum_at.get(round_.number) or MonoMs(closing.at - closing.grace_ms)
        if not self.is_waiting(round_, now):
            return self.quorum_at.get(round_.number)
        since = self.quorum_at.get(round_.number) or now
        self.quorum_at[round_.number] = since if fresh >= self._sync.quorum else None
        return self.quorum_at[round_.number]

    def is_waiting(self, round_: Round, now: MonoMs) -> bool:
        """Return whether a round is waiting for contributions or for its grace window, rather than for its merge."""
        return round_.closing is None and (round_.retry_at is None or now >= round_.retry_at)

    def decision(self, round_: Round, now: MonoMs) -> QuorumDecision:
        inputs = self.quorum_inputs(round_, now)
        decision = self._rounds._free_slot_in_time(self._rounds._decide_quorum(inputs), inputs)
        overdue_at = self._rounds._overdue_at(round_)
        assert round_.tally.is_forced == (overdue_at is not None and now >= overdue_at)
        if overdue_at is None or now >= overdue_at:
            return decision
        return replace(decision, until=min(overdue_at, decision.until or overdue_at))

    def deadline(self, now: MonoMs) -> int | None:
        syncer, rounds = self.syncer, self._rounds
        waits: list[int | None] = [syncer._evaluation_schedule.deadline, syncer._stop_rule.deadline]
        waits.append(next_share_expiry(self._membership.all()))
        for round_ in rounds._rounds.values():
            waits += [round_.retry_at, round_.recheck_at]
        ends = [self._end(since) for peer, since in self.awaited.items() if not self.given_up(peer)]
        end_ms = rounds._clock.ms_until(min(ends)) if ends else None
        waits.append(None if end_ms is None else now + max(1, end_ms))
        has_room = len(rounds._rounds) < self._sync.rounds_in_flight_max
        for p in range(len(syncer.ledger.heads)) if has_room and self.live(now) else ():
            if rounds.get(FragmentId(p)) is None:
                wait_ms = rounds._clock.ms_until(rounds._schedule.due(FragmentId(p)))
                waits.append(None if wait_ms is None else now + max(1, wait_ms))
        return min((wait for wait in waits if wait is not None and wait > now), default=None)


def _could_deliver(member: Member, round_: Round, held: dict[PeerId, InboxItem]) -> bool:
    item = held.get(member.peer)
    return item is None or (not item.ready and item.contribution.id.base == round_.base)


def _expected(
    member: Member,
    round_: Round,
    held: dict[PeerId, InboxItem],
    due_again_at: MonoMs | None,
    sync: SyncSpec,
    quorum_ms: int,
) -> bool:
    if member.peer in round_.sampled and member.sample_to_delivery_ms is not None:
        estimate_ms: int | None = round_.sampled[member.peer] + member.sample_to_delivery_ms
    else:
        is_heard = member.peer in round_.sampled or member.peer in held
        if not is_heard and not member.keeps_up and not round_.was_due:
            return False
        estimate_ms = None if member.peer in round_.sampled or member.peer in held else member.delivery_ms
    if estimate_ms is None or due_again_at is None:
        return estimate_ms is None
    left_ms = quorum_ms if round_.was_due else max(0, due_again_at - round_.opened_at - quorum_ms)
    return estimate_ms <= quorum_ms + int(sync.grace_gamma * left_ms)


def _slack_ms(median_us: int | None, estimates: Estimates, sync: SyncSpec) -> int | None:
    if median_us is None or estimates.quorum_ms is None or estimates.sync_ms is None:
        return None
    return sync.overlap_steps * median_us // 1000 - (estimates.quorum_ms + estimates.sync_ms)
