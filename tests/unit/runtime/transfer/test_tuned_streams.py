"""The streams to a relay's cache grow while that helps, and stay within their bounds."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from geo_diloco.runtime.transfer import routes
from geo_diloco.runtime.transfer.context import CACHED_PIECES_MAX, TransferContext
from geo_diloco.runtime.transfer.routes import StreamTuner, TunedStreams


@pytest.mark.parametrize(("streams_that_fill_the_link", "usual"), [(1, 8), (16, 16), (100, 32)])
def test_the_caches_streams_follow_the_link(monkeypatch, streams_that_fill_the_link, usual):
    streams = TransferContext(None).cache_streams
    seen = Counter()
    busy, now = 0, 0.0
    monkeypatch.setattr(routes, "time", SimpleNamespace(monotonic=lambda: now))

    async def fetch_in_turn():
        nonlocal busy
        for _ in range(10):
            async with streams.take():
                busy += 1
                for _ in range(28):
                    await asyncio.sleep(0)
                    seen[busy] += 1
                    share = min(1.0, streams_that_fill_the_link / busy)
                    streams.moved(round(40_000 * share), left=10**9, round_trip_s=0.15)
                busy -= 1

    async def scenario():
        nonlocal now
        fetching = asyncio.gather(*(fetch_in_turn() for _ in range(2 * CACHED_PIECES_MAX)))
        while not fetching.done():
            await asyncio.sleep(0)
            now += 0.25
        await fetching

    asyncio.run(scenario())
    assert seen.most_common(1)[0][0] == usual and max(seen) <= CACHED_PIECES_MAX


def test_a_cancelled_request_frees_its_stream_or_its_place_in_the_queue():
    streams = TunedStreams(StreamTuner(1))

    async def hold():
        async with streams.take():
            await asyncio.Event().wait()

    async def scenario():
        tasks = [asyncio.create_task(hold()) for _ in range(3)]
        await asyncio.sleep(0)
        tasks[0].cancel()
        await asyncio.sleep(0)  # the second now has the stream, but has not run yet
        for task in tasks[1:]:
            task.cancel()
        async with asyncio.timeout(60), streams.take():
            assert streams._num_busy == 1

    asyncio.run(scenario())
