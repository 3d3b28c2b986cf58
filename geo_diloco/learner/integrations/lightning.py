"""The callback that makes a Lightning trainer a learner of a script run."""

from __future__ import annotations

import math
import signal
import sys
import threading
from fractions import Fraction
from typing import Any

from torch import nn
from torch.optim import Optimizer

from geo_diloco.errors import UserError
from geo_diloco.learner.integrations.rows import divide_loader
from geo_diloco.learner.integrations.schedules import OWN_LOOP_SCHEDULE, ScriptSchedule
from geo_diloco.learner.integrations.skips import SkipLimit, was_skipped
from geo_diloco.learner.integrations.workload import ScriptPeer, SharedWorkload
from geo_diloco.learner.step import Learner
from geo_diloco.models.script_model import part_with_layout
from geo_diloco.numerics.fragments import Layout

_ONE_DEVICE = "start a process for each GPU, join first, and pass devices=[peer.device.index] to the Trainer"


def lightning_callback_class(trainer: object) -> type[LightningHooks] | None:
    """Return the callback's class for a Lightning trainer, whose package has two names, and None for anything else."""
    for name in ("lightning.pytorch", "pytorch_lightning"):
        package = sys.modules.get(name)
        if package is not None and isinstance(trainer, package.Trainer):
            return type("LightningLearnerCallback", (LightningHooks, package.Callback), {})
    return None


class LightningHooks:
    """Creates the learner, reports its steps and metrics, and stops the trainer when the run ends."""

    learner: Learner
    _workload: SharedWorkload
    _schedule: ScriptSchedule

    def __init__(self, peer: ScriptPeer, layout: Layout | None) -> None:
        """`layout` is that of a factory's model, which the module may hold under any name."""
        self._peer = peer
        self._layout = layout
        self._frequencies: list[tuple[Any, int]] = []
        """The schedulers that follow the run, each with the frequency at which Lightning would step it."""
        self._global_step = 0
        self._skips = SkipLimit()
        self._has_updated = False
        self._on_sigterm = signal.getsignal(signal.SIGTERM)

    def on_fit_start(self, trainer: Any, module: nn.Module) -> None:
        if trainer.world_size > 1:
            raise UserError(f"a Lightning learner trains on one device; {_ONE_DEVICE}")
        self._schedule = ScriptSchedule([config.scheduler for config in trainer.lr_scheduler_configs])
        model = module if self._layout is None else part_with_layout(module, self._layout)
        self.learner = self._peer.make_learner(model, trainer.optimizers, sets_learning_rate=False)
        reserved = self._peer.device
        used = trainer.strategy.root_device
        if used.type == reserved.type and reserved.index not in (None, used.index):
            self.learner.warn("device", f"Lightning takes {used}, not this peer's {reserved}; {_ONE_DEVICE}")
        for config in trainer.lr_scheduler_configs:
            self.learner.register_scheduler(config.scheduler)
        for optimizer in self.learner.optimizers:
            optimizer.register_step_post_hook(self._after_update)
        self._stop_if_over(trainer)

    def on_train_start(self, trainer: Any, module: nn.Module) -> None:
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self._on_sigterm)  # Lightning's handler would skip the last checkpoint
        loader = trainer.train_dataloader
        indices = divide_loader(loader, self._peer.take_rows)
        accumulated = trainer.accumulate_grad_batches
        if indices is None:
            step_samples = Fraction((getattr(loader, "batch_size", None) or 1) * accumulated)
        else:
            step_samples = Fraction(len(indices), math.ceil(len(loader) / accumulated))
            _restart_loader(trainer)
        steps = trainer.estimated_stepping_batches
        steps = max(0, steps) if math.isfinite(steps) else 0
        rows = 0 if indices is None else len(indices)
        self._workload = SharedWorkload(
            self.learner, self._peer.script, rows=rows, step_samples=step_samples, steps=steps
        )
        self._peer.state_data(getattr(loader, "dataset", None), indices, self._workload.own_samples)
        self._workload.declare()
        self._take_over_schedulers(trainer, steps)
        self.learner.carry_out_orders()
        self._schedule.move_to(self._workload.progress)
        self._global_step = trainer.global_step

    def on_train_epoch_start(self, trainer: Any, module: nn.Module) -> None:
        if trainer.reload_dataloaders_every_n_epochs:
            divide_loader(trainer.train_dataloader, self._peer.take_rows)

    def on_train_batch_end(self, trainer: Any, module: nn.Module, outputs: Any, batch: Any, index: int) -> None:
        if trainer.global_step != self._global_step:
            self._global_step = trainer.global_step
            self._step(trainer, outputs)
        self._stop_if_over(trainer)

    def on_train_end(self, trainer: Any, module: nn.Module) -> None:
        for config, frequency in self._frequencies:
            config.frequency = frequency

    def on_validation_end(self, trainer: Any, module: nn.Module) -> None:
        if not trainer.sanity_checking:
            self._report(trainer)

    def _after_update(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._has_updated |= not was_skipped(optimizer, kwargs)

    def _step(self, trainer: Any, outputs: Any) -> None:
        skipped = trainer.scaler is not None and not self._has_updated  # `global_step` counts these too
        self._has_updated = False
        self._skips.record(skipped=skipped)
        is_over = self.learner.should_stop() if skipped else self._count_step(trainer, outputs)
        self._schedule.move_to(self._workload.progress)
        if not is_over:
            _postpone_end(trainer)

    def _count_step(self, trainer: Any, outputs: Any) -> bool:
        self._workload.count_step()
        if self._workload.passed_milestone() or trainer.global_step % max(1, trainer.log_every_n_steps) == 0:
            self._report(trainer)
        loss = outputs.get("loss") if isinstance(outputs, dict) else None
        unscaled = None if loss is None else loss * trainer.accumulate_grad_batches
        return self.learner.step(self._workload.take_samples(), unscaled)

    def _take_over_schedulers(self, trainer: Any, steps: int) -> None:
        if trainer.lr_scheduler_configs and not trainer.lightning_module.automatic_optimization:
            self.learner.warn("schedule", OWN_LOOP_SCHEDULE)
            return
        epoch_steps = trainer.num_training_batches / trainer.accumulate_grad_batches
        epochs = math.ceil(steps / math.ceil(epoch_steps)) if 0 < epoch_steps < math.inf else trainer.max_epochs or 0
        for config in trainer.lr_scheduler_configs:
            length = (steps if config.interval == "step" else epochs) // config.frequency
            if warning := self._schedule.follow(config.scheduler, length):
                self.learner.warn("schedule", warning)
            else:
                self._frequencies.append((config, config.frequency))
                config.frequency = sys.maxsize

    def _report(self, trainer: Any) -> None:
        self.learner.report_metrics({name: float(value) for name, value in trainer.callback_metrics.items()})

    def _stop_if_over(self, trainer: Any) -> None:
        if self.learner.should_stop():
            trainer.should_stop = True
            trainer.fit_loop.min_epochs = 0
            trainer.fit_loop.epoch_loop.min_steps = None


def _postpone_end(trainer: Any) -> None:
    """Raise the limit that the trainer has just reached, since the run needs more work."""
    if 0 <= trainer.max_steps <= trainer.global_step:
        trainer.fit_loop.epoch_loop.max_steps = trainer.global_step + 1
    is_last_batch = trainer.fit_loop.epoch_loop.batch_idx + 1 == trainer.num_training_batches or trainer.is_last_batch
    if is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs:
        trainer.fit_loop.max_epochs += 1


def _restart_loader(trainer: Any) -> None:
    """Discard the rows that loader workers began to read before any callback could see the loader."""
    if trainer.train_dataloader.num_workers:
        fetcher = getattr(trainer.fit_loop, "_data_fetcher", None)
        if fetcher is None:
            raise UserError("the run cannot divide the data for this Lightning's loader workers; pass num_workers=0")
        iter(fetcher)
