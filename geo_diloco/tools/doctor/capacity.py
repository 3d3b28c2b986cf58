"""Run the device and resource checks of `join` without allocating the model. Imports torch."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import torch

from geo_diloco.common.observability import EventLog, compared_sizes
from geo_diloco.config import PeerConfig, manifest_from_bytes
from geo_diloco.devices.accelerators import uses_main_memory
from geo_diloco.errors import ConfigError, GeoDilocoError, ManifestError, ResourceError
from geo_diloco.learner.checkpoint.store import CHECKPOINTS_MAX
from geo_diloco.manifest import RunManifest
from geo_diloco.node.api.sidecar import STANDBY_PERCENT, learner_settings, split_limits
from geo_diloco.node.control.volunteer import apply_volunteer
from geo_diloco.node.machine.gpus import gpu_problem
from geo_diloco.node.machine.hardware import device_text, likely_device, pick_dtype
from geo_diloco.node.resources.disk import sparing_text
from geo_diloco.node.resources.estimates import (
    LIBRARY_BYTES,
    DiskShortageError,
    Role,
    available_memory,
    check_resources,
    disk_space,
    fit_checkpoints,
    mapped_threads,
    memory_budget,
    role_needs,
)
from geo_diloco.node.resources.fitting import fit_learner
from geo_diloco.node.resources.preflight import check_assets, checked_layout
from geo_diloco.node.resources.training_memory import ModelMemory
from geo_diloco.numerics.fragments import Layout
from geo_diloco.tools.doctor.report import CheckResult, finding, finding_from, passed, skipped


def check_capacity(config: PeerConfig, manifest_text: str, folder: Path, *, trains: bool) -> Iterator[CheckResult]:
    accelerator = _check_accelerator(config) if trains else skipped("accelerator", "not needed with --no-train")
    yield accelerator
    if accelerator.state == "error" or not manifest_text or not config.resource_check:
        return
    try:
        manifest = manifest_from_bytes(manifest_text.encode())
        check_assets(manifest, config)
        layout = checked_layout(manifest, config)
    except ManifestError:  # the syncer check reports it
        return
    except ResourceError as exc:
        yield finding_from("memory-low", exc)
    except GeoDilocoError as exc:
        yield finding("model-unavailable", str(exc), fatal=False)
    else:
        yield passed("model", f"{sum(layout.num_elements):,} parameters to synchronize")
        has_card = trains and not uses_main_memory(likely_device(config.device))
        config = apply_volunteer(config, folder, EventLog(None), has_card=has_card)
        yield from _check_resources(manifest, layout, _processes(config, trains=trains), folder)


def _check_accelerator(config: PeerConfig) -> CheckResult:
    try:
        device = likely_device(config.device)
        dtype = pick_dtype(config.dtype if "dtype" in config.model_fields_set else "auto", device)
        name = str(dtype).removeprefix("torch.")
        matrix = torch.ones(8, 8, device=device, dtype=dtype)
        (matrix @ matrix).sum().item()
    except ConfigError as exc:
        return finding_from("accelerator-unusable", exc)
    except (RuntimeError, TypeError) as exc:
        return finding("accelerator-unusable", f"a matrix product fails: {exc}")
    if config.device == "auto" and device.type == "cpu" and (problem := gpu_problem()):
        return finding_from("accelerator-unusable", problem, fatal=False)
    found_none = config.device == "auto" and device.type == "cpu"
    return passed("accelerator", f"{device_text(device)}, {name}" + "; no GPU was found" * found_none)


def _processes(config: PeerConfig, *, trains: bool) -> dict[Role, PeerConfig]:
    """Return the role and settings of each process that `join` would start."""
    if not trains:
        return {"syncer" if config.can_serve else "follower": config}
    processes: dict[Role, PeerConfig] = {"learner": learner_settings(config) if config.can_serve else config}
    if config.can_serve:
        processes["syncer"] = config.model_copy(update=split_limits(config, STANDBY_PERCENT))
    return processes


def _check_resources(
    manifest: RunManifest, layout: Layout, processes: dict[Role, PeerConfig], folder: Path
) -> Iterator[CheckResult]:
    memory, disk, choices = 0, 0, ""
    checkpoints = CHECKPOINTS_MAX
    if "learner" in processes:
        checkpoints = fit_checkpoints(manifest, layout, processes["learner"], folder)
    sparing = f"; {sparing_text(checkpoints)}" if checkpoints < CHECKPOINTS_MAX else ""
    for role, config in processes.items():
        threads = mapped_threads(manifest, layout, role, memory_budget(config), folder)
        own_memory, own_disk = role_needs(manifest, layout, role, config, threads, checkpoints)
        memory, disk = memory + LIBRARY_BYTES + own_memory, disk + own_disk
        if threads:
            choices = "; the standby keeps the run's state in files, because it does not fit in memory"
    results = {"disk": _compare("disk", disk, disk_space(folder), sparing)}
    scratch = 0
    has_no_plan = False
    try:
        if "learner" in processes:
            device = likely_device(processes["learner"].device)
            plan = fit_learner(manifest, layout, processes["learner"].model_copy(update={"device": str(device)}))
            memory += plan.needed_bytes * uses_main_memory(device)
            memory += ModelMemory(manifest, layout).host_masters_bytes() if plan.work.host_masters else 0
            scratch = plan.scratch_bytes
            results["disk"] = _compare("disk", disk + scratch, disk_space(folder), sparing)
            choices += (
                "; the script's batches and reference model are extra" if manifest.script else f"; training {plan}"
            )
    except (ConfigError, ResourceError) as exc:
        results = {"memory": finding_from("memory-low", exc), **results}
        has_no_plan = True
    else:
        results = {"memory": _compare("memory", memory, available_memory() + LIBRARY_BYTES, choices), **results}
    for role, config in processes.items():
        for lifted in ({"max_memory": 0}, {"max_disk": 0}, {}):  # the check stops at the first shortage
            try:
                check_resources(
                    manifest,
                    layout,
                    role,
                    config.model_copy(update=lifted),
                    folder,
                    scratch_bytes=scratch * (role == "learner"),
                    checkpoints=checkpoints,
                )
            except ResourceError as exc:
                check = "disk" if isinstance(exc, DiskShortageError) else "memory"
                if not (check == "memory" and has_no_plan):  # that finding also counts the training
                    results[check] = finding_from(f"{check}-low", exc)
    yield from results.values()


def _compare(check: str, needed: int, available: int, note: str = "") -> CheckResult:
    detail = "needs about {}, and {} are available".format(*compared_sizes(needed, available))
    return passed(check, detail + note) if needed <= available else finding(f"{check}-low", detail)
