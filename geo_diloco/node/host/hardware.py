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

from geo_diloco.config import default_root
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunId
from geo_diloco.node.host.gpus import gpu_problem, reserve_gpu, usable_gpus
from geo_diloco.protocol.identity import HelloFacts
from geo_diloco.runtime.cgroups import cpu_quota
from geo_diloco.version import __version__

_reserved: set[int] = set()
"""GPUs that this process has reserved. Like its CUDA contexts, reservations last until it exits."""


def hello_facts(
    address: str = "", device: torch.device | str | None = None, *, pace_ms: int = 0, limits: str = ""
) -> HelloFacts:
    """Describe this machine, its pacing and its bandwidth limits for the syncer's `status`."""
    name = socket.gethostname()[:64]
    host = name if device is None else f"{name} ({device})"
    host += f", paced to {pace_ms} ms a step" if pace_ms else ""
    host += f", {limits}" if limits else ""
    software = f"geo_diloco {__version__}, torch {torch.__version__}, {platform.system()}"
    return HelloFacts(host=host, software=software, address=address)


def machine_name(run: RunId) -> str:
    """What tells this machine from others inside one run, and nothing outside it: 16 hex characters."""
    card = uuid.getnode()
    is_random = bool(card >> 40 & 1)  # it found no network card and made one up, for this process alone
    facts = [run, socket.gethostname(), "" if is_random else f"{card:x}"]
    with suppress(OSError, UnicodeDecodeError):
        facts.append(Path("/etc/machine-id").read_text("ascii").strip())
    return hashlib.sha256("\n".join(facts).encode()).hexdigest()[:16]


def pick_device(wanted: str) -> torch.device:
    """Resolve `--device`. Raises ConfigError for a device that torch cannot use.

    `auto` prefers an accelerator. A GPU without an index is the local rank's under torchrun, else the current one.
    """
    if wanted == "auto" and not usable_gpus():
        is_alone = os.environ.get("WORLD_SIZE", "1") == "1"  # MPS has no collectives
        return torch.device("mps" if is_alone and torch.backends.mps.is_available() else "cpu")
    device = torch.device("cuda" if wanted == "auto" else wanted)
    if device.type == "mps" and not torch.backends.mps.is_available():
        raise ConfigError(f"--device {wanted}: not available on this machine")
    if device.type != "cuda":
        return device
    usable = usable_gpus()
    index = device.index if ":" in wanted else _local_rank()
    if index is None and usable:
        return device if torch.cuda.current_device() in usable else torch.device("cuda", usable[0])
    if index is not None and index in usable:
        return torch.device("cuda", index)
    count = f"this machine has {torch.cuda.device_count()} CUDA devices"
    if usable and ":" not in wanted:
        count += f", so local rank {index} has none; lower --nproc-per-node, or pass --device cpu"
    raise ConfigError(f"--device {wanted}: {gpu_problem(index or 0) or count}")


def claim_device(wanted: str) -> torch.device:
    """Pick a learner's device and make it the current one.

    If the choice of GPU is open, take the one with the fewest of this user's learners. A script that has used CUDA
    already keeps its current device.
    """
    is_open = ":" not in wanted and _local_rank() is None and not torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    device = pick_device(wanted)
    if device.type != "cuda":
        return device
    index = torch.cuda.current_device() if device == torch.device("cuda") else device.index
    if index not in _reserved:
        index, _ = reserve_gpu(usable_gpus() if is_open else [index], default_root(RunId(".gpus")))
        _reserved.add(index)
    torch.cuda.set_device(index)
    return torch.device("cuda", index)


def device_warning(wanted: str, picked: torch.device, used: torch.device | None = None) -> str | None:
    """Explain why a learner trains on the CPU although there is a GPU. `used` is the device of its model."""
    if picked.type != "cpu" and used is not None and used.type == "cpu":
        return f"the model is on the CPU although {picked} is available; call model.to(peer.device)"
    if wanted == "auto" and picked.type == "cpu" and used is None and (problem := gpu_problem()):
        return f"training on the CPU: {problem}. --device cpu silences this warning"
    return None


def device_text(device: torch.device, ranks: int = 1) -> str:
    """Describe a learner's devices for `status`, such as "8 x NVIDIA H100"."""
    name = torch.cuda.get_device_properties(device).name[:40] if device.type == "cuda" else device.type
    return name if ranks == 1 else f"{ranks} x {name}"


def _local_rank() -> int | None:
    rank = os.environ.get("LOCAL_RANK", "")
    if not rank.isdecimal():
        return None
    # Launchers other than torchrun may show each process only its own GPU.
    return 0 if "LOCAL_WORLD_SIZE" not in os.environ and torch.cuda.device_count() == 1 else int(rank)


def set_threads(wanted: int) -> None:
    """Apply `--threads`. Without it, lower PyTorch's default to the CPU quota, which PyTorch ignores."""
    is_chosen = any(os.environ.get(name) for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS"))
    if wanted > 0:
        torch.set_num_threads(wanted)
    elif not is_chosen and (quota := cpu_quota()) is not None and quota < torch.get_num_threads():
        torch.set_num_threads(quota)


def pick_dtype(wanted: str) -> torch.dtype:
    return torch.bfloat16 if wanted == "bfloat16" else torch.float32
