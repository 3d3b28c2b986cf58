"""Under `--max-down` and `--max-up`, each byte travels once, and a peer knows its true rates. Real servers count."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.store import BlobStore, blob_ref
from geo_diloco.runtime.transfer.context import BandwidthLimits, TransferContext, make_transfer_context
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.meter import ENOUGH_BYTES, WINDOW_S, DownloadMeter
from geo_diloco.runtime.transfer.throttle import Shaper
from geo_diloco.runtime.transfer.upload import upload_blob
from tests.support.runtime.samples import Served, bytes_of, served

pytestmark = pytest.mark.usefixtures("virtual_time")

DOWN = 40_000
UP = 8_000
Scenario = Callable[[TransferContext, list[Served], BlobStore], Awaitable[None]]


def play(tmp_path: Path, scenario: Scenario, *, uplinks: tuple[int, ...] = (0, 0), **limits: int) -> None:
    """Run a scenario for a peer with `limits`, and a server for each of `uplinks`, where 0 is unlimited."""

    async def run() -> None:
        async with AsyncExitStack() as stack:
            servers = [
                await stack.enter_async_context(
                    served(BlobStore(tmp_path / str(number)), bandwidth=BandwidthLimits(up=Shaper(uplink)))
                )
                for number, uplink in enumerate(uplinks)
            ]
            transfers = make_transfer_context(**limits)
            stack.push_async_callback(transfers.close)
            async with asyncio.timeout(60):
                await scenario(transfers, servers, BlobStore(tmp_path / "mine"))

    asyncio.run(run())


def offer(servers: list[Served], *sizes: int) -> list[BlobRef]:
    blobs = [bytes_of(size, seed) for seed, size in enumerate(sizes)]
    for server in servers:
        for blob in blobs:
            server.store.put(blob)
    return [blob_ref(blob) for blob in blobs]


def sent(servers: list[Served]) -> int:
    return sum(server.server.counters.blob_out for server in servers)


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.0, 1.0], ids=["mirror", "fallback"])
@pytest.mark.parametrize(("max_down", "size"), [(DOWN, 70_000), (8_000, 20_000)])
def test_downloads_that_share_a_limit_receive_each_byte_once(tmp_path, max_down, size, delay_s) -> None:
    async def scenario(transfers, servers, mine):
        refs = offer(servers, *[size] * 4)
        sources = [Source(servers[0].url), Source(servers[1].url, delay_s=delay_s)]
        await asyncio.gather(*(fetch_blob(transfers, sources, ref, mine) for ref in refs))
        assert sent(servers) == 4 * size
        assert not any(transfers.routes.is_backed_off(server.url) for server in servers)
        if delay_s:
            assert sent(servers[1:]) == 0

    play(tmp_path, scenario, max_down=max_down)


@pytest.mark.slow
def test_many_downloads_neither_run_far_ahead_of_the_limit_nor_hold_up_an_update(tmp_path) -> None:
    async def scenario(transfers, servers, mine):
        update, *chunks = offer(servers, 5_000, *[1_000_000] * 8)
        sources = [Source(server.url) for server in servers]
        corpus = [asyncio.create_task(fetch_blob(transfers, sources, ref, mine)) for ref in chunks]
        await asyncio.sleep(3.0)
        before = transfers.counters.blob_in
        await fetch_blob(transfers, sources, update, mine)
        assert transfers.counters.blob_in - before < 6 * update.size
        assert sent(servers) - transfers.counters.blob_in < 4 * DOWN
        assert transfers.download_bytes_per_s == pytest.approx(DOWN, rel=0.05)
        for task in corpus:
            task.cancel()
        await asyncio.wait(corpus)

    play(tmp_path, scenario, max_down=DOWN)


@pytest.mark.slow
@pytest.mark.parametrize("uplink", [100, 2_000], ids=["stalled", "slow"])
def test_a_bad_source_is_replaced_under_a_limit(tmp_path, uplink) -> None:
    async def scenario(transfers, servers, mine):
        (ref,) = offer(servers, 100_000)
        await fetch_blob(transfers, [Source(servers[0].url), Source(servers[1].url, delay_s=0.5)], ref, mine)
        assert 0 < sent(servers[:1]) < ref.size / 4
        assert sent(servers) < 1.1 * ref.size

    play(tmp_path, scenario, uplinks=(uplink, 0), max_down=DOWN)


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0.0, 0.4], ids=["queued", "apart"])
@pytest.mark.parametrize("limited", ["peer", "link"])
def test_small_updates_give_the_true_download_rate(tmp_path, limited, pause_s) -> None:
    """A server's limit stands in for the link. After a pause it lets a burst pass, so its updates are larger."""
    sizes = [3_000, 8_000, 5_000] if limited == "peer" else [48_000] * 3

    async def scenario(transfers, servers, mine):
        downloads = []
        for ref in offer(servers, *sizes):
            downloads.append(asyncio.create_task(fetch_blob(transfers, [Source(servers[0].url)], ref, mine)))
            await asyncio.sleep(pause_s)
        await asyncio.gather(*downloads)
        assert transfers.download_bytes_per_s == pytest.approx(DOWN, rel=0.2)

    play(tmp_path, scenario, uplinks=(DOWN * (limited == "link"),), max_down=DOWN if limited == "peer" else 10 * DOWN)


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0.0, 0.8], ids=["queued", "apart"])
def test_small_uploads_give_the_rate_of_the_limit(tmp_path, pause_s) -> None:
    async def scenario(transfers, servers, mine):
        for seed, size in enumerate([4_000, 1_000, 2_000]):
            ref = mine.put(bytes_of(size, seed))
            servers[0].port.announce(ref)
            assert await upload_blob(transfers, servers[0].url, ref, mine, there="none") == pytest.approx(UP, rel=0.2)
            await asyncio.sleep(pause_s)

    play(tmp_path, scenario, uplinks=(0,), max_up=UP)


@pytest.mark.slow
def test_uploads_that_share_a_limit_send_each_byte_once(tmp_path) -> None:
    async def scenario(transfers, servers, mine):
        refs = [mine.put(bytes_of(size, size % 251)) for size in (200_000, 530_000)]
        for ref in refs:
            servers[0].port.announce(ref)
        began_at = time.monotonic()
        await asyncio.gather(*(upload_blob(transfers, servers[0].url, ref, mine, there="none") for ref in refs))
        assert servers[0].server.counters.blob_in == 730_000
        assert time.monotonic() - began_at == pytest.approx(7.3, rel=0.1), "in virtual time"

    play(tmp_path, scenario, uplinks=(0,), max_up=100_000)


def test_the_meter_leaves_out_idle_time_and_forgets_an_earlier_rate() -> None:
    now = 0.0
    meter = DownloadMeter(clock=lambda: now)
    assert meter.bytes_per_s == 0

    def download(took_s: float) -> None:
        nonlocal now
        now += WINDOW_S
        with meter.receiving(), meter.receiving():
            now += took_s
            meter.received(ENOUGH_BYTES)

    for took_s in (0.25, 8.0, 0.5):
        download(took_s)
        download(took_s)
        assert meter.bytes_per_s == ENOUGH_BYTES / took_s
