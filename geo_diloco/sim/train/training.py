"""Run a learner's training thread in virtual time, with the production `Learner` and real inner steps.

An inner step's duration is simulated. When it ends, the loop draws a batch, steps the optimizer and enters the step
boundary. In lockstep, the boundary is suspended until its orders arrive.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable, Generator
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from geo_diloco.data.chat.batch import as_batch
from geo_diloco.data.tokens import Batches, batches_for
from geo_diloco.learner.checkpoint.store import LearnerCheckpoint
from geo_diloco.learner.loop.builtin import inner_step, make_optimizer, training_loss
from geo_diloco.learner.port import Accept, FinishOrder, Order, RunSchedule
from geo_diloco.learner.reports import Report, Reporter
from geo_diloco.learner.step import Learner, LearnerSetup
from geo_diloco.protocol.effects import StartTraining
from geo_diloco.sim.train.behaviour import NORMAL, Behaviour
from geo_diloco.sim.train.fleet import TrainingMachine
from geo_diloco.sim.train.world import HOP_MS, TrainingWorld

JITTER = 0.05
"""Maximum relative deviation of an inner step from its machine's `step_ms`."""


@dataclass(frozen=True, kw_only=True)
class TrainingLoopInputs:
    """The inputs of a training loop."""

    model: nn.Module
    """A model with the run's layout. The loop trains a copy."""
    theta: list[Tensor]
    checkpoint: LearnerCheckpoint | None
    machine: TrainingMachine
    save_every_s: float
    """Interval between checkpoints. 0 disables them."""
    receive: Callable[[Report], None]
    """Receives the loop's reports, in order and `HOP_MS` later."""
    progress: Callable[[], float]
    schedule: Callable[[], RunSchedule] = RunSchedule
    """The planned rates. A simulated device always takes full steps."""
    seed: int = 0
    """Seed for the random choices of the learner's behaviour."""


class TrainingLoop(Reporter):
    """Drives a `Learner` and serves as its `NodePort`. It stops permanently when its process dies."""

    failed: BaseException | None = None

    def __init__(self, world: TrainingWorld, inputs: TrainingLoopInputs) -> None:
        self._world = world
        self._inputs = inputs
        self._orders: list[Order] = []
        self._is_admitted = False
        self._is_over = False
        self._is_stopped = False
        self._frozen_at: int | None = None
        self._ends_at: int | None = None
        """When the current inner step ends."""
        self._stream: Batches | None = None
        self._learner: Learner | None = None
        self._model = copy.deepcopy(inputs.model)
        self._boundary: Generator[Accept, Order | None, bool] | None = None
        self._awaited: Accept | None = None
        self._resume = (0, 0)
        self.generator = torch.Generator().manual_seed(inputs.seed)
        self._random = random.Random(inputs.seed)

    @property
    def behaviour(self) -> Behaviour:
        """The learner's deviations from the manifest that are in effect now."""
        world, behaviour = self._world, self._inputs.machine.behaviour
        return behaviour if world.budget.share(world.num_tokens, world.clock.now) >= behaviour.after else NORMAL

    def _between(self, bounds: tuple[int, int]) -> int:
        """Draw a random duration.

        A misbehaving learner uses its own generator, so that it does not change the other learners' timing.
        """
        is_bad = self._inputs.machine.behaviour.is_bad
        return self._random.randint(*bounds) if is_bad else self._world.clock.between(bounds)

    # ---- the process

    def begin(self, effect: StartTraining) -> None:
        """Start training on the assigned share of the data, or switch to that share if training has already started."""
        data = self._world.manifest.data
        machine = self._inputs.machine
        own_data = replace(data, batch_size=round((machine.batch_size or data.batch_size) * machine.behaviour.batch))
        self._stream = batches_for(
            self._model,
            own_data,
            share=effect.share,
            cursor=effect.cursor,
            pass_number=effect.pass_number,
            dealt=not self._world.manifest.sync.lockstep,
        )
        if self._is_admitted:
            return
        self._is_admitted = True
        checkpoint = self._inputs.checkpoint
        self._resume = (effect.resume_step, 0 if checkpoint is None else checkpoint.tokens)
        # Stagger the starts, so that the machines' steps do not all end at once.
        self._world.clock.after(self._between((0, self._inputs.machine.step_ms)), self._begin_training)

    def _begin_training(self) -> None:
        if self._is_stopped:
            return
        manifest, checkpoint = self._world.manifest, self._inputs.checkpoint
        setup = LearnerSetup(
            manifest=manifest,
            layout=self._world.layout,
            theta=self._inputs.theta,
            checkpoint=checkpoint,
            cursor=self._cursor,
            save_every_s=self._inputs.save_every_s,
            clock=lambda: self._world.clock.now / 1000,
            background=False,
        )
        self._learner = Learner(self._model, make_optimizer(self._model, manifest.inner), self, setup)
        if self._inputs.save_every_s > 0 and checkpoint is None:
            self._learner.save()  # so that a crash always finds a checkpoint
        self._begin_step()

    def post(self, order: Order) -> None:
        self._orders.append(order)
        self._resume_boundary()

    def finish(self, reason: str) -> None:
        """End training once the sample and adoption orders that have already arrived are carried out."""
        self._is_over = True
        self.post(FinishOrder(reason))

    def stop(self) -> None:
        self._is_stopped = True

    def freeze(self) -> None:
        self._frozen_at = self._world.clock.now

    def thaw(self) -> None:
        """Resume the interrupted inner step, with the time that it had left."""
        frozen_at, self._frozen_at = self._frozen_at, None
        if frozen_at is not None and self._ends_at is not None:
            self._schedule_step_end(self._ends_at + self._world.clock.now - frozen_at)

    @property
    def is_outside_boundary(self) -> bool:
        """Whether the learner is outside a step boundary, and so waits for no order."""
        return self._boundary is None

    @property
    def num_steps(self) -> int:
        return 0 if self._learner is None else self._learner.num_steps

    # ---- inner steps

    def _cursor(self) -> int:
        assert self._stream is not None
        return self._stream.cursor

    def _begin_step(self) -> None:
        steps_max = self._world.steps_max
        if steps_max is not None and self.num_steps >= steps_max:
            return
        step_ms = self._inputs.machine.step_ms
        jitter_ms = int(JITTER * step_ms)
        if self._frozen_at is not None:
            self._frozen_at = self._world.clock.now
        self._schedule_step_end(self._world.clock.now + step_ms + self._between((-jitter_ms, jitter_ms)))

    def _schedule_step_end(self, when: int) -> None:
        self._ends_at = when
        self._world.clock.at(when, lambda: self._end_step(when))

    def _end_step(self, when: int) -> None:
        learner, stream = self._learner, self._stream
        if self._is_stopped or self._world.is_over or self._frozen_at is not None or when != self._ends_at:
            return
        self._ends_at = None
        assert learner is not None and stream is not None
        behaviour = self.behaviour
        batch = behaviour.inputs(stream.next_batch(), self.generator)
        manifest = self._world.manifest
        loss = training_loss(self._model, as_batch(batch, manifest.data), z_loss=manifest.inner.z_loss)
        rates = [(group, group["lr"]) for group in learner.optimizer.param_groups if behaviour.lr != 1]
        for group, rate in rates:
            group["lr"] = rate * behaviour.lr
        clip = manifest.inner.gradient_clip
        inner_step(learner.optimizer, -loss if behaviour.ascent else loss, gradient_clip=clip)
        for group, rate in rates:
            group["lr"] = rate
        if not self._inputs.machine.behaviour.is_bad:
            self._world.trained(batch.numel())
        self._boundary = learner.boundary(round(batch.numel() * behaviour.tokens), loss)
        self._advance_boundary(None)

    def _advance_boundary(self, order: Order | None) -> None:
        """Advance the step boundary until it waits for an order, or until it ends and the next step begins."""
        assert self._boundary is not None and self._learner is not None
        try:
            self._awaited = self._boundary.send(order)
        except StopIteration:
            self._boundary = self._awaited = None
            if not self._learner.finished:
                self._begin_step()
            return
        self._resume_boundary()

    def _resume_boundary(self) -> None:
        """Continue a step boundary that is waiting for an order from the core, using the oldest order that matches.

        If none matches and the run is over, the boundary continues without an order.
        """
        if self._awaited is None or self._is_stopped:
            return
        order = next((each for each in self._orders if self._awaited(each)), None)
        if order is not None:
            self._orders.remove(order)
            self._advance_boundary(order)
        elif self._is_over:
            self._advance_boundary(None)

    # ---- NodePort

    @property
    def progress(self) -> float:
        return self._inputs.progress()

    @property
    def schedule(self) -> RunSchedule:
        return self._inputs.schedule()

    @property
    def resume(self) -> tuple[int, int]:
        return self._resume

    def take_orders(self) -> list[Order]:
        taken, self._orders = self._orders, []
        return taken

    def wait_over(self, limit_s: float) -> None:
        raise AssertionError("a simulated learner must not block: the virtual clock paces its steps")

    def wait_order(self, accept: Accept) -> Order | None:
        raise AssertionError("a simulated learner must not block: the simulation loop resumes it between inner steps")

    def _report(self, report: Report) -> None:
        self._world.clock.after(HOP_MS, lambda: self._inputs.receive(report))
