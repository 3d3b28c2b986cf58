"""The `Peer` that `geo_diloco.join` returns to a training script or to the built-in learner.

The script keeps its thread and the node runs in another. In the main thread, the peer handles SIGINT, SIGTERM and
SIGHUP: the first signal makes `Learner.step` return True, so the training loop ends and the peer leaves cleanly. Before
a learner exists, the signal raises SystemExit.

`Peer` leaves the node and its shutdown to `PeerSession`, the settings to `PeerFitting` and the data to `PeerReader`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sized
from functools import wraps
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Sampler, SequentialSampler

from geo_diloco.config import PeerConfig
from geo_diloco.data.chat.batch import Batch, as_batch, model_inputs
from geo_diloco.devices.accelerators import uses_main_memory
from geo_diloco.errors import UserError
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.evaluation.samples import ReportSampler
from geo_diloco.learner.integrations.dataset import PeerDataset
from geo_diloco.learner.integrations.hooks import LossGetter, StepHooks, TrainingFinished, unwrap_optimizers
from geo_diloco.learner.integrations.lightning import LightningHooks, lightning_callback_class
from geo_diloco.learner.integrations.meter import StepMeter, TokenCount
from geo_diloco.learner.integrations.rows import LeasedSampler
from geo_diloco.learner.integrations.schedules import OWN_LOOP_SCHEDULE
from geo_diloco.learner.integrations.workload import ScriptPeer
from geo_diloco.learner.step import Learner, LearnerSetup
from geo_diloco.learner.training_state import Optimizers, TrainingState, check_model_and_optimizers
from geo_diloco.manifest import ChatSpec, RunManifest
from geo_diloco.models.builder import build_model, load_lora_base
from geo_diloco.models.frozen import Placement
from geo_diloco.models.isolation import disable_cache
from geo_diloco.models.script_model import with_run_names
from geo_diloco.node.api.fitting import PeerFitting, RunCheck
from geo_diloco.node.api.metrics import serve_metrics
from geo_diloco.node.api.reading import PeerReader
from geo_diloco.node.api.script import ScriptDescriber
from geo_diloco.node.api.session import PeerSession
from geo_diloco.node.control.volunteer import apply_volunteer
from geo_diloco.node.folder.rundir import RunDir, disk_failures, hold_slot
from geo_diloco.node.machine.hardware import device_text, pick_dtype, set_threads
from geo_diloco.node.resources.estimates import (
    check_resources,
)
from geo_diloco.node.resources.preflight import checked_layout, learner_layout
from geo_diloco.node.roles.outbound import InitialState
from geo_diloco.node.startup.relay import check_relay
from geo_diloco.numerics.fragments import Layout
from geo_diloco.runtime.wire.invite import Invite

if TYPE_CHECKING:
    from geo_diloco.learner.integrations.trainer import LearnerCallback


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

    def __init__(self, invite: Invite, config: PeerConfig, accept: RunCheck = lambda *_: None) -> None:
        invite.check_role(serves=config.can_serve)
        self._invite = invite
        self._accept = accept
        self._session = PeerSession(self)
        self._script = ScriptDescriber(self._session)
        self._fitting = PeerFitting(config, self._session)
        self.device: torch.device = self._fitting.device
        """The device to train on, chosen by the `device` setting."""
        self.control = self._session.supervisor.control
        self._layout: Layout | None = None
        self._learner: Learner | None = None
        self._open()
        self.dtype = pick_dtype(config.dtype, self.device, self.manifest.model)

    def _hold_folder(self) -> RunDir:
        return hold_slot(self._invite.run, self.config.run_dir)

    def _open(self) -> None:
        session = self._session
        run = self._invite.run
        self._run_dir = self._hold_folder()
        self._assets = self._run_dir.assets
        session.open(self._run_dir, self.config)
        try:
            config = apply_volunteer(
                self.config,
                self._run_dir.root,
                session.log,
                accelerator=self.device.type != "cpu",
                has_card=not uses_main_memory(self.device),
            )
            self._fitting.config = config
            session.signals.has_deadline = config.leave_within > 0
            set_threads(config.threads, self.device)
            self._fitting.check_device()
            session.thread.wait(check_relay(config), check=session.signals.check)
            own = self._fitting.own_config
            self.metrics_url = serve_metrics(session.thread, config.metrics, run, lambda: session.launcher, session.log)
            session.supervisor.start(run, self._run_dir, own, session.log, cuda=self.device.type == "cuda")
            session.join(self._invite, own, lambda manifest: self._accept(manifest, self._fitting))
            with disk_failures(self._run_dir.root):
                self._reader = PeerReader(session, config)
        except BaseException:
            session.close()
            raise

    def __enter__(self) -> Peer:
        self._session.signals.raises = True
        self._is_entered = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        if self._hooks is not None:
            self._hooks.remove()
        is_normal_end = kind in (None, TrainingFinished)
        is_exit_after_step = kind is SystemExit and self._learner is not None and self._learner.finished
        if kind is None and self._learner is not None:
            self._learner._end_script()
        self.close(save=is_normal_end or is_exit_after_step)
        failure = self._session.supervisor.failure
        if failure is not None and (is_normal_end or kind is SystemExit):
            raise failure
        return kind is TrainingFinished

    def _yield_to_new_join(self) -> None:
        """Save a checkpoint and leave, so that a new `join` can use the folder. Do nothing inside a `with` block."""
        if not (self._is_entered or self._session.is_closed):
            self._session.log.note(
                "leave", "join was called again, so this peer leaves and the new one resumes its work"
            )
            if self._hooks is not None:
                self._hooks.remove()
            self.close(save=True)

    # ---- properties

    @property
    def manifest(self) -> RunManifest:
        """The settings that all peers of the run share."""
        return self._session.joined.join.manifest

    @property
    def config(self) -> PeerConfig:
        """This machine's settings."""
        return self._fitting.config

    @property
    def dtype(self) -> torch.dtype:
        """The precision for the forward and backward pass, chosen by the `dtype` setting."""
        return self._fitting.dtype

    @dtype.setter
    def dtype(self, dtype: torch.dtype) -> None:
        self._fitting.dtype = dtype

    @property
    def run_dir(self) -> Any:
        """The `Path` of the folder with this peer's checkpoints and log."""
        return self._run_dir.root

    @property
    def layout(self) -> Layout:
        """The division of the model's tensors into fragments."""
        if self._layout is None:
            launcher = self._session.launcher
            known = None if launcher is None else launcher.join.layout
            self._layout = known or checked_layout(self.manifest, self._fitting.own_config)
        return self._layout

    @property
    def finished(self) -> bool:
        """Whether the run has finished."""
        return self._session.joined.is_finished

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
        return self._session.thread.call(lambda: self._session.joined.status(), timeout_s=10.0)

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
            self._fitting.fit(self.manifest, self.layout, self.world_size)
            self._reader.smallest_step = self._fitting.smallest_step
        self._check_resources(self.layout)
        if self.manifest.script is None:
            self._reader.check()

    def _check_resources(self, layout: Layout) -> None:
        data_cache = self.config.data_cache
        self._fitting.check_resources(self.manifest, layout)
        if self.config.data_cache != data_cache:
            self._reader.use_settings(self.config)

    @property
    def _placement(self) -> Placement:
        """Implements `TrainingPeer`."""
        return self._fitting.placement

    def _refit(self) -> bool:
        """Implements `TrainingPeer`."""
        return self._fitting.refit(self.manifest, self.layout, self.world_size)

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
                `quantize_base`, in `dtype` if that has 16 bits, and otherwise as it is stored. If
                `prepare(fit=True)` found no room for it, it is streamed, and needs activation checkpointing.

        Returns:
            The model in training mode. Without `on_device` or `shard`, it is in float32 on the CPU.

        Raises:
            ModelError: If the model cannot be built, for example because its factory is not installed.
            ResourceError: If the model does not fit in memory.
        """
        spec = self.manifest.model
        config = self.config
        if config.resource_check and (self._layout is None or (spec.lora and not on_device and shard is None)):
            checked_layout(self.manifest, self._fitting.own_config, compact=on_device or shard is not None)
        placement = self._placement if on_device else None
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
        view = self._run_view(model, optimizer)
        return self._start_learner(model, view, optimizer, self._check_model(view), sets_learning_rate)

    def _learner_of(self, make_state: Callable[[Layout], TrainingState]) -> Learner:
        """Implements `TrainingPeer`."""
        state = make_state(self.layout)
        model = state.model
        return self._start_learner(model, model, state.optimizers, self._check_model(model), True, state)

    def _run_view(self, model: nn.Module, optimizer: Optimizers) -> nn.Module:
        """Return a module that has the model's parameters under the run's names."""
        if self._learner is not None:
            raise UserError("a peer has one learner, and this peer already has one; reuse what peer.learner returned")
        check_model_and_optimizers(model, optimizer)
        spec = self.manifest.model
        return model if spec.architecture is None else with_run_names(model, spec)

    def _check_model(self, model: nn.Module) -> Layout:
        manifest = self.manifest
        layout = learner_layout(model, manifest, self._layout)
        load_lora_base(model, manifest.model, self._assets)
        if manifest.data.has_masks:
            disable_cache(model)
        return layout

    def _start_learner(
        self,
        script_model: nn.Module,
        model: nn.Module,
        optimizer: Optimizers,
        layout: Layout,
        sets_learning_rate: bool,
        state: TrainingState | None = None,
    ) -> Learner:
        """`model` is the result of `_run_view` for `script_model`."""
        manifest = self.manifest
        device = next(script_model.parameters()).device
        description = self._script.describe(script_model, manifest.model, self._assets)
        self._fitting.check_device(device)
        self._check_resources(layout)
        self._fitting.check_script(manifest, layout, model)
        self._fitting.check_arithmetic(manifest, layout)
        hardware = device_text(device, self.world_size)
        initial, handler = self._session.start_learner(layout, hardware, self._fitting.checkpoints_max)
        self._script.state(description)
        if self.config.can_serve and not self.finished:
            self._session.start_sidecar(self._invite, self.config)
        if self.finished or handler.allotment is None:
            handler.mailbox.set_resume(*_counts(initial))
        else:
            handler.mailbox.set_resume(handler.allotment.resume_step, _counts(initial)[1])
        setup = LearnerSetup(
            manifest=manifest,
            layout=layout,
            theta=initial.theta,
            checkpoint=initial.checkpoint,
            cursor=self._reader.cursor,
            save_every_s=self.config.save_every_s,
            sets_learning_rate=sets_learning_rate,
            reports_optimizer=True,
            pace_ms=self.config.pace_ms,
            control=self.control,
        )
        self._learner = Learner(model, optimizer, handler.mailbox, setup, state)
        self._layout = layout
        if not (self.finished or manifest.sync.lockstep):
            self._learner.carry_out_orders()  # the first step must start from the weights that were fetched meanwhile
        if description:
            self._script.state_problem_when_known(script_model, self._learner.optimizers[0])
        if initial.checkpoint is not None and (step := self._learner.num_steps) > initial.checkpoint.step:
            self._session.log.note(
                "resume",
                f"the next step is number {step + 1}, because the run has received work up to step {step}; "
                f"the token count goes back to the checkpoint's {initial.checkpoint.tokens:,}",
            )
        if not self.finished:
            self._session.log.note(
                "training", _training_text(script_model, self.device, self.dtype, self._run_dir.root)
            )
        if initial.checkpoint is None and not self.finished:
            # Save before the first step, so that a learner whose work was merged always has a checkpoint.
            self._learner.save()
            self._session.thread.wait(handler.wait_saved(handler.mailbox.last_save), check=self._session.check)
        self._session.signals.raises = False  # from now on, a signal makes `Learner.step` return True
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
        self._hooks = StepHooks(learner, optimizers, meter, loss, model)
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
        from geo_diloco.learner.integrations import trainer  # transformers is slow to import

        if self.manifest.script is None:
            return trainer.LearnerCallback(self.learner, tokens, self.device)
        return trainer.ScriptRunCallback(self._script_peer("trainer_callback"))

    def attach_trainer(self, trainer: Any, *, own_data: bool = False) -> None:
        """Make a trainer of transformers, TRL or Lightning this peer's learner, in a run from `init --script`.

        The trainer then reads this learner's part of its data set, reports what it logs, and trains until the run ends.
        Outside a `with` block, the peer leaves when `train` or `fit` returns.

        Args:
            trainer: A `transformers.Trainer`, a subclass such as `GRPOTrainer`, or a `lightning.Trainer`.
            own_data: Whether this machine has its own part of the data. Otherwise `train` raises DataError if its rows
                differ from the first learner's, or if the run cannot divide them between several learners.

        Raises:
            UserError: If the run is not a script run, or `trainer` is none of these.

        Example:
            ```python
            geo_diloco.join(invite).attach_trainer(trainer)
            trainer.train()
            ```
        """
        peer = self._script_peer("attach_trainer", own_data=own_data)
        spec = self.manifest.model
        if (callback_class := lightning_callback_class(trainer)) is not None:
            others = [each for each in trainer.callbacks if not isinstance(each, LightningHooks)]
            trainer.callbacks = [*others, callback_class(peer, self.layout if spec.architecture is None else None)]
            trainer.fit = self._leaving_after(trainer.fit)
        elif hasattr(trainer, "add_callback"):
            from geo_diloco.learner.integrations import trainer as integration
            from geo_diloco.models.reference import align_reference

            if hasattr(trainer, "ref_model"):
                align_reference(trainer.model, trainer.ref_model, spec, self._assets)
            self._script.processing = integration.processing_of(trainer)
            integration.replace_callback(trainer, integration.ScriptRunCallback(peer, trainer))
            integration.lift_epoch_limit(trainer, lambda text: self._session.log.note("trainer", text, level="warning"))
            trainer.train = self._leaving_after(trainer.train)
        else:
            raise UserError(
                f"attach_trainer takes a trainer of transformers, TRL or Lightning, not a {type(trainer).__name__}; "
                "for your own loop, call peer.attach(model, optimizer)"
            )

    def sampler(self, dataset: Sized, *, own_data: bool = False) -> Sampler[int]:
        """Return a sampler of this learner's rows, for your own loop in a run from `init --script`.

        Call `learner` or `attach` first. Every learner must have the same data set. With `init --epochs`, its size
        determines the length of the run.

        Args:
            dataset: Any data set with a length, such as a `datasets.Dataset`.
            own_data: Whether this machine has its own part of the data, which need not equal the others'.

        Returns:
            A sampler for a `DataLoader`. Each pass yields this rank's next `len(dataset)` rows, so loop over it until
            training ends.

        Raises:
            UserError: If the run is not a script run, the peer has no learner, or the data set has no rows.
            DataError: If the rows differ from the first learner's.

        Example:
            ```python
            loader = DataLoader(dataset, batch_size=32, sampler=peer.sampler(dataset))
            ```
        """
        script_peer = self._script_peer("sampler", own_data=own_data)
        if self._learner is None:
            raise UserError("call peer.learner or peer.attach before peer.sampler: only learners get data")
        if not isinstance(dataset, Sized) or not len(dataset):
            raise UserError("peer.sampler needs a data set with a length and at least one row")
        script_peer.state_data(dataset, range(len(dataset)), 0)
        self._learner._declare_workload(rows=len(dataset), samples=0, step_samples=0)
        if any("initial_lr" in group for each in self._learner.optimizers for group in each.param_groups):
            self._learner.warn("schedule", OWN_LOOP_SCHEDULE)

        def take_own(num_rows: int, count: int) -> list[int]:
            return self._take_rows(num_rows, count * self.world_size)[self.rank :: self.world_size]

        return LeasedSampler(SequentialSampler(dataset), take_own)

    def _script_peer(self, call: str, *, own_data: bool = False) -> ScriptPeer:
        if self.manifest.script is None:
            raise UserError(
                f"peer.{call} needs a run from `geo-diloco init --script`; in this run, use peer.trainer_callback() or "
                "peer.attach"
            )
        spec = self.manifest.script
        script = self._script
        return ScriptPeer(self.learner, spec, self._take_rows, script.state, self.device, script.peer_id, own_data)

    def _leaving_after(self, train: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a trainer's method. A notebook's cell may have left the wrapper of an earlier peer."""
        train = getattr(train, "_without_peer", train)

        @wraps(train)
        def train_and_leave(*arguments: Any, **options: Any) -> Any:
            with self:
                return train(*arguments, **options)

        train_and_leave._without_peer = train  # type: ignore[attr-defined]
        return train if self._is_entered else train_and_leave

    def _take_rows(self, num_rows: int, count: int) -> list[int]:
        """Implements `TakeRows`."""
        return self._reader.take_rows(num_rows, count)

    def dataset(self) -> PeerDataset:
        """Return this learner's training data as a dataset, for Accelerate or `transformers.Trainer`.

        The dataset has no length, so Trainer needs `max_steps`. Read it without loader workers.

        Returns:
            An `IterableDataset` of the rows of `batches`.
        """
        spec = self.manifest.data

        def read() -> Iterator[Batch]:
            for rows in self._reader.batches(self._learner):
                yield as_batch(rows, spec)

        masks = ChatSpec(packing=True) if spec.mask_documents else spec.chat
        return PeerDataset(read if self.rank == 0 else None, chat=masks)

    def batches(self, *, adaptive: bool = False) -> Iterator[dict[str, Tensor]]:
        """Iterate over this learner's training data as model arguments. Unlike `data`, this also works in chat runs.

        Args:
            adaptive: Follow the run's plan, which splits the step of a short run among its learners. Batches may then
                have fewer sequences than `data.batch_size`. Take one optimizer step for each batch.

        Yields:
            The arguments of `model(**batch)`, on the CPU: `input_ids`, and `labels` with -100 where masked. A chat run
            adds `position_ids`, which keep packed examples apart, or `attention_mask` without packing. A run with
            `data.mask_documents` adds `position_ids` too.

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
            UserError: In a chat run or with `data.mask_documents`, which need `batches`, or if iteration starts before
                there is a learner.
            DataError: During iteration, if the training data cannot be read.
        """
        if self.manifest.data.has_masks:
            reason = "trains on chats" if self.manifest.data.chat else "keeps documents apart"
            raise UserError(
                f"peer.data() has no loss masks, and this run {reason}; use `for batch in peer.batches()` with "
                "`model(**batch)`, or peer.dataset()"
            )
        return cast("Iterator[Tensor]", self._training_batches(adaptive=adaptive))

    def heldout_batches(self) -> list[Batch]:
        """Return the held-out sequences of this peer's data.

        Returns:
            Batches on the CPU. For plain text, each is a tensor of token ids, like those of `data`. In a chat run, and
            with `data.mask_documents`, each is an object whose `inputs()` returns the arguments for the model.

        Raises:
            DataError: If the data cannot be read.
        """
        return self._reader.heldout()

    def _heldout(self, count: int) -> list[Batch]:
        """Implements `EvaluatingPeer`."""
        return self._reader.heldout(count)

    def _report_sampler(self, evaluator: Evaluator) -> ReportSampler:
        """Implements `EvaluatingPeer`."""
        return ReportSampler(self.manifest, self._assets, evaluator)

    def _send_samples(self, fields: dict[str, Any]) -> None:
        """Implements `EvaluatingPeer`."""
        self._session.send_samples(fields)

    def _planned_batches(self) -> Iterator[Batch]:
        """Implements `TrainingPeer`. Scripts get only whole sequences, since they may rely on the shape."""
        if self._learner is not None and self.world_size == 1 and self._reader.can_split:
            return self._reader.split_batches(self._learner)
        return self._training_batches(adaptive=True)

    def _training_batches(self, *, adaptive: bool = False) -> Iterator[Batch]:
        spec = self.manifest.data
        batches = self._rank_batches(adaptive=adaptive)
        if self._hooks is not None:
            batches = self._hooks.limit(batches)
        for rows in batches:
            yield as_batch(rows, spec)

    def _rank_batches(self, *, adaptive: bool) -> Iterator[Tensor]:
        """Return this rank's rows of each batch."""
        return self._reader.batches(self._learner, adaptive=adaptive)

    def request_stop(self, reason: str) -> None:
        """Make the next `Learner.step` return True. Safe to call from any thread.

        Args:
            reason: Why the peer leaves, for the log.
        """
        self.control.leave(reason)

    # ---- following without training

    def follow(self) -> None:
        """Track the run's merged model without training. Blocks until the run has finished.

        Raises:
            ResourceError: If this machine has too little memory or disk space.
            SystemExit: If the peer is asked to stop first.
        """
        self._session.supervisor.role = "follower"
        check_resources(self.manifest, self.layout, "follower", self.config, self._run_dir.root)
        self._session.follow(self.layout)

    # ---- shutdown

    def close(self, *, save: bool = False) -> None:
        """Leave the run. The end of the `with` block calls this, and later calls do nothing.

        Args:
            save: Submit unmerged work and save a last checkpoint. Pass True only between two training steps.

        Raises:
            SlowError: If a shutdown without a checkpoint takes more than 30 seconds.
        """
        self._session.close(self._learner if save else None)


def _training_text(model: nn.Module, device: torch.device, dtype: torch.dtype, folder: Path) -> str:
    """Describe the device and dtype that the model really uses, which may differ from the settings."""
    device = next((parameter.device for parameter in model.parameters()), device)
    threads = torch.get_num_threads()
    dtypes = {dtype, *(p.dtype for p in model.parameters() if p.requires_grad)} - {torch.float32}
    on = f"{device} ({', '.join(sorted(str(each).removeprefix('torch.') for each in dtypes)) or 'float32'})"
    on += f", {threads} thread{'' if threads == 1 else 's'}" if device.type == "cpu" else ""
    return f"on {on}; this peer's files: {folder}; Ctrl-C leaves, join again to resume"


def _counts(initial: InitialState) -> tuple[int, int]:
    return (0, 0) if initial.checkpoint is None else (initial.checkpoint.step, initial.checkpoint.tokens)
