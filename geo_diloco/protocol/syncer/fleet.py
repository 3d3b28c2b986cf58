"""Show the learners to whoever plans the run. No tape records a reading, so it must not change the core."""

from __future__ import annotations

from dataclasses import dataclass

from geo_diloco.manifest import MonoMs, PeerId, RunRules, Term
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.plan import DeclaredWork, FleetPlan
from geo_diloco.protocol.syncer.membership import AWAY_MS, Member, Membership
from geo_diloco.protocol.syncer.pacing import Pacer
from geo_diloco.protocol.syncer.tally import GIVE_UP_INTERVALS
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming


@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerView:
    """A connected learner that is not suspect. A number that is unknown is 0."""

    peer: PeerId
    is_expected: bool
    """Whether its work can be expected. One that only claims to train stops counting."""
    step_tokens: int
    proven_rate: int
    """Its speed, once it has delivered work."""
    upload_bytes_per_s: int
    download_bytes_per_s: int
    round_trip_ms: int
    workload: DeclaredWork | None


@dataclass(frozen=True, kw_only=True, slots=True)
class FleetView:
    """A running run as its syncer sees it."""

    term: Term
    rules: RunRules
    plan: FleetPlan | None
    is_at_servers: bool
    """What the last proposal said of the limit on the interval."""
    learners: tuple[LearnerView, ...]
    has_begun: bool
    progress: float
    num_commits: int
    num_elements: int
    pace_us: int | None
    merge_ms: int
    """The median time of the latest merges."""
    update_share: float
    """The size of the latest updates, as a fraction of what is typical for their codec."""
    num_servers: float
    merged_tokens: int = 0
    unmerged_tokens: int = 0
    """The work that the connected learners have reported and that `progress` lacks."""
    timing: MergeTiming = ON_TIME
    latest_commits: tuple[Commit, ...] = ()
    """The last few of this term, oldest first."""


def learner_views(membership: Membership, pacer: Pacer, rules: RunRules, now: MonoMs) -> tuple[LearnerView, ...]:
    cadence = membership.cadence
    views = []
    for member in membership.connected():
        if not member.trains or membership.standings.is_suspect(member.peer):
            continue
        has_delivered = member.delivery_ms is not None and member.step_time_us > 0
        view = LearnerView(
            peer=member.peer,
            is_expected=_is_expected(member, membership, rules, now),
            step_tokens=member.batch,
            proven_rate=cadence.rate(member.pace) if cadence is not None and has_delivered else 0,
            upload_bytes_per_s=member.upload_bytes_per_s,
            download_bytes_per_s=member.download_bytes_per_s,
            round_trip_ms=pacer.round_trip_ms(member.peer),
            workload=member.workload,
        )
        views.append(view)
    return tuple(views)


def _is_expected(member: Member, membership: Membership, rules: RunRules, now: MonoMs) -> bool:
    if rules.script is not None and not (member.step_time_us and membership.is_awaited(member.peer)):
        return False  # it has hardly any weight, so its momentum would only amplify the others' work
    is_loading = member.is_active and member.step_time_us == 0 and now - member.last_seen_at < AWAY_MS
    delivers = member.missed_rounds <= GIVE_UP_INTERVALS * rules.sync.num_fragments
    return (member.live(now) or is_loading) and delivers
