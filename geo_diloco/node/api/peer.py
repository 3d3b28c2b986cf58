"""The `Peer` that `geo_diloco.join` returns to a training script or to the built-in learner.

The script keeps its thread and the node runs in another. In the main thread, the peer handles SIGINT, SIGTERM and
SIGHUP: the first signal makes `Learner.step` return True, so the training loop ends and the peer leaves cleanly. Before
a learner exists, the signal raises SystemExit.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sized
from functools import wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.utils.data import Sampler, SequentialSampler

from geo_diloco.common.observability import EventLog, stderr_log
from geo_diloco.config import PeerConfig
from geo_diloco.errors import UserError
from geo_diloco.manifest import RunManifest, ScriptSpec
from geo_diloco.node.api.metrics import serve_metrics
from geo_diloco.node.api.sidecar import STANDBY_PERCENT, Sidecar, learner_settings, split_limits
from geo_diloco.node.api.signals import StopSignals
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.control.supervisor import PeerSupervisor
from geo_diloco.node.control.volunteer import apply_volunteer
from geo_diloco.node.folder.rundir import RunDir, disk_failure, disk_failures, hold_slot
from geo_diloco.node.loader.batches import LeasedBatches
from geo_diloco.node.loader.data import PeerData
from geo_diloco.node.machine.hardware import claim_device, device_text, device_warning, pick_dtype, set_threads
from geo_diloco.node.resources.disk import keeps_history
from geo_diloco.node.resources.estimates import (
    check_limits,
    check_resources,
    check_script,
    fit_data_cache,
    pause_warning,
)
from geo_diloco.node.resources.fitting import TrainingPlan, fit_learner, quantized_plan
from geo_diloco.node.resources.preflight import checked_layout, learner_layout
from geo_diloco.node.roles.outbound import InitialState, OutboundLauncher, OutboundNode
from geo_diloco.node.startup.consent import record_learner
from geo_diloco.node.startup.join import enter
from geo_diloco.node.startup.relay import check_relay
from geo_diloco.numerics.fragments import Layout
from geo_diloco.numerics.selfcheck import check_arithmetic, check_kernels
from geo_diloco.protocol.effects import StartTraining
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.discovery.dht import load_library
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.training.chat.batch import Batch, as_batch, model_inputs
from geo_diloco.training.chat.isolation import disable_cache
from geo_diloco.training.data.streaming import DataSource
from geo_diloco.training.data.tokens import TokenStream
from geo_diloco.training.integrations.dataset import PeerDataset
from geo_diloco.training.integrations.hooks import LossGetter, StepHooks, TrainingFinished, unwrap_optimizers
from geo_diloco.training.integrations.lightning import lightning_callback_class
from geo_diloco.training.integrations.meter import StepMeter, TokenCount
from geo_diloco.training.integrations.rows import LeasedSampler, RowSource
from geo_diloco.training.learner.step import Learner, LearnerSetup
from geo_diloco.training.learner.step_size import StepSizer, step_clock
from geo_diloco.training.lifecycle.heap import keep_free_memory
from geo_diloco.training.models.builder import build_model, load_lora_base
from geo_diloco.training.models.frozen import Placement
from geo_diloco.training.state.local import Optimizers, TrainingState, check_model_and_optimizers

if TYPE_CHECKING:
    from geo_diloco.training.integrations.trainer import LearnerCallback

LEAVE_S = 30.0
"""Timeout for a shutdown without a checkpoint. Its steps have shorter timeouts, so only a stalled disk reaches it."""


class Peer:
    """This process's connection to a run. Create it with `join`, and use it from the thread that created it.

    A peer communicates in a background thread. To train, pass a model and its optimizer to `learner` or `attach`, or
    use `trainer_callback`. To track the run without training, call `follow`.

    It is a context manager. Leaving the `with` block submits unmerged work and saves a checkpoint; after an exception,
    the previous checkpoint stays. In the main thread, SIGINT, SIGTERM and SIGHUP make `Learner.step` return True, or
    raise SystemExit if there is no learner yet.

    Under torchrun, every rank must make the same calls to `prepare`, `learner` and `follow`, and read the same number
    of batches.

    Example:
        ```python
        with geo_diloco.join(invite, device="cuda") as peer:
            model = peer.build_model().to(peer.device)
            optimizer = torch.optim.AdamW(model.parameters())
            peer.attach(model, optimizer)
            train(model, optimizer, peer.data())
        ```
    """

    rank = 0
    """This process's rank among the `world_size` processes of this peer."""
    world_size = 1
    """The number of `torch.distributed` ranks that act as this peer."""
    metrics_url: str | None = None
    """Where this process serves Prometheus metrics, if the `metrics` setting is given."""
    _hooks: StepHooks | None = None
    _is_entered = False
    _config_before_fit: PeerConfig | None = None

    def __init__(self, invite: Invite, config: PeerConfig) -> None:
        invite.check_role(serves=config.can_serve)
        self._invite = invite
        self._config = config
        self.device: torch.device = claim_device(config.device)
        """The device to train on, chosen by the `device` setting."""
        self.dtype: torch.dtype = pick_dtype(config.dtype, self.device)
        """The precision for the forward and backward pass, chosen by the `dtype` setting."""
        self._supervisor = PeerSupervisor("learner", self._stop_sidecar)
        self.control = self._supervisor.control
        self._signals = StopSignals(self._supervisor.leave)
        self._is_closed = False
        self._layout: Layout | None = None
        self._sidecar: Sidecar | None = None
        self._learner: Learner | None = None
        self._stream: TokenStream | None = None
        self._stream_allotment: StartTraining | None = None
        self._source: DataSource | None = None
        self._batches: LeasedBatches | None = None
        self._rows: RowSource | None = None
        self._is_checked = self._is_fitted = False
        self._launcher: OutboundLauncher | None = None
        self._open()
        self.dtype = pick_dtype(config.dtype, self.device, self.manifest.model)

    def _hold_folder(self) -> RunDir:
        return hold_slot(self._invite.run, self._config.run_dir)

    def _open(self) -> None:
        invite, config = self._invite, self._config
        self._run_dir = self._hold_folder()
        self._assets = self._run_dir.assets
        self._log = _open_log(self._run_dir, config)
        self._thread = NodeThread("geo_diloco peer")
        self._signals.install()
        try:
            config = apply_volunteer(config, self._run_dir.root, self._log, accelerator=self.device.type != "cpu")
            self._config, self._signals.has_deadline = config, config.leave_within > 0
            set_threads(config.threads)
            self._check_device()
            self._thread.wait(check_relay(config), check=self._signals.check)
            own = self._own_config()
            self.metrics_url = serve_metrics(
                self._thread, config.metrics, invite.run, lambda: self._launcher, self._log
            )
            self._supervisor.start(invite.run, self._run_dir, own, self._log, cuda=self.device.type == "cuda")
            with self._signals.raising():
                load_library()
            with disk_failures(self._run_dir.root):
                join = self._thread.wait(enter(invite, self._run_dir, own, self._log, serves=False), check=self._check)
                self._launcher = self._thread.call(lambda: OutboundLauncher(join, own, self.control))
                record_learner(self._run_dir)
                self._supervisor.unit = "samples" if join.manifest.script else "tokens"
                self._downloader = join.downloader()
                self._downloads = BlobStore(self._run_dir.cache / "downloads")
                self._downloads.sweep(())
                self._data = PeerData(join.manifest, self._run_dir, config, self._log, self._fetch_chunk)
        except BaseException:
            self._close_node(save=False)
            raise

    def __enter__(self) -> Peer:
        self._signals.raises = self._is_entered = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        if self._hooks is not None:
            self._hooks.remove()
        self._exit(None if kind is TrainingFinished else kind)
        return kind is TrainingFinished

    def _yield_to_new_join(self) -> None:
        """Save a checkpoint and leave, so that a new `join` can use the folder. Do nothing inside a `with` block."""
        if not (self._is_entered or self._is_closed):
            self._log.note("leave", "join was called again, so this peer leaves and the new one resumes its work")
            if self._hooks is not None:
                self._hooks.remove()
            self.close(save=True)

    def _exit(self, kind: type[BaseException] | None) -> None:
        exited = kind is SystemExit and self._learner is not None and self._learner.finished  # sys.exit() after step()
        self.close(save=kind is None or exited)
        if self._supervisor.failure is not None and kind in (None, SystemExit):
            raise self._supervisor.failure

    # ---- properties

    @property
    def _node(self) -> OutboundNode | None:
        return None if self._launcher is None else self._launcher.node

    @property
    def _started(self) -> OutboundNode:
        assert self._joined.node is not None
        return self._joined.node

    @property
    def _joined(self) -> OutboundLauncher:
        if self._launcher is None or self._is_closed:
            raise UserError("this peer has left the run; call geo_diloco.join() again to get a new peer")
        return self._launcher

    @property
    def manifest(self) -> RunManifest:
        """The settings that all peers of the run share."""
        return self._joined.join.manifest

    @property
    def config(self) -> PeerConfig:
        """This machine's settings."""
        return self._config

    @property
    def run_dir(self) -> Any:
        """The `Path` of the folder with this peer's checkpoints and log."""
        return self._run_dir.root

    @property
    def layout(self) -> Layout:
        """The division of the model's tensors into fragments."""
        if self._layout is None:
            known = None if self._launcher is None else self._launcher.join.layout
            self._layout = known or checked_layout(self.manifest, self._own_config())
        return self._layout

    @property
    def finished(self) -> bool:
        """Whether the run has finished."""
        return self._joined.is_finished

    @property
    def loss_scale(self) -> float:
        """The factor for the last batch's loss before `backward`. It weights the ranks by their labels, and is 1 on one
        rank.
        """
        return 1.0

    def status(self) -> dict[str, Any]:
        """Return this peer's view of the run.

        Returns:
            A dictionary of JSON values. For the syncer's view, call `fetch_status`.

        Raises:
            UserError: If this peer has left the run.
            SlowError: If the background thread does not answer within 10 seconds.
        """
        return self._thread.call(lambda: self._joined.status(), timeout_s=10.0)

    # ---- training

    def prepare(self, *, fit: bool = False) -> None:
        """Check that the run fits this machine and that its data can be read, before the model is built.

        The call is optional: `learner` and `data` raise the same errors later.

        Args:
            fit: Also choose `dtype`, `config.micro_batch`, `config.activation_checkpointing` and `config.quantize_base`
                as the built-in learner would on this device. Settings that you gave are kept.

        Raises:
            ResourceError: If this machine has too little memory or disk space.
            DataError: If the training data is missing or unreadable.
        """
        if fit:
            self._fit()
        self._check_resources(self.layout)
        if self.manifest.script is not None:
            return
        if self.manifest.data.leased_shares:
            self._open_source()
        else:
            self._data.check()

    def _fit(self) -> None:
        self._config_before_fit = self._config_before_fit or self._own_config()
        self._adopt_plan(fit_learner(self.manifest, self.layout, self._own_config()))

    def _refit(self) -> bool:
        """Change the settings to those for a 4-bit base. Return False if they have one already, or cannot."""
        if self._config.quantize_base:
            return False
        plan = quantized_plan(self.manifest, self.layout, self._config_before_fit or self._own_config())
        if plan is not None:
            self._adopt_plan(plan)
        return plan is not None

    def _adopt_plan(self, plan: TrainingPlan) -> None:
        self._use_plan(plan.settings())
        if plan.work.on_cpu:
            keep_free_memory()
        self._log.note("fit", f"on {device_text(self.device, self.world_size)}: {plan}")
        if warning := pause_warning(self.manifest, self.layout, self._own_config(), plan.work):
            self._log.note("memory", warning, level="warning")

    def _use_plan(self, settings: dict[str, Any]) -> None:
        self._config, self._is_fitted = self._config.model_copy(update=settings), True
        self.dtype = pick_dtype(self._config.dtype, self.device)

    def build_model(
        self, *, initialize: bool = True, shard: Callable[[nn.Module], None] | None = None, on_device: bool = False
    ) -> nn.Module:
        """Build the run's model. The run's trained weights are loaded later, by `learner` or `attach`.

        Args:
            initialize: Fill the weights with random values, or in a script run with its initial ones, which TRL needs
                for its reference. False is faster, and `learner` overwrites them anyway.
            shard: A function that applies `fully_shard` to the model. It is called before the frozen weights are
                loaded.
            on_device: Return the model on `device`. A LoRA base is then loaded directly there: in 4 bits with
                `quantize_base`, in `dtype` if that has 16 bits, and otherwise as it is stored.

        Returns:
            The model in training mode. Without `on_device` or `shard`, it is in float32 on the CPU.

        Raises:
            ModelError: If the model cannot be built, for example because its factory is not installed.
            ResourceError: If the model does not fit in memory.
        """
        spec, config = self.manifest.model, self._config
        if config.resource_check and (self._layout is None or (spec.lora and not on_device and shard is None)):
            checked_layout(self.manifest, self._own_config(), compact=on_device or shard is not None)
        placement = Placement(self.device, self.dtype, config.quantize_base) if on_device else None
        model = build_model(spec, assets=self._assets, initialize=initialize, shard=shard, placement=placement)
        return model.to(self.device) if on_device and shard is None else model

    def learner(self, model: nn.Module, optimizer: Optimizers, *, sets_learning_rate: bool = True) -> Learner:
        """Load the run's weights into a model, and return the `Learner` that keeps it synchronised.

        A peer that has a checkpoint resumes from it, with its optimizer state. The call blocks until the peer has the
        weights and is admitted. If no syncer answers, training starts anyway and is merged later.

        Args:
            model: A model with the run's parameter names and shapes. Move it to its device, and apply DDP, FSDP2 or
                `torch.compile`, before this call.
            optimizer: The model's optimizer, or a list of optimizers.
            sets_learning_rate: Scale the learning rates by the manifest's warm-up and schedule. Pass False if the
                script has its own schedule.

        Returns:
            The learner. Call its `step` after every optimizer step.

        Raises:
            ArithmeticMismatch: If this machine computes other bits than its peers.
            LayoutError: If the model's parameters differ from the run's.
            ModelError: If the checkpoint does not fit the model and optimizer.
            RefusedError: If the run does not admit this peer.
            ResourceError: If this machine has too little memory or disk space.
            UserError: If the optimizer belongs to another model, or this peer already has a learner.

        Example:
            ```python
            model = peer.build_model().to(peer.device)
            learner = peer.learner(model, torch.optim.AdamW(model.parameters()))
            ```
        """
        return self._start_learner(model, optimizer, self._check_model(model, optimizer), sets_learning_rate)

    def _check_model(self, model: nn.Module, optimizer: Optimizers) -> Layout:
        manifest = self.manifest
        if self._learner is not None:
            raise UserError("a peer has one learner, and this peer already has one; reuse what peer.learner returned")
        check_model_and_optimizers(model, optimizer)
        layout = learner_layout(model, manifest, self._layout)
        load_lora_base(model, manifest.model, self._assets)
        if manifest.data.chat is not None:
            disable_cache(model)
        return layout

    def _start_learner(
        self,
        model: nn.Module,
        optimizer: Optimizers,
        layout: Layout,
        sets_learning_rate: bool,
        state: TrainingState | None = None,
    ) -> Learner:
        device = next(model.parameters()).device
        self._check_device(device)
        self._check_resources(layout)
        if not self._is_fitted and (warning := check_script(self.manifest, layout, self._own_config(), model)):
            self._log.note("memory", warning, level="warning")
        initial = self._begin(layout, device_text(device, self.world_size))
        if self._config.can_serve and not self.finished:
            with disk_failures(self._run_dir.root):
                folder = self._run_dir.root / "standby"
                self._sidecar = Sidecar(self._invite, folder, self._config, self._log)
        handler = self._started.learner
        assert handler is not None
        if self.finished or handler.allotment is None:
            handler.mailbox.set_resume(*_counts(initial))
        else:
            handler.mailbox.set_resume(handler.allotment.resume_step, _counts(initial)[1])
        setup = LearnerSetup(
            manifest=self.manifest,
            layout=layout,
            theta=initial.theta,
            checkpoint=initial.checkpoint,
            cursor=self._cursor,
            save_every_s=self._config.save_every_s,
            sets_learning_rate=sets_learning_rate,
            pace_ms=self._config.pace_ms,
            control=self.control,
        )
        self._layout, self._learner = layout, Learner(model, optimizer, handler.mailbox, setup, state)
        if initial.checkpoint is not None and (step := self._learner.num_steps) > initial.checkpoint.step:
            self._log.note(
                "resume",
                f"the next step is number {step + 1}, because the run has received work up to step {step}; "
                f"the token count goes back to the checkpoint's {initial.checkpoint.tokens:,}",
            )
        if not self.finished:
            self._log.note("training", self._training_text(model))
        if initial.checkpoint is None and not self.finished:
            # Save before the first step, so that a learner whose work was merged always has a checkpoint.
            self._learner.save()
            self._thread.wait(handler.wait_saved(handler.mailbox.last_save), check=self._check)
        self._signals.raises = False  # from now on, a signal makes `Learner.step` return True
        return self._learner

    def attach(
        self,
        model: nn.Module,
        optimizer: Optimizers,
        *,
        tokens: TokenCount = None,
        loss: LossGetter | None = None,
        sets_learning_rate: bool = True,
    ) -> Learner:
        """Like `learner`, but install hooks that call `Learner.step`, so that an existing loop needs no change.

        When training is over, `data` ends. Any other loop gets a SystemExit in its next iteration, which the peer's
        `with` block suppresses.

        Args:
            model: The model, as for `learner`.
            optimizer: The model's optimizer, or a list of optimizers. The last one's `step` ends a training step.
            tokens: This rank's tokens per step, or a function that returns them. By default, a forward hook counts the
                model's inputs.
            loss: A function that returns the step's mean loss. By default, the hook averages the `loss` of the model's
                outputs.
            sets_learning_rate: Scale the learning rates by the manifest's warm-up and schedule.

        Returns:
            The learner. Do not call its `step` yourself.

        Raises:
            UserError: If `tokens` or `loss` is invalid. The errors of `learner` also apply.

        Example:
            ```python
            with geo_diloco.join(invite) as peer:
                learner = peer.attach(model, optimizer)
                train(model, optimizer, loader)  # unchanged
            print(learner.num_steps)
            ```
        """
        if loss is not None and not callable(loss):
            raise UserError("peer.attach(loss=...) takes a function that returns the loss, such as `lambda: loss`")
        optimizers = unwrap_optimizers(optimizer)
        meter = StepMeter(tokens, counts_rows=self.manifest.script is not None)
        learner = self.learner(model, optimizers, sets_learning_rate=sets_learning_rate)
        self._hooks = StepHooks(learner, optimizers, meter, loss)
        return learner

    def trainer_callback(self, *, tokens: TokenCount = None) -> LearnerCallback:
        """Return a callback that makes a `transformers.Trainer` this peer's learner.

        Args:
            tokens: This rank's tokens per step, or a function that returns them. By default, the model's inputs are
                counted. A run from `init --script` counts samples instead.

        Returns:
            A `TrainerCallback` that reports each step and stops the trainer when the run ends. Its `learner` attribute
            is set when training begins.

        Example:
            ```python
            Trainer(model, arguments, train_dataset=peer.dataset(), callbacks=[peer.trainer_callback()]).train()
            ```
        """
        from geo_diloco.training.integrations import trainer  # transformers is slow to import

        if self.manifest.script is None:
            return trainer.LearnerCallback(self.learner, tokens, self.device)
        return trainer.ScriptRunCallback(self.learner, self.manifest.script, self._take_rows, self.device)

    def attach_trainer(self, trainer: Any) -> None:
        """Make a trainer of transformers, TRL or Lightning this peer's learner, in a run from `init --script`.

        The trainer then reads this learner's part of its data set, reports what it logs, and trains until the run ends.
        Outside a `with` block, the peer leaves when `train` or `fit` returns.

        Args:
            trainer: A `transformers.Trainer`, a subclass such as `GRPOTrainer`, or a `lightning.Trainer`.

        Raises:
            UserError: If the run is not a script run, or `trainer` is none of these.

        Example:
            ```python
            geo_diloco.join(invite).attach_trainer(trainer)
            trainer.train()
            ```
        """
        script = self._script_spec("attach_trainer")
        if (callback_class := lightning_callback_class(trainer)) is not None:
            trainer.callbacks.append(callback_class(self.learner, self.layout, script, self._take_rows))
            trainer.fit = self._leaving_after(trainer.fit)
        elif hasattr(trainer, "add_callback"):
            from geo_diloco.training.integrations.trainer import lift_epoch_limit
            from geo_diloco.training.models.reference import align_reference

            if hasattr(trainer, "ref_model"):
                align_reference(trainer.model, trainer.ref_model, self.manifest.model, self._assets)
            trainer.add_callback(self.trainer_callback())
            lift_epoch_limit(trainer, lambda text: self._log.note("trainer", text, level="warning"))
            trainer.train = self._leaving_after(trainer.train)
        else:
            raise UserError(
                f"attach_trainer takes a trainer of transformers, TRL or Lightning, not a {type(trainer).__name__}; "
                "for your own loop, call peer.attach(model, optimizer)"
            )

    def sampler(self, dataset: Sized) -> Sampler[int]:
        """Return a sampler of this learner's rows, for your own loop in a run from `init --script`.

        Call `learner` or `attach` first. Every learner must have the same data set. With `init --epochs`, its size
        determines the length of the run.

        Args:
            dataset: Any data set with a length, such as a `datasets.Dataset`.

        Returns:
            A sampler for a `DataLoader`. Each pass yields this rank's next `len(dataset)` rows, so loop over it until
            training ends.

        Raises:
            UserError: If the run is not a script run, the peer has no learner, or the data set has no rows.

        Example:
            ```python
            loader = DataLoader(dataset, batch_size=32, sampler=peer.sampler(dataset))
            ```
        """
        self._script_spec("sampler")
        if self._learner is None:
            raise UserError("call peer.learner or peer.attach before peer.sampler: only learners get data")
        if not isinstance(dataset, Sized) or not len(dataset):
            raise UserError("peer.sampler needs a data set with a length and at least one row")
        self._learner._declare_workload(rows=len(dataset), samples=0, step_samples=0)

        def take_own(num_rows: int, count: int) -> list[int]:
            return self._take_rows(num_rows, count * self.world_size)[self.rank :: self.world_size]

        return LeasedSampler(SequentialSampler(dataset), take_own)

    def _script_spec(self, call: str) -> ScriptSpec:
        if self.manifest.script is None:
            raise UserError(
                f"peer.{call} needs a run from `geo-diloco init --script`; in this run, use peer.trainer_callback() or "
                "peer.attach"
            )
        return self.manifest.script

    def _leaving_after(self, train: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(train)
        def train_and_leave(*arguments: Any, **options: Any) -> Any:
            with self:
                return train(*arguments, **options)

        return train if self._is_entered else train_and_leave

    def _take_rows(self, num_rows: int, count: int) -> list[int]:
        """Implements `TakeRows`."""
        if self._rows is None or self._batches is None:
            spec = self.manifest.data
            self._rows = RowSource(num_rows, spec)
            self._batches = self._thread.wait(LeasedBatches.open(self._started.driver, self._rows, spec, self._log))
        if num_rows != self._rows.num_rows:
            raise UserError(
                f"the run divides one data set, of {self._rows.num_rows:,} rows, but this one has {num_rows:,}; "
                "concatenate them before training"
            )
        try:
            return self._batches.next_batch(self._check, count).flatten().tolist()
        except SystemExit:  # the peer is leaving, and the loader must still complete its batch
            return random.choices(range(num_rows), k=count)

    def dataset(self) -> PeerDataset:
        """Return this learner's training data as a dataset, for Accelerate or `transformers.Trainer`.

        The dataset has no length, so Trainer needs `max_steps`. Read it without loader workers.

        Returns:
            An `IterableDataset` of the rows of `batches`.
        """
        spec = self.manifest.data

        def read() -> Iterator[Batch]:
            return (as_batch(rows, spec) for rows in self._whole_batches())

        return PeerDataset(read if self.rank == 0 else None, chat=spec.chat)

    def batches(self, *, adaptive: bool = False) -> Iterator[dict[str, Tensor]]:
        """Iterate over this learner's training data as model arguments. Unlike `data`, this also works in chat runs.

        Args:
            adaptive: Follow the run's plan, which splits the step of a short run among its learners. Batches may then
                have fewer sequences than `data.batch_size`. Take one optimizer step for each batch.

        Yields:
            The arguments of `model(**batch)`, on the CPU: `input_ids`, and `labels` with -100 where masked. A chat run
            adds `position_ids`, which keep packed examples apart, or `attention_mask` without packing.

        Raises:
            UserError: If iteration starts before `learner` or `attach` was called.
            DataError: If the training data cannot be read.

        Example:
            ```python
            for batch in peer.batches():
                loss = model(**{name: tensor.to(peer.device) for name, tensor in batch.items()}).loss
                (loss * peer.loss_scale).backward()
            ```
        """
        for batch in self._training_batches(adaptive=adaptive):
            yield model_inputs(batch, trim=False)

    def data(self, *, adaptive: bool = False) -> Iterator[Tensor]:
        """Iterate over this learner's share of the training data. Call `learner` or `attach` first.

        The syncer may assign other shares during the run. Leave the loop when `Learner.step` returns True.

        Args:
            adaptive: Let the run's plan choose the number of sequences, as in `batches`.

        Returns:
            An iterator of this rank's token ids, as CPU tensors of shape `[batch, sequence]`. A batch is also its own
            labels.

        Raises:
            UserError: In a chat run, which needs `batches`, or if iteration starts before there is a learner.
            DataError: During iteration, if the training data cannot be read.
        """
        if self.manifest.data.chat is not None:
            raise UserError(
                "peer.data() has no loss masks, and this run trains on chats; use `for batch in peer.batches()` with "
                "`model(**batch)`, or peer.dataset()"
            )
        return self._limited_batches(adaptive=adaptive)

    def heldout_batches(self) -> list[Batch]:
        """Return the held-out sequences of this peer's data.

        Returns:
            Batches for `geo_diloco.training.evaluation.heldout.heldout_loss`.

        Raises:
            DataError: If the data cannot be read.
        """
        return self._data.heldout()

    def _training_batches(self, *, adaptive: bool = False) -> Iterator[Batch]:
        spec = self.manifest.data
        return (as_batch(rows, spec) for rows in self._limited_batches(adaptive=adaptive))

    def _limited_batches(self, *, adaptive: bool) -> Iterator[Tensor]:
        is_planned = adaptive and self.world_size == 1
        batches = self._whole_batches(adaptive=True) if is_planned else self._rank_batches()
        yield from batches if self._hooks is None else self._hooks.limit(batches)

    def _rank_batches(self) -> Iterator[Tensor]:
        return self._whole_batches()

    def _whole_batches(self, *, adaptive: bool = False) -> Iterator[Tensor]:
        if self._learner is None:
            raise UserError(
                "call peer.learner(model, optimizer) before peer.data() or peer.batches(): only learners get data"
            )
        sizer = self._step_sizer(self._learner) if adaptive else None
        while True:
            try:
                with self._signals.raising():  # reading a share may take long
                    batch = self._next_batch(sizer)
            except SystemExit:
                return
            if batch is None:
                return
            yield batch

    def _step_sizer(self, learner: Learner) -> StepSizer:
        def on_floor(planned: int, used: int) -> None:
            text = f"taking steps of {used} sequences, since the planned {planned} would leave this device partly idle"
            self._log.note("plan", text)

        clock = step_clock(next(learner.model.parameters()).device)
        sizer = StepSizer(self.manifest.data.batch_size, clock, on_floor)
        learner._follow_step_size(sizer)
        return sizer

    def request_stop(self, reason: str) -> None:
        """Make the next `Learner.step` return True. Safe to call from any thread.

        Args:
            reason: Why the peer leaves, for the log.
        """
        self.control.leave(reason)

    def _begin(self, layout: Layout, device: str) -> InitialState:
        self._check_arithmetic(layout)
        with disk_failures(self._run_dir.root):
            initial = self._thread.wait(self._joined.start(layout, trains=True, device=device), check=self._check)
        handler = self._started.learner
        assert handler is not None
        self._thread.wait(handler.started.wait(), check=self._check)
        self._check()
        if handler.mailbox.failed is not None:
            raise handler.mailbox.failed
        return initial

    def _training_text(self, model: nn.Module) -> str:
        """Describe the device and dtype that the model really uses, which may differ from the settings."""
        device = next((parameter.device for parameter in model.parameters()), self.device)
        threads = torch.get_num_threads()
        dtypes = {self.dtype, *(p.dtype for p in model.parameters() if p.requires_grad)} - {torch.float32}
        on = f"{device} ({', '.join(sorted(str(each).removeprefix('torch.') for each in dtypes)) or 'float32'})"
        on += f", {threads} thread{'' if threads == 1 else 's'}" if device.type == "cpu" else ""
        return f"on {on}; this peer's files: {self._run_dir.root}; Ctrl-C leaves, join again to resume"

    def _check_device(self, used: torch.device | None = None) -> None:
        if (warning := device_warning(self._config.device, self.device, used)) is not None:
            self._log.note("device", warning, level="warning")

    def _check_arithmetic(self, layout: Layout) -> None:
        check_arithmetic()
        if not check_kernels((self.manifest.codec_up, self.manifest.codec_down), max(layout.num_elements)):
            text = "the compiled kernels give wrong results on this machine, so this learner uses slower NumPy code"
            self._log.note("arithmetic", text, level="warning")

    def _cursor(self) -> int:
        if self._stream is not None:
            return self._stream.cursor
        handler = None if self._node is None else self._node.learner
        return 0 if handler is None or handler.allotment is None else handler.allotment.cursor

    def _own_config(self) -> PeerConfig:
        return learner_settings(self._config) if self._config.can_serve else self._config

    def _check_resources(self, layout: Layout) -> None:
        if self._is_checked:
            return
        manifest, config = self.manifest, self._config
        check_resources(manifest, layout, "learner", self._own_config(), self._run_dir.root)
        if config.can_serve:
            check_limits(manifest, layout, "syncer", config.model_copy(update=split_limits(config, STANDBY_PERCENT)))
        if (cache := fit_data_cache(manifest, layout, self._own_config())) < config.data_cache:
            config = self._config = config.model_copy(update={"data_cache": cache})
            self._log.note("limits", f"using --data-cache {cache / 1e6:.0f}MB to fit --max-disk")
            self._data = PeerData(manifest, self._run_dir, config, self._log, self._fetch_chunk)
        self._is_checked = True

    def _next_batch(self, sizer: StepSizer | None = None) -> Tensor | None:
        handler, spec = self._started.learner, self.manifest.data
        if handler is None or (allotment := handler.allotment) is None:
            return None
        size = None if sizer is None else sizer.next_size(handler.mailbox.schedule.batch_size)
        if spec.leased_shares:
            if self._batches is None:
                opening = LeasedBatches.open(self._started.driver, self._open_source(), spec, self._log)
                self._batches = self._thread.wait(opening)
            return self._batches.next_batch(self._check, size)
        if self._stream is None or allotment is not self._stream_allotment:
            self._stream = self._data.looping_stream(
                share=allotment.share, cursor=allotment.cursor, pass_number=allotment.pass_number
            )
            self._stream_allotment = allotment
        return self._stream.next_batch(size)

    def _open_source(self) -> DataSource:
        if self._source is None:
            self._source = self._data.open()
        return self._source

    def _fetch_chunk(self, ref: BlobRef) -> bytes:
        """Download a chunk of a served corpus. Only its tokens are cached."""
        self._thread.wait(self._downloader.fetch(ref, self._downloads, "the corpus"), check=self._data.check_open)
        try:
            return self._downloads.get(ref)
        finally:
            self._downloads.delete(ref)

    def _close_data(self) -> None:
        if self._source is not None:
            self._data.cancel()
        if self._batches is not None:
            self._batches.close()
        if self._source is not None:
            self._source.close()

    # ---- following without training

    def follow(self) -> None:
        """Track the run's merged model without training. Blocks until the run has finished.

        Raises:
            ResourceError: If this machine has too little memory or disk space.
            SystemExit: If the peer is asked to stop first.
        """
        self._supervisor.role = "follower"
        check_resources(self.manifest, self.layout, "follower", self._config, self._run_dir.root)
        with disk_failures(self._run_dir.root):
            self._thread.wait(self._joined.start(self.layout, trains=False), check=self._check)
        self._thread.wait(self._started.finished.wait(), check=self._check)

    # ---- shutdown

    def _check(self) -> None:
        """Raise SystemExit if a stop was requested, or the node's error if it failed. Polled while waiting."""
        if self.control.leave_reason is not None:
            raise SystemExit(0)
        node = self._node
        if node is not None and node.failure is not None:
            raise node.failure

    def _stop_sidecar(self) -> None:
        if self._sidecar is not None:
            self._sidecar.request_leave()

    def close(self, *, save: bool = False) -> None:
        """Leave the run. The end of the `with` block calls this, and later calls do nothing.

        Args:
            save: Submit unmerged work and save a last checkpoint. Pass True only between two training steps.

        Raises:
            SlowError: If a shutdown without a checkpoint takes more than 30 seconds.
        """
        self._close_node(save=save)

    def _close_node(self, *, save: bool) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._signals.raises = False
        self._signals.is_saving = save and self._learner is not None
        node, sidecar = self._node, self._sidecar
        if sidecar is not None:
            sidecar.request_leave()
        try:
            self._close_data()
            if self._launcher is not None:
                last_save = self._save_last(node) if save and node is not None else None
                limit_s = LEAVE_S if last_save is None else None  # a checkpoint may take as long as it makes progress
                self._thread.wait(self._launcher.leave(last_save=last_save), timeout_s=limit_s, doing="shut down")
                if node is not None and node.learner is not None:
                    node.learner.mailbox.finish("this peer has left")  # in case the script calls `step` again
        finally:
            if sidecar is not None:
                sidecar.close()
            self._thread.stop()
            self._supervisor.report_contribution("contributed in total")
            self._log.close()
            self._run_dir.release()
            self._supervisor.close()
            self._signals.restore()

    def _save_last(self, node: OutboundNode) -> int | None:
        learner = self._learner
        if learner is None or node.learner is None or node.failure is not None:
            return None
        try:
            learner.close()
        except Exception as exc:  # leave even if memory ran out or the device failed
            self._log.failure("leave", exc)
            return None
        return node.learner.mailbox.last_save


def _counts(initial: InitialState) -> tuple[int, int]:
    return (0, 0) if initial.checkpoint is None else (initial.checkpoint.step, initial.checkpoint.tokens)


def _open_log(run_dir: RunDir, config: PeerConfig) -> EventLog:
    try:
        return stderr_log(run_dir.log, level=config.log_level, keep_history=keeps_history(config))
    except OSError as exc:
        run_dir.release()
        raise disk_failure(run_dir.root, exc) from exc
