"""The callback that makes a `transformers.Trainer` a learner."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sized
from fractions import Fraction
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from geo_diloco.errors import UserError
from geo_diloco.learner.integrations.dataset import PeerDataset
from geo_diloco.learner.integrations.hooks import TrainingFinished, unwrap_optimizers
from geo_diloco.learner.integrations.meter import StepMeter, TokenCount
from geo_diloco.learner.integrations.rows import divide_loader
from geo_diloco.learner.integrations.schedules import SchedulerState, ScriptSchedule
from geo_diloco.learner.integrations.skips import SkipLimit, was_skipped
from geo_diloco.learner.integrations.workload import ScriptPeer, SharedWorkload
from geo_diloco.learner.step import Learner

_NOT_METRICS = ("epoch", "num_tokens", "total_flos", "_runtime", "_per_second")
"""Endings of the logged names that describe one process, not the model."""
_PLAN_LENGTH = 7
"""The number of values that `Trainer.set_initial_training_values` returns. The first is the number of epochs."""


class LearnerCallback(TrainerCallback):  # type: ignore[misc]
    """Creates the learner when training begins, reports every step, and stops the trainer when the run ends."""

    def __init__(
        self, make_learner: Callable[..., Learner], tokens: TokenCount = None, device: torch.device | None = None
    ) -> None:
        self._device = device
        self._skips = SkipLimit()
        self._make_learner = make_learner
        self._meter = StepMeter(tokens)
        self._handles: list[RemovableHandle] = []
        self._learner: Learner | None = None
        self._loss: float | None = None
        self._was_skipped = False
        self._micro_batches = 0
        self._steps_per_report = 1
        self._tokens = 0
        self._has_updated = False

    @property
    def learner(self) -> Learner:
        if self._learner is None:
            raise UserError("the callback has no learner yet; pass it to a Trainer and call trainer.train() first")
        return self._learner

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        _check_arguments(args)
        self._steps_per_report = _steps_per_sampling(args)
        if self._learner is not None:
            raise UserError("trainer.train() can run only once for a peer; join again to resume from its checkpoint")
        if isinstance(dataset := getattr(kw["train_dataloader"], "dataset", None), PeerDataset):
            dataset.check_collator(kw["train_dataloader"].collate_fn)
            args.ignore_data_skip = True  # the peer resumes at its own position; skipping would waste unread data
        self._learner = self._make_learner(kw["model"], unwrap_optimizers(kw["optimizer"]), sets_learning_rate=False)
        self._learner.register_scheduler(kw["lr_scheduler"])
        if warning := _gpu_warning(args, self._device):
            self._learner.warn("device", warning)
        if self._should_stop(state):
            raise TrainingFinished  # Trainer checks `should_training_stop` only after a step
        self._begin_counting(args, state, kw)
        self._handles.append(self._learner.optimizers[-1].register_step_post_hook(self._after_step))

    def on_substep_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        self._micro_batches += 1
        if self._should_stop(state):
            control.should_training_stop = True

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        self._micro_batches += 1
        # Accelerate notices only the skipped steps of optimizers that are not fused.
        skipped = self._was_skipped or getattr(kw["optimizer"], "step_was_skipped", False)
        self._skips.record(skipped=skipped)
        if skipped:
            self._meter.discard()
        else:
            self._count_update()
            self._has_updated = True
        # `step` may adopt a merge, after which the remaining completions would come from another policy.
        has_completions_left = self._micro_batches % _micro_batches_per_sampling(args) != 0
        if self._has_updated and (not has_completions_left or control.should_training_stop or self._should_stop(state)):
            self.learner.step(self._take_work(), self._loss)
            self._loss = None
            self._has_updated = False
        if self._should_stop(state):
            control.should_training_stop = True

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        # Only Trainer knows how the model's loss was scaled for accumulation and ranks.
        self._loss = kw["logs"].get("loss", self._loss)
        if self._handles:  # while it trains
            logs = kw["logs"].items()
            self.learner.report_metrics({name: value for name, value in logs if not name.endswith(_NOT_METRICS)})

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        while self._handles:
            self._handles.pop().remove()

    def _begin_counting(self, args: TrainingArguments, state: TrainerState, parts: dict[str, Any]) -> None:
        self._handles = self._meter.watch(parts["model"])

    def _count_update(self) -> None:
        self._tokens += self._meter.take()[0]

    def _take_work(self) -> int:
        tokens = self._tokens
        self._tokens = 0
        return tokens

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._was_skipped = was_skipped(optimizer, kwargs)

    def _should_stop(self, state: TrainerState) -> bool:
        """Return whether training is over or the learner has taken `max_steps` steps.

        Like the restored scheduler, this counts steps across restarts, whereas Trainer's `global_step` restarts at 0.
        """
        return self.learner.should_stop() or self.learner.num_steps * self._steps_per_report >= state.max_steps


class ScriptRunCallback(LearnerCallback):
    """Also divides the trainer's data, counts samples, and lets the run decide the schedule's position and the end."""

    _workload: SharedWorkload
    _schedule: ScriptSchedule

    def __init__(self, peer: ScriptPeer, trainer: Any = None) -> None:
        """`trainer` is None if the script has added the callback itself."""
        super().__init__(peer.make_learner, device=peer.device)
        self._peer = peer
        self._trainer = trainer
        self._before_scheduler: SchedulerState | None = None
        self._eval_strategy: Any = None
        self._evaluated_step = -1

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        args.ignore_data_skip = True
        self._eval_strategy = args.eval_strategy
        scheduler = getattr(kw["lr_scheduler"], "scheduler", kw["lr_scheduler"])  # Accelerate's wrapper
        self._schedule = ScriptSchedule([scheduler])
        warning = self._schedule.follow(scheduler, state.max_steps)
        super().on_train_begin(args, state, control, **kw)
        if warning:
            self.learner.warn("schedule", warning)

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        state.max_steps = max(state.max_steps, state.global_step + 2)  # so this is never the last step
        if not self._micro_batches:  # the run may be far ahead of a learner that joins or resumes
            self.learner.carry_out_orders()
            self._schedule.move_to(self._workload.progress)

    def on_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **kw: Any) -> None:
        self._before_scheduler = self._schedule.state()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        if self._before_scheduler is not None:  # undo the trainer's own step of the scheduler
            self._before_scheduler.restore()
        super().on_step_end(args, state, control, **kw)
        self._schedule.move_to(self._workload.progress)
        if self.learner.control.leave_reason is not None and args.world_size == 1:
            args.eval_strategy = type(args.eval_strategy)("no")  # the last checkpoint must not wait for an evaluation
        elif self._workload.passed_milestone() and not control.should_training_stop:
            control.should_log = True
            self._add_evaluation(args, state, control)

    def on_evaluate(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        self._evaluated_step = state.global_step

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kw: Any) -> None:
        if self._evaluated_step != state.global_step:  # or the run could not tell whether its final model is the best
            self._add_evaluation(args, state, control)
        args.eval_strategy = self._eval_strategy
        super().on_train_end(args, state, control, **kw)

    def _add_evaluation(self, args: TrainingArguments, state: TrainerState, control: TrainerControl) -> None:
        """Evaluate for the run alone. The script's callbacks, best metric and scheduler must not count it."""
        if args.eval_strategy == "no" or control.should_evaluate:
            return
        if self._trainer is None:
            control.should_evaluate = "EarlyStoppingCallback" not in state.stateful_callbacks
            return
        handler = self._trainer.callback_handler
        callbacks = handler.callbacks
        should_log = control.should_log
        handler.callbacks = [self]
        try:
            self._trainer.evaluate()
        finally:
            handler.callbacks = callbacks
            control.should_log = should_log

    def _begin_counting(self, args: TrainingArguments, state: TrainerState, parts: dict[str, Any]) -> None:
        loader = parts["train_dataloader"]
        indices = divide_loader(loader, self._peer.take_rows)
        counted = loader.dataset if indices is None else indices
        rows = len(counted) if isinstance(counted, Sized) else 0
        accumulated = args.gradient_accumulation_steps
        if rows:
            step_samples = Fraction(rows, math.ceil(len(loader) / accumulated))
        else:
            uses = (getattr(args, "num_generations", None) or 1) * getattr(args, "num_iterations", 1)
            step_samples = Fraction(args.train_batch_size * accumulated * args.world_size, uses)
        self._workload = SharedWorkload(
            self.learner, self._peer.script, rows=rows, step_samples=step_samples, steps=state.max_steps
        )
        self._peer.state_data(loader.dataset, indices, self._workload.own_samples)
        self._workload.declare(self._steps_per_report)

    def _count_update(self) -> None:
        self._workload.count_step()

    def _take_work(self) -> int:
        return self._workload.take_samples()

    def _should_stop(self, state: TrainerState) -> bool:
        return self.learner.should_stop()


def lift_epoch_limit(trainer: Any, warn: Callable[[str], None]) -> None:
    """Let a trainer go on past its last epoch. A run needs that after lost work, or if it has more epochs."""
    warning = (
        "with this version of transformers, the trainer stops after its own epochs even if the run needs more; "
        "if it does, raise them"
    )
    plan_training = getattr(trainer, "set_initial_training_values", None)
    if plan_training is None:
        warn(warning)
        return

    def without_limit(*arguments: Any, **options: Any) -> Any:
        plan = plan_training(*arguments, **options)
        if type(plan) is tuple and len(plan) == _PLAN_LENGTH:
            return sys.maxsize, *plan[1:]
        warn(warning)
        return plan

    trainer.set_initial_training_values = without_limit


def replace_callback(trainer: Any, callback: LearnerCallback) -> None:
    """Add the callback in place of an earlier peer's, which a notebook's cell leaves behind."""
    for earlier in [each for each in trainer.callback_handler.callbacks if isinstance(each, LearnerCallback)]:
        trainer.remove_callback(earlier)
    trainer.add_callback(callback)


def processing_of(trainer: Any) -> Any:
    """Return the tokenizer or processor that `save_model` would save."""
    own = getattr(trainer, "processing_class", None)
    return own if own is not None else getattr(getattr(trainer, "data_collator", None), "tokenizer", None)


def _gpu_warning(args: TrainingArguments, reserved: torch.device | None) -> str | None:
    """Explain that Trainer takes other GPUs than the peer's, as it does without a launcher."""
    if reserved is None or reserved.index is None or args.device.type != reserved.type:
        return None
    if args.n_gpu > 1:
        problem = f"Trainer takes all {args.n_gpu} GPUs with nn.DataParallel, which multiplies its batch"
    elif args.device.index not in (None, reserved.index):
        problem = f"Trainer takes {args.device}, although this peer reserved {reserved}"
    else:
        return None
    variable = "ZE_AFFINITY_MASK" if reserved.type == "xpu" else "CUDA_VISIBLE_DEVICES"
    return f"{problem}; show the script one GPU, as with {variable}={reserved.index}"


def _micro_batches_per_sampling(args: TrainingArguments) -> int:
    """Return for how many micro-batches TRL's GRPO and RLOO use one set of completions. It is 1 for other trainers."""
    return int((getattr(args, "steps_per_generation", None) or 1) * getattr(args, "num_iterations", 1))


def _steps_per_sampling(args: TrainingArguments) -> int:
    """Return the optimizer steps between two updates that are followed by new sampling."""
    accumulated = int(args.gradient_accumulation_steps)
    return math.lcm(_micro_batches_per_sampling(args), accumulated) // accumulated


def _check_arguments(args: TrainingArguments) -> None:
    unsupported = {
        "deepspeed": "DeepSpeed keeps its own copy of the weights",
        "load_best_model_at_end": "the run keeps the best weights, for `geo-diloco export --snapshot best`",
        "auto_find_batch_size": "it restarts training with a new scheduler",
    }
    for name, reason in unsupported.items():
        if getattr(args, name, None):
            raise UserError(f"a learner cannot use TrainingArguments({name}=...), because {reason}; remove the option")
