"""Tests that a learner reports its downlink only if that is too slow for the run's updates."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from geo_diloco.manifest import CodecSpec, MonoMs, Version
from geo_diloco.protocol.events import EntryStored
from geo_diloco.protocol.learner.downlink import WAITING_MAX, WINDOW_MS, Downlink
from geo_diloco.protocol.messages import BlobRef, Commit
from geo_diloco.protocol.reasons import Text, Why
from geo_diloco.sim.protocol.disk import fake_digest
from tests.support.protocol.chains import ChainBuilder

INT4, BF16 = CodecSpec(name="int4", block=64), CodecSpec(name="bf16", block=64)
SIZE = 100_000
about = partial(pytest.approx, abs=0.005)


class Link:
    """A downlink on which an update is committed every second. Updates arrive in order, and each takes `takes_ms`."""

    def __init__(self, *, takes_ms: int, measured: tuple[int, bool] = (0, False)) -> None:
        entry = ChainBuilder.opened().commit().entry
        assert isinstance(entry, Commit)
        self.commit = replace(entry, update=BlobRef(fake_digest("update"), SIZE))
        self.takes_ms = takes_ms
        self.measured = measured
        self.downlink = Downlink(SimpleNamespace(num_elements=(800_000, 800_000, 3_000, 3_000)))
        self.num_announced = self.num_received = 0
        self.busy_ms = 0

    def run(self, seconds: int, *, begin: int = 0) -> Text:
        """Simulate this many seconds, and return the downlink's description at the end."""
        for second in range(begin, begin + seconds):
            if self.num_received == self.num_announced:
                self.busy_ms = max(self.busy_ms, second * 1000)
            self.announce(second * 1000)
            while self.num_received < self.num_announced and self.busy_ms + self.takes_ms <= (second + 1) * 1000:
                self.busy_ms += self.takes_ms
                stored = EntryStored(fake_digest("entry", self.num_received), *self.measured)
                self.downlink.stored(stored, MonoMs(self.busy_ms))
                self.num_received += 1
        return self.downlink.describe(INT4)

    def announce(self, ms: int) -> None:
        self.downlink.announced(self.commit, fake_digest("entry", self.num_announced), MonoMs(ms))
        self.num_announced += 1


def test_a_slow_link_is_reported_with_both_rates() -> None:
    link = Link(takes_ms=1600)
    assert link.run(WINDOW_MS // 1000) == "", "a short backlog is not reported"
    reason = link.run(2 * WINDOW_MS // 1000, begin=WINDOW_MS // 1000)
    assert reason == Why.DOWNLINK_SLOW(about(0.51), about(0.81))
    assert link.downlink.describe(BF16) == Why.DOWNLINK_SLOW_FOR_CODEC(about(0.51), about(0.81))


@pytest.mark.parametrize("link_bytes_per_s", [2 * SIZE, 97_000], ids=["fast", "about as fast as needed"])
def test_a_link_is_not_blamed_for_updates_that_wait_for_something_else(link_bytes_per_s) -> None:
    link = Link(takes_ms=10_000, measured=(link_bytes_per_s, True))
    assert link.run(100) == ""
    assert link.downlink.take_warning(4) is None
    assert link.downlink.latest_bytes_per_s == link_bytes_per_s
    assert link.downlink.rates() == (about(0.08), about(0.8))


@pytest.mark.parametrize(
    ("is_at_limit", "status", "warning"),
    [
        (False, Why.DOWNLINK_SLOW, Why.DOWNLINK_WASTES_WORK),
        (True, Why.DOWNLOAD_LIMIT_LOW, Why.DOWNLOAD_LIMIT_WASTES_WORK),
    ],
)
def test_a_slow_link_or_limit_is_named_with_its_true_rate(is_at_limit, status, warning) -> None:
    link = Link(takes_ms=10_000, measured=(SIZE // 2, is_at_limit))
    assert link.run(100) == status(about(0.4), about(0.8))
    assert link.downlink.warning(link.downlink.take_warning(4)) == warning(about(0.4), about(0.8))


def test_the_update_of_a_small_fragment_does_not_set_the_rate():
    link = Link(takes_ms=100)
    small = replace(link.commit, fragment=2, update=BlobRef(fake_digest("small"), 600))
    downlink = link.downlink
    downlink.announced(link.commit, "large", 0)
    downlink.announced(small, "beside it", 0)
    downlink.received("beside it", 990)
    downlink.received("large", 1000)
    assert downlink.latest_bytes_per_s == SIZE
    downlink.announced(small, "alone", 2000)
    downlink.received("alone", 2500)
    assert downlink.latest_bytes_per_s == SIZE


def test_a_busy_link_that_keeps_up_is_not_reported() -> None:
    for takes_ms in (100, 900, 1000):
        assert Link(takes_ms=takes_ms).run(300) == ""


def test_a_shrinking_backlog_is_not_reported() -> None:
    link = Link(takes_ms=500)
    for _ in range(200):
        link.announce(0)
    for second in range(0, 200, 10):
        assert link.run(10, begin=second) == "", second


def test_the_report_ends_when_the_learner_has_caught_up() -> None:
    link = Link(takes_ms=1600)
    assert link.run(100)
    for number in range(link.num_received, link.num_announced):
        link.downlink.received(fake_digest("entry", number), MonoMs(101_000), lost=number % 2 == 0)
    assert link.downlink.describe(INT4) == ""


def test_a_whole_fragment_counts_in_place_of_its_updates() -> None:
    link = Link(takes_ms=10_000_000)
    link.run(60)
    for second in range(60, 180):
        link.announce(second * 1000)
        before = Version(link.commit.version - 1)
        link.downlink.replaced(link.commit.fragment, before, SIZE // 2, MonoMs(second * 1000))
    assert link.downlink.describe(INT4) == Why.DOWNLINK_SLOW(about(0.41), about(0.81))
    link.downlink.replaced(link.commit.fragment, link.commit.version, SIZE, MonoMs(180_000))
    assert link.downlink._waiting == {} and link.downlink.describe(INT4) == ""


def test_only_commits_count_each_once_and_memory_is_bounded() -> None:
    link = Link(takes_ms=1)
    opened = ChainBuilder.opened().events[-1].entry
    link.downlink.announced(opened, fake_digest("open"), MonoMs(0))
    assert link.downlink._waiting == {}
    for _ in range(3):
        link.downlink.announced(link.commit, fake_digest("entry", 0), MonoMs(0))
    assert link.downlink._announced_bytes == SIZE
    for number in range(2 * WAITING_MAX):
        link.downlink.announced(link.commit, fake_digest("entry", number), MonoMs(number))
    assert len(link.downlink._waiting) == WAITING_MAX


@pytest.mark.parametrize(("num_left_out", "why"), [(1, Why.DOWNLINK_SLOW), (6, Why.UPDATES_LATE_FOR_MOST)])
def test_a_learner_blames_its_own_link_only_if_most_others_keep_up(num_left_out, why):
    link = Link(takes_ms=2_000)
    link.downlink = Downlink(SimpleNamespace(num_elements=(800_000,) * 4))
    link.commit = replace(link.commit, participants=(None,) * (8 - num_left_out), left_out=(None,) * num_left_out)
    assert link.run(100).code == why.name
