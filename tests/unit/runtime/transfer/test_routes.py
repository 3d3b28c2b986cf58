"""Each address's transfer history, and the order in which addresses are tried."""

from __future__ import annotations

import random
from collections import Counter

from geo_diloco.runtime.transfer.routes import (
    FAILURE_BACKOFF_S,
    FAILURE_BACKOFF_S_MAX,
    FUTILE_WAITS_MAX,
    MEASURED_BYTES_MIN,
    ROUTES_MAX,
    SLOW_BYTES_MIN,
    STREAMS_MAX,
    Routes,
)


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


def routes(clock: Clock | None = None) -> Routes:
    return Routes(clock=clock or Clock(), rng=random.Random(1))


def test_a_transfer_records_its_rate_and_stream_count() -> None:
    table = routes()
    table.succeeded("a", MEASURED_BYTES_MIN, 0.5, streams=3)
    assert (table.to("a").bytes_per_s, table.to("a").streams) == (2 * MEASURED_BYTES_MIN, 3)
    table.succeeded("a", MEASURED_BYTES_MIN - 1, 1e-9, streams=9)
    assert table.to("a").streams == 3, "so little says nothing about the rate"


def test_small_transfers_that_take_long_correct_an_outdated_rate() -> None:
    table = routes()
    table.succeeded("a", 100 << 20, 1.0, streams=8)
    table.succeeded("a", SLOW_BYTES_MIN - 1, 2.0, streams=8)
    assert table.to("a").bytes_per_s == 100 << 20, "one request, which may have waited for anything"
    for _ in range(12):
        table.succeeded("a", SLOW_BYTES_MIN, 2.0, streams=8)
    assert table.to("a").bytes_per_s < SLOW_BYTES_MIN


def test_backoff_grows_with_failures_and_resets_on_success() -> None:
    clock = Clock()
    table = routes(clock)
    table.failed("a")
    assert table.is_backed_off("a") and not table.is_backed_off("b")
    clock.now += FAILURE_BACKOFF_S
    assert not table.is_backed_off("a")
    for _ in range(20):
        table.failed("a")
    clock.now += FAILURE_BACKOFF_S_MAX - 1
    assert table.is_backed_off("a")
    table.succeeded("a", 1, 1.0, streams=1)
    assert not table.is_backed_off("a")


def test_fast_addresses_come_first_more_often_but_none_is_excluded() -> None:
    table = routes()
    table.succeeded("fast", 10 << 20, 1.0, streams=4)
    table.succeeded("slow", 1 << 20, 1.0, streams=4)
    first = Counter(table.ordered(["slow", "fast", "new"])[0] for _ in range(2000))
    assert first["fast"] > 3 * first["slow"] and min(first.values()) > 20


def test_an_address_in_backoff_comes_last() -> None:
    table = routes()
    table.failed("b")
    assert all(table.ordered(["a", "b", "c"])[-1] == "b" for _ in range(50))


def test_futile_waits_reset_once_an_address_delivers_bytes() -> None:
    table = routes()
    table.to("a").futile_waits = FUTILE_WAITS_MAX
    assert not table.to("a").is_worth_waiting_for
    table.succeeded("a", 0, 1.0, streams=1)
    assert not table.to("a").is_worth_waiting_for
    table.succeeded("a", 10, 1.0, streams=1)
    assert table.to("a").is_worth_waiting_for


def test_transfers_to_one_address_share_the_streams() -> None:
    route = routes().to("a")
    assert route.streams_max() == STREAMS_MAX
    route.transfers = 4
    assert route.streams_max() == STREAMS_MAX // 4
    route.transfers = 100
    assert route.streams_max() == 1


def test_the_route_table_is_bounded() -> None:
    table = routes()
    for number in range(ROUTES_MAX + 10):
        table.to(str(number))
    assert len(table._routes) == ROUTES_MAX
