"""Watch a syncer's learners, and propose a new plan when the current one no longer suits them.

A plan for a larger fleet is proposed at once, because a short run has no steps to waste. So is a schedule for slower
links, because updates would pile up. Any other change must be wanted for a while, so that the plan does not oscillate.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from statistics import fmean, median_high, median_low

from geo_diloco.manifest import MonoMs, PeerId, RunRules, Term
from geo_diloco.planning.rules.budget import SETTLE_MS
from geo_diloco.planning.rules.kind import RunKind
from geo_diloco.planning.rules.kinds import kind_of
from geo_diloco.planning.rules.links import FleetLinks
from geo_diloco.planning.rules.schedule import Job, Schedule, best_schedule, schedule_with
from geo_diloco.planning.rules.sharing import manifest_plan, with_resting
from geo_diloco.protocol.events import PlanProposed
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.protocol.plan import FleetPlan, keeps_last_plan, rules_with_plan
from geo_diloco.protocol.syncer.fleet import FleetView, LearnerView
from geo_diloco.protocol.syncer.pacing import SWEEP_COMMITS_MIN

REVIEW_MS = 500
SPEED_FACTOR = 4
"""A learner's speed counts for at most this many times the median's."""
SPEED_SMOOTHING = 0.1
"""The weight of the newest report in a learner's speed, at each review."""
STEP_SAMPLES = 16
RECENT_STEP_SAMPLES = 4
OWN_BATCHES_MAX = 64
"""In a larger fleet, all learners take steps of one size."""
LENGTHEN_ABOVE = 1.25
SHORTEN_BELOW = 0.7
"""The interval changes only if the wanted one is outside these multiples of it."""
CODEC_GAIN = 0.9
"""The codecs change only if that lowers the schedule's cost to this fraction."""
PATIENCE_MAX = 64
"""The most sweeps for which more traffic must be wanted. The number doubles whenever such a change had to be undone."""


class Tuner:
    """Call `review` whenever `is_due` holds after an event, and give its result to the core."""

    def __init__(self, core: PeerMachine) -> None:
        self._core = core
        self._term: _TermTuner | None = None
        self._review_at = MonoMs(0)
        self._greetings = 0

    def is_due(self, now: MonoMs) -> bool:
        """A new learner prompts a review, so that its first step has the right size."""
        greetings = self._core.greetings_to_plan_for
        if greetings is None:
            return False
        is_small = self._term is None or self._term.num_learners < OWN_BATCHES_MAX
        return now >= self._review_at or (is_small and greetings != self._greetings)

    def review(self, now: MonoMs) -> PlanProposed | None:
        fleet = self._core.fleet(now)
        if fleet is None:
            return None
        self._review_at = MonoMs(now + REVIEW_MS)
        self._greetings = self._core.greetings_to_plan_for or 0
        if self._term is None or self._term.number != fleet.term:
            self._term = _TermTuner(fleet, now)
        plan = self._term.plan(fleet, now)
        proposal = PlanProposed(fleet.term, plan, self._term.is_at_servers)
        is_new = plan != _current(fleet) or (fleet.plan is not None and proposal.is_at_servers != fleet.is_at_servers)
        return proposal if is_new else None

    def take_rate_note(self) -> str:
        """Return why the last proposal begins to move the learning rate, or "" if there is nothing new to tell."""
        if self._term is None:
            return ""
        note = self._term.keeper.rate_note
        self._term.keeper.rate_note = ""
        return note


class _TermTuner:
    """Remembers the measurements and the pending changes of one term."""

    def __init__(self, fleet: FleetView, now: MonoMs) -> None:
        self.number: Term = fleet.term
        self.is_at_servers = False
        self._settled_at = now + _lease_ms(fleet.rules)
        """Before this time, learners of the previous term may still be on their way."""
        self._outdated_since: MonoMs | None = None
        self._cut_off_at: MonoMs | None = None
        self._speeds: dict[PeerId, float] = {}
        self._step_tokens: deque[int] = deque(maxlen=STEP_SAMPLES)
        """The median learner's tokens per step, at the last reviews."""
        self._planned_for: frozenset[PeerId] = frozenset()
        self._patience = _Patience()
        self._sweep = 0
        self._interval_max = inf
        kind = kind_of(fleet.rules)
        self.keeper = kind.keeper(kind.with_horizon(fleet), MonoMs(self._settled_at))

    @property
    def num_learners(self) -> int:
        return len(self._planned_for)

    def plan(self, fleet: FleetView, now: MonoMs) -> FleetPlan:
        fleet = kind_of(fleet.rules).with_horizon(fleet)
        current = _current(fleet)
        rules = fleet.rules
        kind = kind_of(rules)
        learners = [each for each in fleet.learners if each.is_expected]
        if (sized := kind.with_workload(current, fleet)) != current:
            return _with_first_interval(sized, kind_of(rules_with_plan(rules, sized)), fleet, max(1, len(learners)))
        self.keeper.observe(fleet)
        if not learners or rules.adaptive is None or keeps_last_plan(rules):
            return with_resting(current, ())
        if (last := kind.last_plan(current, fleet, len(learners))) is not None:
            return last
        if kind.awaits_return and self._awaits_return(fleet, learners, now):
            return current
        told_to_rest = current.resting
        resting = [each for each in fleet.learners if each.peer in told_to_rest and not each.is_expected]
        speeds = self._measure_speeds(learners, resting)
        plan = self._fitted(kind, fleet, learners, {each.peer: speeds[each.peer] for each in learners}, now)
        recent = list(self._step_tokens)[-RECENT_STEP_SAMPLES:] or [kind.planned_tokens(plan)]
        step_tokens = min(recent)  # learners time a few larger steps
        return self.keeper.plan(plan, fleet, speeds, step_tokens, now)

    def _awaits_return(self, fleet: FleetView, learners: Sequence[LearnerView], now: MonoMs) -> bool:
        """Keep the plan for a lease if half of its learners vanish at once, as when the syncer's machine has slept.

        They return one by one, and a plan for the first would count the work of all as one machine's.
        """
        planned = self._planned_for - _current(fleet).resting
        missing = planned.difference(each.peer for each in learners)
        if not missing:
            self._cut_off_at = None
        elif self._cut_off_at is None and 2 * len(missing) >= len(planned):
            self._cut_off_at = now
        return self._cut_off_at is not None and now < self._cut_off_at + _lease_ms(fleet.rules)

    def _fitted(
        self,
        kind: RunKind,
        fleet: FleetView,
        learners: Sequence[LearnerView],
        speeds: Mapping[PeerId, float],
        now: MonoMs,
    ) -> FleetPlan:
        """Return the plan with the learners' steps, and with the schedule that their links carry."""
        current = _current(fleet)
        self._step_tokens.append(median_low(each.step_tokens or kind.planned_tokens(current) for each in learners))
        wanted = kind.fitted(speeds, current, is_sticky=speeds.keys() == self._planned_for, timing=fleet.timing)
        if self._is_step_due(kind, wanted, fleet, len(learners), now):
            self._planned_for = frozenset(speeds)
            self._step_tokens.clear()
            return _with_first_interval(wanted, kind, fleet, len(learners))
        if wanted == current:
            self._planned_for = frozenset(speeds)
        return self._with_schedule(kind, current, fleet, learners)

    def _measure_speeds(self, learners: Sequence[LearnerView], resting: Sequence[LearnerView]) -> dict[PeerId, float]:
        """Return each learner's speed as a multiple of the median. It is 1 until the learner has delivered work."""
        speeds: dict[PeerId, float] = {}
        for each in learners:
            if each.proven_rate:
                before = self._speeds.get(each.peer, each.proven_rate)
                speeds[each.peer] = before + SPEED_SMOOTHING * (each.proven_rate - before)
        usual = median_low(speeds.values() or [1.0])
        speeds |= {each.peer: self._speeds[each.peer] for each in resting if each.peer in self._speeds}
        self._speeds = speeds
        is_compared = len(learners) <= OWN_BATCHES_MAX
        return {
            each.peer: min(SPEED_FACTOR, speeds.get(each.peer, usual) / usual) if is_compared else 1.0
            for each in (*learners, *resting)
        }

    def _is_step_due(self, kind: RunKind, wanted: FleetPlan, fleet: FleetView, num_learners: int, now: MonoMs) -> bool:
        current = _current(fleet)
        if wanted == current:
            self._outdated_since = None
            return False
        if self._outdated_since is None:
            self._outdated_since = now
        knows_fleet = bool(self._planned_for) or fleet.plan is None
        has_grown = num_learners > len(self._planned_for) if knows_fleet else kind.is_for_more(wanted, current)
        has_settled = now >= max(self._settled_at, self._outdated_since + SETTLE_MS)
        if has_grown or has_settled:
            self._outdated_since = None
        return has_grown or has_settled

    def _with_schedule(
        self, kind: RunKind, plan: FleetPlan, fleet: FleetView, learners: Sequence[LearnerView]
    ) -> FleetPlan:
        links = _links(fleet, learners)
        if not fleet.pace_us or links is None:
            return plan
        job = kind.job(
            plan,
            learners=self.keeper.learners(len(learners)),
            num_elements=fleet.num_elements,
            step_s=fleet.pace_us / 1e6,
            step_tokens=round(fmean(self._step_tokens)),
            progress=fleet.progress,
            timing=fleet.timing,
        )
        job = replace(job, merge_s=fleet.merge_ms / 1000 * job.num_fragments / fleet.num_servers)
        sweeps = fleet.num_commits / max(SWEEP_COMMITS_MIN, job.num_fragments)
        wanted = _steady_choice(job, links, plan)
        wanted = self._with_bounded_growth(wanted, kind.growth_max * plan.interval_steps, sweeps)
        planned = kind.with_schedule(plan, wanted)
        is_sparser = planned.is_sparse_up > plan.is_sparse_up or planned.is_sparse_down > plan.is_sparse_down
        is_denser = planned.is_sparse_up < plan.is_sparse_up or planned.is_sparse_down < plan.is_sparse_down
        is_longer = planned.interval_steps > LENGTHEN_ABOVE * plan.interval_steps
        is_shorter = planned.interval_steps < SHORTEN_BELOW * plan.interval_steps
        is_back_to_manifest = planned.interval_limit == "manifest" and planned.interval_steps != plan.interval_steps
        was_for_fewer = plan.interval_limit == "overhead" and plan.interval_steps > job.overhead_steps_max
        if is_sparser or (is_longer and not is_denser):
            self._patience.traffic_lowered()
        elif is_shorter and was_for_fewer:
            return planned
        elif not self._patience.allows(is_denser or is_shorter or is_back_to_manifest, sweeps):
            if planned.interval_limit == plan.interval_limit:
                self.is_at_servers = wanted.is_at_servers
            return plan
        self.is_at_servers = wanted.is_at_servers
        return planned

    def _with_bounded_growth(self, wanted: Schedule, next_max: float, sweeps: float) -> Schedule:
        """Let one stalled transfer cost few merges. The first sweep may show any rate."""
        if int(sweeps) != self._sweep:
            self._sweep = int(sweeps)
            self._interval_max = next_max
        if wanted.interval_steps <= self._interval_max:
            return wanted
        return wanted._replace(interval_steps=round(self._interval_max))


class _Patience:
    """Decides when the plan may put more traffic on the links."""

    def __init__(self) -> None:
        self._sweeps = 1
        self._wanted_since: float | None = None
        self._has_raised = False

    def allows(self, is_wanted: bool, now_sweeps: float) -> bool:
        if not is_wanted:
            self._wanted_since = None
            return False
        if self._wanted_since is None:
            self._wanted_since = now_sweeps
        if now_sweeps - self._wanted_since < self._sweeps:
            return False
        self._wanted_since = None
        self._has_raised = True
        return True

    def traffic_lowered(self) -> None:
        if self._has_raised:
            self._sweeps = min(PATIENCE_MAX, 2 * self._sweeps)
        self._wanted_since = None
        self._has_raised = False


def _lease_ms(rules: RunRules) -> int:
    return round(1000 * rules.election.lease_seconds)


def _current(fleet: FleetView) -> FleetPlan:
    return fleet.plan or manifest_plan(fleet.rules)


def _links(fleet: FleetView, learners: Sequence[LearnerView]) -> FleetLinks | None:
    """Return the measured links, or None until half of the learners have uploaded.

    An upload's rate stands in for the first download's, since dense updates would pile up until that one has ended.
    Updates that are smaller than is typical count as a faster link.
    """
    if 2 * sum(each.upload_bytes_per_s > 0 for each in learners) < len(learners):
        return None
    return FleetLinks.measured(
        [each.upload_bytes_per_s * fleet.num_servers or inf for each in learners],
        [each.download_bytes_per_s / fleet.update_share or each.upload_bytes_per_s or inf for each in learners],
        median_high(each.round_trip_ms for each in learners) / 1000,
    )


def _steady_choice(job: Job, links: FleetLinks, plan: FleetPlan) -> Schedule:
    """Return the best schedule, or the one with the plan's codecs if that is nearly as good."""
    kept = schedule_with(job, links, *job.codecs(plan))
    best = best_schedule(job, links)
    return best if best.cost <= CODEC_GAIN * kept.cost else kept


def _with_first_interval(plan: FleetPlan, kind: RunKind, fleet: FleetView, learners: int) -> FleetPlan:
    """Give the plan the kind's first schedule, unless the links have been measured."""
    is_measured = fleet.num_commits or any(each.upload_bytes_per_s for each in fleet.learners)
    if is_measured or kind.rules.adaptive is None:
        return plan
    job = kind.job(plan, learners=learners, num_elements=fleet.num_elements, step_s=1.0, step_tokens=0)
    return kind.with_schedule(plan, kind.first_schedule(job, learners))
