"""End a run with a closing round for each fragment, so that the last work counts.

When the budget is trained, or another stop rule holds, the learners stop and submit all their work. A fragment's
closing round waits for every learner that owes it work, until no bytes have moved for a time limit, or until a bound.
If the stop rule does not hold afterwards, because a learner left with its share, training goes on.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import median_low

from geo_diloco.manifest import FragmentId, MonoMs, PeerId, Version
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import Effect, Note, Send
from geo_diloco.protocol.messages import NO_LIMIT, TrainingLimit
from geo_diloco.protocol.plan import CLOSING_CODEC
from geo_diloco.protocol.reasons import Reason, Why
from geo_diloco.protocol.schedule import PROGRESS_MS
from geo_diloco.protocol.status import MissingWork
from geo_diloco.protocol.syncer.budget import (
    divide,
    merged_unreported_tokens,
    schedules_end_at_limits,
    trained_tokens,
    unmerged_tokens,
    within_leads,
)
from geo_diloco.protocol.syncer.inbox import Inbox
from geo_diloco.protocol.syncer.membership import NEVER, Member, Membership, transfer_ms
from geo_diloco.protocol.syncer.open_rounds import OpenRounds
from geo_diloco.protocol.syncer.tally import GIVE_UP_INTERVALS

LIMIT_LEASES = 2
LIMIT_STEPS = 4
LIMIT_UPLOADS = 3
"""The time limit is the sum of these many leases, inner steps, and uploads of the whole model by the median learner."""
UPLOAD_BYTES_PER_S_MIN = 125_000
"""The upload rate that the time limit assumes if the median is lower or unknown."""
BOUND_TRANSFERS = 4
"""While bytes move, closing rounds wait beyond the limit for this many dense uploads and downloads of the model."""
MAJORITY_BOUND_MS = 3_600_000
"""They wait at least this long while half of the learners owe work, whose rates may never have been measured."""
EARLY_CLOSINGS_MAX = 3
"""After this many closing rounds that did not end the run, only merged work counts for the rest of the term."""
EXACT_REPORTS = 8
"""A limit that is fewer than this many steps or reports away is sent whenever it changes."""
CHANGE_DIVISOR = 4
"""A more distant limit is sent again if it has moved by a quarter of its distance."""
MEMBERS_PER_MS = 4
"""Near the end, reviews are a millisecond apart for every four peers, because a review visits each."""
STOP = TrainingLimit(tokens=0, is_closing=True)


@dataclass(slots=True)
class _ClosingSweep:
    """The closing rounds of all fragments."""

    began_at: MonoMs
    moved_at: MonoMs
    """When bytes last moved."""
    fragments: list[FragmentId]
    """The fragments whose closing round is neither committed nor skipped."""
    closed: dict[FragmentId, Version] = field(default_factory=dict)
    """The version that each closing round produces, once its merge has begun."""
    debtors: set[PeerId] = field(default_factory=set)
    """The learners for which a closing round waited at the last review."""
    time_is_up: bool = False


class Closing:
    """Sets the learners' limits and runs the closing rounds of one term."""

    def __init__(self, ledger: Ledger, membership: Membership, inbox: Inbox, rounds: OpenRounds) -> None:
        self._ledger = ledger
        self._membership = membership
        self._inbox = inbox
        self._rounds = rounds
        self.is_on = not rounds.rules.sync.lockstep
        self._sweep: _ClosingSweep | None = None
        self._num_early = 0
        self._tokens_at_resume: int | None = None
        """The sum of the learners' tokens when training went on. They must train more before the run closes again."""
        self._absent: set[PeerId] = set()
        """The learners of the previous term that have not returned. They may hold unmerged work."""
        self._absent_until = MonoMs(0)
        self._reviewed_at: MonoMs | None = None
        self.deadline: MonoMs | None = None
        self.missing: MissingWork | None = None
        """What the run has ended without."""

    def begin(self, now: MonoMs) -> None:
        self._absent = self._ledger.recent_contributors()
        self._absent_until = MonoMs(now + self._lease_ms)

    @property
    def has_begun(self) -> bool:
        """Whether the learners were told to stop. This includes the final evaluation after the closing rounds."""
        return self._sweep is not None

    @property
    def is_under_way(self) -> bool:
        return self._sweep is not None and bool(self._sweep.fragments)

    @property
    def reserves_commits(self) -> bool:
        """Whether the commits that the stop rule still allows are all needed for the closing rounds."""
        left = self._commits_left()
        return self._closes_early and left is not None and left <= len(self._ledger.heads)

    def scheduled_rounds_max(self) -> int | None:
        """Return how many more ordinary rounds may open, or None if there is no limit."""
        left = self._commits_left()
        return max(0, left - len(self._ledger.heads)) if self._closes_early and left is not None else None

    def reason(self) -> Reason:
        """Return what the closing rounds wait for, for status reports."""
        return Why.CLOSING(0 if self._sweep is None else len(self._sweep.debtors))

    def stop_rule_changed(self) -> None:
        self._sweep = self._tokens_at_resume = self._reviewed_at = None
        self._num_early = 0

    def moved(self, now: MonoMs) -> None:
        if self._sweep is not None:
            self._sweep.moved_at = now

    def missing_work(self) -> list[Effect]:
        """Warn of the work that learners have reported and that the run ends without.

        A volunteer that is gone was not counted on, and others have trained in its place.
        """
        if not self.is_on:
            return []
        members = self._membership.all()
        gone = self._membership.volunteers_among(each.peer for each in members if not each.connected)
        counts = ((each, unmerged_tokens(each, self._ledger.num_elements)) for each in members if each.peer not in gone)
        missing = [tokens for member, tokens in counts if tokens >= member.batch > 0]
        if not missing:
            return []
        share = sum(missing) / (sum(missing) + self._ledger.tokens_total())
        self.missing = MissingWork(share, len(missing))
        return [Note("closing", Why.WORK_MISSING(share, len(missing)), "warning")]

    def greeted(self, peer: PeerId) -> None:
        """Review at once, so that a learner has its limit before its first step."""
        if self._membership[peer].trains:
            self._reviewed_at = None

    def advance(self, now: MonoMs, *, is_ending: bool) -> list[Effect]:
        """Review the limits and the closing rounds if that is due. `is_ending` means that the stop rule holds."""
        if not self.is_on:
            return []
        is_urgent = self._sweep is not None or self._membership.num_waiting > 0
        gap_ms = len(self._membership) // MEMBERS_PER_MS if is_urgent else PROGRESS_MS
        must_begin = self._sweep is None and (is_ending or self._last_commit_is_due(now))
        if self._reviewed_at is not None and now < self._reviewed_at + gap_ms and not must_begin:
            self.deadline = MonoMs(self._reviewed_at + gap_ms) if is_urgent else self._next_deadline(now)
            return []
        self._reviewed_at = now
        effects = self._review(now, is_ending=is_ending)
        self.deadline = self._next_deadline(now)
        return effects

    def _next_deadline(self, now: MonoMs) -> MonoMs | None:
        needs_reviews = self.is_under_way if self.has_begun else self._membership.num_waiting > 0
        if needs_reviews:
            return MonoMs(now + PROGRESS_MS)
        return self._last_commit_at(now)

    def _review(self, now: MonoMs, *, is_ending: bool) -> list[Effect]:
        learners = [member for member in self._membership.connected() if member.trains]
        self._absent -= {member.peer for member in learners if member.step_time_us > 0 or member.step == 0}
        if now >= self._absent_until:
            self._absent.clear()
        limit_ms = self._time_limit_ms(learners)
        expected = [member for member in learners if self._is_expected(member, limit_ms, now)]
        effects: list[Effect] = []
        if self._sweep is None and (is_ending or self._is_trained(learners, expected, now)):
            self._sweep = _ClosingSweep(now, now, self._fragments_to_close())
        if self._sweep is not None:
            stops = [each for member in learners for each in self._send_limit(member, STOP, now)]
            effects = self._advance_sweep(self._sweep, expected, limit_ms, now)
            if self._sweep.fragments or is_ending:
                return stops + effects
            self._sweep = None
            self._num_early += 1
            self._tokens_at_resume = sum(member.tokens for member in learners)
            expected = [member for member in expected if not member.missed_closing]
            effects.append(Note("closing", Why.CLOSED_EARLY()))
        return effects + self._set_limits(learners, expected, now)

    # -- when to close --------------------------------------------------------------------------------------------

    @property
    def _lease_ms(self) -> int:
        return round(self._rounds.rules.election.lease_seconds * 1000)

    @property
    def _closes_early(self) -> bool:
        """Whether the closing rounds may begin before the stop rule holds."""
        return self.is_on and self._num_early < EARLY_CLOSINGS_MAX

    def _time_limit_ms(self, learners: list[Member]) -> int:
        codec = self._rounds.rules.codec_up
        num_bytes = round(sum(self._ledger.num_elements) * typical_bits(codec.name, codec.density) / 8)
        rates = [member.upload_bytes_per_s for member in learners if member.upload_bytes_per_s > 0]
        upload_ms = 1000 * num_bytes // max(UPLOAD_BYTES_PER_S_MIN, median_low(rates or [0]))
        step_ms = (self._membership.pace_us() or 0) // 1000
        return LIMIT_LEASES * self._lease_ms + LIMIT_STEPS * step_ms + LIMIT_UPLOADS * upload_ms

    def _bound_ms(self, sweep: _ClosingSweep, expected: list[Member], limit_ms: int) -> float:
        """Return for how long the closing rounds wait at most, even if bytes keep moving."""
        num_bytes = sum(self._ledger.num_elements) * typical_bits(CLOSING_CODEC.name, CLOSING_CODEC.density) / 8
        upload_ms = transfer_ms(num_bytes, [member.upload_bytes_per_s for member in expected])
        download_ms = transfer_ms(num_bytes, [member.download_bytes_per_s for member in expected])
        bound_ms = limit_ms + BOUND_TRANSFERS * (upload_ms + download_ms)
        return max(bound_ms, MAJORITY_BOUND_MS) if 2 * len(sweep.debtors) >= len(expected) else bound_ms

    def _is_expected(self, member: Member, limit_ms: int, now: MonoMs) -> bool:
        """Return whether a learner can be expected to deliver its work within the time limit."""
        if member.step_time_us == 0 or member.missed_closing or self._membership.standings.is_suspect(member.peer):
            return False
        steps = member.step - member.delivered_step
        has_missed_rounds = steps > GIVE_UP_INTERVALS * self._rounds.rules.sync.interval_steps
        is_uploading = self._inbox.uploading(member.peer) is not None
        if has_missed_rounds and steps * member.step_time_us > 1000 * limit_ms and not is_uploading:
            return False
        if member.is_waiting or member.is_evaluating or not member.is_active:
            return True
        is_fast_enough = 2 * member.step_time_us <= 1000 * limit_ms
        return is_fast_enough and now - member.last_seen_at < limit_ms

    def _has_budget(self, learners: list[Member]) -> bool:
        """Return whether learners get limits. Too few for a quorum get none, since their work could not be merged."""
        rules = self._rounds.rules
        return self._closes_early and rules.stop.tokens > 0 and len(learners) >= rules.sync.quorum

    def _remaining_tokens(self, expected: list[Member]) -> int:
        return self._rounds.rules.stop.tokens - trained_tokens(self._ledger, self._inbox, expected)

    def _tokens_to_divide(self, expected: list[Member]) -> int:
        """Limits count from the learners' reports, so work that was merged ahead of those is still part of them.

        A limit that is too low is raised once it is reached, but by then the learner has hurried its schedule.
        """
        rules = self._rounds.rules
        remaining = self._remaining_tokens(expected)
        if remaining <= 0 or not schedules_end_at_limits(rules):
            return remaining
        return remaining + sum(merged_unreported_tokens(member, self._ledger.num_elements) for member in expected)

    def _is_trained(self, learners: list[Member], expected: list[Member], now: MonoMs) -> bool:
        """Return whether merging the work trained so far would satisfy the stop rule."""
        if sum(member.tokens for member in learners) == self._tokens_at_resume:
            return False
        return self._last_commit_is_due(now) or (self._has_budget(learners) and self._remaining_tokens(expected) <= 0)

    def _commits_left(self) -> int | None:
        """Return the commits that the stop rule allows beyond the open rounds, or None if it sets no limit."""
        limit = self._rounds.rules.stop.commits
        return limit - self._ledger.num_commits - len(self._rounds) if limit else None

    def _last_commit_at(self, now: MonoMs) -> MonoMs | None:
        """Return when the schedule would open the last round that a limit on commits allows, once that is known."""
        left = self._commits_left()
        if not left or left < 0 or not self.reserves_commits or len(self._rounds):
            return None
        wait_ms = self._rounds.ms_until_due(left)
        return None if wait_ms is None else MonoMs(now + wait_ms)

    def _last_commit_is_due(self, now: MonoMs) -> bool:
        at = self._last_commit_at(now)
        return at is not None and at <= now and self._membership.num_live(now) > 0

    def _fragments_to_close(self) -> list[FragmentId]:
        """Return the fragments that get a closing round: all, or as many as a limit on commits allows."""
        heads = self._ledger.heads
        fragments = sorted(map(FragmentId, range(len(heads))), key=lambda p: (heads[p].version, self._rounds.due(p)))
        limit = self._rounds.rules.stop.commits
        if limit == 0 or limit < self._ledger.num_commits:  # an amendment can lower the limit below the commits made
            return fragments
        return fragments[: max(0, limit - self._ledger.num_commits - self._rounds.num_merging())]

    # -- limits ---------------------------------------------------------------------------------------------------

    def _set_limits(self, learners: list[Member], expected: list[Member], now: MonoMs) -> list[Effect]:
        cadence = self._membership.cadence
        limits: dict[PeerId, int] = {}
        if cadence is not None and self._has_budget(learners):
            limits = divide(self._tokens_to_divide(expected), learners, expected, cadence, now)
            limits = within_leads(limits, learners, cadence, self._rounds.rules)
        if self._absent:  # their work may complete the budget, so a learner that has reached its limit keeps it
            learners = [member for member in learners if not _may_wait(member)]
        sends = (self._send_limit(member, TrainingLimit(tokens=limits.get(member.peer)), now) for member in learners)
        return [effect for each in sends for effect in each]

    def _send_limit(self, member: Member, limit: TrainingLimit, now: MonoMs) -> list[Effect]:
        """Send a limit if it differs enough from the last one. Repeating it makes a held learner retry its uploads."""
        is_held = limit.is_closing or member.is_waiting
        is_repeat_due = is_held and now - member.limit_sent_at >= PROGRESS_MS
        if not (is_repeat_due or _differs(member, limit)):
            return []
        member.limit = limit
        member.limit_sent_at = now
        return [Send(member.peer, self._ledger.branch, self._ledger.term, limit)]

    # -- the closing rounds ---------------------------------------------------------------------------------------

    def _advance_sweep(self, sweep: _ClosingSweep, expected: list[Member], limit_ms: int, now: MonoMs) -> list[Effect]:
        effects: list[Effect] = []
        waited_ms = now - sweep.began_at
        if sweep.fragments and not sweep.time_is_up and waited_ms >= limit_ms:
            is_silent = now - sweep.moved_at >= limit_ms
            if is_silent or waited_ms >= self._bound_ms(sweep, expected, limit_ms):
                sweep.time_is_up = True
                effects += self._give_up(sweep, sweep.moved_at - sweep.began_at + limit_ms if is_silent else waited_ms)
        sweep.debtors = set()
        for fragment in list(sweep.fragments):
            effects += self._advance_fragment(sweep, fragment, expected, now)
        return effects

    def _give_up(self, sweep: _ClosingSweep, limit_ms: int) -> list[Effect]:
        late = [member for peer in sorted(sweep.debtors) if (member := self._membership.get(peer)) is not None]
        for member in late:
            member.missed_closing = True
        return [Note("closing", Why.CLOSING_MISSED(member.peer, limit_ms / 1000), "warning") for member in late]

    def _advance_fragment(
        self, sweep: _ClosingSweep, fragment: FragmentId, expected: list[Member], now: MonoMs
    ) -> list[Effect]:
        round_ = self._rounds.get(fragment)
        if round_ is not None and round_.closing is not None:
            return []
        is_committed = self._ledger.heads[fragment].version >= sweep.closed.get(fragment, NEVER)
        retry_at = None if round_ is None else round_.retry_at
        if is_committed or (sweep.time_is_up and retry_at is not None):
            sweep.fragments.remove(fragment)
            return []
        effects: list[Effect] = []
        if not sweep.time_is_up:
            effects += self._refuse_outdated(fragment, expected)
            debtors = {member.peer for member in expected if self._owes(member, fragment)} | self._absent
            sweep.debtors |= debtors
            if debtors:
                return effects + self._rounds.open_last(fragment, now)
        is_busy = self._rounds.num_merging() >= self._rounds.rules.sync.rounds_in_flight_max
        if is_busy or (retry_at is not None and now < retry_at):
            return effects
        closing_effects, is_merging = self._rounds.close_last(fragment, now)
        if is_merging:
            sweep.closed[fragment] = Version(self._ledger.heads[fragment].version + 1)
        else:
            sweep.fragments.remove(fragment)
        return effects + closing_effects

    def _refuse_outdated(self, fragment: FragmentId, expected: list[Member]) -> list[Effect]:
        """Refuse the deltas that lack a stopped learner's last steps. It then submits one delta with all its work."""
        items = self._inbox.of_fragment(fragment)
        effects: list[Effect] = []
        for member in expected:
            item = items.get(member.peer)
            if item is not None and member.owed is not None and item.contribution.id.last_step < member.step:
                effects += self._inbox.refuse(item, Why.SUPERSEDED())
        return effects

    def _owes(self, member: Member, fragment: FragmentId) -> bool:
        item = self._inbox.of_fragment(fragment).get(member.peer)
        if member.owed is None:
            return True  # it has not stopped yet
        if item is not None:
            return not item.ready
        is_merged = self._ledger.merged_until.get((member.peer, fragment), 0) >= member.step
        return fragment in member.owed and not is_merged


def _may_wait(member: Member) -> bool:
    """Return whether a learner waits at a limit, or has trained and not yet said whether it does."""
    return member.is_waiting or (member.backlog is None and member.step > 0)


def _differs(member: Member, limit: TrainingLimit) -> bool:
    """Return whether a limit is worth sending in place of the learner's last one."""
    last = member.limit or NO_LIMIT  # one from an earlier syncer is replaced when the learner reaches it
    if last.tokens is None or limit.tokens is None or last.is_closing or limit.is_closing:
        return limit != last
    distance = limit.tokens - member.tokens
    steps_per_report = max(1, 1000 * PROGRESS_MS // max(1, member.step_time_us))
    is_near = distance < EXACT_REPORTS * steps_per_report * member.batch
    change = abs(limit.tokens - last.tokens)
    return change > 0 if is_near else CHANGE_DIVISOR * change > distance
