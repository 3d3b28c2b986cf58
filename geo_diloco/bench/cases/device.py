"""`bench device`: check the built-in learner on this machine's accelerator, with a Llama of random weights."""

from __future__ import annotations

import math
import os
import platform
import re
import socket
import tempfile
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from importlib.metadata import PackageNotFoundError, version
from itertools import cycle
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import geo_diloco
from geo_diloco.bench.cases import device_paths as paths
from geo_diloco.bench.cases.device_paths import device_time
from geo_diloco.bench.cases.device_streaming import check_streaming
from geo_diloco.bench.harness.runs import start_founder
from geo_diloco.bench.harness.sizes import llama_config
from geo_diloco.config import PeerConfig, load_peer_config
from geo_diloco.demo.processes import Children
from geo_diloco.devices.accelerators import device_module, free_memory
from geo_diloco.devices.memory import empty_caches, is_out_of_memory
from geo_diloco.devices.streams import add_from_host, copy_to_host, host_buffer
from geo_diloco.errors import ResourceError
from geo_diloco.learner.loop import builtin as loop
from geo_diloco.manifest import DataSpec, ElectionSpec, EvalSpec, InnerSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.models.builder import build_model, run_layout
from geo_diloco.node.machine.gpus import gpu_problem, platform_text
from geo_diloco.node.machine.hardware import claim_device, device_text, pick_dtype
from geo_diloco.node.machine.memory import resident_memory
from geo_diloco.node.resources.estimates import LIBRARY_BYTES, host_bytes
from geo_diloco.node.resources.fitting import fit_learner
from geo_diloco.runtime.discovery.availability import absence_text, has_dht
from geo_diloco.version import __version__

WARM_UP_STEPS = 2
EXPECTED = {
    "loss_difference": (0.0, paths.LOSS_TOLERANCE),
    "gradient_cosine": (paths.COSINE_MIN, math.inf),
    "transfers_exact": (True, True),
    "estimate_ratio": (0.95, 1.25),
}


class StepTimer:
    """Times optimizer steps after a warm-up. It synchronises with the device only when timing starts and ends."""

    def __init__(self, device: torch.device, seconds: float) -> None:
        self._device, self._seconds, self._steps, self._began = device, seconds, -WARM_UP_STEPS, 0.0
        self.steps_per_s = 0.0

    def tick(self) -> bool:
        """Call after each step. Returns True once the measurement is complete."""
        self._steps += 1
        if self._steps == 0:
            self._began = device_time(self._device)
        elif self._steps > 0 and not self.steps_per_s and time.perf_counter() - self._began >= self._seconds:
            self.steps_per_s = self._steps / (device_time(self._device) - self._began)
        return self.steps_per_s > 0


class DeviceReport:
    """Collects figures. A check that fails or warns is recorded, and the others still run."""

    def __init__(self, device: torch.device, say: Callable[[str], None]) -> None:
        self._device = device
        self._say = say
        self._failed: list[str] = []
        self.figures: dict[str, Any] = {}

    def check(self, name: str, measure: Callable[..., object], *arguments: object) -> None:
        """Record a result under `name`, or under its own keys if it is a dict."""
        self._say(f"checking {name}")
        with warnings.catch_warnings(record=True) as caught:
            try:
                empty_caches([self._device])
                result = measure(*arguments)
            except Exception as error:  # drivers and kernels can raise anything
                self._failed.append(name)
                result = f"failed: {shareable(f'{type(error).__name__}: {error}')}"
        self.figures |= result if isinstance(result, dict) else {name: result}
        if caught:
            self.figures[f"{name}_warning"] = shareable(str(caught[-1].message))

    def verdict(self) -> str:
        failed = list(self._failed)
        for name, (low, high) in EXPECTED.items():
            value = self.figures.get(name)
            if isinstance(value, int | float) and not low <= value <= high:
                failed.append(name)
        return f"unexpected {', '.join(failed)}; please report this output" if failed else "as expected"


def shareable(text: str) -> str:
    """Return a message as one short line, without paths, URLs, IPv4 addresses or this machine's name."""
    text = text.replace(os.path.expanduser("~"), "~/")  # a user's name may have spaces
    private = rf"[/\\]|\d+(\.\d+){{3}}|\b{re.escape(socket.gethostname())}\b"
    return " ".join("..." if re.search(private, word, re.IGNORECASE) else word for word in text.split())[:300]


def measure_device(
    flags: dict[str, Any], *, size: str | None, seconds: float, say: Callable[[str], None]
) -> dict[str, Any]:
    """Run the checks of `bench device`, passing `flags` to `join` as its settings.

    Raises GeoDilocoError if the settings are invalid, or the model does not fit.
    """
    wanted = load_peer_config(flags, environment={})
    device = claim_device(wanted.device)
    on_cpu = device.type == "cpu"
    size = size or ("10M" if on_cpu else "135M")
    manifest = _manifest(size, on_cpu=on_cpu)
    try:
        plan = fit_learner(manifest, run_layout(manifest), wanted, is_built_in=False)  # it has its own loops
    except ResourceError as error:
        raise ResourceError(error.problem, remedy="close other programs, or pass a smaller --size") from error
    config = wanted.model_copy(update=plan.settings())
    dtype = pick_dtype(config.dtype, device)
    report = DeviceReport(device, say)
    report.check("machine", _describe, device)
    figures = report.figures
    figures["size"] = size
    figures |= {name: getattr(config, name) for name in ("dtype", "micro_batch", "activation_checkpointing")}
    figures["compile"] = config.compile if "compile" in config.model_fields_set else "auto"
    report.check("run", _train_in_run, manifest, config, plan.needed_bytes, seconds)
    report.check("agreement", _agreement, manifest, device, dtype)
    report.check("transfers_exact", _transfers_are_exact, device)
    report.check("bare_loop", _bare_speed, manifest, config, device, seconds)
    if "tokens_per_s" in figures and "bare_tokens_per_s" in figures:
        figures["speed_ratio"] = figures["tokens_per_s"] / figures["bare_tokens_per_s"]
    report.check("attention", paths.attention_kernels, device, dtype)
    report.check("packed_lora", paths.packed_lora, device, dtype)
    report.check("experts", paths.experts, device, dtype)
    report.check("float16_fallback", paths.float16_fallback, device)
    report.check("muon_share", paths.muon_share, manifest, device, dtype, config.micro_batch, plan.work.checkpointing)
    report.check("four_bits", paths.four_bits, device, dtype)
    length = manifest.data.sequence_length
    report.check("streaming", check_streaming, llama_config(size), length, device, dtype, seconds / 5)
    return figures | {"verdict": report.verdict()}


def _describe(device: torch.device) -> dict[str, Any]:
    facts: dict[str, Any] = {"device": device_text(device)}
    if device.type != "cpu":
        facts["free_gb"] = free_memory(device) / 1e9
    elif problem := gpu_problem():
        facts["gpu_problem"] = problem.problem
    if device.type == "cuda":
        facts["platform"] = platform_text(device)
    facts["system"] = f"{platform.system()} {platform.machine()}, Python {platform.python_version()}"
    facts["geo_diloco"] = __version__
    facts["torch"] = str(torch.__version__)
    for package in ("transformers", "peft", "bitsandbytes"):
        with suppress(PackageNotFoundError):
            facts[package] = version(package)
    return facts


def _train_in_run(manifest: RunManifest, config: PeerConfig, estimate: int, seconds: float) -> dict[str, Any] | str:
    if not has_dht():
        return f"skipped: {absence_text()}"
    with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-") as folder, Children(Path(folder)) as children:
        _, info = start_founder(children, Path(folder), manifest)
        # The plan is checked already, and the founder now takes some of the memory that it counted on.
        config = config.model_copy(update={"run_dir": Path(folder, "learner"), "resource_check": False})
        return _train_joined(info["invite"], config, estimate, seconds)


def _train_joined(invite: str, wanted: PeerConfig, estimate: int, seconds: float) -> dict[str, Any]:
    """Train as `join` does, and return the speed and memory."""
    with geo_diloco.join(invite, wanted) as peer:
        peer.prepare(fit=True)
        manifest, layout, config, on_cpu = peer.manifest, peer.layout, peer.config, peer.device.type == "cpu"
        timer = StepTimer(peer.device, seconds)
        with register_optimizer_step_post_hook(lambda *_: peer.request_stop("measured") if timer.tick() else None):
            loop.train(peer)
        if not timer.steps_per_s:  # a signal ended the loop
            raise KeyboardInterrupt
        peak, commits = _peak_bytes(peer.device), sum(peer.status()["versions"])
    host = LIBRARY_BYTES + host_bytes(manifest, layout, "learner", config)
    estimate += host * on_cpu
    return {
        "tokens_per_s": timer.steps_per_s * manifest.rules().tokens_per_step,
        "commits": commits,
        "peak_gb": peak and peak / 1e9,
        "estimate_gb": estimate / 1e9,
        "estimate_ratio": peak and estimate / peak,
        "host_peak_gb": resident_memory(os.getpid())[1] / 1e9,
        "host_estimate_gb": (estimate if on_cpu else host) / 1e9,
    }


def _manifest(size: str, *, on_cpu: bool) -> RunManifest:
    return RunManifest(
        name="bench-device",
        model=ModelSpec(config=llama_config(size)),
        data=DataSpec(sequence_length=256 if on_cpu else 1024, batch_size=4 if on_cpu else 8),
        inner=InnerSpec(learning_rate=3e-4),
        sync=SyncSpec(interval_steps=24 if on_cpu else 96),
        stop=StopSpec(minutes=600.0),
        evaluation=EvalSpec(every_seconds=0.0, sequences=1),
        election=ElectionSpec(electors=1),
    )


def _peak_bytes(device: torch.device) -> int | None:
    if device.type == "cpu":
        return resident_memory(os.getpid())[1]
    read = getattr(device_module(device), "max_memory_allocated", None)  # MPS keeps no peak
    return None if read is None else int(read(device))


def _agreement(manifest: RunManifest, device: torch.device, dtype: torch.dtype) -> dict[str, Any]:
    model: Any = build_model(manifest.model)
    batch = torch.randint(model.config.vocab_size, (1, 128), generator=torch.Generator().manual_seed(0))
    difference, cosine = paths.differences(model, model, batch.to(device), dtype)
    return {"loss_difference": difference, "gradient_cosine": cosine}


def _transfers_are_exact(device: torch.device) -> bool:
    """Check that copies to and from the host stay exact while the device keeps changing the values."""
    values, expected = torch.zeros(1 << 22, device=device), 0
    host = host_buffer(len(values), device)
    for _ in range(10):
        copied = copy_to_host([(values.add_(1), host)])
        values.add_(1)
        copied()
        add_from_host([(values, host)])()
        expected = 2 * expected + 3
    return bool(values.eq(expected).all())


def _bare_speed(manifest: RunManifest, config: PeerConfig, device: torch.device, seconds: float) -> dict[str, Any]:
    """Train without a run, in the same precision, with transformers' own loss and the largest micro-batch that fits."""
    model = build_model(manifest.model).to(device)
    dtype = pick_dtype(config.dtype, device)
    if config.activation_checkpointing:
        loop.enable_activation_checkpointing(model)
    size = config.micro_batch
    while True:
        try:
            steps_per_s = _bare_loop(model, manifest, dtype, size, seconds)
            return {"bare_tokens_per_s": steps_per_s * manifest.rules().tokens_per_step}
        except RuntimeError as error:
            if size == 1 or not is_out_of_memory(error):
                raise
        size //= 2
        model.zero_grad(set_to_none=True)
        empty_caches([device])


def _bare_loop(model: Any, manifest: RunManifest, dtype: torch.dtype, micro_batch: int, seconds: float) -> float:
    device, optimizer = model.device, loop.make_optimizer(model, replace(manifest.inner, learning_rate=1e-5))
    scaler, timer = torch.amp.GradScaler(device.type, enabled=dtype == torch.float16), StepTimer(device, seconds)
    for batch in cycle(torch.randint(256, (16, manifest.data.batch_size, manifest.data.sequence_length))):
        for part in batch.to(device).split(micro_batch):
            with loop.mixed_precision(device, dtype):
                loss = model(input_ids=part, labels=part, use_cache=False).loss * len(part) / len(batch)
            scaler.scale(loss).backward()
        loop.optimizer_step(optimizer, gradient_clip=manifest.inner.gradient_clip, scaler=scaler)
        if timer.tick():
            break
    return timer.steps_per_s
