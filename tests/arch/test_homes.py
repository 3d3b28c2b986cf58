"""Each library has one home; everywhere else the package speaks its own types and errors."""

from __future__ import annotations

import ast
import sys
from typing import Any

HOMES: dict[str, tuple[str, ...]] = {
    "aiohttp": (
        "monitoring/",
        "common/proxies.py",
        "runtime/bootstrap/relay/cache.py",
        "runtime/bootstrap/server.py",
        "runtime/net/",
        "runtime/server/",
        "data/sources/",
    ),
    "annotated_types": ("config/validation.py",),
    "bitsandbytes": ("models/frozen.py",),
    "blake3": ("bench/", "node/", "numerics/", "runtime/", "data/", "learner/"),
    "cryptography": ("runtime/wire/cache.py", "runtime/wire/credentials.py", "runtime/wire/identity.py"),
    "datasets": ("data/",),
    "fsspec": ("node/backup/location.py", "data/"),
    "s3fs": ("node/backup/location.py",),
    "botocore": ("node/backup/location.py",),
    "hivemind": ("runtime/bootstrap/overlay.py", "runtime/discovery/dht.py"),
    "huggingface_hub": (
        "data/",
        "models/",
    ),
    "jinja2": ("data/chat/worker.py", "monitoring/public_page/render.py"),
    "matplotlib": ("cli/simulate/goodput_plot.py", "cli/simulate/train_plot.py"),
    "miniupnpc": ("runtime/net/port_mapping.py",),
    "numba": ("numerics/kernels.py",),
    "numpy": (
        "bench/",
        "node/",
        "numerics/",
        "runtime/",
        "sim/goodput/",
        "data/",
        "learner/",
        "models/",
        "planning/recipes/",
        "sim/train/",
    ),
    "peft": ("models/",),
    "platformdirs": ("config/peer.py", "demo/files.py", "models/compiling.py"),
    "prometheus_client": ("monitoring/", "runtime/bootstrap/"),
    "prompt_toolkit": ("cli/",),
    "psutil": ("bench/", "node/", "system/", "tools/", "learner/", "models/"),
    "openpyxl": ("data/",),
    "pyarrow": ("data/",),
    "pydantic": (
        "common/machine_settings.py",
        "config/",
        "groups/",
        "models/stages.py",
        "tape/",
        "node/",
        "runtime/storage/archive.py",
        "runtime/wire/",
        "tools/",
        "data/",
        "learner/",
    ),
    "pydantic_core": ("config/", "tape/", "runtime/wire/"),
    "rich": ("cli/",),
    "safetensors": ("bench/", "node/", "learner/", "models/"),
    "sklearn": ("models/digits.py",),
    "tensorboard": ("monitoring/tensorboard.py",),
    "wandb": ("monitoring/tensorboard.py",),
    "tomli_w": ("bench/", "cli/", "config/", "demo/", "node/", "groups/"),
    "tokenizers": ("data/tokenizer_files.py", "data/tokenizer_worker.py"),
    "torch": (
        "bench/",
        "node/",
        "numerics/",
        "runtime/discovery/dht.py",
        "node/handlers/follower.py",
        "runtime/outer_state.py",
        "runtime/storage/archive.py",
        "runtime/storage/snapshots.py",
        "sim/train/",
        "tools/",
        "data/",
        "devices/",
        "learner/",
        "models/",
    ),
    "transformers": (
        "data/",
        "learner/",
        "models/",
    ),
    "typer": ("cli/",),
    "yarl": ("common/proxies.py", "node/addresses/settings.py", "runtime/", "data/sources/"),
    "zstandard": ("node/", "numerics/codecs/frame.py", "data/"),
}
FORBIDDEN = {"pickle", "marshal", "shelve", "dill", "cloudpickle", "yaml", "requests"}
"""Bytes from peers are never unpickled, and there is one HTTP library."""


def test_each_library_is_imported_only_at_home(sources: list[Any]) -> None:
    own = {"geo_diloco"} | set(sys.stdlib_module_names)
    strays = [
        f"{source.path} imports {name}"
        for source in sources
        for name in sorted(set(source.imported_libraries()) - own)
        if not source.path.startswith(HOMES.get(name, ("no home",)))
    ]
    assert not strays


def test_nothing_that_runs_code_from_bytes_is_imported_or_called(sources: list[Any]) -> None:
    found = []
    for source in sources:
        found += [f"{source.path} imports {name}" for name in source.imported_libraries() if name in FORBIDDEN]
        for node in source.nodes:
            if isinstance(node, ast.Call) and ast.unparse(node.func) in ("eval", "exec", "torch.load", "pickle.loads"):
                found.append(f"{source.path}:{node.lineno} calls {ast.unparse(node.func)}")
            if isinstance(node, ast.keyword) and node.arg == "trust_remote_code" and ast.unparse(node.value) != "False":
                found.append(f"{source.path}:{node.lineno} trusts remote code")
    assert not found
