"""What the tuner and `init` ask of a kind of run. `kinds.py` selects the kind."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import replace
from math import inf
from typing import ClassVar

from geo_diloco.manifest import AdaptiveSpec, CodecSpec, MonoMs, PeerId, RunRules
from geo_diloco.planning.rules.schedule import LOAD_MAX, USUAL_SPARSE_COSTS, Job, Schedule, SparseCosts
from geo_diloco.planning.rules.sharing import INTERVAL_MIN, MERGES_ENOUGH, STEPS_ENOUGH, total_steps
from geo_diloco.protocol.plan import PLANNED_CODEC, FleetPlan
from geo_diloco.protocol.syncer.fleet import FleetView
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming


class Keeper:
    """Remembers, for one term, what a kind of run plans beyond the step and the schedule. This one plans nothing."""

    rate_note = ""
    """Why the learning rate is moving, if the owner should be told."""

    def observe(self, fleet: FleetView) -> None:
        """Look at the fleet at each review, even if the plan is not to change."""

    def learners(self, present: int) -> int:
        """Return the number of learners for which the schedule is chosen."""
        return present

    def plan(
        self, plan: FleetPlan, fleet: FleetView, speeds: Mapping[PeerId, float], step_tokens: int, now: MonoMs
    ) -> FleetPlan:
        """`speeds` are those of the learners that train, and of those that rest. `step_tokens` is a median one's."""
        return plan


class RunKind(ABC):
    """The planning rules of one kind of run, for the rules that are in force."""

    sparse_costs: ClassVar[SparseCosts] = USUAL_SPARSE_COSTS
    upload_load_max: ClassVar[float] = LOAD_MAX
    """The largest part of the time for which uploads should keep a link busy."""
    growth_max: ClassVar[float] = inf
    """After the first sweep, the interval grows by at most this factor in each."""
    awaits_return: ClassVar[bool] = False
    """Whether the plan stays for a lease if half of the learners vanish at once."""

    def __init__(self, rules: RunRules) -> None:
        self.rules = rules
        self.adaptive = rules.adaptive or AdaptiveSpec()

    @abstractmethod
    def fitted(
        self, speeds: Mapping[PeerId, float], current: FleetPlan, *, is_sticky: bool, timing: MergeTiming = ON_TIME
    ) -> FleetPlan:
        """Return the plan for learners of these relative speeds, with the current interval and codecs."""

    def keeper(self, fleet: FleetView, settled_at: MonoMs) -> Keeper:
        """Before `settled_at`, learners of the previous term may still be on their way."""
        return Keeper()

    def with_horizon(self, fleet: FleetView) -> FleetView:
        """Return the fleet with the budget to plan for."""
        return fleet

    def with_workload(self, plan: FleetPlan, fleet: FleetView) -> FleetPlan:
        """Return the plan with what the learners have declared of their work."""
        return plan

    def last_plan(self, plan: FleetPlan, fleet: FleetView, learners: int) -> FleetPlan | None:
        """Return the plan for the last part of the run, once that has begun, if it no longer follows the fleet."""
        return None

    def is_for_more(self, wanted: FleetPlan, current: FleetPlan) -> bool:
        """Return whether the plans themselves show that the wanted one is for more learners."""
        return False

    def planned_tokens(self, plan: FleetPlan) -> int:
        """Return what the usual learner's step is taken to hold until it has reported one."""
        return self.rules.tokens_per_step

    def is_shared(self, learners: float) -> bool:
        """Return whether the step and the rates are fitted to this many learners.

        A run that adapts only to its links keeps its step and rates.
        """
        is_links_only = self.rules.adaptive is not None and self.adaptive.is_links_only
        return learners > 1 and not is_links_only

    def is_short(self, learners: float) -> bool:
        """Return whether the learners share a budget that gives each of them too few full steps."""
        return self.is_shared(learners) and total_steps(self.rules) < STEPS_ENOUGH * learners

    def first_schedule(self, job: Job, learners: int) -> Schedule:
        """Return the schedule until the links are measured. A first sweep may take much of a short run."""
        return Schedule.unmeasured(job.preferred_steps)

    def job(
        self,
        plan: FleetPlan,
        *,
        learners: int,
        num_elements: int,
        step_s: float,
        step_tokens: int,
        progress: float = 0.0,
        timing: MergeTiming = ON_TIME,
    ) -> Job:
        """Describe a run whose median learner takes steps of `step_tokens` in `step_s`. 0 tokens are not yet known."""
        rules = self.rules
        adaptive = self.adaptive
        manifest_steps = adaptive.interval_steps or rules.sync.interval_steps
        job = Job(
            num_elements=num_elements,
            num_fragments=rules.sync.num_fragments,
            step_s=step_s,
            preferred_steps=manifest_steps,
            usual_steps=manifest_steps,
            ups=(CodecSpec(name=adaptive.codec_up), PLANNED_CODEC) if adaptive.codec_up else (rules.codec_up,),
            downs=(CodecSpec(name=adaptive.codec_down), PLANNED_CODEC) if adaptive.codec_down else (rules.codec_down,),
            sparse_costs=self.sparse_costs,
            upload_load_max=self.upload_load_max,
            is_interval_fixed=adaptive.interval_steps is None,
            lets_learners_thin=bool(rules.codec_up_choices) and not adaptive.codec_up,
        )
        if not job.is_interval_fixed and self.is_short(learners):
            steps = total_steps(rules) * self.kept_steps(self._with_taken_step(plan, step_tokens), learners)
            helpful = round(min(steps / MERGES_ENOUGH, steps * (1 - progress) / 2))
            job = replace(
                job,
                preferred_steps=min(manifest_steps, max(INTERVAL_MIN, helpful)),
                usual_steps=max(manifest_steps, manifest_steps * rules.tokens_per_step // max(1, step_tokens)),
                overhead_steps_max=self._overhead_steps_max(steps, learners),
            )
        return job

    def with_schedule(self, plan: FleetPlan, schedule: Schedule) -> FleetPlan:
        plan = replace(plan, is_sparse_up=schedule.is_sparse_up, is_sparse_down=schedule.is_sparse_down)
        manifest_steps = self.adaptive.interval_steps
        if manifest_steps is None:
            return plan
        limit = schedule.limit or ("manifest" if schedule.interval_steps == manifest_steps else "budget")
        return replace(plan, interval_steps=schedule.interval_steps, interval_limit=limit)

    def kept_steps(self, plan: FleetPlan, learners: int) -> float:
        """Return each learner's steps as a fraction of those that one learner would take."""
        if self.adaptive.batch_size is None:
            return 1 / learners
        sequences = plan.batch_size * learners + sum(each.batch_size - plan.batch_size for each in plan.own_batches)
        return self.adaptive.batch_size / max(1, sequences)

    def _with_taken_step(self, plan: FleetPlan, step_tokens: int) -> FleetPlan:
        """A device or a script may take larger steps than planned."""
        taken = round((self.adaptive.batch_size or 0) * step_tokens / max(1, self.rules.tokens_per_step))
        return replace(plan, batch_size=taken, own_batches=(), own_steps=()) if taken > plan.batch_size else plan

    def _overhead_steps_max(self, steps: float, learners: int) -> float:
        """Return the longest interval that saving the learners' time justifies, if each takes so many steps."""
        return inf
