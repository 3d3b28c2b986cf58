"""Open each round when it is due, close it when the quorum rule allows, and request its merge.

A round is decided again only if its tally or the `RunConditions` have changed, or its `recheck_at` has passed. This
keeps the cost of an event independent of the number of learners and rounds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from statistics import fmean, median_high

from geo_diloco.manifest import FragmentId, MergeRule, MonoMs, PeerId, RunRules, Version
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.momentum import limit_momentum
from geo_diloco.protocol.effects import Effect, Merge, Note, Send
from geo_diloco.protocol.events import Audited, ContributionChecked, Merged, MergeFailed
from geo_diloco.protocol.messages import Commit, Grade, RoundOpen, Sampled
from geo_diloco.protocol.plan import closing_codec
from geo_diloco.protocol.reasons import Reason, Text, Why
from geo_diloco.protocol.schedule import (
    MICRO,
    POOLED_DOWNLOADS,
    FragmentSchedule,
    InnerClock,
    moving_average,
    progress_every_ms,
)
from geo_diloco.protocol.status import RoundStatus, Waiting
from geo_diloco.protocol.syncer.cadence import SLOW_FACTOR
from geo_diloco.protocol.syncer.delayed import BEHIND_SWEEPS, DelayedLearners
from geo_diloco.protocol.syncer.inbox import Inbox, InboxItem
from geo_diloco.protocol.syncer.membership import AWAY_MS, Member, Membership
from geo_diloco.protocol.syncer.pacing import Pacer
from geo_diloco.protocol.syncer.quorum import QuorumDecision, QuorumInputs, decide
from geo_diloco.protocol.syncer.rounds import ClosedRound, Round, also_left_out, close_round, merge_inputs
from geo_diloco.protocol.syncer.tally import (
    GIVE_UP_INTERVALS,
    Estimates,
    RunConditions,
    StragglerTracker,
    delivery_state_of,
)
from geo_diloco.protocol.syncer.timing import MergeTimer
from geo_diloco.protocol.syncer.weights import WeightPolicy

MERGE_RETRY_MS = 1000
ROUND_HISTORY_MAX = 12


class OpenRounds:
    """Manages a term's open rounds, at most one for each fragment."""

    def __init__(
        self,
        rules: RunRules,
        ledger: Ledger,
        membership: Membership,
        inbox: Inbox,
        weight_policy: WeightPolicy,
        grade: Callable[[InboxItem, Grade, Text, MonoMs], list[Effect]],
    ) -> None:
        self._grade = grade
        self.rules = rules
        self._ledger, self._membership = ledger, membership
        self._inbox, self._weight_policy = inbox, weight_policy
        self._rounds: dict[FragmentId, Round] = {}
        self._flush_rates: dict[FragmentId, int] = {}
        """The fragments that have valid work of paused or leaving learners, with the highest token rate among those
        learners.
        """
        self._number = 0
        self._clock = InnerClock()
        self._schedule = FragmentSchedule(rules.sync, ())
        self._stragglers = StragglerTracker(rules.sync.interval_steps)
        self._estimates = Estimates()
        self.pacer = Pacer(membership, is_on=not rules.sync.lockstep)
        self.pacer.set_planned(self._plans_interval)
        self._merges_ms: deque[int] = deque(maxlen=ROUND_HISTORY_MAX)
        self.timer = MergeTimer()
        self._update_shares: deque[float] = deque(maxlen=POOLED_DOWNLOADS)
        self._conditions: RunConditions | None = None
        self._history: deque[RoundStatus] = deque(maxlen=ROUND_HISTORY_MAX)
        self._delayed = DelayedLearners(ledger, membership)

    def begin(self, now: MonoMs) -> None:
        """Start the clock and the schedule, once the term has begun."""
        self._delayed.merged(self._ledger.recent_contributors())
        self._clock = InnerClock(at=now)
        self._schedule = FragmentSchedule(self.rules.sync, [head.version for head in self._ledger.heads])

    def amend(self, rules: RunRules) -> None:
        """Apply new rules: rescale the due times, and decide again on every round that has not closed."""
        old, new, now = self.rules.sync.interval_steps, rules.sync.interval_steps, self._clock.micro_steps
        self.rules, self._conditions = rules, None
        self.pacer.set_planned(self._plans_interval)
        if new == old:
            return

        def rescale(due: int) -> int:
            return now + (due - now) * new // old

        self._schedule.reschedule(rescale)
        self._stragglers.set_interval(new)
        self.pacer.interval_changed(old, new)
        for round_ in self._rounds.values():
            round_.due_again = rescale(round_.due_again)

    @property
    def _plans_interval(self) -> bool:
        adaptive = self.rules.adaptive
        return adaptive is not None and adaptive.interval_steps is not None

    @property
    def merge_ms(self) -> int:
        """The median time of the latest merges; 0 before the first."""
        return median_high(self._merges_ms or [0])

    @property
    def update_share(self) -> float:
        """The size of the latest updates, as a fraction of what is typical for their codec. Zeros make it small."""
        return min(1.0, fmean(self._update_shares or [1.0]))

    def __len__(self) -> int:
        return len(self._rounds)

    def get(self, fragment: FragmentId) -> Round | None:
        return self._rounds.get(fragment)

    def collecting(self) -> list[Round]:
        """Return the rounds that still accept contributions, sorted by fragment."""
        return [self._rounds[p] for p in sorted(self._rounds) if self._rounds[p].closing is None]

    def is_merging(self) -> bool:
        return any(round_.closing is not None for round_ in self._rounds.values())

    def num_merging(self) -> int:
        return sum(round_.closing is not None for round_ in self._rounds.values())

    def history(self) -> tuple[RoundStatus, ...]:
        """Return the most recently committed rounds."""
        return tuple(self._history)

    # -- time -----------------------------------------------------------------------------------------------------

    def move_clock(self, now: MonoMs, *, is_stopped: bool = False) -> None:
        self._clock.advance(now, None if is_stopped else self.pacer.step_us())

    def due(self, fragment: FragmentId) -> int:
        """Return when the fragment's next round is due by the inner clock; 0 if it is open."""
        return 0 if fragment in self._rounds else self._schedule.due(fragment)

    def ms_until_due(self, count: int) -> int | None:
        """Return the time until `count` more rounds are due, or None if the clock is stopped."""
        return self._clock.ms_until(self._schedule.nth_due(count))

    def deadlines(self, now: MonoMs, *, is_ending: bool) -> list[MonoMs]:
        """Return the times at which a round may open or close without an event."""
        deadlines = [
            at for round_ in self._rounds.values() for at in (round_.retry_at, round_.recheck_at) if at is not None
        ]
        if (end := self._stragglers.next_timeout) is not None and (wait_ms := self._clock.ms_until(end)) is not None:
            deadlines.append(MonoMs(now + max(1, wait_ms)))
        due = self._schedule.next_due
        if due is not None and self._has_free_slot() and not is_ending and self._membership.num_live(now):
            wait_ms = self._clock.ms_until(due)
            if wait_ms is not None:
                deadlines.append(MonoMs(now + max(1, wait_ms)))
        return deadlines

    # -- opening --------------------------------------------------------------------------------------------------

    def _has_free_slot(self) -> bool:
        """Return whether `rounds_in_flight_max` allows another round.

        A round that a collector is merging does not count. It waits for several messages and a download, which all
        queue behind bulk traffic, and meanwhile needs neither the learners nor their uplinks.
        """
        taken = len(self._rounds)
        collector_of = self._inbox.collector_of
        if collector_of:
            taken -= sum(each.closing is not None and each.fragment in collector_of for each in self._rounds.values())
        return taken < self.rules.sync.rounds_in_flight_max

    def open_due(self, now: MonoMs, *, scheduled_max: int | None = None) -> list[Effect]:
        """Open the rounds that are due, but at most `scheduled_max` of those that only the schedule asks for."""
        sync = self.rules.sync
        effects: list[Effect] = []
        for fragment in sorted(self._flush_rates):
            if fragment not in self._rounds and self._should_flush(fragment):
                self._schedule.remove(fragment)
                effects += self._open(fragment, now)
        if not sync.lockstep and not self._membership.num_live(now):
            return effects
        open_max = len(self._ledger.heads) if scheduled_max is None else len(self._rounds) + scheduled_max
        while (due := self._schedule.next_due) is not None and len(self._rounds) < open_max:
            if not sync.lockstep and not (self._has_free_slot() and due <= self._clock.micro_steps):
                break
            effects += self._open(self._schedule.pop(), now)
        return effects

    def _open(self, fragment: FragmentId, now: MonoMs) -> list[Effect]:
        round_ = self._add_round(fragment, now, self._clock.micro_steps + self.rules.sync.interval_steps * MICRO)
        self.pacer.opened(round_, lambda peer: self._inbox.uploading(peer) is None, now)
        return self._request_deltas(round_)

    def _add_round(self, fragment: FragmentId, now: MonoMs, due_again: int) -> Round:
        head = self._ledger.heads[fragment]
        self._number += 1
        round_ = Round(self._number, fragment, head.version, head.base, now, due_again)
        self._rounds[fragment] = round_
        for peer in [*self._membership.live_peers(), *self._inbox.of_fragment(fragment)]:
            self._update_tally(round_, peer)
        return round_

    def _request_deltas(self, round_: Round) -> list[Effect]:
        message, ledger = self.round_open_message(round_), self._ledger
        learners = (member.peer for member in self._membership.connected() if member.trains)
        return [Send(peer, ledger.branch, ledger.term, message) for peer in learners]

    def round_open_message(self, round_: Round) -> RoundOpen:
        return RoundOpen(
            round=round_.number,
            fragment=round_.fragment,
            attempt=round_.attempt,
            version=round_.version,
            base=round_.base,
            collect_at="",
            progress_ms=progress_every_ms(learners=len(self._membership.live_peers())),
        )

    # -- closing rounds -------------------------------------------------------------------------------------------

    def open_last(self, fragment: FragmentId, now: MonoMs) -> list[Effect]:
        """Make the fragment's open round its closing round, or open one, which keeps the fragment's phase."""
        effects: list[Effect] = []
        if fragment not in self._rounds:
            due = self._schedule.due(fragment)
            self._schedule.remove(fragment)
            effects = self._request_deltas(self._add_round(fragment, now, due))
        self._rounds[fragment].is_last = True
        return effects

    def close_last(self, fragment: FragmentId, now: MonoMs) -> tuple[list[Effect], bool]:
        """Merge the fragment's valid work, if it makes a quorum. Also returns whether the merge has begun."""
        quorum = self.rules.sync.quorum
        if len(self._valid_items(fragment)) < quorum:
            return [], False
        effects = self.open_last(fragment, now)
        round_ = self._rounds[fragment]
        self._update_tallies()
        effects += self._screen(round_, now)[0]
        valid = self._valid_items(fragment)
        if len(valid) < quorum:
            return effects, False
        num_fresh = sum(item.contribution.id.base == round_.base for item in valid)
        reason = Why.CLOSING_ROUND() if num_fresh >= quorum else Why.HANDED_IN_LATE()
        return [*effects, self._close(round_, now, reason, is_last=True)], True

    def _valid_items(self, fragment: FragmentId) -> list[InboxItem]:
        return [item for item in self._inbox.of_fragment(fragment).values() if item.ready]

    # -- who has delivered ----------------------------------------------------------------------------------------

    def sampled(self, peer: PeerId, message: Sampled, now: MonoMs) -> None:
        """Record when a learner sampled for a round. Repeated messages are ignored."""
        self.pacer.sampled(peer, message.fragment, now)
        self.pacer.answered(peer, message.round, now)
        round_ = self._rounds.get(message.fragment)
        if round_ is not None and round_.number == message.round and peer not in round_.sampled:
            round_.sampled[peer] = now - round_.opened_at
            self._membership.sampled(peer, message.fragment, opened_at=round_.opened_at, now=now)
            self._update_tally(round_, peer)

    def delivered(self, peer: PeerId) -> None:
        """Record that a contribution of this learner became valid."""
        self._stragglers.reset(peer)
        self.handed_in(peer)

    def handed_in(self, peer: PeerId) -> None:
        """If a learner is paused or leaving, record the fragments for which it has delivered valid work."""
        member, cadence = self._membership.get(peer), self._membership.cadence
        if member is None or member.is_active or cadence is None:
            return
        for item in self._inbox.of_peer(peer):
            if item.ready:
                fragment = item.contribution.id.fragment
                self._flush_rates[fragment] = max(self._flush_rates.get(fragment, 0), cadence.rate(member.pace))

    def _should_flush(self, fragment: FragmentId) -> bool:
        """Return whether to merge the fragment's work from paused or leaving learners at once.

        That is so if the learners that still train are much slower, or if there are none.
        """
        cadence = self._membership.cadence
        return cadence is not None and self._flush_rates.get(fragment, 0) > SLOW_FACTOR * cadence.total_rate

    def _update_tallies(self) -> None:
        changed = self._membership.take_changed()
        for peer in changed:
            if self._membership.live_member(peer) is None or not self._membership.is_awaited(peer):
                self._stragglers.reset(peer)
        for peer in [*changed, *self._stragglers.take_changed(self._clock.micro_steps)]:
            for round_ in self._rounds.values():
                self._update_tally(round_, peer)
        for fragment, peer in self._inbox.take_changed():
            if fragment in self._rounds:
                self._update_tally(self._rounds[fragment], peer)

    def _update_tally(self, round_: Round, peer: PeerId) -> None:
        live, item = self._membership.live_member(peer), self._inbox.of_fragment(round_.fragment).get(peer)
        state = delivery_state_of(live, item, base=round_.base, sampled_ms=round_.sampled.get(peer))
        if state is not None and not self._membership.is_awaited(peer):
            state = None if state.is_missing else replace(state, is_extra=True)
        if state is not None and state.is_missing:
            self._stragglers.start_waiting(peer, self._clock.micro_steps)
            state = replace(state, is_given_up=self._stragglers.is_given_up(peer))
        if round_.tally.update(peer, state):
            round_.is_dirty = True

    # -- closing --------------------------------------------------------------------------------------------------

    def close_due(self, now: MonoMs, *, ending: Reason | None) -> list[Effect]:
        """Close the rounds that may close. `ending` is the reason why the run is ending, if it is."""
        self._update_tallies()
        conditions = RunConditions(
            live=self._membership.num_live(now),
            median_us=self._membership.grace_step_us(),
            pace=self._clock.pace,
            estimates=self._estimates,
            ending=ending,
            plain_median_us=self._membership.median_us(reported_only=True) if self._membership.cadence else None,
        )
        pace_us = self._membership.pace_us()
        is_new, self._conditions = conditions != self._conditions, conditions
        effects: list[Effect] = []
        for fragment in sorted(self._rounds):
            round_ = self._rounds[fragment]
            round_.is_dirty = round_.is_dirty or is_new or self._should_flush(fragment)
            if round_.closing is not None or (round_.retry_at is not None and now < round_.retry_at):
                continue
            if round_.is_dirty or (round_.recheck_at is not None and now >= round_.recheck_at):
                effects += self._decide_round(round_, conditions, now)
        if self._membership.pace_us() != pace_us or (effects and self._defences_are_on):  # demoted or graded
            self.move_clock(now)
            effects += self.close_due(now, ending=ending)
        return effects

    def _decide_round(self, round_: Round, conditions: RunConditions, now: MonoMs) -> list[Effect]:
        sync = self.rules.sync
        should_flush, overdue_at = self._should_flush(round_.fragment), self._overdue_at(round_)
        is_overdue = overdue_at is not None and now >= overdue_at
        round_.tally.is_forced = should_flush or is_overdue or conditions.ending is not None
        inputs = round_.quorum_inputs(now, conditions, self._clock.ms_until(round_.due_again), sync)
        decision = self._free_slot_in_time(self._decide_quorum(inputs), inputs)
        hold = self.pacer.hold(round_, conditions.live, sync, now)
        if decision.close and hold is not None:
            decision = hold
        round_.reason, round_.recheck_at = decision.reason, decision.until
        close, reason = decision.close, decision.reason
        if overdue_at is not None and not is_overdue:
            round_.recheck_at = min(overdue_at, decision.until or overdue_at)
        if close and (until := self._comparison_deadline(round_, inputs)) is not None and now < until:
            close, round_.reason = False, Why.AWAITING_COMPARISON()
            round_.recheck_at = min(until, overdue_at or until)
        if should_flush and inputs.fresh + inputs.late >= sync.quorum:
            close, reason = True, Why.HANDED_IN() if inputs.fresh >= sync.quorum else Why.HANDED_IN_LATE()
        if conditions.ending is not None and inputs.fresh >= sync.quorum:
            close, reason = True, Why.RUN_ENDING(conditions.ending)
        if close and self._may_commit_more():
            effects, has_rejected = self._screen(round_, now)
            if has_rejected:
                return effects + self._decide_round(round_, conditions, now)
            round_.is_dirty = False
            for member in self._membership.live(now) if is_overdue else ():
                if self._stragglers.is_given_up(member.peer):
                    self._membership.set_demoted(member, True, now)
            return [*effects, self._close(round_, now, reason)]
        round_.is_dirty = close
        return []

    def _decide_quorum(self, inputs: QuorumInputs) -> QuorumDecision:
        """Apply `decide`, and in time give up on learners that deliver to other fragments but not to this round."""
        sync = self.rules.sync
        decision = decide(inputs, sync)
        has_no_deadline = not decision.close and decision.until is None
        late_work_suffices = inputs.fresh + inputs.late >= sync.quorum and not sync.lockstep
        if not (has_no_deadline and late_work_suffices):
            return decision
        interval_ms = sync.interval_steps * (self.pacer.step_us() or 0) // 1000
        stuck_at = MonoMs(inputs.opened_at + max(AWAY_MS, 2 * GIVE_UP_INTERVALS * interval_ms))
        if inputs.now < stuck_at:
            return replace(decision, until=stuck_at)
        return decide(replace(inputs, given_up=inputs.missing), sync)

    def _free_slot_in_time(self, decision: QuorumDecision, inputs: QuorumInputs) -> QuorumDecision:
        """End a grace window for a minority of the learners before the round keeps another one from opening.

        If the quorum itself took over half of that time, the missing learners are not what delays the run.
        """
        sync, step_us = self.rules.sync, self.pacer.step_us()
        has_few_slots = sync.rounds_in_flight_max < sync.num_fragments
        if not has_few_slots or step_us is None or decision.until is None or inputs.quorum_at is None:
            return decision
        slot_ms = sync.interval_steps * step_us * sync.rounds_in_flight_max // (1000 * sync.num_fragments)
        open_ms = slot_ms - (self._estimates.sync_ms or 0)
        had_quick_quorum = 2 * (inputs.quorum_at - inputs.opened_at) <= open_ms
        if not had_quick_quorum or 2 * inputs.missing > inputs.live:
            return decision
        until = MonoMs(inputs.opened_at + open_ms)
        if inputs.now >= until:
            return QuorumDecision(True, Why.WINDOW_OVER(decision.reason))
        return replace(decision, until=min(until, decision.until))

    def _comparison_deadline(self, round_: Round, inputs: QuorumInputs) -> MonoMs | None:
        """Return until when a round waits for more deltas, if it has too few for screening to compare.

        The wait ends one sync interval after the quorum was reached.
        """
        if round_.tally.is_forced or inputs.missing <= inputs.given_up:
            return None
        if not self._weight_policy.screen.lacks_comparison(round_.fragment):
            return None
        interval_ms = self.rules.sync.interval_steps * (self._membership.pace_us() or 0) // 1000
        return MonoMs((inputs.quorum_at or inputs.opened_at) + interval_ms)

    @property
    def _defences_are_on(self) -> bool:
        return self.rules.sync.defences and self._membership.cadence is not None

    def observe(self, item: InboxItem, event: ContributionChecked) -> None:
        """Record the measurements of a contribution that became valid."""
        if self._defences_are_on:
            self._weight_policy.screen.observe(item.contribution, event)

    def reject_implausible(self, event: ContributionChecked, now: MonoMs) -> list[Effect]:
        """Reject a delta whose norm is implausibly large compared with Theta's.

        The rejection counts against the learner's standing. If the delta were only refused, the learner would count as
        absent, which would shrink the merge's portion.
        """
        if event.ok or not self._defences_are_on or event.cause != "implausible":
            return []
        item = self._inbox.of_fragment(event.id.fragment).get(event.id.peer)
        if item is None or item.contribution.id != event.id or item.ready:
            return []
        return self._grade(item, "bad" if self._membership.num_live(now) > 1 else "withheld", event.reason, now)

    def audited(self, event: Audited, now: MonoMs) -> list[Effect]:
        self._weight_policy.screen.auditor.finished(event, now)
        return []

    def _screen(self, round_: Round, now: MonoMs) -> tuple[list[Effect], bool]:
        """Grade the round's valid work. Also returns whether any was rejected, which may undo the quorum."""
        if not self._defences_are_on:
            return [], False
        items = self._inbox.of_fragment(round_.fragment)
        ready = {peer: items[peer] for peer in sorted(items) if items[peer].ready}
        grades, audits = self._weight_policy.screen.grade(round_.fragment, list(ready), now)
        effects: list[Effect] = [*audits]
        for peer, (grade, reason) in grades.items():
            effects += self._grade(ready[peer], grade, reason, now)
        self._update_tallies()
        return effects, any(peer not in items for peer in ready)

    def _overdue_at(self, round_: Round) -> MonoMs | None:
        """Return when a round that has work from slow learners stops waiting for faster ones.

        None if it has no such work.
        """
        if not round_.tally.has_extra:
            return None
        step_us = max(
            self._membership.median_us(reported_only=True) or 0, GIVE_UP_INTERVALS * (self._membership.pace_us() or 0)
        )
        return MonoMs(round_.opened_at + self.rules.sync.interval_steps * step_us // 1000)

    def _contributors(self, fragment: FragmentId, now: MonoMs) -> list[Member]:
        """Return the live learners. If `_should_flush` holds, add those that recently paused or began to leave."""
        members = self._membership.live(now)
        if self._should_flush(fragment):
            stopped = (each for each in self._membership.connected() if each.activity != "training")
            members += [each for each in stopped if now - each.last_seen_at < AWAY_MS]
        return members

    def _counts_as_absent(self, member: Member) -> bool:
        """Return whether a learner that missed the round reduces the merge's portion.

        Suspects do not, nor do learners that are behind or have delivered nothing for `GIVE_UP_INTERVALS`. For a slow
        learner, those intervals are measured in its own steps.
        """
        if self._is_behind(member):
            return False
        if self._membership.standings.is_suspect(member.peer):
            return False
        if self._membership.is_awaited(member.peer):
            return not self._stragglers.is_given_up(member.peer)
        steps_max = GIVE_UP_INTERVALS * self.rules.sync.interval_steps
        return member.step_time_us > 0 and member.step - member.delivered_step <= steps_max

    def _is_behind(self, member: Member) -> bool:
        """Return whether a learner keeps missing rounds, although its steps, uplink and distance do not explain that.

        Its downloads are the usual cause. Its work may never arrive, so merges do not leave room for it.
        """
        sync = self.rules.sync
        if member.missed_rounds <= BEHIND_SWEEPS * sync.num_fragments:
            return False
        has_trained = member.step - member.delivered_step >= sync.interval_steps
        is_uploading = not member.keeps_up or self._inbox.uploading(member.peer) is not None
        return has_trained and not is_uploading and not self.pacer.is_distant(member.peer, sync)

    def lag_of(self, peer: PeerId) -> Text:
        """Return why a live learner misses merges, for status reports. Empty if it is neither behind nor far away."""
        member = self._membership.live_member(peer)
        if member is None:
            return ""
        if self.pacer.is_distant(peer, self.rules.sync):
            return Why.LEARNER_DISTANT(self.pacer.round_trip_ms(peer))
        return Why.LEARNER_BEHIND(member.missed_rounds) if self._is_behind(member) else ""

    def _may_commit_more(self) -> bool:
        """Return whether another merge fits within the run's commit limit, counting the running merges."""
        limit = self.rules.stop.commits
        return limit == 0 or self._ledger.num_commits + self.num_merging() < limit

    def _close(self, round_: Round, now: MonoMs, reason: Text, *, is_last: bool = False) -> Merge:
        items, live = self._inbox.of_fragment(round_.fragment), self._contributors(round_.fragment, now)
        outer = limit_momentum(self.rules.outer, self._ledger.heads[round_.fragment])
        rule: MergeRule | None = None if self.rules.adaptive is None else self.rules.sync.merge
        if is_last and self._ends_at_mean():
            outer = replace(outer, eta=1.0, mu=0.0)
            rule = "mean"
        if is_last and self.rules.script is not None:
            outer = replace(outer, mu=0.0)
        closing = close_round(round_, items, live, now=now, reason=reason, outer=outer)
        taken = {item.contribution.id.peer for item in closing.taken}
        for member in live:
            if member.peer not in taken and self._membership.is_awaited(member.peer):
                member.missed_rounds += 1
        absent = [each.peer for each in live if each.peer not in taken and self._counts_as_absent(each)]
        if not (is_last or self.rules.sync.lockstep):
            delayed = self._delayed.beside(taken, round_.fragment, now)
            absent = sorted(delayed.union(absent))
            closing = also_left_out(closing, sorted(delayed - {each.peer for each in live}), round_, items)
        is_handed_in = not is_last and self._should_flush(round_.fragment)
        is_partial_script_merge = bool(absent) and self.rules.script is not None
        if is_handed_in and is_partial_script_merge:
            # Each learner's merge would apply the momentum again, with no training in between to correct it.
            outer = replace(outer, mu=0.0)
        counted, portion = self._weight_policy.weigh(closing.taken, absent, round_.fragment, now)
        rbar_min = self._weight_policy.rbar_min(counted, round_.fragment)
        round_.closing = closing = replace(closing, outer=outer, counted=counted, portion=portion, rbar_min=rbar_min)
        round_.retry_at = round_.recheck_at = None
        for item in closing.taken:
            item.merging = True
        return Merge(
            fragment=round_.fragment,
            round=round_.number,
            attempt=round_.attempt,
            version=Version(round_.version + 1),
            inputs=merge_inputs(closing),
            eta=outer.eta,
            mu=outer.mu,
            codec=closing_codec(self.rules.codec_down) if is_last else self.rules.codec_down,
            portion=portion,
            rule=rule,
        )

    def _ends_at_mean(self) -> bool:
        """Return whether a closing round moves Theta to the mean of the learners' weights, without an outer step.

        A shorter step would leave part of their last work out. Runs that gain from outer momentum keep it.
        """
        if self.rules.script is not None:
            return False
        plans_eta = self.rules.adaptive is not None and self.rules.adaptive.eta is not None
        return plans_eta or len(self._ledger.contributors.keys() | set(self._membership.live_peers())) <= 1

    # -- merging --------------------------------------------------------------------------------------------------

    def merging(self, event: Merged | MergeFailed) -> Round | None:
        """Return the round that a merge result belongs to, or None if that attempt was abandoned."""
        round_ = self._rounds.get(event.fragment)
        if round_ is None or round_.closing is None or (round_.number, round_.attempt) != (event.round, event.attempt):
            return None
        return round_

    def reopen(self, fragment: FragmentId) -> None:
        """Abandon the fragment's merge, and begin the next attempt of its round."""
        round_ = self._rounds[fragment]
        assert round_.closing is not None
        for item in round_.closing.taken:
            item.merging = False
        round_.closing, round_.attempt, round_.is_dirty = None, round_.attempt + 1, True

    def merge_failed(self, event: MergeFailed, now: MonoMs) -> list[Effect]:
        round_ = self.merging(event)
        if round_ is None:
            return []
        self.reopen(event.fragment)
        effects: list[Effect] = [Note("merge", Why.MERGE_FAILED(event.fragment, event.reason, event.cause), "warning")]
        items = self._inbox.of_fragment(event.fragment)
        culprit = None if event.culprit is None else items.get(event.culprit)
        if culprit is None:
            round_.retry_at = MonoMs(now + MERGE_RETRY_MS)
            round_.reason = Why.MERGE_RETRY(event.reason)
        else:
            effects += self._inbox.refuse(culprit, Why.FRAME_INVALID(event.reason))
        return effects + self._request_deltas(round_)

    def committed(self, entry: Commit, now: MonoMs) -> ClosedRound:
        """End a committed round, schedule its fragment again, and return what the round merged."""
        round_ = self._rounds.pop(entry.fragment)
        closing = round_.closing
        assert closing is not None
        self._schedule.push(entry.fragment, round_.due_again)
        merge_ms = (round_.merged_at or now) - closing.at
        self._merges_ms.append(merge_ms)
        self.timer.committed(entry, self._clock.micro_steps / MICRO)
        self._delayed.merged(each.peer for each in entry.participants)
        codec = self.rules.codec_down
        typical_bytes = self._ledger.num_elements[entry.fragment] * typical_bits(codec.name, codec.density) / 8
        self._update_shares.append(entry.update.size / max(1.0, typical_bytes))
        if not round_.is_last:
            self.pacer.committed(round_, entry, self.rules.sync, now)
        if self._flush_rates.pop(entry.fragment, None) is not None:
            for peer, item in self._inbox.of_fragment(entry.fragment).items():
                if not item.merging:
                    self.handed_in(peer)
        self._weight_policy.merged(entry.fragment, closing.taken, closing.counted)
        self._estimates = Estimates(
            moving_average(self._estimates.quorum_ms, closing.quorum_wait_ms),
            moving_average(self._estimates.sync_ms, now - closing.at),
        )
        self._history.append(
            RoundStatus(
                round=round_.number,
                fragment=entry.fragment,
                version=entry.version,
                seq=entry.header.seq,
                participants=len(entry.participants),
                live=closing.live,
                quorum_wait_ms=closing.quorum_wait_ms,
                grace_ms=closing.grace_ms,
                reason=closing.reason,
                is_empty=entry.is_empty,
            )
        )
        return closing

    def cancel_all(self) -> None:
        """Cancel all open rounds, before a rollback or at the end of the run."""
        for round_ in self._rounds.values():
            self._schedule.push(round_.fragment, round_.due_again)
        self._rounds.clear()

    def waiting(self, fragment: FragmentId, now: MonoMs) -> Waiting:
        """Return what a fragment is waiting for, for status reports."""
        if fragment in self._rounds:
            return Waiting(fragment=fragment, reason=self._rounds[fragment].reason)
        due_ms = self._clock.ms_until(self._schedule.due(fragment))
        if not self._membership.num_live(now):
            is_paused = any(each.activity == "paused" for each in self._membership.connected())
            reason = Why.LEARNERS_PAUSED() if is_paused else Why.NO_LEARNERS()
            if self._membership.num_loading(now):
                reason = Why.NO_STEP_TIME()
        elif due_ms is None:
            reason = Why.NO_STEP_TIME()
        elif due_ms == 0 and not self._has_free_slot():
            reason = Why.TOO_MANY_ROUNDS(len(self._rounds))
        else:
            return Waiting(fragment=fragment, reason=Why.DUE_IN(due_ms / 1000), due_ms=due_ms)
        return Waiting(fragment=fragment, reason=reason)

    def check_invariants(self) -> None:
        for fragment, round_ in self._rounds.items():
            assert round_.version == self._ledger.heads[fragment].version, (fragment, round_.version)
