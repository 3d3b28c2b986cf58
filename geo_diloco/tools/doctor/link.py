"""Compare the download rate and the bandwidth limits with what the run's current pace needs.

The sample consists of recent updates, because asking for a snapshot makes the syncer write one. The upload rate is not
measured, because the syncer accepts only contributions.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Iterator
from contextlib import suppress

from geo_diloco.config import PeerConfig
from geo_diloco.errors import TransferError
from geo_diloco.manifest.codecs import CODECS
from geo_diloco.protocol.messages import BlobRef, Commit
from geo_diloco.runtime.net.client import Session, fetch_entries, raise_for_status, translate_http_errors
from geo_diloco.runtime.storage.pieces import PIECE_BYTES, num_pieces
from geo_diloco.runtime.wire.signed import open_entry
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.locate import LocatedPeer
from geo_diloco.tools.doctor.probes import ProbeFailure, Prober
from geo_diloco.tools.doctor.report import CheckResult, finding, passed, skipped

ENTRIES = 16
STREAMS = 4
SAMPLE_BYTES = 32 << 20
SAMPLE_S = 4.0
"""The longest download sample. A shorter one is dominated by latency, so it gives only a lower bound."""


async def check_link(
    prober: Prober, session: Session, peer: LocatedPeer, config: PeerConfig, *, trains: bool
) -> CheckResult:
    updates = await prober.bounded(_recent_updates(session, peer))
    if isinstance(updates, ProbeFailure):
        return skipped("link", f"can't list the recent updates: {updates.detail}")
    if not updates:
        return skipped("link", "the run has no recent update to download")
    down = statistics.mean(each.size for each in updates) * _rounds_per_s(peer.status)
    up = down * _upload_ratio(peer.status) if trains else 0.0
    processes = 2 if trains and config.can_serve else 1  # a learner and its standby split the limits
    for flag, limit, needed in (("--max-down", config.max_down, down), ("--max-up", config.max_up, up)):
        if 0 < limit < needed * processes:
            detail = f"the run's pace needs about {_rate(needed * processes)}, and {flag} allows {_rate(limit)}"
            return finding("link-slow", detail, f"raise {flag}", fatal=False)
    size, seconds = await _sample(session, peer.url, updates, config.max_down)
    if not size and seconds < SAMPLE_S:
        return skipped("link", "the peer does not serve its updates")
    needs = f"the run's pace needs about {_rate(down)} down and {_rate(up)} up" if down else "no learner sets a pace"
    rate = size / seconds
    if rate >= down:
        return passed("link", f"downloads at {_rate(rate)} or more; {needs}")
    if seconds < SAMPLE_S:
        return skipped("link", f"the sample was too short to judge ({_rate(rate)} or more); {needs}")
    return finding("link-slow", f"downloads from the run at {_rate(rate)}; {needs}", fatal=False)


async def _recent_updates(session: Session, peer: LocatedPeer) -> list[BlobRef]:
    lines = await fetch_entries(session, peer.url, max(0, peer.status.seq + 1 - ENTRIES), limit=ENTRIES)
    return [entry.update for entry in map(open_entry, reversed(lines)) if isinstance(entry, Commit)]


def _rounds_per_s(status: RunStatus) -> float:
    """The observed rate of commits, or 0 if it is unknown."""
    rate = status.activity.commits_per_s
    return rate if rate and 0 < rate < float("inf") else 0.0


def _upload_ratio(status: RunStatus) -> float:
    """The size of a contribution in the smallest allowed codec, relative to an update."""

    def bits(*rules: str) -> float:
        text = ",".join(str(status.rules[each].value) for each in rules if each in status.rules)
        names = {each.partition(":")[0] for each in text.split(",")}
        return min((codec.millibits for name, codec in CODECS.items() if name in names), default=0)

    return bits("codec_up", "codec_up_choices") / down if (down := bits("codec_down")) else 1.0


async def _sample(session: Session, url: str, updates: list[BlobRef], limit: int) -> tuple[int, float]:
    """Download and discard pieces of the updates. Return the bytes and the seconds."""
    budget = min(SAMPLE_BYTES, int(limit * SAMPLE_S) or SAMPLE_BYTES)
    span = SAMPLE_BYTES // STREAMS // PIECE_BYTES
    size, began = 0, time.monotonic()

    async def stream(paths: Iterator[str]) -> None:
        nonlocal size
        for path in paths:
            with suppress(TransferError):
                async with translate_http_errors(url), session.get(f"{url}/v1/blobs/{path}") as response:
                    await raise_for_status(response)
                    async for chunk in response.content.iter_any():
                        if (size := size + len(chunk)) >= budget:
                            return

    paths = (
        f"{each.digest}/{first}-{min(first + span, num_pieces(each.size)) - 1}"
        for each in updates
        for first in range(0, num_pieces(min(each.size, SAMPLE_BYTES)), span)
    )
    with suppress(TimeoutError):
        async with asyncio.timeout(SAMPLE_S):
            await asyncio.gather(*(stream(paths) for _ in range(STREAMS)))
    return size, max(time.monotonic() - began, time.get_clock_info("monotonic").resolution)


def _rate(bytes_per_s: float) -> str:
    return f"{8 * bytes_per_s / 1e6:,.2f} Mbit/s"
