"""The `Peer` that `geo_diloco.join` returns on every rank under torchrun."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from types import TracebackType
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from geo_diloco.common.observability import stderr_log
from geo_diloco.config import PeerConfig, default_root
from geo_diloco.data.chat.batch import as_batch, loss_weight
from geo_diloco.errors import ConfigError, UserError
from geo_diloco.learner.distributed.calls import RankCalls
from geo_diloco.learner.distributed.failures import is_connection_error, rank_failures
from geo_diloco.learner.distributed.files import RankFiles
from geo_diloco.learner.distributed.gradients import GradientAverager
from geo_diloco.learner.distributed.group import RankGroup
from geo_diloco.learner.distributed.learner import DistributedLearner
from geo_diloco.learner.distributed.state import DistributedState
from geo_diloco.learner.distributed.watchdog import RankWatchdog
from geo_diloco.learner.step import Learner
from geo_diloco.learner.training_state import Optimizers
from geo_diloco.manifest import RunManifest
from geo_diloco.node.api.peer import Peer
from geo_diloco.node.control.limits import UsageLimits
from geo_diloco.node.control.relay import RankRelay
from geo_diloco.node.folder.rundir import STANDBY_FOLDER, RunDir, check_joinable_folder, hold_slot, wait_until_free
from geo_diloco.node.machine.hardware import set_threads
from geo_diloco.node.resources.estimates import batches_per_step
from geo_diloco.node.resources.fitting import CHOICES
from geo_diloco.numerics.fragments import Layout
from geo_diloco.system.processes import lower_priority

FOLDER_WAIT_S = 120.0
"""How long a killed rank's standby or data workers may take to release the run folder."""


def _narrowed(batch: NDArray[Any]) -> NDArray[Any]:
    """Return the batch in the smallest type that holds it, since every rank waits while it is sent."""
    return batch if batch.min() < 0 else batch.astype(np.min_scalar_type(batch.max()))


class DistributedPeer(Peer):
    """One peer on several ranks, of which rank 0 runs the node.

    `prepare`, `learner`, `follow`, each batch of `data` and leaving with a checkpoint are collective calls.
    """

    def _open(self) -> None:
        self._files: RankFiles | None = None
        self._batch_scale: float | None = None
        self._averager: GradientAverager | None = None
        self._is_finished = False
        self._has_left = False
        self._console = stderr_log(None, level=self.config.log_level)
        group = self._group = RankGroup.connect(self.device, lambda text: self._console.note("ranks", text))
        self.rank, self.world_size = group.rank, group.size
        self._calls = RankCalls(group)
        self._watchdog = RankWatchdog(group)
        self._relay = RankRelay(group, self._session.supervisor, self.status)
        try:
            self._session.signals.install()
            group.forget_addresses()
            self._manifest, root, config = self._call("geo_diloco.join", self._open_node, lambda: self._invite.run)
            if not group.is_leader:
                self._run_dir = RunDir((self.config.run_dir or self._default_folder(root)).absolute())
                self._apply_settings(config)
            with rank_failures():
                self._files = RankFiles(self._calls, root, self._run_dir.root)
                group.forget_addresses()
                self._assets = self._files.distribute(RunDir(root).assets, "assets")
            if group.is_leader:
                self._note_arrangement(self._files)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Peer:
        self._is_entered = True
        return self  # a signal must not raise on one rank alone

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        is_handled = super().__exit__(kind, value, trace)
        if value is not None and is_connection_error(value):
            with rank_failures():
                raise value
        return is_handled

    @property
    def manifest(self) -> RunManifest:
        return self._manifest

    @property
    def finished(self) -> bool:
        """Whether the run had finished at the last collective call, so that all ranks agree."""
        return super().finished if self._calls.is_leading else self._is_finished

    @property
    def loss_scale(self) -> float:
        if self._batch_scale is not None:
            return self._batch_scale
        rows = self._batches_per_step * self.manifest.data.batch_size
        return len(range(self.rank, rows, self.world_size)) * self.world_size / rows

    def status(self) -> dict[str, Any]:
        self._check_open()
        return super().status() if self._group.is_leader else self._relay.fetch_status()

    def prepare(self, *, fit: bool = False) -> None:
        def prepare(_: object) -> tuple[Layout, dict[str, Any], int]:
            Peer.prepare(self, fit=fit)
            if fit and self.device.type != "cpu" and self._batches_per_step > 1:
                self._session.log.note("ranks", f"each step takes {self._batches_per_step} of the manifest's batches")
            return self.layout, {name: getattr(self.config, name) for name in CHOICES}, self._fitting.replicas

        if fit and self.config.parallel == "fsdp":
            from geo_diloco.learner.distributed.parallel import check_fsdp_support  # slow to import

            check_fsdp_support()
        self._layout, settings, replicas = self._call("peer.prepare", prepare)
        if fit:
            self._fitting.use(settings, replicas)

    def learner(self, model: nn.Module, optimizer: Optimizers, *, sets_learning_rate: bool = True) -> Learner:
        view = model

        def start(_: object) -> None:
            self._start_learner(model, view, optimizer, layout, sets_learning_rate, state)

        def check() -> Layout:
            nonlocal view
            view = self._run_view(model, optimizer)
            return self._check_model(view)

        layout = self._call("peer.learner", lambda layouts: layouts[0], check)
        self._calls.gather("peer.learner", lambda: len(layout.bind(view)))
        assert self._files is not None
        self._averager = GradientAverager(model, optimizer, self._group, lambda text: learner.warn("ranks", text))
        try:
            has_room = UsageLimits(self.config, self._run_dir).has_room
            state = DistributedState(view, optimizer, layout, self._calls, self._files, has_room)
            self._group.forget_addresses()
            self._call("peer.learner", start)
        except BaseException:
            self._averager.close()
            raise
        learner: Learner = DistributedLearner(self._learner, state, self.control, self._call)
        self._layout, self._learner = layout, learner
        return learner

    def _rank_batches(self, *, adaptive: bool) -> Iterator[Tensor]:
        """Return this rank's rows of each batch. Only a single rank follows the plan's batch size."""
        if adaptive and self.world_size == 1:
            return super()._rank_batches(adaptive=True)
        return self._divided_batches()

    def _divided_batches(self) -> Iterator[Tensor]:
        batches = self._reader.batches(self._learner) if self._group.is_leader else iter(())

        def read(_: object) -> NDArray[Any] | None:
            parts = list(islice(batches, self._batches_per_step))
            if len(parts) < self._batches_per_step:
                return None
            while sum(map(len, parts)) < self.world_size:  # the owner has lowered the batch
                if (extra := next(batches, None)) is None:
                    return None
                parts.append(extra)
            return _narrowed(torch.cat(parts).numpy())

        while (batch := self._call("peer.data", read)) is not None:
            whole = torch.from_numpy(batch.astype(np.int64))
            spec = self.manifest.data
            own = whole.tensor_split(self.world_size)[self.rank]
            if spec.has_masks:
                share = loss_weight(as_batch(own, spec)) / loss_weight(as_batch(whole, spec))
            else:
                share = len(own) / len(whole)
            self._batch_scale = share * self.world_size
            yield own

    def _take_rows(self, num_rows: int, count: int) -> list[int]:
        return self._call("peer.sampler", lambda _: self._reader.take_rows(num_rows, count))

    def follow(self) -> None:
        self._call("peer.follow", lambda _: Peer.follow(self))

    def close(self, *, save: bool = False) -> None:
        """Leave the run. Without `save` this is not collective, so a rank that failed alone can exit."""
        if self._has_left:
            return
        self._watchdog.close()  # rank 0 may still complete a checkpoint alone
        try:
            if save:
                self._session.signals.is_saving = True
                self._call("peer.close", lambda _: self._session.close(self._learner))
        finally:
            self._has_left = True
            if self._learner is not None:
                self._learner.finished = True
            for part in (self._relay, self._averager, self._files):
                if part is not None:
                    part.close()
            if self._session.launcher is not None:
                self._session.close()
            self._session.signals.restore()

    @property
    def _batches_per_step(self) -> int:
        return batches_per_step(
            self.manifest, self.world_size, scaled=self._fitting.is_fitted and self.device.type != "cpu"
        )

    def _call[T](
        self, name: str, function: Callable[[list[Any]], T], argument: Callable[[], object] = lambda: None
    ) -> T:
        """Implements `LeaderCall`."""
        self._check_open()
        reports = self._calls.gather(name, lambda: (self._relay.send(), argument()))

        def lead() -> tuple[T, bool]:
            self._relay.receive(max(change for change, _ in reports))
            result = function([value for _, value in reports])
            launcher = self._session.launcher
            return result, launcher is not None and launcher.is_finished

        result, self._is_finished = self._calls.lead(lead)
        return result

    def _check_open(self) -> None:
        if self._has_left:
            raise UserError("this peer has left the run; call geo_diloco.join() again to get a new peer")

    def _open_node(self, runs: list[str]) -> tuple[RunManifest, Path, PeerConfig]:
        if len(set(runs)) > 1:
            raise ConfigError('the ranks have invites to different runs; give all the same one, or pass parallel="off"')
        if self.config.when_idle:
            raise ConfigError(
                "--when-idle would mistake the other ranks for other programs; leave it out under torchrun"
            )
        self._fitting.config = self.config.model_copy(update={"when_idle": False})  # overrides --volunteer
        super()._open()
        return super().manifest, self._run_dir.root, self.config

    def _hold_folder(self) -> RunDir:
        """Lock and return the run folder. After a restart, reuse the previous folder even if another is now free."""
        store, key = self._group.job_store, f"geo_diloco/folder/{self._invite.run}"
        folder = self.config.run_dir or (Path(os.fsdecode(store.get(key))) if store.check([key]) else None)

        def on_wait() -> None:
            self._console.note("ranks", f"waiting for another process to release {folder}")
            self._session.check()

        if folder is not None:
            check_joinable_folder(RunDir(folder), self._invite.run)
            sidecar = [folder / STANDBY_FOLDER] if self.config.can_serve else []  # a member's standby stays there
            wait_until_free([folder, *sidecar], FOLDER_WAIT_S, on_wait)
        run_dir = hold_slot(self._invite.run, folder and folder.absolute())
        store.set(key, os.fsencode(run_dir.root))  # type: ignore[arg-type]
        return run_dir

    def _default_folder(self, root: Path) -> Path:
        return root if os.access(root, os.W_OK) else default_root(self._invite.run)

    def _apply_settings(self, config: PeerConfig) -> None:
        """Take rank 0's settings, which include the choices of `--volunteer`."""
        self._fitting.config = config.model_copy(update={"run_dir": self.config.run_dir, "device": self.config.device})
        self._session.signals.has_deadline = config.leave_within > 0
        self.control.over_memory = UsageLimits(config, self._run_dir).over_memory
        set_threads(config.threads, self.device)
        if config.volunteer:
            lower_priority()

    def _note_arrangement(self, files: RankFiles) -> None:
        text = f"{self.world_size} ranks train as one learner"
        if self._batches_per_step > 1:
            text += f"; each step takes {self._batches_per_step} batches, so that every rank has a row"
        if files.remote_ranks:
            text += f"; checkpoints of {len(files.remote_ranks)} rank(s) without this folder pass through rank 0"
        self._session.log.note("ranks", text)
