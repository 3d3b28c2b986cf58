"""Single-process baselines for a run: synchronous DiLoCo, data-parallel training, and one learner alone.

They deliberately share no synchronisation code with a real run: there are no fragments or codecs, only
`torch.optim.SGD` on the mean outer gradient (DiLoCo, arXiv 2311.08105, Algorithm 1). The data shares, inner optimizer,
learning rate schedule and held-out sequences are the manifest's, so only the synchronisation differs.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import nn

from geo_diloco.data.chat.batch import as_batch
from geo_diloco.data.tokens import Batches, batches_for
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.loop.builtin import inner_step, make_optimizer, training_loss
from geo_diloco.learner.schedule import schedule_factor
from geo_diloco.manifest import RunManifest
from geo_diloco.models.builder import build_model

Watch = Callable[[int, nn.Module], None]
"""A callback that gets the total tokens and the model after each synchronisation. It must not modify the model."""


def _no_watch(num_tokens: int, model: nn.Module) -> None: ...


@dataclass(frozen=True, kw_only=True)
class BaselineResult:
    """A baseline's final held-out loss, in nats per token, and the tokens that all its learners trained on."""

    heldout: float
    num_tokens: int


def synchronous_diloco(
    manifest: RunManifest, num_steps: Sequence[int], *, begins: Sequence[int] = (), watch: Watch = _no_watch
) -> BaselineResult:
    """Train with synchronous DiLoCo: all learners take H inner steps, then one outer step applies their mean.

    `num_steps` gives each learner's inner steps. A learner drops out after the round in which it finishes them, so it
    trains on exactly that many batches. `begins` gives the step at which each learner joins, in whole rounds; the
    default is 0.
    """
    theta = build_model(manifest.model, with_weights=True)
    eta, mu = manifest.outer.eta, manifest.outer.mu
    outer = torch.optim.SGD(theta.parameters(), lr=eta, momentum=mu, nesterov=mu > 0)
    learners = [
        _Replica(manifest, [index], steps, copy.deepcopy(theta), start_step=start_step)
        for index, (steps, start_step) in enumerate(zip(num_steps, begins or [0] * len(num_steps), strict=True))
    ]
    steps_done = 0
    while active := [learner for learner in learners if learner.steps_left and learner.start_step <= steps_done]:
        for learner in active:
            learner.train(manifest.sync.interval_steps)
        steps_done += manifest.sync.interval_steps
        replicas = [learner.model.parameters() for learner in active]
        with torch.no_grad():
            for parameter, *own in zip(theta.parameters(), *replicas, strict=True):
                parameter.grad = torch.stack([parameter - each for each in own]).mean(0)
        outer.step()
        for learner in learners:
            learner.model.load_state_dict(theta.state_dict())
        watch(sum(each.num_tokens for each in learners), theta)
    return BaselineResult(heldout=_heldout(manifest, theta), num_tokens=sum(each.num_tokens for each in learners))


def elastic_data_parallel(
    manifest: RunManifest, steps: Iterable[Sequence[int]], num_batches: int, *, watch: Watch = _no_watch
) -> BaselineResult:
    """Train one model with a varying set of learners. Each item of `steps` lists the learners of one step.

    `num_batches` is the total over all steps. The learning rate schedule advances by batches rather than by steps.
    """
    replica = _Replica(manifest, (), num_batches, build_model(manifest.model, with_weights=True))
    for learners in steps:
        replica.step(learners)
        watch(replica.num_tokens, replica.model)
    return BaselineResult(heldout=_heldout(manifest, replica.model), num_tokens=replica.num_tokens)


def alone(manifest: RunManifest, index: int, num_steps: int) -> BaselineResult:
    """Train one learner on share `index` without any synchronisation."""
    learner = _Replica(manifest, [index], num_steps, build_model(manifest.model, with_weights=True))
    learner.train(num_steps)
    return BaselineResult(heldout=_heldout(manifest, learner.model), num_tokens=learner.num_tokens)


class _Replica:
    """A model with its inner optimizer, and one data share for each learner that it simulates."""

    def __init__(
        self, manifest: RunManifest, indices: Sequence[int], num_batches: int, model: nn.Module, *, start_step: int = 0
    ) -> None:
        """The replica trains on `num_batches` batches. Its learning rate schedule starts `start_step` batches in."""
        self.model = model
        self.num_tokens = 0
        self.start_step = start_step
        self._manifest = manifest
        self._indices = indices
        self._num_batches = num_batches
        self._trained = 0
        self._steps = 0
        self._optimizer = make_optimizer(model, manifest.inner)
        self._streams: dict[int, Batches] = {}

    @property
    def steps_left(self) -> int:
        """The remaining steps, if each takes one batch."""
        return self._num_batches - self._trained

    def train(self, num_steps: int) -> None:
        """Take `num_steps` inner steps, or as many as remain."""
        for _ in range(min(num_steps, self.steps_left)):
            self.step(self._indices)

    def step(self, indices: Sequence[int]) -> None:
        """Take one inner step on one batch from each of these learners."""
        inner = self._manifest.inner
        warm = min(1.0, (self._steps + 1) / (inner.warmup_steps + 1))
        progress = (self.start_step + self._trained) / (self.start_step + self._num_batches)
        for group in self._optimizer.param_groups:
            group["lr"] = inner.learning_rate * warm * schedule_factor(progress, inner)
        batches = [as_batch(self._stream(index).next_batch(), self._manifest.data) for index in indices]
        loss = torch.stack([training_loss(self.model, batch, z_loss=inner.z_loss) for batch in batches]).mean()
        inner_step(self._optimizer, loss, gradient_clip=inner.gradient_clip)
        self._steps += 1
        self._trained += len(batches)
        self.num_tokens += sum(batch.numel() for batch in batches)

    def _stream(self, index: int) -> Batches:
        if index not in self._streams:
            data, dealt = self._manifest.data, not self._manifest.sync.lockstep
            pass_number, share = divmod(index, data.num_shares)
            self._streams[index] = batches_for(self.model, data, share=share, pass_number=pass_number, dealt=dealt)
        return self._streams[index]


def _heldout(manifest: RunManifest, model: nn.Module) -> float:
    loss = Evaluator(manifest).measure(model)
    return math.nan if loss is None else loss
