"""A fast link moves a blob in few requests, because each one takes time on the server's event loop."""

import asyncio

import pytest

from geo_diloco.runtime.net.connector import STREAMS_ALLOWED_MAX
from geo_diloco.runtime.transfer.routes import Routes
from geo_diloco.runtime.transfer.scheduler import TransferScheduler
from geo_diloco.runtime.transfer.spans import MissingRanges, Span

SIZE = 2_600_000
"""An int4 fragment of a model with 135M parameters."""


class InstantChannel:
    url = "server"
    patience_s = 0.0
    confirmed = 0

    def __init__(self, *, is_download: bool) -> None:
        self.is_download = is_download
        self.spans: list[Span] = []

    async def open(self) -> None:
        return None

    async def move(self, span: Span) -> None:
        self.spans.append(span)


def count_requests(bytes_per_s, round_trip_s, *, is_download=False, allowed=STREAMS_ALLOWED_MAX, limit=0.0):
    channel = InstantChannel(is_download=is_download)
    routes = Routes()
    routes.to(channel.url).bytes_per_s = bytes_per_s
    routes.to(channel.url).answered(round_trip_s)
    missing = MissingRanges(SIZE, [(0, SIZE)])
    scheduler = TransferScheduler(missing, routes=routes, streams_allowed=lambda url: allowed, limit=limit)
    assert asyncio.run(scheduler.run([(channel, 0.0)])) == {}
    assert sum(span.num_bytes for span in channel.spans) == SIZE
    return len(channel.spans)


@pytest.mark.parametrize("is_download", [False, True], ids=["upload", "download"])
@pytest.mark.parametrize(
    ("bytes_per_s", "round_trip_s", "fewest", "most"),
    [(30e6, 0.001, 1, 1), (30e6, 0.02, 7, 8), (2.5e6, 0.15, 32, 40)],
    ids=["fast and near", "fast and far", "slow and far"],
)
def test_the_number_of_requests_follows_the_link(bytes_per_s, round_trip_s, fewest, most, is_download):
    assert fewest <= count_requests(bytes_per_s, round_trip_s, is_download=is_download) <= most


def test_uploads_to_a_crowded_server_keep_short_spans():
    assert count_requests(30e6, 0.001, allowed=8) >= 32
    assert count_requests(30e6, 0.001, allowed=8, is_download=True) == 1


def test_a_rate_limit_keeps_spans_short_on_a_link_that_was_fast():
    assert count_requests(30e6, 0.001, limit=50_000) >= 25
