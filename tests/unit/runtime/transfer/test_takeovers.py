"""A stream takes over a request of its own channel only if a new request would be faster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from geo_diloco.runtime.transfer import routes, scheduler
from geo_diloco.runtime.transfer.routes import Routes
from geo_diloco.runtime.transfer.scheduler import TransferScheduler
from geo_diloco.runtime.transfer.spans import MissingRanges, Span

pytestmark = pytest.mark.usefixtures("virtual_time")

SCALE = 0.1
PARTS = 8
ONE_SPAN = 160_000
TWO_SPANS = 800_000


@pytest.fixture(autouse=True)
def _scaled_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TAKEOVER_MARGIN_S", "SILENT_S", "IDLE_S", "UNMEASURED_WAIT_S"):
        monkeypatch.setattr(scheduler, name, SCALE * getattr(scheduler, name))
    monkeypatch.setattr(routes, "WINDOW_S", SCALE * routes.WINDOW_S)


class PacedChannel:
    """Moves each span in eight parts over a route that used to be fast. `part_s` times a part of a request."""

    url = "server"
    patience_s = 0.0
    confirmed = 0

    def __init__(self, size: int, part_s: Callable[[int, int], float], *, is_download: bool) -> None:
        self.is_download = is_download
        self.requests = 0
        self._part_s = part_s
        table = Routes()
        table.to(self.url).bytes_per_s = 1e8
        table.to(self.url).congestion = "bbr"
        self._scheduler = TransferScheduler(MissingRanges(size, [(0, size)]), routes=table, congestion="bbr")

    async def open(self) -> None:
        return None

    async def move(self, span: Span) -> None:
        request = self.requests
        self.requests += 1
        for part in range(PARTS):
            await asyncio.sleep(SCALE * self._part_s(request, part))
            self._scheduler.moved(self, span.num_bytes // PARTS, span)

    async def remaining(self) -> None:
        return None

    def count_requests(self) -> int:
        assert asyncio.run(self._scheduler.run([(self, 0.0)])) == {}
        return self.requests


@pytest.mark.parametrize("is_download", [False, True], ids=["upload", "download"])
@pytest.mark.parametrize(("size", "requests"), [(ONE_SPAN, 1), (TWO_SPANS, 2)])
def test_requests_on_a_link_that_has_become_crowded_are_not_repeated(size, requests, is_download) -> None:
    channel = PacedChannel(size, lambda request, part: 0.5, is_download=is_download)
    assert channel.count_requests() == requests


@pytest.mark.parametrize("is_download", [False, True], ids=["upload", "download"])
def test_a_request_that_is_much_slower_than_its_sibling_is_repeated(is_download) -> None:
    channel = PacedChannel(TWO_SPANS, lambda request, part: 2.0 if request == 0 else 0.05, is_download=is_download)
    assert channel.count_requests() == 3


def test_a_download_that_breaks_off_is_repeated() -> None:
    channel = PacedChannel(ONE_SPAN, lambda request, part: 30.0 if (request, part) == (0, 7) else 0.1, is_download=True)
    assert channel.count_requests() == 2
