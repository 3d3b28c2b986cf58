"""`benchmarks.parts donor`: measure how much serving snapshots slows training on the same machine.

A reachable learner serves snapshots from a separate standby process. Here a founder plays that part, and a joiner
downloads its snapshot repeatedly at `--rate`. The joiner runs on the same machine, so its CPU use makes the measured
slowdown somewhat too high.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.parts.launch import PROGRAM
from benchmarks.parts.overhead import window_alone
from geo_diloco.bench.harness.runs import long_demo, start_founder
from geo_diloco.common.observability import EventLog
from geo_diloco.config.quantities import bytes_per_s, parse_flag
from geo_diloco.demo.processes import Children, child_environment
from geo_diloco.errors import TransferError
from geo_diloco.runtime.net.client import fetch_snapshot, poll_status
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import make_transfer_context
from geo_diloco.runtime.wire.signed import open_snapshot
from geo_diloco.runtime.wire.urls import url_from_address

HIDDEN_SIZE = 512
"""Width of the served model, which has a few million parameters."""
RETRY_S = 0.5


def measure_donor(*, num_pairs: int, seconds: float, rate: str, say: Callable[[str], None]) -> dict[str, Any]:
    """Measure how much serving snapshots slows training. Raises ConfigError if `rate` is invalid.

    The result has `rows`, one for each pair of measurements with and without a download, and `lost_median`, the median
    fraction of training speed lost.
    """

    parse_flag("--rate", rate, bytes_per_s)
    with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-") as folder, Children(Path(folder)) as children:
        url = _founder(children, Path(folder))
        rows = []
        for pair in range(num_pairs):
            rows.append(_pair(url, rate, seconds, joiner_first=bool(pair % 2)))
            say(
                f"pair {pair + 1}/{num_pairs}: alone {rows[-1]['alone_steps_per_s']:.2f}, while uploading "
                f"{rows[-1]['given_mb_per_s']:.1f} MB/s {rows[-1]['donor_steps_per_s']:.2f} steps/s, "
                f"lost {rows[-1]['lost']:.1%}"
            )
    return {"pairs": num_pairs, "lost_median": statistics.median(row["lost"] for row in rows), "rows": rows}


def _founder(children: Children, folder: Path) -> str:
    run = long_demo(hidden_size=HIDDEN_SIZE)
    _, info = start_founder(children, folder, replace(run, evaluation=replace(run.evaluation, every_seconds=0)))
    return url_from_address(info["http"])


def _pair(url: str, rate: str, seconds: float, *, joiner_first: bool) -> dict[str, float]:
    """Measure training speed with and without a joiner."""
    steps: dict[bool, float] = {}
    served_mb_per_s = 0.0
    for is_donor in (True, False) if joiner_first else (False, True):
        with _joiner(url, rate) if is_donor else contextlib.nullcontext():
            before, began_at = poll_status(url).bytes_out, time.monotonic()
            steps[is_donor] = window_alone(seconds)["steps_per_s"]
            if is_donor:
                served_mb_per_s = (poll_status(url).bytes_out - before) / (time.monotonic() - began_at) / 1e6
    return {
        "alone_steps_per_s": steps[False],
        "donor_steps_per_s": steps[True],
        "given_mb_per_s": served_mb_per_s,
        "lost": 1 - steps[True] / steps[False],
    }


@contextlib.contextmanager
def _joiner(url: str, rate: str) -> Iterator[None]:
    command = [*PROGRAM, "donor-joiner", url, "--rate", rate]
    process = subprocess.Popen(command, env=child_environment(os.environ), start_new_session=True)
    try:
        yield
    finally:
        process.kill()
        process.wait()


def fetch_for_ever(url: str, rate: str) -> None:
    """Download the peer's snapshot repeatedly, until this process is killed."""
    asyncio.run(_fetch(url, rate))


async def _fetch(url: str, rate: str) -> None:
    from geo_diloco.node.startup.download import SnapshotDownload, blobs_of

    transfers = make_transfer_context(max_down=bytes_per_s(rate))
    while True:
        with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-") as folder, contextlib.suppress(TransferError):
            signed = await fetch_snapshot(transfers.session, url)
            if signed is not None:
                blobs = blobs_of(open_snapshot(signed), with_momentum=True)
                download = SnapshotDownload(transfers, BlobStore(Path(folder)), syncer=url, others=(), log=EventLog())
                await download.fetch(blobs)
                continue
        await asyncio.sleep(RETRY_S)
