"""A `Peer`'s device, precision and settings: checks them against the run, and changes them until it fits."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import torch
from torch import nn

from geo_diloco.config import PeerConfig
from geo_diloco.devices.accelerators import cap_allocator, select_device
from geo_diloco.devices.heap import keep_free_memory
from geo_diloco.learner.checkpoint.store import CHECKPOINTS_MAX
from geo_diloco.manifest import RunManifest
from geo_diloco.models.frozen import Placement, Streaming
from geo_diloco.node.api.session import PeerSession
from geo_diloco.node.api.sidecar import STANDBY_PERCENT, learner_settings, split_limits
from geo_diloco.node.machine.hardware import claim_device, device_text, device_warning, pick_dtype
from geo_diloco.node.resources.disk import sparing_text
from geo_diloco.node.resources.estimates import (
    check_limits,
    check_resources,
    check_script,
    fit_checkpoints,
    fit_data_cache,
    pause_warning,
    sparing_data_cache,
    workload,
)
from geo_diloco.node.resources.fitting import TrainingPlan, fit_learner, smaller_plan
from geo_diloco.node.resources.preflight import checked_layout
from geo_diloco.numerics.fragments import Layout
from geo_diloco.numerics.selfcheck import check_arithmetic, check_kernels

LARGE_DOWNLOAD_BYTES = 500_000_000
"""A smaller download is not worth fitting the model twice."""
RunCheck = Callable[[RunManifest, "PeerFitting"], None]
"""May raise to refuse a run before its files are downloaded. It is called on a worker thread."""


class PeerFitting:
    """Holds the settings that are in force. `node/resources` makes the estimates that it acts on."""

    def __init__(self, config: PeerConfig, session: PeerSession) -> None:
        self.config = config
        self.device = claim_device(config.device)
        self.dtype = pick_dtype(config.dtype, self.device)
        self.is_fitted = False
        self.is_built_in = False
        """Whether the built-in loop trains. Only that can do with less of the device's memory, or of the disk."""
        self.checkpoints_max = CHECKPOINTS_MAX
        self.replicas = 1
        self._plan: TrainingPlan | None = None
        self._session = session
        self._config_before_fit: PeerConfig | None = None
        self._are_resources_checked = False

    @property
    def own_config(self) -> PeerConfig:
        """The settings without the part that goes to this peer's standby."""
        return learner_settings(self.config) if self.config.can_serve else self.config

    @property
    def placement(self) -> Placement:
        """Where the plan puts the model."""
        is_streamed = self._plan is not None and self._plan.work.streamed
        streaming = Streaming(self._session.run_dir.root) if is_streamed else None
        host_masters = self._plan is not None and self._plan.work.host_masters
        return Placement(self.device, self.dtype, self.config.quantize_base, streaming, self.replicas, host_masters)

    @property
    def smallest_step(self) -> int:
        """The fewest sequences with which a step hides the copies of a streamed base, as far as any can."""
        plan = self._plan
        return 1 if plan is None or plan.stream is None else min(plan.stream.hiding_rows, plan.work.micro_batch)

    def fit(self, manifest: RunManifest, layout: Layout, world_size: int) -> None:
        """Choose the settings that the user left open, as the built-in learner needs them on this device."""
        self._config_before_fit = self._config_before_fit or self.own_config
        plan = fit_learner(manifest, layout, self.own_config, is_built_in=self.is_built_in)
        self._adopt(plan, manifest, layout, world_size)

    def check_before_download(self, manifest: RunManifest) -> None:
        """Raise what `fit` would raise after a large download."""
        is_built_in = manifest.script is None and manifest.model.config is not None
        if is_built_in and sum(each.size for each in manifest.assets) >= LARGE_DOWNLOAD_BYTES:
            select_device(self.device)
            fit_learner(manifest, checked_layout(manifest, self.own_config), self.own_config)

    def refit(self, manifest: RunManifest, layout: Layout, world_size: int) -> bool:
        """Change the settings to those for a 4-bit base, or else a streamed one. Return False if none is left."""
        failed = self._plan.work if self._plan else workload(manifest, self.config)
        plan = smaller_plan(manifest, layout, self._config_before_fit or self.own_config, failed)
        if plan is None:
            return False
        self._adopt(plan, manifest, layout, world_size)
        return True

    def use(self, settings: dict[str, Any], replicas: int) -> None:
        """Put the settings of a plan into force."""
        self.replicas = replicas
        self.config = self.config.model_copy(update=settings)
        self.is_fitted = True
        self.dtype = pick_dtype(self.config.dtype, self.device)

    def _adopt(self, plan: TrainingPlan, manifest: RunManifest, layout: Layout, world_size: int) -> None:
        self.use(plan.settings(), plan.work.replicas)
        self._plan = plan
        if plan.work.on_cpu:
            keep_free_memory()
        else:
            cap_allocator(self.device)
        is_slowed = plan.work.streamed or plan.work.host_masters
        level: Final = "warning" if is_slowed else "info"  # `finetune` and members show only warnings
        self._session.log.note("fit", f"on {device_text(self.device, world_size)}: {plan}", level=level)
        self._warn("memory", pause_warning(manifest, layout, self.own_config, plan.work))

    def check_device(self, used: torch.device | None = None) -> None:
        self._warn("device", device_warning(self.config.device, self.device, used))

    def check_resources(self, manifest: RunManifest, layout: Layout) -> None:
        """Raise ResourceError if the run does not fit. May shrink `data_cache`. After a success, do nothing."""
        if self._are_resources_checked:
            return
        config = self.config
        scratch = self._plan.scratch_bytes if self._plan else 0
        own, folder = self.own_config, self._session.run_dir.root
        checkpoints = fit_checkpoints(manifest, layout, own, folder) if self.is_built_in else CHECKPOINTS_MAX
        check_resources(manifest, layout, "learner", own, folder, scratch_bytes=scratch, checkpoints=checkpoints)
        if config.can_serve:
            check_limits(manifest, layout, "syncer", config.model_copy(update=split_limits(config, STANDBY_PERCENT)))
        self.checkpoints_max = checkpoints
        if checkpoints < CHECKPOINTS_MAX:
            self._session.log.note("limits", sparing_text(checkpoints))
            cache = sparing_data_cache(manifest, layout, own, folder, checkpoints)
        else:
            cache = fit_data_cache(manifest, layout, own)
        if cache < config.data_cache:
            self.config = config.model_copy(update={"data_cache": cache})
            limit = "--max-disk" if config.max_disk else "the disk"
            self._session.log.note("limits", f"using --data-cache {cache / 1e6:.0f}MB to fit {limit}")
        self._are_resources_checked = True

    def check_script(self, manifest: RunManifest, layout: Layout, model: nn.Module) -> None:
        """Check the memory for a script's own model, unless the settings were fitted."""
        if not self.is_fitted:
            self._warn("memory", check_script(manifest, layout, self.own_config, model))

    def check_arithmetic(self, manifest: RunManifest, layout: Layout) -> None:
        check_arithmetic()
        if not check_kernels((manifest.codec_up, manifest.codec_down), max(layout.num_elements)):
            text = "the compiled kernels give wrong results on this machine, so this learner uses slower NumPy code"
            self._warn("arithmetic", text)

    def _warn(self, topic: str, text: str | None) -> None:
        if text:
            self._session.log.note(topic, text, level="warning")
