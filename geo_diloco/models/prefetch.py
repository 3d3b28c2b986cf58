"""Download a hub model's weights in a child process, while its parent imports torch and reads the data.

The hub's cache locks each file, so the parent later waits for the child, or repeats a download that failed and
explains why. The child shows its progress once it gets a line of input, and stops at the end of that input.
"""

from __future__ import annotations

import _thread
import io
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from geo_diloco.common.model_names import is_hub_name
from geo_diloco.system.processes import start_detached

STOP_S = 2.0
"""How long the child may take to remove a partial file."""


@contextmanager
def prefetching(name: str | None, revision: str | None) -> Iterator[Callable[[], None]]:
    """Yield a function that makes the download's progress visible."""
    from huggingface_hub import constants

    if name is None or not is_hub_name(name) or constants.HF_HUB_OFFLINE or _is_cached(name, revision):
        yield lambda: None
        return
    command = [sys.executable, "-P", "-m", __name__, name, revision or ""]
    nowhere = subprocess.DEVNULL
    child = start_detached(
        command, stdin=subprocess.PIPE, stdout=sys.__stderr__, stderr=nowhere, bufsize=0, writes_to_terminal=True
    )
    orders = child.stdin
    assert orders is not None

    def show_progress() -> None:
        with suppress(OSError):  # it has ended
            orders.write(b"\n")

    try:
        yield show_progress
    finally:
        orders.close()
        with suppress(subprocess.TimeoutExpired):
            child.wait(STOP_S)
        child.kill()
        child.wait()


def _is_cached(name: str, revision: str | None) -> bool:
    from huggingface_hub import try_to_load_from_cache

    def find(file: str) -> str | None:
        found = try_to_load_from_cache(name, file, revision=revision)
        return found if isinstance(found, str) else None

    with suppress(OSError, ValueError, KeyError):
        return _finds_weights(find)
    return False


def _finds_weights(find: Callable[[str], str | None]) -> bool:
    if find("model.safetensors"):
        return True
    index = find("model.safetensors.index.json")
    if index is None:
        return False
    return all(map(find, sorted(set(json.loads(Path(index).read_bytes())["weight_map"].values()))))


class _HeldBackOutput(io.TextIOWrapper):
    is_shown = False

    def write(self, text: str) -> int:
        return super().write(text) if self.is_shown else len(text)


def _download(name: str, revision: str | None, output: _HeldBackOutput) -> None:
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import EntryNotFoundError
    from huggingface_hub.utils.tqdm import tqdm

    base: Any = tqdm

    class BarBelowView(base):  # type: ignore[misc]
        def __init__(self, *arguments: Any, **options: Any) -> None:
            options["position"] = (options.get("position") or 0) + 1
            super().__init__(*arguments, **options | {"file": output, "leave": False, "dynamic_ncols": True})

    def find(file: str) -> str | None:
        with suppress(EntryNotFoundError):
            return str(hf_hub_download(name, file, revision=revision, tqdm_class=BarBelowView))
        return None

    _finds_weights(find)


def _main() -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    output = _HeldBackOutput(io.FileIO(1, "w"), errors="replace", write_through=True)
    orders = os.dup(0)
    with open(os.devnull, "rb") as nothing:  # on Windows, imports hang while a thread reads the standard input
        os.dup2(nothing.fileno(), 0)

    def follow() -> None:
        while os.read(orders, 1):
            output.is_shown = True
        _thread.interrupt_main()

    threading.Thread(target=follow, name="orders", daemon=True).start()
    _download(sys.argv[1], sys.argv[2] or None, output)


if __name__ == "__main__":
    _main()
