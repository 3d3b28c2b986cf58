"""Simulate a learner's training thread: timed inner steps, with orders carried out between them."""

from __future__ import annotations

from collections import deque
from typing import Protocol

from geo_diloco.manifest import FragmentId
from geo_diloco.protocol.effects import Adopt, DiscardWork, Reset, StartTraining, TakeSample
from geo_diloco.protocol.events import (
    Adopted,
    Event,
    LimitLifted,
    LimitReached,
    Paused,
    SampleTaken,
    Saved,
    StepDone,
    Unpaused,
    WorkDiscarded,
)
from geo_diloco.protocol.schedule import Duty, lockstep_duties
from geo_diloco.sim.protocol.context import ProcessContext
from geo_diloco.sim.protocol.disk import Checkpoint
from geo_diloco.sim.protocol.work import PPM, StepKey, SymbolicReplica, Work

Order = TakeSample | Adopt | Reset | DiscardWork
IDLE_POLL_MS = 50


def tokens_in_step(step: int) -> int:
    """Return the tokens that an inner step trains on. The number varies, as it can in real runs."""
    return 16 + step % 3 * 8


class ReportCallback(Protocol):
    """Passes an event from the training thread to the learner's handler."""

    def __call__(self, event: Event, *, delta: Work | None = None, replica: SymbolicReplica | None = None) -> None: ...


class Training:
    """Simulates a learner's training thread. It never waits between inner steps, except at its limit and for the
    core's orders in lockstep.
    """

    def __init__(self, process: ProcessContext, step_ms: int, report: ReportCallback) -> None:
        self._report = report
        self._process = process
        self._step_ms = self._reported_ms = step_ms
        self._sync = process.world.plan.sync
        least, most = process.world.plan.step_spread
        self._jitter_ms = (least * step_ms // 100, most * step_ms // 100)
        self.replica = SymbolicReplica(len(process.world.plan.num_elements))
        self.step = self.tokens = self.cursor = 0
        self.adopted_versions: dict[int, int] = {}
        self._orders: deque[Order] = deque()
        self._duties: deque[Duty] = deque()
        self.paused_until = 0
        self.has_diverged = self.is_handing_in = self._is_paused = False
        self.token_limit: int | None = None
        self._is_at_limit = False
        self._running = False
        self._finished = False
        self._save = 0
        self._saved_at = 0

    def resume(self, checkpoint: Checkpoint) -> None:
        accounts = checkpoint.accounts
        self.replica = checkpoint.replica.copy()
        self.step, self.tokens = accounts.step, accounts.tokens
        self._save = accounts.save

    def start(self, effect: StartTraining) -> None:
        """Start training, or switch to another share of the data if already started."""
        self.cursor = effect.cursor
        if self._running or self._finished:
            return
        assert effect.resume_step >= self.step, "a step number would be reused"
        self.step = effect.resume_step
        self._running = True
        self._saved_at = self._process.clock.now
        self._next_step()

    def order(self, order: Order) -> None:
        self._orders.append(order)
        if self._duties:
            self._run_lockstep_duties()

    def finish(self) -> None:
        """End training because the run is over, and carry out the pending orders."""
        self._finished, self._running = True, False
        self._duties.clear()
        while self._orders:
            self._carry_out(self._orders.popleft())

    def stop_with_save(self) -> None:
        if self._running:
            self._running = False
            self._save_now()

    @property
    def _is_idle(self) -> bool:
        return self._is_paused or self.is_handing_in or self._is_at_limit

    def _next_step(self) -> None:
        if self._is_idle:
            self._process.clock.after(IDLE_POLL_MS, self._end_step)
            return
        jitter_ms = 0 if self._sync.lockstep else self._process.clock.between(self._jitter_ms)
        self._reported_ms = self._step_ms + (jitter_ms if self._process.world.plan.reports_step_times else 0)
        self._process.clock.after(self._step_ms + jitter_ms, self._end_step)

    def _end_step(self) -> None:
        process = self._process
        if not process.is_alive or not self._running:
            return
        if process.is_frozen:
            self._next_step()
            return
        if self._is_idle:
            self._boundary()
            return
        self.step += 1
        tokens = tokens_in_step(self.step)
        self.tokens += tokens
        self.cursor += tokens
        if process.world.plan.is_checked:
            self.replica.train(StepKey(process.peer, process.boot, self.step))
        claimed_us = self._reported_ms * (250 if process.host.plan.lies else 1_000)
        self._report(StepDone(self.step, self.tokens, claimed_us, 2.0, self.cursor))
        if self._sync.lockstep:
            self._duties.extend(lockstep_duties(self.step, self._sync))
            self._run_lockstep_duties()
            return
        self._boundary()

    def _boundary(self) -> None:
        if self.has_diverged:
            self.has_diverged = False
            for fragment in range(self.replica.num_fragments):
                self.replica.adopt(fragment, None, 0)
            self._report(WorkDiscarded(self.step, self.tokens))
        if self._is_paused != (self._process.clock.now < self.paused_until):
            self._is_paused = not self._is_paused
            self._report(Paused() if self._is_paused else Unpaused())
        while self._orders:
            self._carry_out(self._orders.popleft())
        if self._is_at_limit != (self.token_limit is not None and self.tokens >= self.token_limit):
            self._is_at_limit = not self._is_at_limit
            self._report(LimitReached() if self._is_at_limit else LimitLifted())
        self._end_boundary()

    def _end_boundary(self) -> None:
        clock, every_ms = self._process.clock, self._process.world.plan.save_every_ms
        if every_ms > 0 and clock.now - self._saved_at >= every_ms:
            self._save_now()
        self._next_step()

    def _run_lockstep_duties(self) -> None:
        """Sample and adopt the fragments that the lockstep schedule requires at this step.

        If the core has not yet ordered one of them, return early and leave the rest pending.
        """
        while self._duties:
            duty = self._duties[0]
            wanted = TakeSample if duty.kind == "sample" else Adopt
            order = next(
                (each for each in self._orders if isinstance(each, wanted) and each.fragment == duty.fragment), None
            )
            if order is None:
                return
            self._orders.remove(order)
            self._duties.popleft()
            self._carry_out(order)
        self._end_boundary()

    def _carry_out(self, order: Order) -> None:
        process = self._process
        if isinstance(order, TakeSample):
            delta = self.replica.sample(order.fragment)
            self._report(SampleTaken(order.fragment, order.round, self.step, self.tokens, self.cursor), delta=delta)
            return
        if isinstance(order, DiscardWork):
            assert order.fragment is not None, "rollbacks are not simulated"
            self.replica.adopt(order.fragment, None, 0)
            self._report(WorkDiscarded(self.step, self.tokens, "rejected", order.fragment))
            return
        before = self.adopted_versions.get(order.fragment, -1)
        reformed = process.core.election.record.lineage > 0
        assert order.version > before or reformed, (
            f"version {order.version} of fragment {order.fragment} after {before}"
        )
        self.adopted_versions[order.fragment] = order.version
        scale_ppm = 0
        if isinstance(order, Reset):
            self.replica.reset(order.fragment)
        else:
            own_delta = None if order.participant is None else process.world.work_by_blob[order.participant.digest]
            scale_ppm = self._scale_ppm()
            self.replica.adopt(order.fragment, own_delta, scale_ppm)
        self._report(Adopted(FragmentId(order.fragment), order.version, self.step, self.tokens, scale_ppm))

    def _scale_ppm(self) -> int:
        """Return the scale of the carry in parts per million.

        It is usually kappa, but is sometimes lowered at random to imitate the cap on the carry's norm.
        """
        rng, odds = self._process.clock.random, self._process.world.plan.odds
        scale_ppm = round(self._sync.kappa * PPM)
        return rng.randrange(scale_ppm) if scale_ppm and rng.random() < odds.shrink else scale_ppm

    def _save_now(self) -> None:
        self._save += 1
        self._saved_at = self._process.clock.now
        self._report(Saved(self._save, self.step, self.tokens), replica=self.replica.copy())
