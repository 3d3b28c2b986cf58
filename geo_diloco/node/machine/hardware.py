"""Identifies this machine and selects its device and dtype."""

from __future__ import annotations

import hashlib
import os
import platform
import socket
import uuid
from contextlib import suppress
from pathlib import Path

import torch

from geo_diloco.config import PeerConfig, default_root
from geo_diloco.devices.accelerators import accelerator_type, device_module, has_native_bfloat16
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import ModelSpec, RunId, RunManifest
from geo_diloco.node.machine.gpus import by_free_memory, gpu_problem, preferred_gpus, reserve_gpu, usable_gpus
from geo_diloco.numerics.parallel import set_thread_limit
from geo_diloco.protocol.identity import HelloInfo
from geo_diloco.runtime.cgroups import cpu_quota, num_processors
from geo_diloco.version import __version__

_reserved: set[int] = set()
"""GPUs that this process has reserved. Like its device contexts, reservations last until it exits."""


def shown_name(manifest: RunManifest, config: PeerConfig) -> str:
    """Return what the run's other peers call this machine. Among strangers, that is never its host name."""
    if config.name:
        return config.name
    if manifest.admission == "open" or config.volunteer:
        return f"machine-{machine_name(manifest.run_id())[:6]}"
    return socket.gethostname()[:64]


def describe_machine(
    name: str, address: str = "", device: torch.device | str | None = None, *, pace_ms: int = 0, limits: str = ""
) -> HelloInfo:
    """Describe this machine, its pacing and its bandwidth limits for the syncer's `status`."""
    host = name if device is None else f"{name} ({device})"
    host += f", paced to {pace_ms} ms a step" if pace_ms else ""
    host += f", {limits}" if limits else ""
    software = f"geo_diloco {__version__}, torch {torch.__version__}, {platform.system()}"
    return HelloInfo(host=host, software=software, address=address)


def machine_name(run: RunId) -> str:
    """Return a machine id of 16 hex characters. It is salted with the run id, so it cannot be linked across runs."""
    mac = uuid.getnode()
    is_random = bool(mac >> 40 & 1)  # without a network card, getnode() returns a random value
    parts = [run, socket.gethostname(), "" if is_random else f"{mac:x}"]
    with suppress(OSError, UnicodeDecodeError):
        parts.append(Path("/etc/machine-id").read_text("ascii").strip())
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:16]


def pick_device(wanted: str) -> torch.device:
    """Resolve `--device`. Raises ConfigError for a device that torch cannot use.

    `auto` prefers an accelerator. A GPU without an index is the local rank's under torchrun, else the current one.
    """
    kind, usable = accelerator_type(), usable_gpus()
    if wanted == "auto" and not usable:
        is_alone = os.environ.get("WORLD_SIZE", "1") == "1"  # MPS has no collectives
        return torch.device("mps" if is_alone and kind == "mps" else "cpu")
    device = torch.device(str(kind) if wanted == "auto" else wanted)
    if device.type == "cpu" or device.type == kind == "mps":
        return device
    if device.type != kind:
        suits_system = (device.type == "mps") == (platform.system() == "Darwin")
        problem = gpu_problem() if kind is None and suits_system else None
        problem = problem or ConfigError("not available on this machine", remedy="use --device auto")
        raise ConfigError(f"--device {wanted}: {problem.problem}", remedy=problem.remedy)
    index = device.index if ":" in wanted else _local_rank()
    if index is None and usable:
        return device if device_module(device).current_device() in usable else torch.device(device.type, usable[0])
    if index is not None and index in usable:
        return torch.device(device.type, index)
    count = f"this machine has {torch.accelerator.device_count()} {device.type.upper()} devices"
    remedy = ""
    if usable and ":" not in wanted:
        count, remedy = f"{count}, so local rank {index} has none", "lower --nproc-per-node, or pass --device cpu"
    problem = gpu_problem(index or 0) or ConfigError(count, remedy=remedy)
    raise ConfigError(f"--device {wanted}: {problem.problem}", remedy=problem.remedy)


def claim_device(wanted: str) -> torch.device:
    """Pick a learner's device and make it the current one.

    If the choice of GPU is open, take the one with the fewest of this user's learners, then the most free memory. A
    script that has used a GPU already keeps its current device.
    """
    kind = accelerator_type()
    if kind is None or kind == "mps" or wanted == "cpu":
        return pick_device(wanted)
    module = device_module(kind)
    is_open = ":" not in wanted and _local_rank() is None and not module.is_initialized()
    device = pick_device(wanted)
    if device.type == "cpu":
        return device
    index = module.current_device() if device == torch.device(kind) else device.index
    if index not in _reserved:
        index, _ = reserve_gpu(preferred_gpus() if is_open else [index], default_root(RunId(".gpus")))
        _reserved.add(index)
    module.set_device(index)
    return torch.device(kind, index)


def likely_device(wanted: str) -> torch.device:
    """Return the device that a new learner would probably claim, without reserving it."""
    device = pick_device(wanted)
    if device.type in ("cpu", "mps") or ":" in wanted or _local_rank() is not None:
        return device
    return torch.device(device.type, by_free_memory(preferred_gpus())[0])


def device_warning(wanted: str, picked: torch.device, used: torch.device | None = None) -> str | None:
    """Explain why a learner trains on the CPU although there is a GPU. `used` is the device of its model."""
    if picked.type != "cpu" and used is not None and used.type == "cpu":
        return f"the model is on the CPU although {picked} is available; call model.to(peer.device)"
    if wanted == "auto" and picked.type == "cpu" and used is None and (problem := gpu_problem()):
        return f"training on the CPU (--device cpu silences this warning): {problem}"
    return None


def device_text(device: torch.device, ranks: int = 1) -> str:
    """Describe a learner's devices for `status`, such as "8 x NVIDIA H100"."""
    describe = getattr(getattr(torch, device.type, None), "get_device_properties", None)
    name = device.type if describe is None else str(describe(device).name[:40])
    return name if ranks == 1 else f"{ranks} x {name}"


def _local_rank() -> int | None:
    rank = os.environ.get("LOCAL_RANK", "")
    if not rank.isdecimal():
        return None
    # Launchers other than torchrun may show each process only its own GPU.
    return 0 if "LOCAL_WORLD_SIZE" not in os.environ and torch.accelerator.device_count() == 1 else int(rank)


def set_threads(wanted: int, trains_on: torch.device | None = None) -> None:
    """Apply `--threads` to merges and to PyTorch. Without it, lower PyTorch's default to the CPU quota that it ignores.

    A learner's samples and adoptions leave one core to its training thread, or all if it trains on the CPU.
    """
    cores = min(wanted or num_processors(), num_processors())
    if trains_on is None:
        set_thread_limit(cores)
    else:
        set_thread_limit(1 if trains_on.type == "cpu" else cores - 1)
    is_chosen = any(os.environ.get(name) for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS"))
    if wanted > 0:
        torch.set_num_threads(wanted)
    elif not is_chosen and (quota := cpu_quota()) is not None and quota < torch.get_num_threads():
        torch.set_num_threads(quota)


def pick_dtype(wanted: str, device: torch.device, model: ModelSpec | None = None) -> torch.dtype:
    """Resolve `--dtype`. `auto` is bfloat16 where that is native, float16 on other accelerators, and else float32."""
    if wanted != "auto":
        return {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}[wanted]
    if has_native_bfloat16(device):
        return torch.bfloat16
    overflows = model is not None and "gemma" in str((model.config or {}).get("model_type"))  # exceeds float16's range
    return torch.float32 if device.type == "cpu" or overflows else torch.float16
