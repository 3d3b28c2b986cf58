"""`Learner.step`, the call that connects a training loop to the run.

The script owns the model, the optimizer and the loop. The node's thread owns the sockets, the disk and the protocol.
After each inner step, `step` reports progress and executes the node's pending orders: sample a delta, adopt a version
or stop. It waits for the network only at the end of a run, and in lockstep, the deterministic mode for tests and
research.

The learner reaches the node only through a `NodePort`.
"""

from __future__ import annotations

import math
import operator
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from geo_diloco.devices.heap import SETTLING_ELEMENTS_MIN, SETTLING_STEPS, release_free_memory
from geo_diloco.errors import ModelError, UserError
from geo_diloco.learner.checkpoint.saving import Stateful
from geo_diloco.learner.checkpoint.store import LearnerCheckpoint, WaitForShards
from geo_diloco.learner.executor import OrderExecutor, StepCounts
from geo_diloco.learner.lifecycle.control import DISK_REASON, TrainingControl
from geo_diloco.learner.lifecycle.deadline import plan_leave
from geo_diloco.learner.lifecycle.divergence import DivergenceGuard
from geo_diloco.learner.lifecycle.metrics import REPORT_EVERY_S, MetricBuffer
from geo_diloco.learner.port import (
    Accept,
    AdoptOrder,
    CatchUpOrder,
    DiscardOrder,
    FinishOrder,
    NodePort,
    Order,
    ResetOrder,
    SampleOrder,
)
from geo_diloco.learner.replica import Replica
from geo_diloco.learner.schedule import CooldownClock, schedule_factor
from geo_diloco.learner.state.buffers import FixedBufferWatch
from geo_diloco.learner.step_size import StepSizer
from geo_diloco.learner.training_state import LoadFragment, Optimizers, TrainingState
from geo_diloco.manifest import FragmentId, RunManifest, SyncSpec
from geo_diloco.models.buffers import changed_buffers_error, unsynchronised_warning
from geo_diloco.numerics.fragments import BYTES_PER_ELEMENT, Layout
from geo_diloco.protocol.events import (
    LimitLifted,
    LimitReached,
    MetricsReported,
    OptimizerMeasured,
    Paused,
    SiteEvaluated,
    StopRequested,
    Unpaused,
    WorkDiscarded,
    WorkloadDeclared,
)
from geo_diloco.protocol.metrics import selected_metric
from geo_diloco.protocol.plan import SAMPLES_MAX, DeclaredWork
from geo_diloco.protocol.schedule import lockstep_duties

LOSS_EVERY_STEPS = 16
"""A loss on an accelerator is read back, which waits for the device, only this often."""
SAVE_SHARE = 0.005
"""The fraction of time for which checkpoints may pause training. Large models are therefore saved less often."""
SAVE_INTERVAL_S = 600.0
"""The checkpoint interval that is exceeded only if saving would take more than `SAVE_SHARE_MAX` of the time."""
SAVE_SHARE_MAX = 0.05
SAVE_INTERVAL_S_MAX = 3600.0
STALL_SHARE_MAX = 0.25
"""A checkpoint or a measurement counts towards the following steps' reported times, and adds at most this share to
each. One long step would change the run's schedule and this learner's weight.
"""
PAUSE_POLL_S = 0.2
PAUSED_SAVE_S = 600.0
"""Shortest interval of checkpoints during a pause. They let the node delete old updates."""
RESTORE_RETRY_S = 30.0
LEAVE_POLL_S = 0.02
FLOAT16_ADVICE = "The weights are finite, so if the model runs in float16, it overflows: use bfloat16 or float32"


@dataclass(frozen=True, kw_only=True, eq=False)
class LearnerSetup:
    """The initial state and settings of a learner."""

    manifest: RunManifest
    layout: Layout
    theta: Sequence[Tensor]
    """The merged weights of each fragment, at the versions last adopted. Ignored if there is a checkpoint."""
    checkpoint: LearnerCheckpoint | None = None
    cursor: Callable[[], int] | None = None
    """Returns the tokens read from the assigned share. If None, the tokens trained since the start are used."""
    save_every_s: float = 10.0
    """The shortest interval between checkpoints (see `SAVE_SHARE`). 0 disables periodic checkpoints."""
    sets_learning_rate: bool = True
    """Whether to apply the manifest's learning rate schedule."""
    reports_optimizer: bool = False
    """Whether to report the learning rate and the gradient norm. Only a real node has a use for them."""
    pace_ms: int = 0
    """The minimum duration of an inner step. Benchmarks use it to imitate a larger model."""
    clock: Callable[[], float] = time.perf_counter
    """Returns the time in seconds, to measure steps and checkpoint intervals."""
    control: TrainingControl = field(default_factory=TrainingControl)
    background: bool | None = None
    """Whether a worker thread does the host arithmetic outside lockstep. Default: unless it is a small CPU model."""


class Learner:
    """Keeps a model synchronised with the run while a script trains it. Create it with `Peer.learner` or `Peer.attach`.

    Call `step` after every optimizer step. A learner is not thread-safe: use it only from the training loop's thread.

    Example:
        ```python
        learner = peer.learner(model, optimizer)
        for batch in peer.data():
            loss = model(input_ids=batch, labels=batch, use_cache=False).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if learner.step(tokens=batch.numel(), loss=loss):
                break
        ```
    """

    _counts_all_ranks = False
    """Whether each rank passes the work of all ranks to `step`. They may share a single prompt."""
    _has_script_ended = False

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizers,
        port: NodePort,
        setup: LearnerSetup,
        state: TrainingState | None = None,
    ) -> None:
        """Load the run's weights or a checkpoint into the model. Scripts call `Peer.learner` instead.

        Args:
            model: The model to train.
            optimizer: The model's optimizer, or a list of optimizers.
            port: The connection to the node.
            setup: The initial state and settings.
            state: Access to the weights and optimizer state. By default, it is built for a single process.

        Raises:
            LayoutError: If the model's parameters differ from the run's.
            ModelError: If the checkpoint does not fit the model and optimizer.
        """
        self.model = model
        self.state = state or TrainingState(model, optimizer, setup.layout)
        self.optimizers = self.state.optimizers
        self.optimizer = self.optimizers[0]
        self.replica = Replica(model, setup.layout, self.state.weights)
        self.num_steps = port.resume[0]
        """The number of steps that this learner has taken, including those before a restart."""
        self.num_tokens = port.resume[1]
        """The number of tokens that this learner has trained on, including those before a restart."""
        self.finished = False
        """Whether training is over for this learner."""
        self.finish_reason = ""
        """Why training ended. Empty until then."""
        self.seconds_inside = 0.0
        """Total seconds spent in `step`, including `seconds_waited`."""
        self.seconds_waited = 0.0
        """Total seconds that `step` waited for the syncer in lockstep."""
        self.control = setup.control
        self.control.activity = "training"
        self._port = port
        sets_learning_rate = setup.sets_learning_rate and setup.manifest.script is None
        self._setup = replace(setup, theta=(), checkpoint=None, sets_learning_rate=sets_learning_rate)
        self._metric_buffer = MetricBuffer(selected_metric(setup.manifest.script))
        self._noted_own_schedule = setup.manifest.script is not None
        self._beta1 = setup.manifest.inner.betas[0]
        self._weight_decay = setup.manifest.inner.weight_decay
        self._sizer: StepSizer | None = None
        self._evaluate: Callable[[], None] | None = None
        self._loss: float | None = None
        self._gradient_norm: Tensor | None = None
        self._optimizer_due_at = -math.inf
        self._first_tokens = self.num_tokens
        self._first_step = self.num_steps
        self._num_saves = self._extensions = 0
        self._buffer_watch = FixedBufferWatch(model, setup.layout)
        self._guard = DivergenceGuard(self.state.find_nonfinite, setup.manifest)
        self._sync = _adoption_settings(setup.manifest)
        self._executor = OrderExecutor(self.replica, port, self._sync, self._counts, self._recover, setup.background)
        self._warm_from: int | None = self.num_steps
        self._cooldown = CooldownClock()
        self._load(setup)
        if sets_learning_rate:
            self.state.start_schedule(self._rate_factor())
        self._start_clocks()

    def _start_clocks(self) -> None:
        self._step_started_at = self._setup.clock()
        self._orders_s = 0.0
        """Seconds spent in the last `step` call, without its checkpoint. If the reported step time left them out,
        rounds would come too often.
        """
        self._stalled_s = 0.0
        """Seconds of checkpoints and measurements that no reported step time includes yet."""
        self._saved_at = self._step_started_at
        self._save_interval_s = 0.0
        """The interval until the next checkpoint, derived from the cost of the last one."""

    def step(self, tokens: int, loss: Tensor | float | None = None) -> bool:
        """Report a finished optimizer step, and exchange weights with the run.

        The call may write newly merged weights into the model, set the learning rates and save a checkpoint. It blocks
        while the peer is paused, and once this learner's part of the run is trained. Otherwise it waits for the network
        only in lockstep. With gradient accumulation, call it once per optimizer step.

        Args:
            tokens: The number of tokens that this rank trained on in the step, at least 1. It weights the learner's
                contribution.
            loss: The step's mean loss, in nats per token. It is shown in the status and checked for divergence. A
                tensor on an accelerator is read only every 16th step.

        Returns:
            True if training should end, because the run has finished or the peer was asked to stop.

        Raises:
            UserError: If `tokens` is not a positive integer or `loss` is not a single number.
            ModelError: If the model keeps diverging.
            GeoDilocoError: If the peer's background thread has failed.
        """
        if self._sizer is not None:
            self._sizer.step_done()
        if self.num_steps - self._first_step < SETTLING_STEPS:
            self._trim_heap()
        if self._setup.reports_optimizer:
            self._report_optimizer()
        self._keep_pace()
        boundary = self.boundary(tokens, loss)
        order: Order | None = None
        while True:
            try:
                accept = boundary.send(order)
            except StopIteration as stop:
                with self._stalling():
                    self._evaluate_if_asked()
                return bool(stop.value) or self._wait_for_next_step()
            began = self._setup.clock()
            order = self._port.wait_order(accept)
            self.seconds_waited += self._setup.clock() - began

    def _note_gradient_norm(self, norm: Tensor) -> None:
        """Keep the norm of the whole model's gradient in this step, without reading it."""
        self._gradient_norm = norm

    def _report_optimizer(self) -> None:
        """Report the step's rate and gradient norm. On an accelerator, that waits for a step whose loss is read."""
        is_on_cpu = self.replica.weights.device.type == "cpu"
        now = time.monotonic()
        if now < self._optimizer_due_at or not (is_on_cpu or self._reads_accelerator):
            return
        self._optimizer_due_at = now + REPORT_EVERY_S
        rate = next((group.get("lr") for group in self.optimizer.param_groups), None)
        self._port.send(OptimizerMeasured(_finite(rate), _finite(self._gradient_norm)))

    @property
    def _reads_accelerator(self) -> bool:
        """Whether the step that is being reported may wait for the device."""
        return (self.num_steps - self._first_step) % LOSS_EVERY_STEPS == 0

    def _restart_step_clock(self) -> None:
        self._step_started_at = self._setup.clock()

    def _trim_heap(self) -> None:
        is_large = sum(self.replica.layout.num_elements) >= SETTLING_ELEMENTS_MIN
        if is_large and self.replica.weights.device.type == "cpu":
            release_free_memory()

    def _answer_requests_with(self, evaluate: Callable[[], None]) -> NodePort:
        """Have `evaluate` called between steps, and return the port."""
        self._evaluate = evaluate
        self._share_anchors()
        return self._port

    def _evaluate_if_asked(self) -> None:
        if self._evaluate is not None and not self.should_stop():
            self._share_anchors()
            self._evaluate()

    def _share_anchors(self) -> None:
        self.state.share_anchors(self.replica.anchors())

    def _measuring(self) -> AbstractContextManager[LoadFragment]:
        """Like `run_weights`, for the built-in loop: on any number of ranks, and without a copy in main memory."""
        self._executor.finish()
        return self.state.measuring(self.replica.anchors())

    @contextmanager
    def _stalling(self) -> Iterator[None]:
        """Spread the block's time over the next steps."""
        began = self._setup.clock()
        try:
            yield
        finally:
            seconds = self._setup.clock() - began
            self._stalled_s += seconds
            self._step_started_at += seconds

    def _step_time_us(self, ended_at: float) -> int:
        count_scale = 1.0 if self._sizer is None else self._sizer.count_scale
        step_s = count_scale * (ended_at - self._step_started_at) + self._orders_s
        stall_s = min(self._stalled_s, STALL_SHARE_MAX * step_s)
        self._stalled_s -= stall_s
        return round((step_s + stall_s) * 1e6)

    def _wait_for_next_step(self) -> bool:
        """Block while the peer is paused or at its limit. Return True if training should end."""
        while self.control.pause_reasons or self._is_at_limit():
            if self.wait_if_paused() or self._wait_at_limit():
                return True
        return False

    def _is_at_limit(self) -> bool:
        token_limit = self._token_limit
        return token_limit is not None and self.num_tokens >= token_limit

    def _wait_at_limit(self) -> bool:
        """Follow the run without training until the limit is raised or the peer pauses. Returns `should_stop`."""
        if not self._is_at_limit():
            return False
        self._executor.finish()
        self._send_metrics(at_once=True)
        self._port.send(LimitReached())
        while True:
            token_limit = self._port.token_limit
            should_stop = self.should_stop()
            self._follow_run()
            if should_stop or self.finished:
                return True
            if self.control.pause_reasons or not self._is_at_limit():
                break
            self._evaluate_if_asked()
            self._port.wait_at_limit(token_limit, PAUSE_POLL_S)
        self._port.send(LimitLifted())
        self._set_rates()
        self._step_started_at = self._setup.clock()
        return False

    def should_stop(self) -> bool:
        """Check whether training should end. Unlike `step`, this may be called between micro-batches.

        Returns:
            True if the run has finished or the peer was asked to stop.

        Raises:
            GeoDilocoError: If the peer's background thread has failed.
        """
        if self._port.failed is not None:
            raise self._port.failed
        return self.finished or self._port.is_over

    def wait_if_paused(self) -> bool:
        """Block while the peer is paused. The model's weights may change during the pause.

        Returns:
            True if training should end.

        Raises:
            GeoDilocoError: If the peer's background thread has failed.
        """
        if self.control.pause_reasons and not self.should_stop():
            self._pause()
        return self.should_stop()

    def warn(self, topic: str, text: str) -> None:
        """Write a warning to the peer's log.

        Args:
            topic: A one-word category, such as `"data"`.
            text: The message.
        """
        self._port.note(topic, text, "warning")

    def _note(self, topic: str, text: str) -> None:
        self._port.note(topic, text)

    @contextmanager
    def run_weights(self) -> Iterator[None]:
        """Temporarily load the run's merged weights, without this learner's unmerged work.

        Use this context manager between two steps, to evaluate. It keeps a float32 copy of the trained weights in main
        memory, and restores them at the end of the block.

        Raises:
            UserError: If the learner has several ranks.

        Example:
            ```python
            with learner.run_weights(), torch.no_grad():
                loss = evaluate(model)
            learner.report_heldout(loss)
            ```
        """
        self._executor.finish()
        weights, fragments = self.replica.weights, range(self.replica.layout.num_fragments)
        own = [weights.read(fragment) for fragment in fragments]
        try:
            for fragment in fragments:
                weights.write(fragment, self.replica.anchor(fragment))
            yield
        finally:
            for fragment in fragments:
                weights.write(fragment, own[fragment])

    def report_heldout(self, loss: float) -> None:
        """Log a loss on this site's own held-out data. In a run with `data.own`, the syncer also shows it.

        Args:
            loss: The mean loss of the run's weights, measured inside `run_weights`.
        """
        self._port.note("evaluation", f"held-out loss of the run's model on this site's data: {loss:.4f}")
        if self._setup.manifest.data.own is not None and math.isfinite(loss):
            self._port.send(SiteEvaluated(float(loss)))

    def report_metrics(self, metrics: Mapping[str, object]) -> None:
        """Report what the script measures, for the status and the dashboard. It is cheap enough for every step.

        The run shows the median over its learners. A run from `init --script` is judged by the metric that
        `--maximize` or `--minimize` names. With several ranks, only rank 0's call has an effect.

        Args:
            metrics: Values by name, such as `{"reward": 0.5}`. Those within one second are averaged. Values that are
                not finite numbers are dropped, as are names of over 100 characters. At most 63 names are kept
                besides the selected one.

        Raises:
            UserError: If `metrics` is not a mapping.
        """
        is_over = self.finished or self._port.is_over
        if is_over:  # values of earlier weights must not be averaged with those of the final model
            self._send_metrics(at_once=True)
        self._metric_buffer.add(metrics)
        self._send_metrics(at_once=is_over)

    def _send_metrics(self, *, at_once: bool = False) -> None:
        if metrics := self._metric_buffer.take(time.monotonic(), at_once=at_once):
            self._port.send(MetricsReported(metrics))

    def _declare_workload(self, *, rows: int, samples: int, step_samples: int) -> None:
        """Tell a script run what this script would train alone, over all its ranks. 0 means unknown."""
        if self._setup.manifest.script is not None:
            rows, samples, step_samples = (
                int(max(0, min(each, SAMPLES_MAX))) for each in (rows, samples, step_samples)
            )
            self._port.send(WorkloadDeclared(DeclaredWork(rows=rows, samples=samples, step_samples=step_samples)))

    def _end_script(self) -> None:
        """Note that the script has come to its end, unless it was told to stop or took no step."""
        self._has_script_ended = self.num_steps > self._first_step and not (self.finished or self._port.is_over)

    @property
    def _token_limit(self) -> int | None:
        """The value of `num_tokens` at which the syncer expects the run's budget to be trained."""
        return self._port.token_limit

    @property
    def progress(self) -> float:
        """The completed fraction of the run, from 0 to 1, as of the newest merge. It is 0 if the run has no limit."""
        return self._port.progress

    def register_scheduler(self, scheduler: LRScheduler) -> None:
        """Save a scheduler with every checkpoint, and restore it now if this learner resumed from one.

        Args:
            scheduler: A learning rate scheduler. The script still calls its `step`. Register several schedulers in the
                same order at every start.

        Raises:
            UserError: If `scheduler` has no `state_dict` and `load_state_dict`.

        Example:
            ```python
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=10_000)
            learner.register_scheduler(scheduler)
            ```
        """
        if (note := self.state.register_scheduler(scheduler)) is not None:
            self._port.note("schedule", note)

    def register_state(self, name: str, value: Stateful) -> None:
        """Save an object's state with every checkpoint, and restore it now if this learner resumed from one.

        Args:
            name: The name under which the state is saved. Use the same one at every start.
            value: An object with `state_dict` and `load_state_dict`, such as a data loader. Each rank saves its own.

        Raises:
            UserError: If `name` is empty or `value` lacks those methods.
        """
        self.state.register_state(name, value)
        self._report_restore()

    def _report_restore(self) -> None:
        while self.state.saved.warnings:
            self.warn("checkpoint", self.state.saved.warnings.pop(0))

    def boundary(self, tokens: int, loss: Tensor | float | None) -> Generator[Accept, Order | None, bool]:
        """Run `step` as a generator, so that a simulator can drive many learners in one thread. Scripts call `step`.

        The generator yields only in lockstep, where `step` would wait.

        Args:
            tokens: The number of tokens in the step.
            loss: The step's mean loss, or None.

        Returns:
            A generator that yields a predicate for the order that it needs. Send it a matching order, or None once
            training is over. Its return value is True if training should end.
        """
        entered = self._setup.clock()
        if self.finished:
            return True
        tokens = checked_tokens(tokens)
        if self._port.failed is not None:
            raise self._port.failed
        diverged = self._read_loss(loss)
        self.num_steps += 1
        self.num_tokens += tokens
        self._executor.report_step(self._step_time_us(entered), self._loss)
        self._send_metrics()
        self._check_other_buffers()
        if diverged and not self._executor.finish():
            self._recover("the loss", may_be_overflow=self.state.find_nonfinite() is None)
        every_s = self._setup.save_every_s
        save_s = 0.0
        if self._setup.manifest.sync.lockstep:
            yield from self._run_lockstep_duties()
            save_s = self._save_if_due(entered, every_s)
        elif not self._executor.uses_worker or self._port.is_over:
            self.carry_out_orders()
            save_s = self._save_if_due(entered, every_s)
        elif not self._executor.is_busy():
            self._executor.finish()
            save_s = self._save_if_due(entered, every_s)  # it would have to wait for the orders that begin now
            self._take_orders(background=True)
        if not self._setup.manifest.sync.lockstep:
            self._orders_s = self._setup.clock() - entered - save_s
        self._stalled_s += save_s
        self._set_rates()
        self._step_started_at = self._setup.clock()
        self.seconds_inside += self._step_started_at - entered
        return self.finished

    def _check_other_buffers(self) -> None:
        """Stop if training changes a buffer that the run took for a constant. Warn of one that the owner left out.

        Reading the buffers takes time, so this checks only after steps 1, 2, 4, 8 and so on of this process.
        """
        if (self.num_steps - self._first_step).bit_count() == 1 and (changed := self._buffer_watch.newly_changed()):
            if self._setup.manifest.sync.other_buffers_fixed:
                raise changed_buffers_error(changed, self._setup.manifest)
            self.warn("buffers", unsynchronised_warning(changed))

    def _keep_pace(self) -> None:
        """Sleep until the step has lasted `pace_ms`, or training ends. Orders stay queued, as during a real step."""
        left_s = self._step_started_at + self._setup.pace_ms / 1000 - self._setup.clock()
        if self._setup.pace_ms > 0 and left_s > 0 and not self.finished:
            self._port.wait_over(left_s)

    @property
    def cursor(self) -> int:
        """The position in this learner's share of the data, in tokens."""
        if self._setup.cursor is not None:
            return self._setup.cursor()
        return self.num_tokens - self._first_tokens

    @property
    def is_saving(self) -> bool:
        """Whether a checkpoint is still being written in the background."""
        return self._port.is_saving

    def carry_out_orders(self) -> None:
        """Execute the node's pending orders, such as adopting new weights. Scripts do not need this: `step` does it.

        It also runs before the last checkpoint, because a learner that rejoins a finished run has versions to adopt but
        takes no step.
        """
        self._take_orders(background=False)

    def _take_orders(self, *, background: bool) -> None:
        self._executor.finish()
        orders = self._port.take_orders()
        while orders:
            order = orders.pop(0)  # frees each order's tensors before the next
            if background and isinstance(order, SampleOrder | CatchUpOrder):
                self._executor.start(order)
            else:
                self._carry_out(order)

    def _counts(self) -> StepCounts:
        return StepCounts(self.num_steps, self.num_tokens, self.cursor)

    def save(self) -> None:
        """Save a checkpoint now. Call it between two steps.

        It first waits for any checkpoint that is still being written. The write finishes in the background; see
        `is_saving`.

        Raises:
            ModelError: If the state contains NaN or infinity and the model has already diverged too often.
        """
        began = self._setup.clock()
        self._executor.finish()
        if (where := self.state.find_nonfinite()) is not None:
            self._recover(where)
        self._num_saves += 1
        tensors, extra = self.state.capture()
        layout, undecided = self.replica.layout, list(self.replica.undecided_scale)
        tensors |= {f"anchor.{p}": self.replica.anchor(p) for p in range(layout.num_fragments)}
        extra |= {"layout": layout.digest, "undecided_scale": undecided, "warm_from": self._warm_from}
        extra |= {"step": self.num_steps, "tokens": self.num_tokens, "cursor": self.cursor, "save": self._num_saves}
        position, missing = (self._num_saves, self.num_steps, self.num_tokens), extra["not_saved"]
        if not self._writes_shards:
            self._port.save(*position, tensors, extra)
        else:
            extra["shard_bytes"] = self.state.checkpoint_bytes()
            self._port.save(*position, tensors, extra, partial(self._begin_shards, missing))
        if missing:
            self._port.note("checkpoint", f"{len(missing)} value(s) will not survive a restart, such as {missing[0]}")
        if self._num_saves == 1:
            self._saved_at = self._setup.clock()
            growth = 1 + self.state.pending_optimizer_bytes() / self._state_bytes()
            self._save_interval_s = save_interval_s(growth * (self._saved_at - began))

    @property
    def _writes_shards(self) -> bool:
        return hasattr(self.state, "write_shards")

    def _begin_shards(self, missing: list[str], draft: Path) -> WaitForShards:
        state: Any = self.state
        begun = state.write_shards(draft)
        missing += begun.not_saved
        if not begun.is_staged:
            self._port.note("staging", "main memory has no room for a copy of the state, so checkpoints pause training")
        wait: WaitForShards = begun.wait
        return wait

    def close(self) -> None:
        """Submit unmerged work and save the last checkpoint, within any deadline. The peer calls this to leave."""
        self._send_metrics(at_once=True)
        self._executor.close()
        self.carry_out_orders()
        save_s = self._port.estimate_save_s(self._state_bytes())
        plan = plan_leave(self.control.seconds_left(), save_s, granted_s=self.control.hand_in_s)
        within_ms = max(1, round(plan.upload_s * 1000))
        self._port.send(StopRequested("leaving", within_ms=within_ms, has_ended=self._has_script_ended))
        is_released = False
        while not is_released and ((left_s := self.control.seconds_left()) is None or left_s > plan.reserved_s):
            is_released = self._port.wait_released(LEAVE_POLL_S)
            self.carry_out_orders()
        if plan.saves:
            self.save()
        else:
            self.warn("leave", f"a checkpoint takes {save_s:.0f} s, so the previous one stays; raise --leave-within")

    def _state_bytes(self) -> int:
        return self.state.checkpoint_bytes() + BYTES_PER_ELEMENT * sum(self.replica.layout.num_elements)

    def _load(self, setup: LearnerSetup) -> None:
        if setup.checkpoint is None:
            for fragment, theta in enumerate(setup.theta):
                self.replica.reset(fragment, theta)
        else:
            self._restore(setup.checkpoint)

    def _restore(self, checkpoint: LearnerCheckpoint) -> None:
        layout, extra = self.replica.layout, checkpoint.extra
        if extra.get("layout") != layout.digest:
            raise ModelError("this learner's checkpoint was made with another model than the run's")
        self.state.restore(checkpoint)
        self._report_restore()
        try:
            anchors = checkpoint.anchors or [checkpoint.tensors[f"anchor.{p}"] for p in range(layout.num_fragments)]
            self.replica.restore(anchors, extra["undecided_scale"])
        except KeyError as error:
            raise ModelError(f"this learner's checkpoint does not fit its model and optimizer: {error}") from error
        self._warm_from, self._num_saves = extra.get("warm_from"), checkpoint.save
        if self.state.find_nonfinite() is not None:
            self._recover("the checkpoint")

    def _pause(self) -> None:
        control, port = self.control, self._port
        self._executor.finish()
        self._send_metrics(at_once=True)
        told = Paused(DISK_REASON in control.pause_reasons)
        port.send(told)
        self.save()
        self._saved_at = self._setup.clock()
        has_room = control.host_has_room(self.state.offload_bytes())
        if not (has_room and self.state.offload()):
            self.warn("memory", "main memory is too small for the training state, so the accelerator is not freed")
        control.activity = "paused"
        retry_at = -math.inf
        while not self.should_stop():
            if reasons := control.pause_reasons:
                port.note("pause", f"paused: {', '.join(reasons)}")
                if told.is_disk_full != (DISK_REASON in reasons):
                    told = Paused(DISK_REASON in reasons)
                    port.send(told)
            elif self._setup.clock() >= retry_at:
                if self.state.reload():
                    port.send(Unpaused())
                    port.note("pause", "resumed")
                    break
                self.state.offload()  # the ranks that did have room
                self.warn("pause", "still paused: waiting for free memory on the accelerator")
                retry_at = self._setup.clock() + RESTORE_RETRY_S
            port.wait_over(PAUSE_POLL_S)
            self._follow_run()
        else:
            self.state.reload()  # the script may still use its model
        control.activity = "training"
        self._step_started_at = self._setup.clock()
        if self.num_steps > self._first_step:
            self._set_rates()

    def _follow_run(self) -> None:
        """Adopt new versions without training, so that no orders or updates pile up."""
        if not self._setup.manifest.sync.lockstep:
            self.carry_out_orders()
            every = self._setup.save_every_s
            self._save_if_due(self._setup.clock(), every and max(every, PAUSED_SAVE_S))

    def _reset(self) -> None:
        """Drop the unmerged work and warm up again from the run's model."""
        self.replica.discard_work()
        self.state.reset()
        self._warm_from = self.num_steps

    def _recover(self, where: str, *, may_be_overflow: bool = False) -> None:
        self._reset()
        self._port.send(WorkDiscarded(self.num_steps, self.num_tokens, reason="diverged"))
        advice = f". {FLOAT16_ADVICE}" if may_be_overflow else ""
        try:
            self._guard.count_reset(self.num_steps, where)
        except ModelError as error:
            if may_be_overflow:
                raise ModelError(f"the loss is not finite{advice}. Otherwise: {error}") from error
            raise
        self.warn("diverged", f"NaN or infinity in {where} at step {self.num_steps}; reset to the run's model{advice}")

    def _discard(self, fragment: int | None) -> None:
        if fragment is not None:
            self.replica.discard_work(fragment)
            self._port.send(WorkDiscarded(self.num_steps, self.num_tokens, "rejected", FragmentId(fragment)))
            return
        self._reset()
        self._port.send(WorkDiscarded(self.num_steps, self.num_tokens, "rollback"))
        self._port.note("rollback", "the owner rolled the model back; unmerged work is discarded")

    def _carry_out(self, order: Order) -> None:
        sync = self._sync
        self._executor.finish()
        if isinstance(order, SampleOrder | CatchUpOrder):
            self._executor.run(order)
        elif isinstance(order, AdoptOrder):
            scale_ppm = self.replica.adopt(
                order.fragment, order.theta, order.d_hat, kappa=sync.kappa, rbar=order.rbar, cap=sync.carry_cap
            )
            self._port.adopted(order.fragment, order.version, scale_ppm, self.num_steps, self.num_tokens)
        elif isinstance(order, ResetOrder):
            self.replica.reset(order.fragment, order.theta)
            self._port.adopted(order.fragment, order.version, 0, self.num_steps, self.num_tokens)
        elif isinstance(order, DiscardOrder):
            self._discard(order.fragment)
        else:
            if self._setup.manifest.script is not None and order.is_final and not self.finished:
                self.replica.discard_work()  # so that the script evaluates and saves the model that `export` gives
            self.finished = True
            self.finish_reason = order.reason

    def _run_lockstep_duties(self) -> Generator[Accept, Order | None]:
        for duty in lockstep_duties(self.num_steps, self._setup.manifest.sync):
            wanted = SampleOrder if duty.kind == "sample" else AdoptOrder
            done = False
            while not done:
                order = yield _accepts(wanted, duty.fragment)
                if order is None:
                    if self._port.failed is not None:
                        raise self._port.failed
                    self._carry_out(FinishOrder("the run is done"))
                    return
                self._carry_out(order)
                if self.finished:
                    return
                done = isinstance(order, wanted)

    def _read_loss(self, loss: Tensor | float | None) -> bool:
        """Return True if the loss shows that the model has diverged."""
        if isinstance(loss, Tensor):
            if loss.device.type != "cpu" and not self._reads_accelerator:
                return False
            loss = loss.detach()
        if loss is None:
            return False
        try:
            value = float(loss)
        except (TypeError, ValueError, RuntimeError) as error:
            given = f"a tensor of shape {tuple(loss.shape)}" if isinstance(loss, Tensor) else repr(loss)[:60]
            raise UserError(f"step(loss=...) takes one number, the mean of this step, not {given}") from error
        self._loss = value if math.isfinite(value) else None
        return self._guard.check_loss(value)

    def _save_if_due(self, now: float, every: float) -> float:
        """Return the seconds that it took."""
        is_due = every > 0 and now - self._saved_at >= max(every, self._save_interval_s)
        is_due |= self._port.wants_save
        if not is_due or self.finished or self._port.is_saving:
            return 0.0
        write_s = self._port.estimate_save_s(self._state_bytes()) if self._writes_shards else None
        began = self._setup.clock()
        self.save()
        pause_s = self._setup.clock() - began
        self._save_interval_s = save_interval_s(pause_s, write_s or 0.0)
        self._saved_at = now
        return pause_s

    def _rate_factor(self) -> float:
        inner, amended = self._setup.manifest.inner, self._port.schedule
        budget = self._setup.manifest.stop.tokens if amended.stop_tokens is None else amended.stop_tokens
        if amended.extensions != self._extensions:
            self._extensions, self._warm_from = amended.extensions, self.num_steps
        follows_own = inner.schedule_by == "own" and budget > 0 and amended.cooldown_at is None
        progress = self.num_tokens / budget if follows_own else self._port.progress
        progress = self._cooldown.progress(progress, amended.cooldown_at, self.num_tokens, self._token_limit)
        factor = schedule_factor(progress, inner, amended.cooldown_at)
        if amended.learning_rate is not None:
            factor *= amended.learning_rate / inner.learning_rate
        if self._warm_from is not None:
            warmup_steps = inner.warmup_steps if amended.warmup_steps is None else amended.warmup_steps
            factor *= min(1.0, (self.num_steps - self._warm_from + 1) / (warmup_steps + 1))
        return factor

    def _follow_step_size(self, sizer: StepSizer) -> None:
        """Time the steps for `sizer`."""
        self._sizer = sizer

    def _set_planned_options(self) -> None:
        planned = self._port.schedule
        if planned.beta1 is not None and planned.beta1 != self._beta1:
            self.state.replace_beta1(self._beta1, planned.beta1)
            self._beta1 = planned.beta1
        if planned.weight_decay is not None and planned.weight_decay != self._weight_decay:
            self.state.replace_weight_decay(self._weight_decay, planned.weight_decay)
            self._weight_decay = planned.weight_decay

    def _set_rates(self) -> None:
        self._set_planned_options()
        if self._setup.sets_learning_rate:
            self.state.set_rate_factor(self._rate_factor())
        if self._noted_own_schedule or not self.state.has_own_schedule:
            return
        self._noted_own_schedule = True
        text = "this script sets the learning rate, so the manifest's schedule is not applied"
        if self._first_step:
            text += "; a scheduler resumes only if it is passed to learner.register_scheduler"
        self._port.note("schedule", text)


def _finite(value: Tensor | float | None) -> float | None:
    number = math.nan if value is None else float(value)
    return number if math.isfinite(number) else None


def _adoption_settings(manifest: RunManifest) -> SyncSpec:
    """Lift a script run's carry cap, under which a merge of zero deltas would erase the work that follows them."""
    return manifest.sync if manifest.script is None else replace(manifest.sync, carry_cap=math.inf)


def save_interval_s(pause_s: float, write_s: float = 0.0) -> float:
    """Return the shortest interval between checkpoints that pause training for `pause_s`, and are written in `write_s`.

    A short pause must not keep the disk busy all the time.
    """
    for_training_s = min(pause_s / SAVE_SHARE, max(SAVE_INTERVAL_S, pause_s / SAVE_SHARE_MAX), SAVE_INTERVAL_S_MAX)
    for_disk_s = min(write_s / SAVE_SHARE_MAX, SAVE_INTERVAL_S)
    return max(for_training_s, for_disk_s)


def checked_tokens(tokens: int) -> int:
    """Return `tokens` as an int, accepting NumPy integers too. Raises UserError unless it is positive."""
    try:
        number = operator.index(tokens)
    except TypeError:
        number = 0
    if number < 1:
        given = repr(tokens)[:60]
        raise UserError(f"step(tokens={given}): an inner step trains on at least one token; pass batch.numel()")
    return number


def _accepts(wanted: type[SampleOrder] | type[AdoptOrder], fragment: int) -> Accept:
    """Return a predicate for the scheduled lockstep order. Resets and finish orders are always accepted."""

    def accept(order: Order) -> bool:
        if isinstance(order, wanted):
            return order.fragment == fragment
        return isinstance(order, ResetOrder | FinishOrder)

    return accept
