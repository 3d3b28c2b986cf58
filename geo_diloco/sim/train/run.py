"""Simulate one training run in virtual time, from founding to the last commit.

The budget is virtual time or *trained* tokens, so an arm that discards work gets no more of it. When the budget is
spent, the learners leave gracefully, their sampled work is merged, and Theta is evaluated. A run that stalls is aborted
with the reason that the syncer gives for waiting.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import Tensor, nn

from geo_diloco.common.wording import text_of
from geo_diloco.config import Fault
from geo_diloco.errors import ConfigError
from geo_diloco.learner.evaluation.heldout import Evaluator, heldout_accuracy
from geo_diloco.manifest import ElectionSpec, FragmentId, RunManifest
from geo_diloco.models.buffers import with_buffers
from geo_diloco.models.builder import build_model
from geo_diloco.numerics.fragments import gather, layout_for_run, scatter_, split_threshold
from geo_diloco.protocol.effects import Audit
from geo_diloco.runtime.outer_state import OuterState, audit_losses
from geo_diloco.sim.clock import EventQueue
from geo_diloco.sim.outages import NEVER, OutageGroup, occurrences
from geo_diloco.sim.train.budget import Budget
from geo_diloco.sim.train.disk import SimLearnerDisk
from geo_diloco.sim.train.fleet import TrainingFleet
from geo_diloco.sim.train.learner import SimLearnerParts, SimLearnerProcess
from geo_diloco.sim.train.syncer import SyncerProcess
from geo_diloco.sim.train.world import CUT_NOTICED_MS, TrainingWorld, peer_id_for
from geo_diloco.tape import TokenSummary, summarize_boots

DRAIN_MS = 10_000
"""Time after the budget is spent in which the last contributions can be merged."""
STALL_MS = 600_000
"""Time without training, beyond the fleet's longest steps and outages, after which a run counts as stalled."""
STALL_CHECK_MS = 10_000


@dataclass(frozen=True, slots=True)
class CurvePoint:
    """Theta's held-out loss after some trained tokens, in mean nats per token. None if it is not finite."""

    tokens: int
    virtual_ms: int
    heldout: float | None
    accuracy: float | None = None
    """Accuracy on the held-out images, or None for a language model."""


class LossCurve:
    """Records the held-out loss of Theta after each `1/num_points` of the budget."""

    def __init__(self, manifest: RunManifest, *, num_points: int) -> None:
        self.curve: list[CurvePoint] = []
        self._evaluator = Evaluator(manifest)
        self._budget, self._num_points = Budget.of(manifest), num_points

    def loss(self, model: nn.Module) -> float | None:
        return self._evaluator.measure(model)

    def sample(self, model: nn.Module) -> float | None:
        return self._evaluator.sample(model)

    def add_if_due(self, tokens: int, virtual_ms: int, theta: Callable[[], nn.Module]) -> None:
        """Add a point if the next one is due. The caller adds the final point with `add_point`."""
        reached = len(self.curve)
        if reached < self._num_points and self._budget.reaches(tokens, virtual_ms, part=reached, of=self._num_points):
            self.add_point(tokens, virtual_ms, theta())

    def add_point(self, tokens: int, virtual_ms: int, theta: nn.Module) -> None:
        self.curve.append(CurvePoint(tokens, virtual_ms, self.loss(theta), heldout_accuracy(theta)))


@dataclass(frozen=True, kw_only=True)
class RunOutcome:
    """The results of a simulated training run."""

    curve: tuple[CurvePoint, ...]
    """The held-out loss, from the initial weights to the last commit."""
    tokens: TokenSummary
    syncer: SyncerProcess
    effects_digest: str
    wall_s: float


def _founded(manifest: RunManifest, model: nn.Module, seed: int) -> RunManifest:
    """Complete the manifest as `start` does, for a founder that is the only elector."""
    return replace(
        manifest,
        sync=replace(manifest.sync, split_above=split_threshold(model, manifest)),
        plans_for_usual_fleet=manifest.rules().plans_for_usual_fleet,
        founder=peer_id_for("founder"),
        election=ElectionSpec(electors=1),
        nonce=f"{seed:032x}",
    )


@dataclass
class Simulation:
    """A training run on a simulated fleet. The same manifest, fleet and seed give the same run."""

    manifest: RunManifest
    fleet: TrainingFleet
    seed: int
    num_points: int = 20
    progress: Callable[[float], None] = lambda share: None
    """Called after each inner step with the share of the budget that is spent."""
    syncer: SyncerProcess = field(init=False)
    learners: list[SimLearnerProcess] = field(init=False)

    def __post_init__(self) -> None:
        torch.set_num_threads(1)  # with more threads, sums depend on the machine
        model = build_model(self.manifest.model, with_weights=True)
        self.manifest = _founded(self.manifest, model, self.seed)
        self.manifest = with_buffers(self.manifest, model)
        layout = layout_for_run(model, self.manifest)
        theta_0 = [gather(layout.tensors_of(model), layout, p) for p in range(layout.num_fragments)]
        self._model = model
        self._evaluation_model = build_model(self.manifest.model)
        self._loss_curve = LossCurve(self.manifest, num_points=self.num_points)
        self.world = TrainingWorld(
            self.manifest, layout, self.fleet, EventQueue(self.seed), on_trained=self._on_trained
        )
        self.syncer = SyncerProcess(
            self.world, theta_0, lambda outer: self._loss_curve.loss(self._with_theta(outer)), self._audit
        )
        crashing = {fault.learner - 1 for fault in self.fleet.plan.faults if fault.kind == "crash"}
        self._disks = [SimLearnerDisk(keeps_checkpoints=i in crashing) for i in range(self.fleet.num_learners)]
        self._holds = [0] * self.fleet.num_learners
        self._is_reshaping = [False] * self.fleet.num_learners
        self.learners = [self._new_learner(index) for index in range(self.fleet.num_initial_learners)]

    def _new_learner(self, index: int) -> SimLearnerProcess:
        parts = SimLearnerParts(
            peer=peer_id_for(f"learner {index}"),
            machine=self.fleet.machines[index],
            syncer=self.syncer,
            model=self._model,
            disk=self._disks[index],
        )
        return SimLearnerProcess(self.world, parts)

    def _on_trained(self, tokens: int) -> None:
        """Start the learners that are due to join, report progress and extend the loss curve."""
        while len(self.learners) < self.fleet.num_learners and tokens >= self.fleet.join_tokens[len(self.learners)]:
            self.learners.append(self._new_learner(len(self.learners)))
            self._start(len(self.learners) - 1)
        self.progress(self.world.budget.share(tokens, self.world.clock.now))
        self._loss_curve.add_if_due(tokens, self.world.clock.now, lambda: self._with_theta(self.syncer.outer))

    def _audit(self, audit: Audit, frames: list[bytes]) -> tuple[float | None, ...]:
        outer = self.syncer.outer
        model = self._with_theta(outer)
        load = partial(scatter_, tensors=outer.layout.tensors_of(model), layout=outer.layout, fragment=audit.fragment)
        measure = partial(self._loss_curve.sample, model)
        return audit_losses(audit, frames, outer.theta(audit.fragment), outer.layout, load, measure)

    def _with_theta(self, outer: OuterState) -> nn.Module:
        """Load Theta into the evaluation model, and return that model."""
        tensors = outer.layout.tensors_of(self._evaluation_model)
        for fragment in range(outer.layout.num_fragments):
            scatter_(outer.theta(FragmentId(fragment)), tensors, outer.layout, fragment)
        return self._evaluation_model

    # ---- from founding to the end

    def run(self) -> RunOutcome:
        """Run until the budget is spent. Raise `ConfigError` if training stalls before that."""
        began = time.perf_counter()
        self._on_trained(0)
        self.syncer.start()
        self._start_learners()
        self._schedule_next_fault(occurrences(self.fleet.plan.learner_faults, self.fleet.plan.repeat_s))
        for index in sorted({fault.learner - 1 for fault in self.fleet.plan.slice_faults}):
            self._track_slices(index, OutageGroup(self.fleet.plan, {index}, elastic=True, with_learners=False))
        self._spend_budget()
        trained_at = self.world.clock.now
        for learner in self.learners:
            learner.leave()
        self.world.clock.run(trained_at + DRAIN_MS)
        ended_at = max(trained_at, self.syncer.last_commit_at)
        self._loss_curve.add_point(self.world.num_tokens, ended_at, self._with_theta(self.syncer.outer))
        return RunOutcome(
            curve=tuple(self._loss_curve.curve),
            tokens=self._token_summary(),
            syncer=self.syncer,
            effects_digest=self.world.effects_digest(),
            wall_s=time.perf_counter() - began,
        )

    def _start_learners(self) -> None:
        """Start the learners so that their `Hello`s arrive in index order, which decides who gets which data share."""
        latest_ms = max(learner.machine.delay_ms for learner in self.learners)
        for index, learner in enumerate(self.learners):
            lead_ms = 3 * (latest_ms - learner.machine.delay_ms)
            self.world.clock.after(10 + index + lead_ms, partial(learner.start, founding=True))

    def _spend_budget(self) -> None:
        clock, world = self.world.clock, self.world
        tokens, trained_at, until_ms = -1, 0, 0
        stall_ms = STALL_MS + 2 * max(machine.step_ms for machine in self.fleet.machines) + self.fleet.plan.longest_ms
        if world.budget.ms:
            clock.at(world.budget.ms, lambda: None)  # makes the clock reach the budget, even if nothing else runs

        has_bad = any(machine.behaviour.is_bad for machine in self.fleet.machines)

        def done() -> bool:
            is_cut_short = has_bad and self.syncer.core.ledger.finished is not None  # inflated token claims
            return (world.is_over or is_cut_short) and all(learner.is_outside_boundary for learner in self.learners)

        while not done():
            until_ms += STALL_CHECK_MS
            clock.run(until_ms, done)
            if world.num_tokens > tokens or world.budget.ms:
                tokens, trained_at = world.num_tokens, until_ms
            elif clock.is_idle or until_ms - trained_at > stall_ms:
                waiting = self.syncer.core.status(self.syncer.local_time()).waiting
                reason = text_of(waiting[0].reason) if waiting else "the run is finished"
                raise ConfigError(
                    f"training stalled after {world.num_tokens} of {self.manifest.stop.tokens} tokens ({reason}); "
                    "use fewer tokens, a smaller quorum or a fault plan that lets learners return"
                )

    def _token_summary(self) -> TokenSummary:
        entries = [stored.entry for stored in self.syncer.chain]
        tapes = [self.world.tapes[learner.peer] for learner in self.learners]
        return summarize_boots(tapes, entries, self.world.layout.num_elements)

    def theta(self) -> Sequence[Tensor]:
        """Return the syncer's weights, one vector per fragment."""
        return [self.syncer.outer.theta(FragmentId(p)) for p in range(self.world.layout.num_fragments)]

    # ---- faults

    def _schedule_next_fault(self, upcoming: Iterator[tuple[int, int, Fault]]) -> None:
        """Schedule the next fault. Faults are scheduled one at a time, because a repeating plan never ends."""
        if (occurrence := next(upcoming, None)) is None:
            return
        begins_at, ends_at, fault = occurrence
        index, clock = fault.learner - 1, self.world.clock

        def begins() -> None:
            self._schedule_next_fault(upcoming)
            self._begin_fault(fault, index)

        clock.at(begins_at, begins)
        if ends_at != NEVER:
            clock.at(ends_at, lambda: self._end_fault(fault, index))

    def _track_slices(self, index: int, group: OutageGroup) -> None:
        """Freeze a learner of several slices (sets of chips) while it drops a failed slice or restores one."""
        now = self.world.clock.now
        group.follow(now)
        is_reshaping = group.stalled_until > now
        if is_reshaping != self._is_reshaping[index]:
            self._is_reshaping[index] = is_reshaping
            (self._hold if is_reshaping else self._release)(index)
        upcoming = [at for at in (group.next_at, group.stalled_until) if at is not None and now < at < NEVER]
        if upcoming:
            self.world.clock.at(min(upcoming), lambda: self._track_slices(index, group))

    def _begin_fault(self, fault: Fault, index: int) -> None:
        if fault.kind == "freeze":
            self._hold(index)
        if index >= len(self.learners):
            return  # the learner has not joined yet
        match fault.kind:
            case "crash":
                self.learners[index].crash()
            case "cut":
                self.world.cut.add(self.learners[index].peer)
                self.learners[index].disconnect(noticed_ms=CUT_NOTICED_MS)

    def _end_fault(self, fault: Fault, index: int) -> None:
        if fault.kind == "freeze":
            self._release(index)
        if index >= len(self.learners):
            return
        learner = self.learners[index]
        match fault.kind:
            case "crash" if not learner.is_alive and not self.world.is_over:
                self.learners[index] = self._new_learner(index)
                self._start(index)
            case "cut":
                self.world.cut.discard(learner.peer)

    def _start(self, index: int) -> None:
        self.learners[index].start()
        if self._holds[index]:
            self.learners[index].freeze()

    def _hold(self, index: int) -> None:
        """Freeze a learner for one reason. It stays frozen until each such reason has been released."""
        self._holds[index] += 1
        if self._holds[index] == 1 and index < len(self.learners):
            self.learners[index].freeze()

    def _release(self, index: int) -> None:
        self._holds[index] -= 1
        if self._holds[index] == 0 and index < len(self.learners) and self.learners[index].is_frozen:
            self.learners[index].thaw()
