"""Count the tokens that are trained but not merged, and divide the rest of the budget among the learners.

Each learner gets a limit on its cumulative tokens, at which it waits. The rest is divided by speed, so the learners
reach their limits together. It is divided again as they report, join and leave.

Learners that are cut off all learn the same things, and the mean of their work is worth little more than one's. So a
limit lies at most a *lead* beyond the learner's last report, and an outage cannot use up the budget.
"""

from __future__ import annotations

from collections.abc import Sequence

from geo_diloco.manifest import MonoMs, PeerId, RunRules
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.schedule import PROGRESS_MS, progress_every_ms
from geo_diloco.protocol.syncer.cadence import Cadence
from geo_diloco.protocol.syncer.inbox import COUNT_MAX, Inbox
from geo_diloco.protocol.syncer.membership import Member

IDLE_MS = 2 * PROGRESS_MS
"""A learner that has waited this long gets one more step, so that a false claim of speed cannot stall the others."""
RATE_MS = 1_000_000
"""The time over which `Cadence.rate` counts tokens."""
LEAD_DIVISOR = 25
"""The leads of all learners add up to the budget over this number."""
LEAD_REPORTS = 3
"""A lead lasts for at least this many reports and one sync interval, so that a connected learner does not reach it."""


def trained_tokens(ledger: Ledger, inbox: Inbox, reporting: Sequence[Member]) -> int:
    """Return the tokens that the run will have merged once the work trained so far is in.

    The `reporting` learners state their unmerged work. For all others, only valid contributions count.
    """
    sizes = ledger.num_elements
    peers = {member.peer for member in reporting}
    weighted = sum(
        sizes[item.contribution.id.fragment] * item.contribution.tokens_unmerged
        for item in inbox.ready()
        if item.contribution.id.peer not in peers
    )
    reported = sum(unmerged_tokens(member, sizes) for member in reporting)
    return ledger.tokens_total() + reported + weighted // max(1, sum(sizes))


def unmerged_tokens(member: Member, sizes: Sequence[int]) -> int:
    """Return a learner's backlog, less the commits that it had not seen when it reported."""
    return max(0, _backlog_balance(member, sizes))


def merged_unreported_tokens(member: Member, sizes: Sequence[int]) -> int:
    """Return the tokens by which a learner's merged work has overtaken its last report."""
    return max(0, -_backlog_balance(member, sizes))


def _backlog_balance(member: Member, sizes: Sequence[int]) -> int:
    if member.backlog is None:
        return 0
    merged = sum(sizes[each.fragment] * each.tokens for each in member.merges if each.seq > member.backlog.seq)
    return member.backlog.tokens - merged // max(1, sum(sizes))


def divide(
    remaining: int, learners: Sequence[Member], reporting: Sequence[Member], cadence: Cadence, now: MonoMs
) -> dict[PeerId, int]:
    """Return each learner's limit, given the `remaining` tokens that nobody has reported yet.

    A learner that is starting, paused or silent gets an equal part that is not taken from the others, since it may
    never train it. Its first report leads to a new division.
    """
    rates = {member.peer: cadence.rate(member.pace) for member in reporting if member.live(now)}
    reached = {member.peer: _tokens_by_now(member, rates.get(member.peer, 0), now) for member in learners}
    unreported = sum(reached[member.peer] - member.tokens for member in learners)
    free = max(0, remaining - unreported)
    total_rate = sum(rates.values())
    limits: dict[PeerId, int] = {}
    for member in learners:
        rate = rates.get(member.peer)
        part = -(-free // len(learners)) if rate is None else -(-free * rate // total_rate)
        has_idled = member.is_waiting and now - member.last_seen_at >= IDLE_MS
        needs_step = has_idled or remaining <= 0
        limit = reached[member.peer] + max(part, int(needs_step))
        limits[member.peer] = min(limit, COUNT_MAX)  # a false count must not exceed the wire's range
    return limits


def schedules_end_at_limits(rules: RunRules) -> bool:
    """Return whether each learner spreads its schedule up to its limit, as in a script run or a cooldown."""
    return rules.script is not None or rules.cooldown.cooldown_from > 0


def within_leads(
    limits: dict[PeerId, int], learners: Sequence[Member], cadence: Cadence, rules: RunRules
) -> dict[PeerId, int]:
    """Lower each limit to the end of the learner's lead.

    One learner loses nothing by training alone. A limit at which a schedule ends must be the end of the learner's part.
    """
    rates = {member.peer: cadence.rate(member.pace) for member in learners if member.step_time_us > 0}
    if len(rates) < 2 or schedules_end_at_limits(rules):
        return limits
    interval_ms = rules.sync.interval_steps * (cadence.step_us or 0) // 1000
    shortest_ms = max(interval_ms, LEAD_REPORTS * progress_every_ms(learners=len(learners)))
    run_ms = rules.stop.tokens * RATE_MS // sum(rates.values())
    lead_ms = max(shortest_ms, run_ms // LEAD_DIVISOR)
    ends = {
        member.peer: member.tokens + max(LEAD_REPORTS * member.batch, rates[member.peer] * lead_ms // RATE_MS, 1)
        for member in learners
        if member.peer in rates
    }
    return {peer: min(limit, ends.get(peer, limit)) for peer, limit in limits.items()}


def _tokens_by_now(member: Member, rate: int, now: MonoMs) -> int:
    """Estimate a learner's tokens from its last report. Dividing by old reports would give the same tokens twice."""
    if member.is_waiting:
        return member.tokens
    estimate = member.tokens + rate * (now - member.last_seen_at) // RATE_MS
    limit = None if member.limit is None else member.limit.tokens
    return estimate if limit is None else max(member.tokens, min(estimate, limit))
